//! The header of the PROXY protocol, version 1, which tells a server the addresses of a proxied connection.

use std::net::{IpAddr, SocketAddr};

/// The line that precedes the data of a client who connected from `client` to `local`.
pub(crate) fn proxy_header(client: SocketAddr, local: SocketAddr) -> Vec<u8> {
    // A dual-stack listener reports IPv4 addresses as IPv4-mapped ones.
    let addresses = match (client.ip().to_canonical(), local.ip().to_canonical()) {
        (IpAddr::V4(client), IpAddr::V4(local)) => format!("TCP4 {client} {local}"),
        (client, local) => format!("TCP6 {} {}", ipv6_text(client), ipv6_text(local)),
    };
    format!("PROXY {addresses} {} {}\r\n", client.port(), local.port()).into_bytes()
}

/// Both addresses of a header have one family, and IPv6 addresses consist of hexadecimal groups only.
fn ipv6_text(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [.., high, low] = address.to_ipv6_mapped().segments();
            format!("::ffff:{high:x}:{low:x}")
        }
        IpAddr::V6(address) => address.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(client: &str, local: &str) -> String {
        String::from_utf8(proxy_header(client.parse().unwrap(), local.parse().unwrap())).unwrap()
    }

    #[test]
    fn the_header_names_both_ends_in_one_family() {
        for (client, local, expected) in [
            ("192.0.2.1:56324", "192.0.2.11:443", "TCP4 192.0.2.1 192.0.2.11 56324 443"),
            ("[::ffff:192.0.2.1]:1", "[::ffff:192.0.2.11]:25", "TCP4 192.0.2.1 192.0.2.11 1 25"),
            ("[2001:db8::1]:1", "[2001:db8::2]:25", "TCP6 2001:db8::1 2001:db8::2 1 25"),
            ("[fe80::1%2]:1", "[fe80::2%2]:25", "TCP6 fe80::1 fe80::2 1 25"),
            ("192.0.2.1:1", "[::1]:25", "TCP6 ::ffff:c000:201 ::1 1 25"),
        ] {
            assert_eq!(header(client, local), format!("PROXY {expected}\r\n"));
        }
    }

    #[test]
    fn the_longest_header_has_the_length_that_the_specification_gives() {
        let longest = "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535";
        assert_eq!(header(longest, longest).len(), 104);
    }
}
