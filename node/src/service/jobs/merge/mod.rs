//! A server takes in what others did that it does not go on from (P24): their newest states are told by the service's
//! helper, one after the other, and joined into the running service by the same.

pub(crate) mod export;
pub(crate) mod forks;
pub(crate) mod losses;
pub(crate) mod resolve;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sustain_proto::{Forks, Held, NodeId, Term};
use sustain_store::error_chain;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

use super::merge::export::{Export, Helper, MERGE_FOLDER, MergeError};
use super::state_file::StateFile;
use crate::events::Happening;
use crate::limits;
use crate::logic::{Head, Merges};
use crate::service::driver::Driver;
use crate::service::handle::Command;
use crate::service::types::trouble::Trouble;
use crate::service::vm::messages::VmCommand;
use crate::service::vm::thread::VmSettings;

/// The last state of another server that is in the store, and in nothing that the service goes on from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unmerged {
    /// Its node.
    pub node: NodeId,
    /// The snapshot's number.
    pub seq: u64,
}

/// What other servers did, and how it is merged if the service has a helper for that.
pub(crate) struct Merger {
    pub(crate) helper: Option<Helper>,
    settings: VmSettings,
    /// Those of the reign of this term.
    merges: (Option<Term>, Merges),
    /// Snapshots in the store that nothing continues.
    pub(crate) heads: Vec<Head>,
    pub(crate) forks: Forks,
    /// Where these are kept.
    pub(crate) file: StateFile,
    /// Whether another server did something that the running service lacks.
    pub(crate) lacks_any: bool,
    pub(crate) joining: Option<Joining>,
    /// Held while a state is told: one that was given up may take a while to end, and they share a folder.
    telling: Arc<Mutex<()>>,
}

/// A merge under way. Dropping it gives it up.
pub(crate) struct Joining {
    cancelled: Arc<AtomicBool>,
    task: AbortHandle,
}

impl Drop for Joining {
    fn drop(&mut self) {
        self.cancelled.store(true, Ordering::Release);
        self.task.abort();
    }
}

impl Merger {
    pub(crate) fn new(helper: Option<Helper>, settings: &VmSettings) -> Self {
        let file = StateFile::new(&settings.run, "forks.json");
        let forks = file.read();
        let settings = settings.apart(MERGE_FOLDER);
        let (merges, heads) = ((None, Merges::default()), Vec::new());
        Self {
            helper,
            settings,
            merges,
            heads,
            forks,
            file,
            lacks_any: false,
            joining: None,
            telling: Arc::default(),
        }
    }

    /// What was merged in the reign of a term, if that is the newest one here.
    pub(crate) fn merged(&self, term: Term) -> Option<&BTreeSet<Held>> {
        (self.merges.0 == Some(term)).then(|| self.merges.1.merged())
    }

    /// The merges of this node's reign.
    pub(crate) fn of(&mut self, term: Term) -> &mut Merges {
        if self.merges.0 != Some(term) {
            self.merges = (Some(term), Merges::default());
            self.joining = None;
        }
        &mut self.merges.1
    }
}

impl Driver {
    /// What other servers did and the running service lacks, as far as this node's store has it.
    pub(crate) fn unmerged(&self) -> Vec<Unmerged> {
        let Some(term) = self.machine.following().filter(|_| self.door.changes()) else { return Vec::new() };
        let Merger { merges: (of, merges), heads, forks, .. } = &self.merger;
        let (lineage, none) = (forks.lineage(self.machine.lineage()), Merges::default());
        let merges = if *of == Some(term) { merges } else { &none };
        let lacking = merges.lacking(term, &lineage, heads);
        lacking.map(|head| Unmerged { node: head.held.term.node, seq: head.held.seq }).collect()
    }

    /// Merges the next head of another line, if there is one and it is time.
    pub(crate) fn merge_next(&mut self) {
        let now_ms = self.clock.now_ms();
        let merger = &mut self.merger;
        if merger.helper.is_none() {
            return;
        }
        // One that is not to serve now stands still, or is to be merged itself.
        let reign = self.machine.state().reign().filter(|_| self.machine.serves());
        let Some(term) =
            reign.map(|reign| reign.term).filter(|_| self.rest.is_none() && self.leaving.is_none())
        else {
            if merger.joining.take().is_some() {
                merger.merges.1.failed(now_ms);
            }
            return;
        };
        let lineage = &merger.forks.lineage(self.machine.lineage());
        let own = Held { term, seq: u64::MAX };
        let is_unsure = merger.forks.is_unsure(lineage, own);
        merger.of(term).note_unsure(is_unsure);
        let heads = std::mem::take(&mut merger.heads);
        merger.lacks_any = merger.of(term).lacks_any(term, lineage, &heads);
        let next = merger.of(term).next(now_ms, term, lineage, &heads);
        merger.heads = heads;
        let (Some(head), Some(helper)) = (next, merger.helper.clone()) else { return };
        let since_ms = merger.forks.since_ms(lineage, own, head.held).unwrap_or(0);
        let since_ms = since_ms.saturating_sub(limits::MERGE_SINCE_MARGIN_MS);
        let export = Export { settings: merger.settings.clone(), helper, snapshot: head.snapshot, since_ms };
        let cancelled = Arc::new(AtomicBool::new(false));
        let (own, flag, telling) = (self.own.clone(), cancelled.clone(), merger.telling.clone());
        tracing::info!(service = %self.service, seq = head.held.seq, since_ms, "merging what another server did");
        let task = self.tasks.spawn(async move {
            let outcome = join(export, &own, (flag, telling)).await;
            let _ = own.send(Command::Joined { term, head, outcome }).await;
        });
        merger.joining = Some(Joining { cancelled, task: task.abort_handle() });
    }

    /// What became of a merge: the number of the first snapshot that has it, and its bytes.
    pub(crate) fn joined(&mut self, term: Term, head: Head, outcome: Result<(u64, u64), MergeError>) {
        let now_ms = self.clock.now_ms();
        let merger = &mut self.merger;
        if merger.merges.0 != Some(term) {
            return;
        }
        merger.joining = None;
        match outcome {
            Ok((seq, bytes)) => {
                let (service, from_seq) = (self.service.clone(), head.held.seq);
                merger.of(term).joined(head, seq);
                if head.note_merge(Held { term, seq }, &mut merger.forks) {
                    self.keep_forks();
                }
                self.troubles.end(&[Trouble::Merge]);
                self.events.add(Happening::Joined { service, from_seq, bytes, seq });
            }
            Err(error) => {
                merger.of(term).failed(now_ms);
                let (node, why) = (self.names.of(&head.held.term.node), error_chain(&error));
                let what = format!(
                    "what {node} did as the server up to its snapshot {} is not merged yet: {why}",
                    head.held.seq
                );
                self.troubles.begin(Trouble::Merge, what.clone(), now_ms);
                self.problem(what);
            }
        }
    }

    /// A snapshot of this reign is durable: nobody needs to keep any more what was joined before it.
    pub(crate) fn merged_by(&mut self, term: Term, seq: u64) {
        let Some(head) = self.merger.of(term).durable(seq) else { return };
        if !self.losses.has(&head) && self.resolving.pruned != Some(head.held) {
            let (service, node) = (self.service.clone(), self.names.of(&head.held.term.node));
            self.events.add(Happening::Merged { service, node, from_seq: head.held.seq, seq });
        }
        self.retain();
    }
}

/// Has a state told and joined into the running service. Returns the number of the snapshot that has it, and its bytes.
async fn join(
    export: Export,
    own: &mpsc::Sender<Command>,
    (cancelled, telling): (Arc<AtomicBool>, Arc<Mutex<()>>),
) -> Result<(u64, u64), MergeError> {
    let (helper, head) = (export.helper.clone(), export.snapshot);
    let primary = ask(own, |answer| VmCommand::Agent { answer }).await??;
    // A thread of its own: the VM ends with the thread that has started it.
    let (sender, told) = oneshot::channel();
    let thread = std::thread::Builder::new().name("merge".to_owned());
    thread.spawn(move || {
        let _only = telling.lock();
        let is_over = cancelled.load(Ordering::Acquire);
        let _ = sender.send(if is_over { Err(MergeError::Over) } else { export.run(&*primary, &cancelled) });
    })?;
    let mut archive = told.await.map_err(|_| MergeError::Over)??;
    let bytes = archive.metadata()?.len();
    tracing::info!(bytes, "what another server did is told, and is joined into the running service");
    let agent = ask(own, |answer| VmCommand::Agent { answer }).await??;
    let joined = tokio::task::spawn_blocking(move || helper.import(&*agent, &mut archive));
    joined.await.map_err(|_| MergeError::Over)??;
    let seq = ask(own, |answer| VmCommand::SaveMerged { head, answer }).await?;
    Ok((seq, bytes))
}

/// Asks the thread of the running VM for something.
pub(crate) async fn ask<T>(
    own: &mpsc::Sender<Command>,
    command: impl FnOnce(oneshot::Sender<T>) -> VmCommand,
) -> Result<T, MergeError> {
    let (answer, answered) = oneshot::channel();
    own.send(Command::ForVm(command(answer))).await.map_err(|_| MergeError::Over)?;
    answered.await.map_err(|_| MergeError::Over)
}
