//! Warns of IPv4 and IPv6 addresses that cannot meet.
//!
//! These are not errors, because nodes may still meet through their other addresses or through a relay.

use std::net::{Ipv6Addr, SocketAddr};

use sustain_proto::address::is_placeholder;

/// Returns a warning if a node that listens on `listen` cannot use the family of the address `other`.
pub(crate) fn warning(listen: SocketAddr, other: SocketAddr) -> Option<String> {
    // A placeholder stands for a host name, which may have addresses of both families.
    if listen.ip() == Ipv6Addr::UNSPECIFIED || is_placeholder(other.ip()) || family(listen) == family(other) {
        return None;
    }
    Some(format!(
        "a node that listens on {listen} has only {}, and cannot use the {} address {other}; `listen = \"[::]:{}\"` \
         in its configuration gives it both",
        family(listen),
        family(other),
        listen.port()
    ))
}

fn family(address: SocketAddr) -> &'static str {
    if address.ip().to_canonical().is_ipv4() { "IPv4" } else { "IPv6" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ipv6_wildcard_has_both_families() {
        for (listen, other, warns) in [
            ("192.0.2.1:1", "192.0.2.2:1", false),
            ("192.0.2.1:1", "[::ffff:192.0.2.2]:1", false),
            ("[2001:db8::1]:1", "[2001:db8::2]:1", false),
            ("[::]:1", "192.0.2.2:1", false),
            ("0.0.0.0:1", "[2001:db8::2]:1", true),
            ("[2001:db8::1]:1", "192.0.2.2:1", true),
        ] {
            let found = warning(listen.parse().unwrap(), other.parse().unwrap());
            assert_eq!(found.is_some(), warns, "{listen} and {other}");
        }
    }
}
