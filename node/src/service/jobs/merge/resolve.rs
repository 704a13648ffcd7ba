//! Carries out `snapctl resolve`, and lets the stores prune the branches that need no merge.

use std::collections::BTreeSet;
use std::path::Path;

use sustain_proto::wire::{Reply, Resolution, SnapshotSummary};
use sustain_proto::{Held, PinName, SnapshotId, Term};
use sustain_store::error_chain;
use tokio::sync::oneshot;

use super::ask;
use crate::clock;
use crate::logic::Head;
use crate::logic::branches::Refusal;
use crate::service::driver::Driver;
use crate::service::handle::Command;
use crate::service::jobs::state_file::StateFile;
use crate::service::vm::messages::VmCommand;

/// The wait after a pin has failed, as it does on a full disk.
const PIN_RETRY_MS: u64 = 5_000;

/// A branch without traffic may still have work that no client was told of. The newest few are kept for a day, during
/// which `snapctl resolve` can return to them.
const IDLE_BRANCHES_KEPT: usize = 2;
const IDLE_BRANCH_KEPT_MS: u64 = 24 * 60 * 60 * 1_000;

pub(crate) struct Resolving {
    /// The snapshots that were pinned here once, so that `snapctl unpin` lasts.
    pinned: BTreeSet<Held>,
    file: StateFile,
    pin_due_ms: u64,
    command: Option<Pending>,
    /// Heads that a resolution has left behind, which must not be merged.
    pub(crate) heads: Vec<Head>,
    /// The head that was last handed to the stores for pruning.
    pub(crate) pruned: Option<Held>,
}

/// A command that is answered once the other branches are pinned.
struct Pending {
    answer: oneshot::Sender<Reply>,
    term: Term,
    restored: Option<SnapshotSummary>,
    pinned_before: BTreeSet<Held>,
}

impl Resolving {
    pub(crate) fn load(folder: &Path) -> Self {
        let file = StateFile::new(folder, "resolved.json");
        Self { pinned: file.read(), file, pin_due_ms: 0, command: None, heads: Vec::new(), pruned: None }
    }
}

/// The same on every node. The nonce keeps services and terms apart.
fn pin_name(Held { term, seq }: Held) -> Option<PinName> {
    PinName::new(format!("branch-{}-{seq}-{:08x}", term.counter, term.nonce as u32)).ok()
}

impl Driver {
    pub(crate) fn resolve(&mut self, keep: Held, force: bool, answer: oneshot::Sender<Reply>) {
        if let Some(peer) = self.machine.outdated_peers().next().filter(|_| !force) {
            let reason = format!("{} runs an older version: upgrade it first", self.names.of(peer));
            return drop(answer.send(Reply::Refused(reason)));
        }
        let term = self.machine.following().filter(|_| self.resolving.command.is_none()).ok_or(Refusal::Busy);
        match term.and_then(|term| Ok((term, self.machine.resolve(self.clock.now_ms(), keep, force)?))) {
            Ok((term, restored)) => {
                tracing::info!(service = %self.service, term = %keep.term, seq = keep.seq, "resolving");
                let pinned_before = self.resolving.pinned.clone();
                self.resolving.command = Some(Pending { answer, term, restored, pinned_before });
            }
            Err(refusal @ (Refusal::Busy | Refusal::Unavailable(_))) => {
                drop(answer.send(Reply::Busy(refusal.to_string())))
            }
            Err(refusal) => drop(answer.send(Reply::Refused(refusal.to_string()))),
        }
    }

    /// The snapshots in this node's store that resolutions have left behind.
    fn left_behind(&self) -> impl Iterator<Item = (Held, SnapshotId)> {
        let all = self
            .held
            .iter()
            .filter(|one| one.whole)
            .map(|one| (Held { term: one.term, seq: one.seq }, one.id));
        all.filter(|(held, _)| self.machine.is_pinned(*held))
    }

    /// Pins the next such snapshot, answers the operator, and prunes the next branch.
    pub(crate) fn resolve_next(&mut self) {
        let heads = std::mem::take(&mut self.merger.heads).into_iter();
        let (left, others): (Vec<Head>, _) = heads.partition(|head| self.machine.is_pinned(head.held));
        self.merger.heads = others;
        self.resolving.heads.extend(left);
        let unpinned = self.left_behind().find(|(held, _)| !self.resolving.pinned.contains(held));
        match unpinned {
            Some((held, snapshot)) => self.pin(held, snapshot),
            None => self.answer_resolve(),
        }
        self.prune_next();
    }

    fn pin(&mut self, held: Held, snapshot: SnapshotId) {
        let Some(name) = pin_name(held).filter(|_| self.clock.now_ms() >= self.resolving.pin_due_ms) else {
            return;
        };
        self.resolving.pin_due_ms = u64::MAX;
        let (store, own) = (self.store.clone(), self.own.clone());
        self.tasks.spawn_blocking(move || {
            let outcome = store.pin(snapshot, &name).map(|_| held).map_err(|error| error_chain(&error));
            let _ = own.blocking_send(Command::Pinned(outcome));
        });
    }

    pub(crate) fn pinned(&mut self, outcome: Result<Held, String>) {
        let resolving = &mut self.resolving;
        match outcome {
            Ok(held) => {
                resolving.pin_due_ms = 0;
                resolving.pinned.retain(|held| self.machine.is_pinned(*held));
                resolving.pinned.insert(held);
                resolving.file.write(&self.tasks, &resolving.pinned);
            }
            Err(why) => {
                resolving.pin_due_ms = self.clock.now_ms() + PIN_RETRY_MS;
                let what = format!(
                    "the conflict is resolved and the other branch is kept, but pinning it failed: {why}"
                );
                if let Some(command) = resolving.command.take() {
                    let _ = command.answer.send(Reply::Refused(what.clone()));
                }
                self.problem(what);
            }
        }
    }

    fn answer_resolve(&mut self) {
        let Some(command) = self.resolving.command.as_ref().filter(|_| !self.machine.is_switching()) else {
            return;
        };
        let mut new: Vec<_> =
            self.left_behind().filter(|(held, _)| !command.pinned_before.contains(held)).collect();
        new.dedup_by_key(|(held, _)| *held);
        let reign = self
            .machine
            .state()
            .reign()
            .filter(|reign| command.restored.is_none() || reign.term.run() != command.term.run());
        // The listing of the store may not have the last snapshot of the branch that was left yet.
        let is_complete =
            command.restored.is_none() || new.iter().any(|(held, _)| held.term.run() == command.term.run());
        let reply = match reign {
            Some(_) if !is_complete && !command.answer.is_closed() => return,
            Some(reign) => {
                let pinned = new.into_iter().filter_map(|(held, id)| Some((pin_name(held)?, id))).collect();
                Reply::Resolved(Box::new(Resolution { term: reign.term, restored: command.restored, pinned }))
            }
            None => Reply::Refused("the primary failed to switch branches; its log has the cause".to_owned()),
        };
        if let Some(command) = self.resolving.command.take() {
            let _ = command.answer.send(reply);
        }
    }

    /// Makes a pinned or idle branch the second parent of the next snapshot, as a merge does. The stores then no longer
    /// keep it as a head.
    fn prune_next(&mut self) {
        let is_alone = self.machine.rival(self.clock.now_ms()).is_none();
        let Some(term) = self.merging_term().filter(|_| is_alone && self.merger.joining.is_none()) else {
            return;
        };
        let pinned = self.resolving.heads.iter().filter(|head| self.resolving.pinned.contains(&head.held));
        let is_idle =
            |head: &&Head| self.merger.helper.is_none() && self.machine.is_idle_branch(head.held, term);
        let mut idle: Vec<&Head> = self.merger.heads.iter().filter(is_idle).collect();
        idle.sort_by_key(|head| std::cmp::Reverse(head.time_ms));
        let is_recent = |head: &&&Head| clock::wall_ms().saturating_sub(head.time_ms) < IDLE_BRANCH_KEPT_MS;
        let kept = idle.iter().take(IDLE_BRANCHES_KEPT).filter(is_recent).count();
        let heads: Vec<Head> = pinned.chain(idle.into_iter().skip(kept)).copied().collect();
        if heads.is_empty() || !self.merger.of(term).is_idle() {
            return;
        }
        let Some(head) = heads.into_iter().find(|head| self.may_give_up(head).is_ok()) else { return };
        self.resolving.pruned = Some(head.held);
        let own = self.own.clone();
        self.tasks.spawn(async move {
            let seq = ask(&own, |answer| VmCommand::SaveMerged { head: head.snapshot, answer }).await.ok();
            let _ = own.send(Command::Pruned { term, head, seq }).await;
        });
    }

    /// The snapshots from number `seq` on have the head as an ancestor; none if the VM could not be told.
    pub(crate) fn pruned(&mut self, term: Term, head: Head, seq: Option<u64>) {
        match seq {
            _ if self.merger.merged(term).is_none() => {}
            Some(seq) => self.merger.of(term).joined(head, seq),
            None => self.merger.of(term).failed(self.clock.now_ms()),
        }
    }
}
