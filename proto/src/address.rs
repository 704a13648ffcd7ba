//! The addresses at which a node may be reached: IP addresses and host names, each with a port.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The longest host name (RFC 1035, section 2.3.4).
const NAME_BYTES_MAX: usize = 253;

/// The longest label of a host name.
const LABEL_BYTES_MAX: usize = 63;

/// The first 64 bits of the discard-only prefix 100::/64 (RFC 6666).
const DISCARD_PREFIX: [u8; 8] = [1, 0, 0, 0, 0, 0, 0, 0];

/// An IP address or a host name, with a port. It is serialized as text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(Kind);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Ip(SocketAddr),
    Name(String, u16),
}

/// Text that is not an [`Address`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The port is missing or out of range.
    #[error("an address needs a port from 1 to 65535, as in `pc.example.org:7411` or `[2001:db8::1]:7411`")]
    Port,
    /// The host is neither an IP address nor a host name.
    #[error("expected an IP address or a host name, such as `192.0.2.1` or `pc.example.org`")]
    Host,
    /// The IP address names no single host.
    #[error("other nodes cannot connect to {0}")]
    Unconnectable(IpAddr),
}

impl Address {
    /// Parses `HOST:PORT`, or `HOST` alone if there is a default port.
    ///
    /// # Errors
    /// If the host or the port is invalid.
    pub fn parse(text: &str, default_port: Option<u16>) -> Result<Self, AddressError> {
        let text = text.trim();
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        let kind = if let Ok(address) = text.parse() {
            Kind::Ip(address)
        } else if let Ok(ip) = bare.parse() {
            Kind::Ip(SocketAddr::new(ip, default_port.unwrap_or(0)))
        } else {
            let (host, port) = match text.rsplit_once(':') {
                Some((_, rest)) if rest.starts_with('/') => return Err(AddressError::Host),
                Some((host, port)) => (host, port.parse().unwrap_or(0)),
                None => (text, default_port.unwrap_or(0)),
            };
            if port == 0 && host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
                return Err(AddressError::Port);
            }
            Kind::Name(host_name(host).ok_or(AddressError::Host)?, port)
        };
        match kind {
            Kind::Ip(address) if address.ip().is_unspecified() || address.ip().is_multicast() => {
                Err(AddressError::Unconnectable(address.ip()))
            }
            Kind::Ip(SocketAddr::V6(it)) if it.ip().is_unicast_link_local() && it.scope_id() == 0 => {
                Err(AddressError::Unconnectable((*it.ip()).into()))
            }
            kind if Self(kind.clone()).port() == 0 => Err(AddressError::Port),
            kind => Ok(Self(kind)),
        }
    }

    /// The IP address and port, unless this is a name.
    #[must_use]
    pub const fn ip(&self) -> Option<SocketAddr> {
        match self.0 {
            Kind::Ip(address) => Some(address),
            Kind::Name(..) => None,
        }
    }

    /// The port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        match self.0 {
            Kind::Ip(address) => address.port(),
            Kind::Name(_, port) => port,
        }
    }

    /// The IP address and port, with a [`placeholder`] for a name.
    #[must_use]
    pub fn ip_or_placeholder(&self) -> SocketAddr {
        match &self.0 {
            Kind::Ip(address) => *address,
            Kind::Name(host, port) => SocketAddr::new(placeholder(host.as_bytes()), *port),
        }
    }
}

/// Validates a host name, and returns it in lower case. A numeric last label is a mistyped IPv4 address.
fn host_name(text: &str) -> Option<String> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && !label.starts_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_numeric = name.rsplit('.').next()?.bytes().all(|byte| byte.is_ascii_digit());
    (name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label) && !is_numeric)
        .then(|| text.to_ascii_lowercase())
}

/// An unroutable address, distinct for each `seed`. It fills a field that needs an IP address when none is known.
#[must_use]
pub fn placeholder(seed: &[u8]) -> IpAddr {
    let mut octets = [0; 16];
    octets[..8].copy_from_slice(&DISCARD_PREFIX);
    octets[8..].copy_from_slice(&blake3::hash(seed).as_bytes()[..8]);
    Ipv6Addr::from(octets).into()
}

/// Whether an address is a [`placeholder`].
#[must_use]
pub fn is_placeholder(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.octets().starts_with(&DISCARD_PREFIX))
}

/// Whether an address is valid only within a site: loopback, link-local, private (RFC 1918 and 4193) or carrier-grade
/// NAT (RFC 6598).
#[must_use]
pub fn is_private(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let is_shared = ip.octets()[0] == 100 && ip.octets()[1] & 0xc0 == 64;
            ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_shared
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self(Kind::Ip(address))
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        Self::parse(text, None)
    }
}

impl TryFrom<String> for Address {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::Ip(address) => address.fmt(f),
            Kind::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn typed_addresses_are_normalised_or_rejected_with_the_cause() {
        let parse = |text| Address::parse(text, Some(7411)).map(String::from);
        for (text, expected) in [
            (" PC.Example.org\n", "pc.example.org:7411"),
            ("pc.example.org.:1", "pc.example.org.:1"),
            ("192.0.2.1", "192.0.2.1:7411"),
            ("2001:db8::1", "[2001:db8::1]:7411"),
            ("[2001:db8::1]", "[2001:db8::1]:7411"),
            ("[2001:db8::1]:9", "[2001:db8::1]:9"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(expected));
        }
        let long = "a.".repeat(127) + "a";
        for text in ["", "192.168.1.300", "192.168.1", "a..b", "-a", "a b", "http://pc", "bücher.de", &long]
        {
            assert_eq!(parse(text), Err(AddressError::Host), "{text}");
        }
        for text in ["pc:0", "pc:65536", "pc:", "192.0.2.1:0", "192.0.2.1:x", "[::1]:70000"] {
            assert_eq!(parse(text), Err(AddressError::Port), "{text}");
        }
        assert_eq!("pc".parse::<Address>(), Err(AddressError::Port));
        for text in ["0.0.0.0", "fe80::1"] {
            assert!(matches!(parse(text), Err(AddressError::Unconnectable(_))), "{text}");
        }
    }

    #[test]
    fn names_have_distinct_placeholders() {
        let [one, two] = ["a:1", "b:1"].map(|text| text.parse::<Address>().unwrap().ip_or_placeholder());
        assert!(one != two && is_placeholder(one.ip()) && !is_placeholder("::1".parse().unwrap()));
    }

    #[test]
    fn private_addresses_are_recognised() {
        let private = |text: &str| is_private(text.parse().unwrap());
        assert!(
            ["10.0.0.1", "100.127.0.1", "::ffff:192.168.0.1", "fd00::1", "fe80::1"].into_iter().all(private)
        );
        assert!(!["100.128.0.1", "192.0.2.1", "2001:db8::1"].into_iter().any(private));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn whatever_parses_round_trips(text in "[\\[\\]a-cA0-9.:% é-]{0,12}(:[0-9]{1,5})?") {
            if let Ok(address) = Address::parse(&text, Some(1)) {
                prop_assert_eq!(address.to_string().parse(), Ok(address));
            }
        }
    }
}
