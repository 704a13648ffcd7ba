//! The values of `--forward` and `--remove-forward`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::str::FromStr;

use sustain_node::config::{ForwardConfig, UdpForward};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_vmdriver::limits::FORWARDS_MAX;

/// A parsed `--forward` option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ForwardArg {
    address: Option<IpAddr>,
    /// There are as many host ports as guest ports.
    host: PortRange,
    guest: GuestPorts,
}

/// One or more consecutive ports, such as `25` or `6000-6009`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PortRange {
    first: NonZeroU16,
    last: NonZeroU16,
}

impl PortRange {
    fn parse(text: &str) -> Option<Self> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = Self { first: first.parse().ok()?, last: last.parse().ok()? };
        (range.first <= range.last).then_some(range)
    }

    fn ports(self) -> impl Iterator<Item = NonZeroU16> {
        (self.first.get()..=self.last.get()).filter_map(NonZeroU16::new)
    }

    fn shifted(self, offset: usize) -> Option<Self> {
        let offset = u16::try_from(offset).ok()?;
        Some(Self { first: self.first.checked_add(offset)?, last: self.last.checked_add(offset)? })
    }
}

/// Ports of the guest, such as `25`, `53/udp` or `6000-6009`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GuestPorts {
    range: PortRange,
    pub(super) is_udp: bool,
}

impl GuestPorts {
    pub(super) fn one(port: NonZeroU16, is_udp: bool) -> Self {
        Self { range: PortRange { first: port, last: port }, is_udp }
    }

    pub(super) fn contains(self, port: NonZeroU16) -> bool {
        (self.range.first..=self.range.last).contains(&port)
    }
}

impl FromStr for GuestPorts {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        match (PortRange::parse(range), protocol) {
            (Some(range), "tcp" | "udp") => Ok(Self { range, is_udp: protocol == "udp" }),
            _ => Err("expected a port from 1 to 65535 or a range FIRST-LAST, with /udp for UDP"),
        }
    }
}

impl fmt::Display for GuestPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PortRange { first, last } = self.range;
        let protocol = if self.is_udp { "/udp" } else { "" };
        if first == last { write!(f, "{first}{protocol}") } else { write!(f, "{first}-{last}{protocol}") }
    }
}

impl FromStr for ForwardArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let forward = Self::parse(text).ok_or(
            "expected PORT, HOST:GUEST or ADDRESS:HOST:GUEST, with ports from 1 to 65535 or ranges FIRST-LAST, and \
             /udp for UDP",
        )?;
        let count = forward.host.ports().count();
        if count != forward.guest.range.ports().count() {
            return Err("HOST and GUEST must have the same number of ports".to_owned());
        }
        if count > FORWARDS_MAX {
            return Err(format!("the range has {count} ports; at most {FORWARDS_MAX} are allowed"));
        }
        Ok(forward)
    }
}

impl ForwardArg {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.rsplitn(3, ':');
        let guest: GuestPorts = parts.next()?.parse().ok()?;
        let host = parts.next().map_or(Some(guest.range), PortRange::parse)?;
        let address = match parts.next() {
            // An IPv6 address has brackets, as in a socket address.
            Some(address) => Some(format!("{address}:0").parse::<SocketAddr>().ok()?.ip()),
            None => None,
        };
        Some(Self { address, host, guest })
    }

    /// The forward on the node with the address `own`, which `before` earlier nodes share.
    pub(super) fn at(&self, own: IpAddr, before: usize) -> Result<Self, Failure> {
        let host = self
            .host
            .shifted(before)
            .ok_or_else(|| Failure::new(exit::USAGE, "not enough ports for all nodes"))?;
        Ok(Self { address: self.address.or(Some(own)), host, guest: self.guest })
    }
}

/// The TCP and the UDP forwards. Those without an address get the unspecified one, which each node adapts.
pub(super) fn by_protocol(forwards: &[ForwardArg]) -> (Vec<ForwardConfig>, Vec<UdpForward>) {
    let mut tcp = Vec::new();
    let mut udp = Vec::new();
    for ForwardArg { address, host, guest } in forwards {
        for (host_port, guest_port) in host.ports().zip(guest.range.ports()) {
            let listen = SocketAddr::new(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), host_port.get());
            if guest.is_udp {
                udp.push(UdpForward::new(listen, guest_port));
            } else {
                tcp.push(ForwardConfig { listen, guest_port, refusal: None });
            }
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
                forward.host.first.get(),
                forward.guest.range.first.get(),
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
    fn a_range_is_a_forward_for_each_port() {
        let forward: ForwardArg = "[::1]:65534-65535:80-81".parse().unwrap();
        let (tcp, _) = by_protocol(&[forward]);
        let found: Vec<_> = tcp.iter().map(|it| format!("{}:{}", it.listen, it.guest_port)).collect();
        assert_eq!(found, ["[::1]:65534:80", "[::1]:65535:81"]);
        assert!(forward.at(Ipv4Addr::LOCALHOST.into(), 1).is_err());
        assert!(format!("1-{FORWARDS_MAX}").parse::<ForwardArg>().is_ok());
        for wrong in ["2-1", "0-1", "1-", "-1", "1-2-3", "1-2:1", "1:1-2", &format!("1-{}", FORWARDS_MAX + 1)]
        {
            assert!(wrong.parse::<ForwardArg>().is_err(), "{wrong}");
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
