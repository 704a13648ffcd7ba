//! The network of a service: how its clients reach it, and what it can reach.

use sustain_vmdriver::MacAddress;

use super::ResolvedService;

/// How a service is connected on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Network {
    /// The programs of the command driver listen on this host.
    Host,
    /// A VM has a network of its own, which clients enter through forwards.
    Private { egress: Egress },
    /// A VM is a machine on the nodes' LAN. It has no interface on a node that has not consented to that.
    Lan { mac: MacAddress, interface: Option<String> },
}

/// Whether a VM with a private network may open connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Egress {
    Closed,
    Open,
}

impl Network {
    /// Whether the service is a VM, and so may have a gateway.
    pub(crate) const fn may_have_gateway(&self) -> bool {
        !matches!(self, Self::Host)
    }

    /// Whether the guest opens connections through its host, for which a node must consent.
    pub(crate) const fn has_egress(&self) -> bool {
        matches!(self, Self::Private { egress: Egress::Open, .. })
    }

    /// Whether the guest can open connections to other machines.
    pub(crate) const fn reaches_others(&self) -> bool {
        self.has_egress() || matches!(self, Self::Lan { interface: Some(_), .. })
    }

    /// The guest's address, if it is on the LAN.
    pub(crate) const fn lan_mac(&self) -> Option<MacAddress> {
        match self {
            Self::Lan { mac, .. } => Some(*mac),
            Self::Host | Self::Private { .. } => None,
        }
    }

    /// The interface through which the guest is on the LAN.
    pub(crate) fn lan_interface(&self) -> Option<&str> {
        match self {
            Self::Lan { interface, .. } => interface.as_deref(),
            Self::Host | Self::Private { .. } => None,
        }
    }

    /// Returns the same virtual hardware without any way to other machines.
    pub(crate) const fn isolated(&self) -> Self {
        match self {
            Self::Host => Self::Host,
            Self::Private { .. } => Self::Private { egress: Egress::Closed },
            Self::Lan { mac, .. } => Self::Lan { mac: *mac, interface: None },
        }
    }

    /// Says how to let this node run the guest, if that is on the LAN and the node has not consented.
    pub(crate) fn lan_remedy(&self) -> Option<String> {
        let Self::Lan { interface: None, .. } = self else { return None };
        let remedy = "if the node has a cable to the guest's LAN, add `lan-interface = \"NAME\"` at the top of its \
            configuration and restart it (docs/guide/lan.md)";
        Some(remedy.to_owned())
    }
}

impl ResolvedService {
    /// Derives the network from the stored keys, which nothing else interprets.
    pub(crate) fn network(&self) -> Network {
        let Some(vm) = &self.vm else { return Network::Host };
        if let Some(mac) = self.lan_mac {
            return Network::Lan { mac, interface: self.lan_interface.clone() };
        }
        Network::Private { egress: if vm.outbound { Egress::Open } else { Egress::Closed } }
    }
}
