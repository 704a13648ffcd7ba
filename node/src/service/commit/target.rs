//! Where a service's clients are sent. The driver publishes it and the proxy follows it.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use parking_lot::RwLock;
use sustain_proto::{NodeId, Term, TermOrigin};
use sustain_vmdriver::{Gateway, PortForward, Vm};

use super::gate::OutputGate;
use super::signals::Signals;

/// Where clients are sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    /// Clients wait, because there is no primary or admission is closed.
    Hold,
    /// Clients are refused.
    Refuse,
    /// The VM runs on this node, with these ports.
    Local(Upstream, Ports),
    /// The VM runs on another node.
    Remote(Upstream),
}

impl Target {
    pub(crate) fn upstream(&self) -> Option<Upstream> {
        match self {
            Self::Hold | Self::Refuse => None,
            Self::Local(upstream, _) | Self::Remote(upstream) => Some(*upstream),
        }
    }

    pub(crate) const fn is_local_copy(&self) -> bool {
        matches!(self, Self::Local(upstream, _) if upstream.is_copy())
    }
}

/// The VM that answers clients: a primary's, or a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Upstream {
    /// The primary's term, which names its node.
    pub(crate) term: Term,
    /// The snapshot from which it resumed, if that is known.
    pub(crate) origin: Option<TermOrigin>,
}

impl Upstream {
    /// The copy on `node`. A copy has no term, and answers whichever node is the primary.
    pub(crate) const fn copy(node: NodeId) -> Self {
        Self { term: Term { counter: 0, node, nonce: 0 }, origin: None }
    }

    pub(crate) const fn is_copy(&self) -> bool {
        self.term.counter == 0
    }
}

/// The newest snapshot that a primary is known to have taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NewestSnapshot {
    pub(crate) term: Term,
    pub(crate) seq: u64,
}

/// The ports of a VM that runs on this node.
#[derive(Debug, Clone)]
pub(crate) struct Ports(Arc<RwLock<Vec<PortForward>>>, Option<OutputGate>, Option<Gateway>);

impl PartialEq for Ports {
    fn eq(&self, other: &Self) -> bool {
        (&self.1, &self.2) == (&other.1, &other.2)
            && (Arc::ptr_eq(&self.0, &other.0) || *self.0.read() == *other.0.read())
    }
}

impl Eq for Ports {}

impl Ports {
    pub(crate) fn new(forwards: &[PortForward]) -> Self {
        Self(Arc::new(RwLock::new(forwards.to_vec())), None, None)
    }

    pub(crate) fn of(vm: &dyn Vm) -> Self {
        Self(Self::new(vm.forwards()).0, None, vm.gateway())
    }

    /// Changes the ports of all clones. The target stays equal, so connections stay open.
    pub(crate) fn replace(&self, forwards: &[PortForward]) {
        *self.0.write() = forwards.to_vec();
    }

    /// The same ports behind a new output gate, for the primary's VM.
    pub(crate) fn gated(self, signals: Arc<Signals>) -> Self {
        signals.log.set_gateway(self.2.clone());
        Self(self.0, Some(OutputGate::new(signals)), self.2)
    }

    /// The same ports for a probe, whose answers are not client traffic.
    pub(crate) fn ungated(&self) -> Self {
        Self(self.0.clone(), None, None)
    }

    pub(crate) const fn gateway(&self) -> Option<&Gateway> {
        self.2.as_ref()
    }

    pub(crate) const fn gate(&self) -> Option<&OutputGate> {
        self.1.as_ref()
    }

    /// The host address that leads to a port of the guest.
    pub(crate) fn address(&self, guest_port: NonZeroU16) -> Option<SocketAddr> {
        self.0
            .read()
            .iter()
            .find(|forward| forward.guest_port == guest_port.get())
            .map(|forward| forward.host)
    }
}
