//! Peers that asked for bytes, until the keeper has decided.

use std::collections::BTreeMap;
use std::sync::Arc;

use sustain_proto::NodeId;
use sustain_proto::wire::{Ask, Denial};
use tokio::sync::oneshot;

use super::wire;
use crate::replication::logic::{Event, Pack, Part, Refusal, Request};
use crate::replication::storage::ReplicaStore;

/// What a peer that asked is given.
pub(super) enum Answer {
    /// These bytes; [`Event::Served`] when they are sent, or can't be.
    Granted { depot: Arc<ReplicaStore>, request: Request, pack: Pack, part: Part, range: (u64, u64) },
    /// Nothing.
    Denied(Denial),
}

/// Those that wait for an answer. Each gets a number of its own here: what a peer calls its requests may come twice,
/// as it starts anew.
#[derive(Default)]
pub(super) struct Answers {
    waiting: BTreeMap<(NodeId, Request), oneshot::Sender<Answer>>,
    last: Request,
}

impl Answers {
    /// A peer asks. What to tell the keeper.
    pub(super) fn asked(&mut self, from: NodeId, ask: &Ask, answer: oneshot::Sender<Answer>) -> Event {
        self.last += 1;
        let request = self.last;
        self.waiting.insert((from, request), answer);
        wire::asked(from, request, ask)
    }

    /// The keeper refuses.
    pub(super) fn refuse(&mut self, to: NodeId, request: Request, why: Refusal) {
        if let Some(answer) = self.waiting.remove(&(to, request)) {
            // It fails where the peer has gone.
            let _ = answer.send(Answer::Denied(wire::denial(why)));
        }
    }

    /// The keeper gives. False if nobody waits for it any more.
    pub(super) fn grant(
        &mut self,
        to: NodeId,
        request: Request,
        pack: Pack,
        (depot, part, range): (&Arc<ReplicaStore>, Part, (u64, u64)),
    ) -> bool {
        let answer = Answer::Granted { depot: depot.clone(), request, pack, part, range };
        self.waiting.remove(&(to, request)).is_some_and(|waiting| waiting.send(answer).is_ok())
    }
}
