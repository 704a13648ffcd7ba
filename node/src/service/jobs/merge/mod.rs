//! Brings the branches of other primaries into the running service.
//!
//! The primary merges one head at a time: the service's helper exports the head's changes from an isolated VM, and
//! imports them into the running one. A branch that is not merged is declared lost ([`Losses`]) or left behind by
//! `snapctl resolve` ([`Resolver`]). In each case the head becomes the second parent of the next snapshot, which lets
//! the stores prune it.

mod export;
mod losses;
mod resolve;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rand::Rng;
use rand::seq::IndexedRandom;
use sustain_base::error_chain;
use sustain_failover::{Head, Machine, Merges, heads};
use sustain_proto::wire::{Request, Response};
use sustain_proto::{Forks, Held, Lineage, SnapshotId, Stored, Term};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

pub(crate) use self::export::Helper;
use self::export::{Export, MergeError};
pub(crate) use self::losses::Losses;
pub(crate) use self::resolve::Resolver;
use super::Context;
use super::state_file::StateFile;
use crate::events::Happening;
use crate::limits;
use crate::service::command::{Command, MergeCommand};
use crate::service::status::Unmerged;
use crate::service::types::{MERGE_DIRECTORY, ProblemKind, VmSettings};
use crate::service::vm::{CancelOnDrop, VmCommand};

/// Tracks the other branches, and merges them if the service has a helper.
pub(crate) struct Merger {
    helper: Option<Helper>,
    settings: VmSettings,
    /// The term to which `merges` belongs.
    term: Option<Term>,
    merges: Merges,
    /// Snapshots in the store that nothing continues.
    heads: Vec<Head>,
    /// Where branches diverged, as learned from the store and from peers.
    forks: Forks,
    /// Persists `forks`: the snapshots that show them may be pruned before a partition heals.
    file: StateFile,
    has_unmerged: bool,
    running: Option<RunningMerge>,
    /// Held during an export. A cancelled export may take a while to end, and all share one directory.
    export_lock: Arc<Mutex<()>>,
}

/// Dropping it cancels the merge.
struct RunningMerge {
    cancel: CancelOnDrop,
    task: AbortHandle,
}

impl Drop for RunningMerge {
    fn drop(&mut self) {
        self.cancel.cancel();
        self.task.abort();
    }
}

impl Merger {
    pub(crate) fn new(helper: Option<Helper>, settings: &VmSettings) -> Self {
        let file = StateFile::new(&settings.run, "forks.json");
        Self {
            helper,
            settings: settings.isolated(MERGE_DIRECTORY),
            term: None,
            merges: Merges::default(),
            heads: Vec::new(),
            forks: file.read(),
            file,
            has_unmerged: false,
            running: None,
            export_lock: Arc::default(),
        }
    }

    /// Applies new settings. A running merge is cancelled if there is no helper any more.
    pub(crate) fn reconfigure(&mut self, helper: Option<Helper>, settings: &VmSettings) {
        if helper.is_none() {
            self.has_unmerged = false;
            if self.running.take().is_some() {
                self.merges.failed(0);
            }
        }
        (self.helper, self.settings) = (helper, settings.isolated(MERGE_DIRECTORY));
    }

    pub(crate) const fn forks(&self) -> &Forks {
        &self.forks
    }

    /// The machine's lineage, extended by the known forks.
    pub(crate) fn lineage(&self, machine: &Machine) -> Lineage {
        self.forks.lineage(machine.lineage())
    }

    /// Whether another branch has changes that the running service lacks.
    pub(crate) const fn has_unmerged(&self) -> bool {
        self.has_unmerged
    }

    pub(crate) const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// The heads that were merged in `term`, if that is this node's newest term as primary.
    pub(crate) fn merged(&self, term: Term) -> Option<&BTreeSet<Held>> {
        (self.term == Some(term)).then(|| self.merges.merged())
    }

    /// Makes `term` the current one, which discards the merges of any other, and returns its merges.
    fn enter(&mut self, term: Term) -> &mut Merges {
        if self.term != Some(term) {
            (self.term, self.merges, self.running) = (Some(term), Merges::default(), None);
        }
        &mut self.merges
    }

    /// Finds the heads in a new listing of the store. While there are several, each call asks one peer for its forks.
    pub(crate) fn listed(
        &mut self,
        cx: &Context,
        machine: &Machine,
        stored: &[Stored],
        merged: &BTreeSet<Held>,
        random: &mut impl Rng,
    ) {
        let has_learned = self.forks.learn(stored, machine.lineage());
        self.heads = heads(stored, merged, &self.lineage(machine));
        if has_learned {
            self.file.write(&cx.tasks, &self.forks);
        }
        // Only a merge needs to know more.
        let needs_forks = self.heads.len() >= 2 && self.helper.is_some();
        let Some(peer) = cx.peers.choose(random).copied().filter(|_| needs_forks) else { return };
        let request = Request::Forks { service: cx.service.clone() };
        let (cluster, timeout) = (cx.cluster.clone(), cx.request_timeout());
        cx.spawn(async move {
            match cluster.request(peer, request, timeout).await {
                Ok(Response::Forks(forks)) => Some(Command::Merge(MergeCommand::Forks(forks))),
                _ => None,
            }
        });
    }

    /// Adds the forks that a peer knows.
    pub(crate) fn learn_forks(&mut self, cx: &Context, forks: &Forks) {
        if self.forks.join(forks) {
            self.file.write(&cx.tasks, &self.forks);
        }
    }

    /// The heads in this node's store whose changes the running service lacks.
    pub(crate) fn unmerged(&self, machine: &Machine) -> Vec<Unmerged> {
        let Some(term) = machine.following() else { return Vec::new() };
        let (lineage, none) = (self.lineage(machine), Merges::default());
        let merges = if self.term == Some(term) { &self.merges } else { &none };
        let lacking = merges.lacking(term, &lineage, &self.heads);
        lacking.map(|head| Unmerged { node: head.held.term.node, seq: head.held.seq }).collect()
    }

    /// Starts the next merge that is due. `term` is none unless this node is a primary that can merge now.
    pub(crate) fn tick(&mut self, cx: &Context, machine: &Machine, term: Option<Term>) {
        let now_ms = cx.now_ms();
        let Some(helper) = self.helper.clone() else { return };
        let Some(term) = term else {
            if self.running.take().is_some() {
                self.merges.failed(now_ms);
            }
            return;
        };
        // The usual case needs no lineage, which grows with the service's age.
        if self.heads.iter().all(|head| head.held.term == term) {
            self.enter(term);
            self.has_unmerged = false;
            return;
        }
        let (lineage, own) = (self.lineage(machine), Held { term, seq: u64::MAX });
        let is_unsure = self.forks.is_unsure(&lineage, own);
        self.enter(term).note_unsure(is_unsure);
        self.has_unmerged = self.merges.lacks_any(term, &lineage, &self.heads);
        let Some(head) = self.merges.next(now_ms, term, &lineage, &self.heads) else { return };
        let since_ms = self.forks.since_ms(&lineage, own, head.held).unwrap_or(0);
        let since_ms = since_ms.saturating_sub(limits::MERGE_SINCE_MARGIN_MS);
        let export = Export { settings: self.settings.clone(), helper, snapshot: head.snapshot, since_ms };
        let cancel = CancelOnDrop::default();
        let (inbox, cancelled, lock) = (cx.inbox.clone(), cancel.flag(), self.export_lock.clone());
        tracing::info!(service = %cx.service, seq = head.held.seq, since_ms, "merging another branch");
        let task = cx.spawn(async move {
            let outcome = merge(export, &inbox, cancelled, lock).await.map_err(|error| error_chain(&error));
            Some(Command::Merge(MergeCommand::Merged { term, head, outcome }))
        });
        self.running = Some(RunningMerge { cancel, task });
    }

    /// A merge has ended, with the number of the first snapshot that includes it and the size of the export.
    pub(crate) fn finished(
        &mut self,
        cx: &mut Context,
        term: Term,
        head: Head,
        outcome: Result<(u64, u64), String>,
    ) {
        if self.term != Some(term) {
            return;
        }
        self.running = None;
        let from_seq = head.held.seq;
        match outcome {
            Ok((seq, bytes)) => {
                self.merges.joined(head, seq);
                if head.note_merge(Held { term, seq }, &mut self.forks) {
                    self.file.write(&cx.tasks, &self.forks);
                }
                cx.problems.clear(&[ProblemKind::Merge]);
                cx.events.add(Happening::Joined { service: cx.service.clone(), from_seq, bytes, seq });
            }
            Err(why) => {
                self.merges.failed(cx.now_ms());
                let node = cx.names.of(&head.held.term.node);
                let what = format!("the branch of {node} up to snapshot {from_seq} is not merged yet: {why}");
                cx.raise(ProblemKind::Merge, what);
            }
        }
    }

    /// A snapshot of `term` is durable. Returns the head that it absorbs, which no store needs to keep any longer.
    pub(crate) fn durable(&mut self, term: Term, seq: u64) -> Option<Head> {
        self.enter(term).durable(seq)
    }

    /// Begins to absorb a head without its changes, and cancels a running merge of it.
    fn begin_discard(&mut self, machine: &Machine, term: Term, head: &Head) -> Result<(), &'static str> {
        let lineage = self.lineage(machine);
        self.enter(term).give_up(term, &lineage, head)?;
        self.running = None;
        Ok(())
    }

    /// The snapshots from number `seq` on have the discarded head as an ancestor; none if the VM thread did not
    /// answer. Returns whether the discard took effect.
    pub(crate) fn finish_discard(&mut self, now_ms: u64, term: Term, head: Head, seq: Option<u64>) -> bool {
        // A later term has merges of its own.
        if self.term != Some(term) {
            return false;
        }
        match seq {
            Some(seq) => self.merges.joined(head, seq),
            None => self.merges.failed(now_ms),
        }
        seq.is_some()
    }
}

/// Exports a head and imports it into the running service. Returns the number of the first snapshot that includes it,
/// and the size of the export.
async fn merge(
    export: Export,
    inbox: &mpsc::Sender<Command>,
    cancelled: Arc<AtomicBool>,
    export_lock: Arc<Mutex<()>>,
) -> Result<(u64, u64), MergeError> {
    let (helper, head) = (export.helper.clone(), export.snapshot);
    let primary = ask_vm(inbox, |answer| VmCommand::Agent { answer }).await??;
    // A dedicated thread, because the VM dies with the thread that started it.
    let (sender, exported) = oneshot::channel();
    let thread = std::thread::Builder::new().name("merge".to_owned());
    thread.spawn(move || {
        let _exclusive = export_lock.lock();
        let is_cancelled = cancelled.load(Ordering::Acquire);
        let _ = sender.send(if is_cancelled {
            Err(MergeError::Stopped)
        } else {
            export.run(&*primary, &cancelled)
        });
    })?;
    let mut archive = exported.await.map_err(|_| MergeError::Stopped)??;
    let bytes = archive.metadata()?.len();
    tracing::info!(bytes, "exported another branch; importing it into the running service");
    let agent = ask_vm(inbox, |answer| VmCommand::Agent { answer }).await??;
    let imported = tokio::task::spawn_blocking(move || helper.import(&*agent, &mut archive));
    imported.await.map_err(|_| MergeError::Stopped)??;
    Ok((absorb(inbox, head).await?, bytes))
}

/// Makes `head` the second parent of the running VM's next snapshot, and returns that snapshot's number.
async fn absorb(inbox: &mpsc::Sender<Command>, head: SnapshotId) -> Result<u64, MergeError> {
    ask_vm(inbox, |answer| VmCommand::SaveMerged { head, answer }).await
}

/// Sends a command to the VM thread through the driver, and waits for the answer.
async fn ask_vm<T>(
    inbox: &mpsc::Sender<Command>,
    command: impl FnOnce(oneshot::Sender<T>) -> VmCommand,
) -> Result<T, MergeError> {
    let (answer, answered) = oneshot::channel();
    inbox.send(Command::ForVm(command(answer))).await.map_err(|_| MergeError::Stopped)?;
    answered.await.map_err(|_| MergeError::Stopped)
}
