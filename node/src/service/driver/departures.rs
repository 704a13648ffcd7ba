//! Keeps peers from shutting down while this node needs them to save the guest.
//!
//! A primary that shuts down needs them for its last state. So does one in disk mode whose majority is about to end:
//! the writes in its guest's cache could not be committed afterwards, and the others may return without it.

use sustain_failover::{Input, Role};
use sustain_proto::NodeId;
use tokio::sync::oneshot;

use super::Driver;
use crate::config::DurabilityMode;

impl Driver {
    /// Records that a peer is shutting down, and returns whether the service lets it go.
    pub(super) fn release(&mut self, peer: NodeId) -> bool {
        self.machine.note_leaving(self.cx.now_ms(), peer);
        self.leave_with_majority();
        self.machine.role() != Role::Server || !self.handover.is_shutdown()
    }

    /// Whether the service is in disk mode, and its log can commit only until the leaving peers have gone.
    pub(super) fn is_losing_commits(&self) -> bool {
        if self.policy.durability != DurabilityMode::Disk {
            return false;
        }
        let now_ms = self.cx.now_ms();
        let voters = self.log.voters();
        let working: Vec<NodeId> =
            voters.iter().filter(|voter| voter.obstacle.is_none()).map(|voter| voter.node).collect();
        let staying = working.iter().filter(|node| !self.machine.is_peer_leaving(now_ms, node)).count();
        let are_voters_leaving = 2 * working.len() > voters.len() && 2 * staying <= voters.len();
        are_voters_leaving || self.machine.is_majority_leaving(now_ms)
    }

    /// Saves the guest and steps down as for a shutdown, while that can still be committed.
    pub(super) fn leave_with_majority(&mut self) {
        let Some(term) = self.machine.state().leading_term() else { return };
        if !self.is_losing_commits() || self.handover.is_shutdown() || self.handover.is_retiring() {
            return;
        }
        if self.machine.role() != Role::Server {
            self.input(Input::NodeFailed { term });
        } else if self.local.ports.is_some() {
            self.cx.warn(
                "the majority is shutting down, so the guest is saved, and continues when that returns",
            );
            // Nobody waits for the end of this handover.
            self.begin_handover(Some(oneshot::channel().0), None);
        }
    }
}
