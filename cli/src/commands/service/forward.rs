//! The values of `--forward` and `--remove-forward`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::str::FromStr;

use sustain_node::config::{ForwardConfig, UdpForward};
use sustain_node::internal::exit;
use sustain_node::operations::Failure;

/// A parsed `--forward` option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ForwardArg {
    address: Option<IpAddr>,
    host: NonZeroU16,
    guest: GuestPort,
}

/// A port of the guest, such as `25` or `53/udp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GuestPort {
    pub(super) number: NonZeroU16,
    pub(super) is_udp: bool,
}

impl FromStr for GuestPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        match (number.parse(), protocol) {
            (Ok(number), "tcp" | "udp") => Ok(Self { number, is_udp: protocol == "udp" }),
            _ => Err("expected a port from 1 to 65535, with /udp for UDP"),
        }
    }
}

impl fmt::Display for GuestPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.number, if self.is_udp { "/udp" } else { "" })
    }
}

impl FromStr for ForwardArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong =
            "expected PORT, HOST:GUEST or ADDRESS:HOST:GUEST, with ports from 1 to 65535, and /udp for UDP";
        let Some((front, guest)) = text.rsplit_once(':') else {
            let guest: GuestPort = text.parse().map_err(|_| wrong)?;
            return Ok(Self { address: None, host: guest.number, guest });
        };
        let guest = guest.parse().map_err(|_| wrong)?;
        if let Ok(host) = front.parse() {
            return Ok(Self { address: None, host, guest });
        }
        let listen: SocketAddr = front.parse().map_err(|_| wrong)?;
        let host = NonZeroU16::new(listen.port()).ok_or(wrong)?;
        Ok(Self { address: Some(listen.ip()), host, guest })
    }
}

impl ForwardArg {
    /// The forward on the node with the address `own`, which `before` earlier nodes share.
    pub(super) fn at(&self, own: IpAddr, before: usize) -> Result<Self, Failure> {
        let step = u16::try_from(before).ok().and_then(|before| self.host.checked_add(before));
        let host = step.ok_or_else(|| Failure::new(exit::USAGE, "not enough ports for all nodes"))?;
        Ok(Self { address: self.address.or(Some(own)), host, guest: self.guest })
    }
}

/// The TCP and the UDP forwards. Those without an address get the unspecified one, which each node adapts.
pub(super) fn by_protocol(forwards: &[ForwardArg]) -> (Vec<ForwardConfig>, Vec<UdpForward>) {
    let (mut tcp, mut udp) = (Vec::new(), Vec::new());
    for ForwardArg { address, host, guest } in forwards {
        let listen = SocketAddr::new(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), host.get());
        if guest.is_udp {
            udp.push(UdpForward::new(listen, guest.number));
        } else {
            tcp.push(ForwardConfig { listen, guest_port: guest.number, refusal: None });
        }
    }
    (tcp, udp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forward_forms_parse() {
        let read = |text: &str| {
            let forward: ForwardArg = text.parse().ok()?;
            Some((
                forward.address.map(|address| address.to_string()),
                forward.host.get(),
                forward.guest.number.get(),
            ))
        };
        assert_eq!(read("25"), Some((None, 25, 25)));
        assert_eq!(read("2525:25"), Some((None, 2525, 25)));
        assert_eq!(read("192.0.2.1:2525:25"), Some((Some("192.0.2.1".to_owned()), 2525, 25)));
        assert_eq!(read("[2001:db8::1]:2525:25"), Some((Some("2001:db8::1".to_owned()), 2525, 25)));
        for wrong in ["", "0", "70000", "a", "25:", ":25", "1:2:3", "192.0.2.1:25", "192.0.2.1:0:25", "25:0"]
        {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_suffix_selects_the_protocol() {
        let guest = |text: &str| text.parse().ok().map(|forward: ForwardArg| forward.guest.to_string());
        for text in ["53/udp", "5353:53/udp", "[::1]:5353:53/udp"] {
            assert_eq!(guest(text).as_deref(), Some("53/udp"));
        }
        assert_eq!(guest("5353:53/tcp").as_deref(), Some("53"));
        for wrong in ["53/", "/udp", "53/sctp", "53/udp:53", "53/udp/tcp"] {
            assert_eq!(guest(wrong), None, "{wrong}");
        }
    }
}
