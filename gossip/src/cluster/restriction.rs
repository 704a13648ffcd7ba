//! What a [restricted witness](crate::membership::witness) may ask of this node, and what its answers may say.
//!
//! It votes, reads the state of services, and passes clients on. A request that is not listed here is refused.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use sustain_proto::NodeId;
use sustain_proto::wire::{Ballot, Call, Reply, Request, Response};

use crate::membership::witness::entry_ports;
use crate::net::Net;

pub(super) const REFUSAL: &str = "a public entry node may not ask for this";

/// The host ports to which a peer may pass clients, if it is restricted. A node that has just been removed has none.
pub(super) fn ports_of(net: &Net, peer: NodeId) -> Option<BTreeSet<NonZeroU16>> {
    match net.peers.get(&peer) {
        Some(known) => entry_ports(&known.domain),
        None => Some(BTreeSet::new()),
    }
}

pub(super) fn applies_to(net: &Net, peer: NodeId) -> bool {
    ports_of(net, peer).is_some()
}

pub(super) const fn allows_request(request: &Request) -> bool {
    matches!(request, Request::Roster { .. } | Request::Forks { .. } | Request::Snapshots { .. })
}

pub(super) const fn allows_call(call: &Call) -> bool {
    matches!(
        call,
        Call::View(_)
            | Call::Describe
            | Call::StoreFormat(_)
            | Call::LogFormat(_)
            | Call::Capabilities(_)
            | Call::Leaving
    )
}

/// Removes the claims from a response that only a node which runs or stores the service could make.
pub(super) fn vet_response(response: Response) -> Response {
    match response {
        Response::Ballot(Ballot { hears, term_known, .. }) => Response::Ballot(Ballot {
            hears,
            term_known,
            priority: 0,
            eligible: false,
            able: false,
            failed: Vec::new(),
            snapshots: Vec::new(),
        }),
        Response::Claimed { .. } | Response::Refused { .. } => response,
        _ => Response::refused("a public entry node runs no service"),
    }
}

/// Removes the claims from a reply that only a node which runs the service could make. The caller must vet a
/// [`Reply::Hosting`], whose encoding this crate does not know.
pub(super) fn vet_reply(reply: Reply) -> Reply {
    match reply {
        Reply::View(_)
        | Reply::AnnotatedView(..)
        | Reply::Verdict(_)
        | Reply::Resolved(_)
        | Reply::Control(_) => Reply::NoService,
        other => other,
    }
}
