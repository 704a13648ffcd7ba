//! Decides when a standby shows that it can restore the service, and whether its last result still counts.

use sustain_proto::Held;
use sustain_proto::wire::SnapshotSummary;
use sustain_vmdriver::Proof;

use super::printable;
use crate::service::status::RestoreProof;
use crate::service::vm::proof::Examination;

/// The least time between two examinations of different snapshots, while no result counts.
const GAP_MS: u64 = 250;

/// The time between two checks of the host's programs.
const INSTALLATION_MS: u64 = 3_000;

/// The time between two looks at the newest snapshot, for a primary that does not say when its machine changes.
const SNAPSHOT_MS: u64 = 30_000;

/// The time after which a proof is repeated in any case, because a script may start a program that has changed.
const RENEWAL_MS: u64 = 3_600_000;

/// The first and the longest wait before a failed attempt is repeated, because its cause may have passed.
const RETRY_MS_MIN: u64 = 5_000;
const RETRY_MS_MAX: u64 = 300_000;

/// What a result must be about to count.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    /// The first snapshot of the machine that runs now.
    pub(super) since_seq: u64,
    /// Whether a takeover must resume the guest's memory.
    pub(super) needs_memory: bool,
}

/// Work for a thread that may block.
#[derive(Debug)]
pub(super) enum Task {
    /// Examine this snapshot. The earlier result may be reused if it stands for that too.
    Examine(SnapshotSummary, Option<Proof>),
    /// Check whether the programs of this result have changed.
    Recheck(Examination),
}

#[derive(Debug, Default)]
pub(super) struct Prover {
    last: Option<Examination>,
    /// Whether that result is about the machine that runs now.
    is_current: bool,
    is_busy: bool,
    /// The snapshot that was last examined, and when.
    examined: Option<(Held, u64)>,
    checked_ms: u64,
    /// When an examination last began without an earlier result.
    renewed_ms: u64,
    /// When a failed attempt is repeated, and the wait until then.
    retry: Option<(u64, u64)>,
}

impl Prover {
    pub(super) fn state(&self) -> Option<RestoreProof> {
        let Some(last) = &self.last else { return Some(RestoreProof::Pending) };
        Some(match &last.proof.as_ref()?.outcome {
            Err(why) => RestoreProof::Failed(printable(why)),
            Ok(program) if self.is_current => RestoreProof::Passed(printable(program)),
            Ok(_) => RestoreProof::Pending,
        })
    }

    /// Discards the result, because the VM runs on this node.
    pub(super) fn forget(&mut self) {
        *self = Self { is_busy: self.is_busy, ..Self::default() };
    }

    /// Judges the last result again, and returns the work that is due. `newest` is the newest complete snapshot of the
    /// running branch, and `is_on_branch` tells whether a snapshot belongs to that branch.
    pub(super) fn next_task(
        &mut self,
        now_ms: u64,
        demand: Demand,
        newest: Option<SnapshotSummary>,
        is_on_branch: impl Fn(Held) -> bool,
    ) -> Option<Task> {
        self.is_current = self.last.as_ref().is_some_and(|last| {
            let lacks_memory = demand.needs_memory && last.proof.as_ref().is_some_and(|proof| !proof.resumes);
            !lacks_memory && last.snapshot.seq >= demand.since_seq && is_on_branch(last.snapshot)
        });
        if self.is_busy {
            return None;
        }
        let newest = newest.filter(|newest| newest.seq >= demand.since_seq);
        let task =
            newest.and_then(|newest| self.examination(now_ms, newest)).or_else(|| self.recheck(now_ms));
        self.is_busy = task.is_some();
        task
    }

    fn examination(&mut self, now_ms: u64, newest: SnapshotSummary) -> Option<Task> {
        let held = Held { term: newest.term, seq: newest.seq };
        let is_retry = self.retry.is_some_and(|(due_ms, _)| now_ms >= due_ms);
        let is_due = self.examined.is_none_or(|(examined, at_ms)| {
            if self.last.is_none() {
                now_ms >= at_ms + GAP_MS
            } else if self.is_current && self.retry.is_none() {
                examined != held && now_ms >= at_ms + SNAPSHOT_MS
            } else {
                examined != held && now_ms >= at_ms + GAP_MS
            }
        });
        if !is_due && !is_retry {
            return None;
        }
        self.examined = Some((held, now_ms));
        self.checked_ms = now_ms;
        let is_renewal = is_retry || now_ms >= self.renewed_ms + RENEWAL_MS;
        let earlier = self.last.as_ref().and_then(|last| last.proof.clone()).filter(|_| !is_renewal);
        if earlier.is_none() {
            self.renewed_ms = now_ms;
        }
        Some(Task::Examine(newest, earlier))
    }

    fn recheck(&mut self, now_ms: u64) -> Option<Task> {
        let last = self.last.as_ref().filter(|last| last.proof.is_some())?;
        if now_ms < self.checked_ms + INSTALLATION_MS {
            return None;
        }
        self.checked_ms = now_ms;
        Some(Task::Recheck(last.clone()))
    }

    /// Takes the result of a task. There is none if the snapshot has gone, or if the programs have changed.
    pub(super) fn finished(&mut self, now_ms: u64, result: Option<Examination>) {
        self.is_busy = false;
        let has_failed =
            result.as_ref().and_then(|it| it.proof.as_ref()).is_some_and(|it| it.outcome.is_err());
        self.retry = match self.retry {
            _ if !has_failed => None,
            None => Some((now_ms + RETRY_MS_MIN, RETRY_MS_MIN)),
            Some((due_ms, wait_ms)) if self.examined.is_some_and(|(_, at_ms)| at_ms >= due_ms) => {
                let wait_ms = (2 * wait_ms).min(RETRY_MS_MAX);
                Some((now_ms + wait_ms, wait_ms))
            }
            waiting => waiting,
        };
        self.last = result;
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, SnapshotId, Term};
    use sustain_vmdriver::Installation;

    use super::*;

    const TERM: Term = Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 };
    const ANY: Demand = Demand { since_seq: 0, needs_memory: true };

    fn next(prover: &mut Prover, now_ms: u64, demand: Demand, seq: u64) -> Option<Task> {
        let id = SnapshotId::from_bytes([1; 32]);
        let newest = SnapshotSummary { id, term: TERM, origin: None, seq, durable: true, whole: true };
        prover.next_task(now_ms, demand, Some(newest), |_| true)
    }

    fn result(seq: u64, outcome: Result<&str, &str>, resumes: bool) -> Examination {
        let outcome = outcome.map(str::to_owned).map_err(str::to_owned);
        let proof = Proof { outcome, resumes, subject: String::new(), installation: Installation::default() };
        Examination { snapshot: Held { term: TERM, seq }, proof: Some(proof) }
    }

    #[test]
    fn a_result_counts_only_for_the_machine_and_the_programs_that_it_is_about() {
        let passed = Some(RestoreProof::Passed("QEMU".to_owned()));
        let mut prover = Prover::default();
        assert!(matches!(next(&mut prover, 0, ANY, 5), Some(Task::Examine(_, None))));
        assert!(next(&mut prover, 1, ANY, 6).is_none(), "one task runs at a time");
        prover.finished(100, Some(result(5, Ok("QEMU"), true)));
        assert!(next(&mut prover, 1_000, ANY, 6).is_none());
        assert_eq!(prover.state(), passed);

        let rebooted = Demand { since_seq: 7, ..ANY };
        assert!(next(&mut prover, 1_100, rebooted, 6).is_none());
        assert_eq!(prover.state(), Some(RestoreProof::Pending));
        assert!(matches!(next(&mut prover, 1_200, rebooted, 7), Some(Task::Examine(_, Some(_)))));
        prover.finished(1_300, Some(result(7, Ok("QEMU"), false)));
        next(&mut prover, 1_400, rebooted, 7);
        assert_eq!(prover.state(), Some(RestoreProof::Pending), "a boot shows nothing about the memory");
        next(&mut prover, 1_500, Demand { needs_memory: false, ..rebooted }, 7);
        assert_eq!(prover.state(), passed);

        assert!(matches!(next(&mut prover, 5_000, rebooted, 7), Some(Task::Recheck(_))));
        prover.finished(5_001, None);
        assert_eq!(prover.state(), Some(RestoreProof::Pending));
        assert!(matches!(next(&mut prover, 5_002, rebooted, 7), Some(Task::Examine(_, None))));
    }

    /// The seconds at which QEMU is started, if it always has this outcome.
    fn attempts(seconds_max: u64, outcome: Result<&str, &str>) -> Vec<u64> {
        let mut prover = Prover::default();
        let mut attempts = Vec::new();
        for seconds in 0..seconds_max {
            if let Some(task) = next(&mut prover, seconds * 1_000, ANY, seconds) {
                if matches!(task, Task::Examine(_, None)) {
                    attempts.push(seconds);
                }
                prover.finished(seconds * 1_000, Some(result(seconds, outcome, true)));
            }
        }
        assert_eq!(prover.state() == Some(RestoreProof::Failed("refused".to_owned())), outcome.is_err());
        attempts
    }

    #[test]
    fn a_failure_is_repeated_ever_more_rarely_and_a_success_every_hour() {
        assert_eq!(attempts(80, Err("refused")), [0, 5, 15, 35, 75]);
        assert_eq!(attempts(8_000, Ok("QEMU")), [0, 3_600, 7_200]);
    }
}
