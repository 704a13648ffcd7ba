//! Logic: the ports on which services listen, and which of them compete.

use std::fmt;
use std::net::SocketAddr;

use crate::config::{ForwardConfig, ResolvedService, overlap};

/// A port of a service on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Listener {
    pub(crate) address: SocketAddr,
    pub(crate) is_udp: bool,
    /// Whether the port leads to the service only for its hostnames.
    pub(crate) is_shared: bool,
}

impl Listener {
    pub(crate) fn tcp(service: &ResolvedService, forward: &ForwardConfig) -> Self {
        Self { address: forward.listen, is_udp: false, is_shared: service.shares(forward) }
    }

    pub(crate) const fn udp(address: SocketAddr) -> Self {
        Self { address, is_udp: true, is_shared: false }
    }

    /// Lists the ports of a service.
    pub(crate) fn all_of(service: &ResolvedService) -> impl Iterator<Item = Self> {
        let tcp = service.forwards.iter().map(|forward| Self::tcp(service, forward));
        let udp = service.udp_forwards.iter().map(|forward| Self::udp(forward.listen));
        tcp.chain(udp)
    }

    /// Whether the service has a port that cannot be bound together with this one.
    pub(crate) fn is_used_by(self, service: &ResolvedService) -> bool {
        Self::all_of(service).any(|other| self.overlaps(other))
    }

    /// Whether two services cannot have these ports. They can if both share exactly the same address.
    pub(crate) fn competes_with(self, other: Self) -> bool {
        self.overlaps(other) && !(self.is_shared && self == other)
    }

    /// Whether this port is shared, and the service is among those that share it.
    pub(crate) fn is_shared_with(self, service: &ResolvedService) -> bool {
        self.is_shared && Self::all_of(service).any(|other| other == self)
    }

    fn overlaps(self, other: Self) -> bool {
        self.is_udp == other.is_udp && overlap(self.address, other.address)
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
