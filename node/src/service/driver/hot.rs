//! Decides whether this node is the hot standby, and which snapshot it follows.

use sustain_proto::wire::Readiness;
use sustain_proto::{Held, SnapshotId};

use super::Driver;
use crate::logic::{ElectionRule, Role, Stand, StaticPriority};

impl Driver {
    /// This node's priority, if it could win an election now.
    fn priority(&self) -> Option<u32> {
        let ballot = self.machine.ballot(self.cx.now_ms());
        ballot.eligible.then_some(ballot.priority)
    }

    /// This node's readiness, as reported to peers.
    pub(super) fn readiness(&self) -> Readiness {
        Readiness { priority: self.priority(), pulse: self.pulse(), ..self.host.readiness(&self.cx) }
    }

    /// Whether this node would succeed the primary. None during a change of primary, when that is unknown.
    fn is_successor(&self) -> Option<bool> {
        let (now_ms, own) = (self.cx.now_ms(), self.cx.cluster.node_id());
        let primary = self.machine.live_primary(now_ms)?.node;
        self.machine.last_view(&primary).filter(|view| view.lifecycle.is_primary)?;
        let peers = self.machine.views(now_ms).map(|(node, view)| (node, view.readiness.priority));
        let stands: Vec<Stand> = peers
            .chain([(own, self.priority())])
            .filter(|(node, _)| *node != primary)
            .filter_map(|(node, priority)| Some(Stand { priority: priority?, node, held_seq: 0 }))
            .collect();
        // Every rule chooses so among standbys that are up to date.
        Some(StaticPriority.pick(&stands) == Some(own))
    }

    /// The newest complete snapshot of the running branch.
    fn snapshot_to_follow(&self) -> Option<SnapshotId> {
        let tip = Held { term: self.machine.following()?, seq: u64::MAX };
        let complete = self.cx.held.iter().filter(|one| one.whole);
        let on_branch =
            complete.filter(|one| self.machine.includes(tip, Held { term: one.term, seq: one.seq }));
        on_branch.max_by_key(|one| one.seq).map(|one| one.id)
    }

    /// Tells the VM thread which memory to hold. During a change of primary, it keeps what it has.
    pub(super) fn update_hot_standby(&self) {
        let may_hold = self.policy.is_sync && self.machine.role() != Role::Server;
        let wanted = match may_hold.then(|| self.is_successor()) {
            Some(None) => return,
            Some(Some(true)) => self.snapshot_to_follow(),
            Some(Some(false)) | None => None,
        };
        if self.vm.hot().want(wanted) {
            self.vm.signals().log.wake_vm();
        }
    }
}
