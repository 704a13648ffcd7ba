//! Logic: the ports on which services listen, and which of them compete.

use std::fmt;
use std::net::SocketAddr;

use crate::config::{ResolvedService, overlap};

/// A port of a service on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Listener {
    pub(crate) address: SocketAddr,
    pub(crate) is_udp: bool,
}

impl Listener {
    /// Lists the ports of a service.
    pub(crate) fn all_of(service: &ResolvedService) -> impl Iterator<Item = Self> {
        let tcp = service.forwards.iter().map(|forward| Self { address: forward.listen, is_udp: false });
        let udp = service.udp_forwards.iter().map(|forward| Self { address: forward.listen, is_udp: true });
        tcp.chain(udp)
    }

    /// Whether the service has a port that cannot be bound together with this one.
    pub(crate) fn is_used_by(self, service: &ResolvedService) -> bool {
        Self::all_of(service).any(|other| other.is_udp == self.is_udp && overlap(other.address, self.address))
    }

    /// The protocol as `--forward` spells it.
    pub(crate) const fn suffix(self) -> &'static str {
        if self.is_udp { "/udp" } else { "" }
    }
}

impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.address, self.suffix())
    }
}
