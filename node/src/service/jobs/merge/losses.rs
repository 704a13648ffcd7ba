//! Declares a branch lost when it will never be merged: on the operator's command, or, if the operator has set
//! `lost-after`, when no node could rebuild its head for that time. Every loss is recorded.

use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_base::error_chain;
use sustain_failover::{Head, Machine, Missing};
use sustain_gossip::{BranchView, GatherError};
use sustain_proto::{Held, SnapshotId, Term};
use sustain_store::NoProgress;

use super::{Merger, absorb};
use crate::config::Duration;
use crate::events::Happening;
use crate::service::command::{Answer, Command, LossRequest, MergeCommand};
use crate::service::jobs::Context;
use crate::service::jobs::state_file::StateFile;
use crate::service::status::Loss;
use crate::service::types::ProblemKind;
use crate::{clock, limits};

/// The contents of `losses.json`.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
struct Record {
    losses: Vec<Loss>,
    missing: Missing,
}

/// The branches that were declared lost, and the missing heads that may be.
///
/// The methods that take a `term` act as the primary of that term, which must be able to merge now.
pub(crate) struct Losses {
    file: StateFile,
    record: Record,
    /// How long a head may be missing. Without this, its absence never abandons it.
    timeout: Option<Duration>,
    checked_ms: u64,
}

/// The head of each branch but that of `own`, unless a rebase has replaced it.
fn other_heads(branches: Vec<BranchView>, own: Term) -> Vec<Head> {
    let head = |branch: BranchView| {
        let is_own =
            |(id, held): &(SnapshotId, Held)| held.term == branch.term && !branch.replaced.contains(id);
        let (snapshot, held) =
            branch.snapshots.iter().copied().filter(is_own).max_by_key(|(_, held)| held.seq)?;
        Some(Head { snapshot, held, time_ms: 0 })
    };
    branches.into_iter().filter(|branch| branch.term != own).filter_map(head).collect()
}

/// The time between checks for missing heads.
fn interval_ms(timeout: Duration) -> u64 {
    limits::MISSING_LOOK_MS.min(timeout.as_millis() / 4)
}

fn reply(answer: Option<Answer<Loss>>, outcome: Result<Loss, String>) {
    if let Some(answer) = answer {
        // The caller may have gone.
        let _ = answer.send(outcome);
    }
}

impl Losses {
    pub(crate) const fn set_timeout(&mut self, timeout: Option<Duration>) {
        self.timeout = timeout;
    }

    pub(crate) fn load(directory: &Path, timeout: Option<Duration>) -> Self {
        let file = StateFile::new(directory, "losses.json");
        Self { record: file.read(), file, timeout, checked_ms: 0 }
    }

    /// The recorded losses, oldest first.
    pub(crate) fn list(&self) -> &[Loss] {
        &self.record.losses
    }

    pub(crate) fn contains(&self, head: &Head) -> bool {
        self.record.losses.iter().any(|loss| loss.snapshot == head.snapshot)
    }

    /// Periodically looks for heads of other branches that are not in this node's store.
    pub(crate) fn tick(&mut self, cx: &Context, term: Term) {
        let Some(timeout) = self.timeout else { return };
        let now_ms = cx.now_ms();
        if now_ms < self.checked_ms + interval_ms(timeout) {
            return;
        }
        self.checked_ms = now_ms;
        let (cluster, store, service) = (cx.cluster.clone(), cx.store.clone(), cx.service.clone());
        cx.spawn(async move {
            let branches = cluster.lines(&service).await;
            if branches.is_empty() {
                // The replicator did not answer in time.
                return None;
            }
            let mut missing = other_heads(branches, term);
            missing.retain(|head| !store.has_snapshot(&head.snapshot));
            Some(Command::Merge(MergeCommand::Missing(missing)))
        });
    }

    /// Records the missing heads. One that has timed out is declared lost if a last attempt to fetch it fails.
    pub(crate) fn missing(
        &mut self,
        cx: &Context,
        machine: &Machine,
        merger: &mut Merger,
        term: Term,
        mut missing: Vec<Head>,
    ) {
        let Some(timeout) = self.timeout else { return };
        let lineage = merger.lineage(machine);
        merger.enter(term);
        let is_open = |head: &Head| merger.merges.lacks_any(term, &lineage, std::slice::from_ref(head));
        // An earlier snapshot of the same branch that is stored here is merged first, or it would be lost as well.
        let is_last =
            |head: &Head| !merger.heads.iter().any(|one| one.held.term == head.held.term && is_open(one));
        missing.retain(|head| is_open(head) && is_last(head));
        let has_changed = !(missing.is_empty() && self.record.missing.is_empty());
        let due = self.record.missing.look(interval_ms(timeout), &missing, timeout.as_millis());
        if has_changed {
            self.file.write(&cx.tasks, &self.record);
        }
        let Some(head) = due else { return };
        let why = format!("no reachable node could rebuild it for {timeout}");
        let cluster = cx.cluster.clone();
        cx.spawn(async move {
            match cluster.gather(head.snapshot, Arc::new(NoProgress)).await.err()? {
                GatherError::Unknown { .. }
                | GatherError::Missing { .. }
                | GatherError::TooFew { .. }
                | GatherError::Damaged { .. } => {
                    Some(Command::Merge(MergeCommand::DeclareLost(LossRequest { head, why, answer: None })))
                }
                // Some node may still have it. The next check tries again.
                error => {
                    tracing::warn!(error = error_chain(&error), "cannot fetch a lost primary's branch yet");
                    None
                }
            }
        });
    }

    /// Begins to declare a branch lost, or answers why that is refused.
    pub(crate) fn declare(
        cx: &Context,
        machine: &Machine,
        merger: &mut Merger,
        term: Option<Term>,
        LossRequest { head, why, answer }: LossRequest,
    ) {
        let term = term.ok_or("this node is not serving it now");
        let term = match term.and_then(|term| merger.begin_discard(machine, term, &head).map(|()| term)) {
            Ok(term) => term,
            Err(reason) => {
                tracing::debug!(service = %cx.service, seq = head.held.seq, reason, "branch not declared lost");
                return reply(answer, Err(reason.to_owned()));
            }
        };
        let node = cx.names.of(&head.held.term.node);
        let loss = Loss { at_ms: clock::wall_ms(), node, snapshot: head.snapshot, seq: head.held.seq, why };
        let inbox = cx.inbox.clone();
        cx.spawn(async move {
            let seq = absorb(&inbox, head.snapshot).await.ok();
            Some(Command::Merge(MergeCommand::DeclaredLost { term, head, seq, loss: Box::new(loss), answer }))
        });
    }

    /// Records a loss and answers the caller. There is no loss if the VM stopped before it took effect.
    pub(crate) fn declared(&mut self, cx: &mut Context, loss: Option<Loss>, answer: Option<Answer<Loss>>) {
        let Some(loss) = loss else { return reply(answer, Err(super::MergeError::Stopped.to_string())) };
        cx.problems.clear(&[ProblemKind::Merge]);
        let (service, node, why) = (cx.service.clone(), loss.node.clone(), loss.why.clone());
        tracing::warn!(%service, node, snapshot = %loss.snapshot.short(), seq = loss.seq, why, "branch declared lost");
        cx.events.add(Happening::GivenUp { service, node, from_seq: loss.seq, why });
        self.record.losses.push(loss.clone());
        let surplus = self.record.losses.len().saturating_sub(limits::LOSSES_MAX);
        self.record.losses.drain(..surplus);
        self.file.write(&cx.tasks, &self.record);
        reply(answer, Ok(loss));
    }
}
