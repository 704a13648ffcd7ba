//! Holds peers' requests for bytes until the replicator has decided on them.

use std::collections::BTreeMap;
use std::sync::Arc;

use sustain_proto::NodeId;
use sustain_proto::wire::{Ask, Denial};
use tokio::sync::oneshot;

use super::wire;
use crate::replication::logic::{Event, Pack, Part, Refusal, Request};
use crate::replication::storage::ReplicaStore;

/// The replicator's decision on a request.
pub(super) enum Decision {
    /// Send this range, then report [`Event::Served`] whether or not that succeeded.
    Granted {
        replicas: Arc<ReplicaStore>,
        request: Request,
        pack: Pack,
        part: Part,
        range: (u64, u64),
        is_staged: bool,
    },
    /// Send nothing.
    Denied(Denial),
}

/// The undecided requests. Each gets a local number, because a peer's own numbers may repeat after its restart.
#[derive(Default)]
pub(super) struct PendingRequests {
    waiting: BTreeMap<(NodeId, Request), oneshot::Sender<Decision>>,
    last: Request,
}

impl PendingRequests {
    /// Registers a request and returns the event for the replicator.
    pub(super) fn asked(&mut self, from: NodeId, ask: &Ask, answer: oneshot::Sender<Decision>) -> Event {
        self.last += 1;
        let request = self.last;
        self.waiting.insert((from, request), answer);
        wire::asked(from, request, ask)
    }

    /// Delivers a refusal.
    pub(super) fn refuse(&mut self, to: NodeId, request: Request, why: Refusal) {
        if let Some(answer) = self.waiting.remove(&(to, request)) {
            // Fails if the peer has disconnected.
            let _ = answer.send(Decision::Denied(wire::denial(why)));
        }
    }

    /// Delivers a grant. Returns false if the request is no longer waiting.
    pub(super) fn grant(
        &mut self,
        to: NodeId,
        request: Request,
        (pack, is_staged): (Pack, bool),
        (replicas, part, range): (&Arc<ReplicaStore>, Part, (u64, u64)),
    ) -> bool {
        let answer = Decision::Granted { replicas: replicas.clone(), request, pack, part, range, is_staged };
        self.waiting.remove(&(to, request)).is_some_and(|waiting| waiting.send(answer).is_ok())
    }
}
