//! Assembles a service's status, and answers clients' questions about marks.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use sustain_failover::Obstacle;
use sustain_proto::{Held, SnapshotId};

use super::Driver;
use crate::limits;
use crate::service::command::RunningBranch;
use crate::service::commit::is_gate_disabled;
use crate::service::status::{Fate, ServiceStatus};
use crate::service::types::{Flag, ProblemKind};

/// Whether the newest snapshot is old enough to report.
fn is_late(age_ms: u64, interval: Duration) -> bool {
    let late = (interval * limits::SNAPSHOT_LATE_INTERVALS).max(limits::SNAPSHOT_LATE_MIN);
    u128::from(age_ms) > late.as_millis()
}

impl Driver {
    pub(super) fn is_snapshot_late(&self) -> bool {
        let age_ms = self.local.overdue_ms(self.cx.now_ms());
        !self.admission.is_vm_paused() && age_ms.is_some_and(|age_ms| is_late(age_ms, self.cx.interval))
    }

    pub(super) fn status(&self) -> ServiceStatus {
        let watermark = self.machine.watermark();
        let term = self.machine.following();
        let now_ms = self.cx.now_ms();
        let durable = watermark.and_then(|heartbeat| heartbeat.durable);
        let snapshot_age_ms = self.local.snapshot_age_ms(now_ms);
        let own_copy = self.routing.target.borrow().is_local_copy().then(|| self.cx.cluster.node_id());
        ServiceStatus {
            service: self.cx.service.clone(),
            role: self.machine.role(),
            term,
            // While an election cannot proceed, the term is only the last one that this node followed.
            server: if self.machine.obstacle().is_none() { term.map(|term| term.node) } else { None },
            running_seq: self.machine.running_seq(),
            durable_seq: durable.map(|(_, seq)| seq),
            durable: durable.map(|(snapshot, _)| snapshot),
            durable_survives: durable.and(watermark).map(|heartbeat| heartbeat.level),
            listen: self.routing.listen,
            vm_pid: self.local.pid,
            snapshots_taken: self.local.snapshots_taken,
            snapshot_age_ms,
            snapshot_late: self.is_snapshot_late(),
            stalled: self.local.is_stalled,
            bytes_left: self.local.remainder.as_ref().map(|remainder| remainder.bytes()),
            pause_ms_median: self.local.median_pause_ms(),
            snapshots_held: self.cx.held.len(),
            problem: self.cx.problems.worst(now_ms),
            drill: self.driller.last().cloned(),
            copies: own_copy.into_iter().chain(self.routing.copies.remote(Instant::now())).collect(),
            unmerged: if self.admission.is_stateful() && !self.machine.is_logging() {
                self.merging.merger.unmerged(&self.machine)
            } else {
                Vec::new()
            },
            losses: self.merging.losses.list().to_vec(),
            conflicts: self.merging.conflicts.list().to_vec(),
            running_snapshot: self.running_snapshot(),
            standbys: self.host.standbys(&self.cx, &self.machine),
            power: self.power(),
            hardware: self.hardware(),
            next_hardware: self.local.next_hardware.clone(),
            tolerance: Some(self.cx.tolerance),
            awaits_operator: self.machine.awaits_operator(),
            pace: self.pace(),
            site: self.site(),
            durability: self.policy.durability,
            log: self.log.status(&self.cx),
            throttle: self.throttle(),
            leaving_sync: self.machine.is_leaving_sync(self.cx.now_ms()),
            disk_only: !self.policy.durability.saves_memory()
                || (self.machine.is_logging() && self.primary_bits().has(Flag::DiskOnly)),
            guarantee: Some(self.primary_notes().unwrap_or_default().guarantee),
            handing_over: self.primary_bits().has(Flag::HandingOver),
            warnings: self.warnings(),
        }
    }

    /// The newest stored snapshot of the running branch.
    fn running_snapshot(&self) -> Option<SnapshotId> {
        let running = self.machine.following().map(|term| Held { term, seq: u64::MAX });
        let on_branch = self.cx.held.iter().filter(|one| {
            running.is_some_and(|tip| self.machine.includes(tip, Held { term: one.term, seq: one.seq }))
        });
        on_branch.max_by_key(|one| one.seq).map(|one| one.id)
    }

    fn warnings(&self) -> Vec<String> {
        let ungated = (self.policy.durability.holds_output() && is_gate_disabled())
            .then(|| "the output gate is disabled for a test, so acknowledged writes can be lost".to_owned());
        self.local.warnings.iter().cloned().chain(ungated).chain(self.unreadable_logs()).collect()
    }

    /// The stored snapshots that the running service descends from.
    pub(super) fn branch(&self) -> BTreeSet<Held> {
        let Some(term) = self.machine.following() else { return BTreeSet::new() };
        let lineage = self.merging.merger.lineage(&self.machine);
        let tip = Held { term, seq: u64::MAX };
        let stored = self.cx.held.iter().map(|one| Held { term: one.term, seq: one.seq });
        stored
            .filter(|one| {
                lineage.contains(&term, tip.seq, &one.term, one.seq) || self.machine.includes(tip, *one)
            })
            .collect()
    }

    /// The running branch. A primary that needs a majority counts while the other members cannot form one, so that the
    /// survivor of two nodes still archives its last writes.
    pub(super) fn running_branch(&self) -> Option<RunningBranch> {
        let machine = &self.machine;
        let term = machine.live_primary(self.cx.now_ms())?;
        let reached = machine.reachable() + 1;
        let members = self.cx.peers.len() + 1;
        let is_unconfirmed = term.node == self.cx.cluster.node_id() && !machine.serves();
        let may_be_replaced = if machine.reaches_enough() { is_unconfirmed } else { 2 * reached < members };
        if may_be_replaced {
            return None;
        }
        let newest_seq = machine.watermark().map(|heartbeat| heartbeat.running_seq);
        let is_overdue = self.is_snapshot_late() || self.primary_bits().has(ProblemKind::Overdue);
        Some(RunningBranch {
            term,
            has_majority: 2 * reached > members,
            stored: self.branch(),
            current_seq: if is_overdue { None } else { newest_seq },
        })
    }

    /// Shows why there is no primary, for as long as the machine cannot elect one.
    pub(super) fn show_election_obstacle(&mut self) {
        let Some(obstacle) = self.machine.obstacle() else {
            self.cx.problems.clear(&[ProblemKind::NoPrimary]);
            return;
        };
        let seconds = self.cx.timing.lonely_ms / 1_000;
        let mut what = match obstacle {
            Obstacle::TooFewAnswer { answered, nodes, .. } if self.machine.awaits_operator() => format!(
                "no primary: only {answered} of {nodes} nodes answer, and the others may still run the service. If \
                 they are down, `snapctl service take-over {}` resumes it here",
                self.cx.service
            ),
            Obstacle::TooFewAnswer { answered, nodes, .. } if self.machine.has_log() => format!(
                "no primary: {answered} of {nodes} nodes answer, and a synchronous service needs a majority; \
                 `snapctl remove` removes nodes that are permanently gone"
            ),
            Obstacle::TooFewAnswer { answered, nodes, for_ever: true } => format!(
                "no primary: {answered} of {nodes} nodes answer, and the service's type needs a majority; \
                 `snapctl remove` removes nodes that are permanently gone"
            ),
            Obstacle::TooFewAnswer { answered, nodes, .. } if self.machine.following().is_some() => format!(
                "no primary: {answered} of {nodes} nodes answer; this minority takes over when a client waits, \
                 or {seconds} s after the last heartbeat"
            ),
            Obstacle::TooFewAnswer { answered, nodes, for_ever: false } => format!(
                "no primary: {answered} of {nodes} nodes answer; this node waits for a majority to find the newest \
                 state, for at most {seconds} s after its start"
            ),
            Obstacle::PrimaryAway(primary) => format!(
                "no primary: {} still ran the service when the others shut down, and may have newer data. Start it. \
                 If it is gone for good, `snapctl service take-over {}` resumes the older state here",
                self.cx.names.of(&primary),
                self.cx.service
            ),
            Obstacle::NothingToRestore => {
                "no primary: there is no snapshot to restore, and this node may not boot the service now"
                    .to_owned()
            }
            Obstacle::NobodyStands => "no primary: no node that answers can run the service now".to_owned(),
        };
        if !self.takeover.refusing.is_empty() {
            let names: Vec<String> =
                self.takeover.refusing.iter().map(|peer| self.cx.names.of(peer)).collect();
            what.push_str(&format!(
                "; refused to vote (is the service in their configuration?): {}",
                names.join(", ")
            ));
        }
        self.cx.show(ProblemKind::NoPrimary, what);
    }

    /// The first snapshot that includes all that the service has done so far.
    pub(super) fn mark(&mut self) -> Result<Held, String> {
        self.vm.signals().request_sync();
        let mut next = None;
        if self.machine.serves() && !self.handover.is_committing() {
            next = self.machine.primary_term().zip(self.vm.next_seq()).map(|(term, seq)| Held { term, seq });
        }
        // The signal follows the reading of the number, because a snapshot that began in between would use it up.
        self.vm.signals().note_activity();
        self.local.marked_seq = self.local.marked_seq.max(next.map_or(0, |next| next.seq));
        next.ok_or_else(|| "the service does not run here now".to_owned())
    }

    /// Whether a mark is durable, according to the primary's last heartbeat.
    pub(super) fn fate(&self, mark: Held) -> Fate {
        let lineage = self.merging.merger.lineage(&self.machine);
        let includes = |term, seq| {
            lineage.contains(&term, seq, &mark.term, mark.seq)
                || self.machine.includes(Held { term, seq }, mark)
        };
        // A mark from a newer primary than the one known here cannot be decided yet.
        let Some(primary) = self.machine.following().filter(|primary| *primary >= mark.term) else {
            return Fate::Pending;
        };
        let now_ms = self.cx.now_ms();
        let heartbeat = self.machine.watermark().filter(|heartbeat| heartbeat.term == primary);
        match heartbeat.and_then(|heartbeat| Some((heartbeat.durable?.1, heartbeat.level))) {
            Some((seq, survives)) if includes(primary, seq) => Fate::Durable { survives },
            _ if includes(primary, u64::MAX) => Fate::Pending,
            // The mark may belong to the branch that is about to win.
            _ if self.machine.rival(now_ms).is_some() || self.machine.awaits_better_branch(now_ms) => {
                Fate::Pending
            }
            _ => Fate::Parted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A primary that could no longer take snapshots looked healthy, because its newest one was durable.
    #[test]
    fn a_snapshot_is_late_after_several_intervals_but_not_when_merely_slow() {
        let second = Duration::from_secs(1);
        assert!(!is_late(5_000, second));
        assert!(is_late(5_001, second));
        assert!(!is_late(1_900, Duration::from_millis(100)));
        assert!(is_late(2_100, Duration::from_millis(100)));
    }
}
