//! The last state of a server that was lost may never be merged: nothing can merge it, or nobody has it any more. It is
//! given up when somebody says so, or when no node could rebuild it for the agreed time (Δf). Each loss is recorded.

use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_gossip::{GatherError, LineView};
use sustain_proto::{Held, SnapshotId, Term};
use sustain_store::{NoProgress, error_chain};
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

use super::ask;
use crate::clock;
use crate::config::Duration;
use crate::events::Happening;
use crate::limits;
use crate::logic::{Head, Missing};
use crate::service::driver::Driver;
use crate::service::handle::Command;
use crate::service::jobs::state_file::StateFile;
use crate::service::types::trouble::Trouble;
use crate::service::vm::messages::VmCommand;

/// What another server did, and was given up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// When, in milliseconds since 1970.
    pub at_ms: u64,
    /// Name of that server's node.
    pub node: String,
    /// Its last snapshot.
    pub snapshot: SnapshotId,
    /// The number of that.
    pub seq: u64,
    /// Why.
    pub why: String,
}

/// What a service's folder remembers.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
struct Noted {
    losses: Vec<Loss>,
    missing: Missing,
}

/// What was given up, and what may be.
pub(crate) struct Losses {
    file: StateFile,
    noted: Noted,
    /// How long a state that is missing is waited for.
    patience: Duration,
    looked_ms: u64,
}

impl Losses {
    pub(crate) fn new(folder: &Path, patience: Duration) -> Self {
        let file = StateFile::new(folder, "losses.json");
        Self { noted: file.read(), file, patience, looked_ms: 0 }
    }

    /// Between two looks for what is missing.
    fn interval_ms(&self) -> u64 {
        limits::MISSING_LOOK_MS.min(self.patience.as_millis() / 4)
    }

    /// These states are missing now. Returns one that has been for long enough.
    fn note_missing(&mut self, missing: &[Head], tasks: &TaskTracker) -> Option<Head> {
        let is_news = !(missing.is_empty() && self.noted.missing.is_empty());
        let due = self.noted.missing.look(self.interval_ms(), missing, self.patience.as_millis());
        if is_news {
            self.file.write(tasks, &self.noted);
        }
        due
    }

    fn add(&mut self, loss: Loss, tasks: &TaskTracker) {
        self.noted.losses.push(loss);
        let surplus = self.noted.losses.len().saturating_sub(limits::LOSSES_MAX);
        self.noted.losses.drain(..surplus);
        self.file.write(tasks, &self.noted);
    }

    /// The latest last.
    pub(crate) fn list(&self) -> &[Loss] {
        &self.noted.losses
    }

    /// Whether this state was given up.
    pub(crate) fn has(&self, head: &Head) -> bool {
        self.noted.losses.iter().any(|loss| loss.snapshot == head.snapshot)
    }
}

/// The last state of each line but this one, unless a rebase has replaced it.
fn last_states(lines: Vec<LineView>, own: Term) -> Vec<Head> {
    let last = |line: LineView| {
        let is_own = |(id, held): &(SnapshotId, Held)| held.term == line.term && !line.replaced.contains(id);
        let (snapshot, held) =
            line.snapshots.iter().copied().filter(is_own).max_by_key(|(_, held)| held.seq)?;
        Some(Head { snapshot, held, time_ms: 0 })
    };
    lines.into_iter().filter(|line| line.term != own).filter_map(last).collect()
}

/// Who waits for a loss to be recorded, or for the reason why it is none.
pub(crate) type LossAnswer = oneshot::Sender<Result<Loss, String>>;

/// A state that is about to be given up.
pub(crate) struct GivingUp {
    /// That of the server which does it.
    term: Term,
    head: Head,
    loss: Loss,
    answer: Option<LossAnswer>,
}

impl Driver {
    /// The term of this server, if it could merge something now.
    pub(crate) fn merging_term(&self) -> Option<Term> {
        let may = self.machine.serves()
            && self.rest.is_none()
            && self.leaving.is_none()
            && !self.machine.is_switching();
        self.machine.state().reign().filter(|_| may).map(|reign| reign.term)
    }

    /// Looks now and then, as the server, for last states of others that are not here.
    pub(crate) fn look_for_losses(&mut self) {
        let Some(term) = self.merging_term() else { return };
        let now_ms = self.clock.now_ms();
        if now_ms < self.losses.looked_ms + self.losses.interval_ms() {
            return;
        }
        self.losses.looked_ms = now_ms;
        let (cluster, store, own) = (self.cluster.clone(), self.store.clone(), self.own.clone());
        let service = self.service.clone();
        self.tasks.spawn(async move {
            let lines = cluster.lines(&service).await;
            if lines.is_empty() {
                // The keeper has not answered in time.
                return;
            }
            let mut missing = last_states(lines, term);
            missing.retain(|head| !store.has_snapshot(&head.snapshot));
            let _ = own.send(Command::Missing(missing)).await;
        });
    }

    /// Gives up what has been missing for long enough, if nobody has it even now.
    pub(crate) fn mind_missing(&mut self, mut missing: Vec<Head>) {
        let Some(term) = self.merging_term() else { return };
        let lineage = self.merger.forks.lineage(self.machine.lineage());
        let heads = std::mem::take(&mut self.merger.heads);
        let merges = self.merger.of(term);
        let is_open = |head: &Head| merges.lacks_any(term, &lineage, std::slice::from_ref(head));
        // An earlier state of the same server that is here is merged first: it would be given up with the last one.
        let is_last = |head: &Head| !heads.iter().any(|one| one.held.term == head.held.term && is_open(one));
        missing.retain(|head| is_open(head) && is_last(head));
        self.merger.heads = heads;
        let Some(head) = self.losses.note_missing(&missing, &self.tasks) else { return };
        let why = format!("no node that can be reached could rebuild it for {}", self.losses.patience);
        let (cluster, own) = (self.cluster.clone(), self.own.clone());
        self.tasks.spawn(async move {
            match cluster.gather(head.snapshot, Arc::new(NoProgress)).await {
                Err(
                    GatherError::Unknown { .. }
                    | GatherError::Missing { .. }
                    | GatherError::TooFew { .. }
                    | GatherError::Damaged { .. },
                ) => drop(own.send(Command::GiveUp { head, why, answer: None }).await),
                // Somebody may have it: it is tried again after the next look.
                Err(error) => {
                    tracing::warn!(error = error_chain(&error), "a lost server's state is not here yet")
                }
                Ok(_) => {}
            }
        });
    }

    /// Gives the last state of another server up, unless there is a reason not to.
    pub(crate) fn declare_lost(&mut self, head: Head, why: String, answer: Option<LossAnswer>) {
        let term = match self.may_give_up(&head) {
            Ok(term) => term,
            Err(reason) => {
                tracing::debug!(service = %self.service, seq = head.held.seq, reason, "not given up");
                return tell(answer, Err(reason.to_owned()));
            }
        };
        let node = self.names.of(&head.held.term.node);
        let loss = Loss { at_ms: clock::wall_ms(), node, snapshot: head.snapshot, seq: head.held.seq, why };
        let own = self.own.clone();
        self.tasks.spawn(async move {
            // The next snapshot continues both, so that no store keeps the other one for its own sake.
            let seq = ask(&own, |answer| VmCommand::SaveMerged { head: head.snapshot, answer }).await.ok();
            let _ = own.send(Command::GivenUp(Box::new(GivingUp { term, head, loss, answer }), seq)).await;
        });
    }

    pub(crate) fn may_give_up(&mut self, head: &Head) -> Result<Term, &'static str> {
        let term = self.merging_term().ok_or("this node does not serve it now")?;
        let lineage = self.merger.forks.lineage(self.machine.lineage());
        self.merger.of(term).give_up(term, &lineage, head)?;
        self.merger.joining = None;
        Ok(term)
    }

    /// The snapshots of this server say from this number on that a state was given up; without one they can't.
    pub(crate) fn given_up(&mut self, GivingUp { term, head, loss, answer }: GivingUp, seq: Option<u64>) {
        let over = || Err("the service ended here meanwhile".to_owned());
        // The next reign has merges of its own.
        if self.merger.merged(term).is_none() {
            return tell(answer, over());
        }
        let (now_ms, merges) = (self.clock.now_ms(), self.merger.of(term));
        let Some(seq) = seq else {
            merges.failed(now_ms);
            return tell(answer, over());
        };
        merges.joined(head, seq);
        self.machine.settle(head.held);
        self.troubles.end(&[Trouble::Merge]);
        let (service, node, why) = (self.service.clone(), loss.node.clone(), loss.why.clone());
        tracing::warn!(%service, node, snapshot = %loss.snapshot.short(), seq = loss.seq, why, "given up");
        self.events.add(Happening::GivenUp { service, node, from_seq: loss.seq, why });
        self.losses.add(loss.clone(), &self.tasks);
        tell(answer, Ok(loss));
    }
}

fn tell(answer: Option<LossAnswer>, outcome: Result<Loss, String>) {
    if let Some(answer) = answer {
        // Whoever asked may have given up.
        let _ = answer.send(outcome);
    }
}
