//! What a [restricted](sustain_mesh::membership::witness) member may ask of this node, and what its answers may say.
//!
//! It votes, reads the state of services, and passes clients on. A storage-only node also takes part in replication. A
//! control request that is not listed here is refused.

use sustain_mesh::membership::witness::{Ports, Restriction};
use sustain_proto::wire::{Ballot, Call, Reply, Request, Response};
use sustain_proto::{CapabilityReport, CapabilitySet, NodeId};

use crate::cluster::Layers;

pub(super) const REFUSAL: &str = "a node without the cluster's secret may not ask for this";

/// What a peer is restricted to, if it is. A node that has just been removed is left with the least.
pub(super) fn of(layers: &Layers, peer: NodeId) -> Option<Restriction> {
    if !layers.net.peers.contains(&peer) {
        return Some(Restriction { is_witness: true, ports: Ports::new() });
    }
    layers.membership.registry.restriction(&peer)
}

/// Whether a peer is restricted, and has no part in replication either.
pub(super) fn is_witness(layers: &Layers, peer: NodeId) -> bool {
    of(layers, peer).is_some_and(|restriction| restriction.is_witness)
}

pub(super) const fn allows_request(request: &Request) -> bool {
    matches!(request, Request::Roster { .. } | Request::Forks { .. } | Request::Snapshots { .. })
}

/// Returns a call in the form in which it is answered, or `None` to refuse it. The sender learns this node's
/// capabilities, but cannot enable any.
pub(super) fn vet_call(call: Call) -> Option<Call> {
    match call {
        Call::View(_) | Call::Describe | Call::Leaving | Call::StoreFormat(_) => Some(call),
        Call::Capabilities(report) => Some(Call::Capabilities(only_supported(&report))),
        _ => None,
    }
}

fn only_supported(report: &CapabilityReport) -> CapabilityReport {
    CapabilityReport::new(report.supported(), CapabilitySet::default())
}

/// Removes the claims from a response that only a node which runs the service could make.
pub(super) fn vet_response(response: Response, restriction: &Restriction) -> Response {
    match response {
        Response::Ballot(Ballot { hears, term_known, snapshots, .. }) => Response::Ballot(Ballot {
            hears,
            term_known,
            priority: 0,
            eligible: false,
            able: false,
            failed: Vec::new(),
            snapshots: if restriction.is_witness { Vec::new() } else { snapshots },
        }),
        Response::Claimed { .. } | Response::Refused { .. } => response,
        _ => Response::refused("a node without the cluster's secret runs no service"),
    }
}

/// Removes the claims from a reply that only a node which runs the service could make, or that would enable a
/// capability. The caller must vet a [`Reply::Hosting`], whose encoding this crate does not know.
pub(super) fn vet_reply(reply: Reply) -> Reply {
    match reply {
        Reply::View(_)
        | Reply::AnnotatedView(..)
        | Reply::Verdict(_)
        | Reply::Resolved(_)
        | Reply::Control(_)
        | Reply::CpuModel(_) => Reply::NoService,
        Reply::Capabilities(report) => Reply::Capabilities(only_supported(&report)),
        other => other,
    }
}
