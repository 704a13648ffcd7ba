//! Decides when a takeover boots from the snapshot's disk, because no reachable node can resume its memory.

use sustain_failover::Machine;
use sustain_proto::Held;
use sustain_proto::wire::SnapshotSummary;

use crate::service::vm::ColdBoot;

/// Resumed VMs that must fail on this node before it gives up on their memory. One failure may be chance.
const TRIES: u32 = 2;

/// This node's attempts at the snapshot that it last tried to restore.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    snapshot: Option<Held>,
    /// The service allows a cold boot, and the snapshot is the newest.
    may_boot: bool,
    /// An attempt has failed, for any reason.
    has_failed: bool,
    /// The attempts that failed for a reason that may lie in the snapshot.
    failures: u32,
    /// Why the current attempt is a cold boot, if it is.
    cold: Option<String>,
    /// A cold boot has failed too, so failures count against the snapshot again.
    has_failed_cold: bool,
}

impl Attempts {
    /// The snapshot that this node has failed to resume.
    pub(crate) fn cannot_resume(&self) -> Option<Held> {
        self.snapshot.filter(|_| self.has_failed)
    }

    /// Begins the takeover that the machine has claimed.
    pub(crate) fn begin(&mut self, now_ms: u64, machine: &Machine, is_allowed: bool) -> ColdBoot {
        let restored =
            machine.state().reign().and_then(|leadership| leadership.origin.zip(leadership.parent));
        let Some((origin, id)) = restored else { return ColdBoot::Never };
        let (term, seq) = (origin.parent, origin.seq);
        let snapshot = Some(Held { term, seq });
        let summary = SnapshotSummary { id, term, origin: None, seq, durable: false, whole: true };
        let is_last = machine
            .views(now_ms)
            .all(|(_, view)| view.lifecycle.cannot_run || view.lifecycle.cannot_resume == snapshot);
        self.decide(snapshot, is_allowed && !machine.has_descendant(now_ms, summary), is_last)
    }

    /// `is_last`: no other reachable node is left to try.
    fn decide(&mut self, snapshot: Option<Held>, may_boot: bool, is_last: bool) -> ColdBoot {
        if self.snapshot != snapshot {
            *self = Self { snapshot, ..Self::default() };
        }
        (self.may_boot, self.cold) = (may_boot && !self.has_failed_cold, None);
        match (self.may_boot && is_last, self.failures >= TRIES) {
            (false, _) => ColdBoot::Never,
            (true, false) => ColdBoot::IfNeeded,
            (true, true) => {
                self.boots_cold("it failed on every node after it was resumed".to_owned());
                ColdBoot::Always
            }
        }
    }

    pub(crate) fn boots_cold(&mut self, why: String) {
        self.cold = Some(why);
    }

    /// Why the current attempt is a cold boot, if it is.
    pub(crate) fn cold_reason(&self) -> Option<&str> {
        self.cold.as_deref()
    }

    /// The attempt failed because of this node.
    pub(crate) const fn node_failed(&mut self) {
        self.has_failed = true;
    }

    /// The VM failed before its first snapshot. Returns whether a cold boot is still to be tried: the failure must then
    /// not count against the snapshot, which would lead to an older one.
    pub(crate) const fn vm_failed(&mut self) -> bool {
        (self.has_failed, self.failures) = (true, self.failures.saturating_add(1));
        self.has_failed_cold |= self.cold.is_some();
        self.may_boot && !self.has_failed_cold
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, Term};

    use super::*;

    fn snapshot(seq: u64) -> Option<Held> {
        Some(Held { term: Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 }, seq })
    }

    #[test]
    fn memory_is_given_up_only_by_the_last_node_and_only_once() {
        let mut attempts = Attempts::default();
        assert_eq!(attempts.decide(snapshot(7), true, false), ColdBoot::Never);
        assert!(attempts.vm_failed());
        assert_eq!(attempts.cannot_resume(), snapshot(7));
        assert_eq!(attempts.decide(snapshot(7), true, true), ColdBoot::IfNeeded);
        assert!(attempts.vm_failed());
        assert_eq!(attempts.decide(snapshot(7), true, true), ColdBoot::Always);
        assert!(!attempts.vm_failed(), "the disk does not boot either");
        assert_eq!(attempts.decide(snapshot(7), true, true), ColdBoot::Never);
        assert_eq!(attempts.decide(snapshot(8), true, true), ColdBoot::IfNeeded);
        assert_eq!(attempts.cannot_resume(), None);
    }

    #[test]
    fn a_shortage_on_this_node_or_a_refusal_never_leads_to_a_cold_boot() {
        let mut attempts = Attempts::default();
        for _ in 0..5 {
            assert_eq!(attempts.decide(snapshot(7), true, true), ColdBoot::IfNeeded);
            attempts.node_failed();
        }
        for _ in 0..5 {
            assert_eq!(attempts.decide(snapshot(8), false, true), ColdBoot::Never);
            assert!(!attempts.vm_failed());
        }
    }
}
