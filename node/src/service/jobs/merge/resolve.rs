//! Carries out `snapctl resolve`, and lets the stores prune the branches that need no merge.

use std::collections::BTreeSet;
use std::path::Path;

use sustain_base::error_chain;
use sustain_failover::branches::{IdleBranches, Refusal};
use sustain_failover::{Head, Machine};
use sustain_proto::wire::{Reply, Resolution, SnapshotSummary};
use sustain_proto::{Held, PinName, SnapshotId, Stored, Term};
use tokio::sync::oneshot;

use super::{Merger, absorb};
use crate::service::command::{Command, MergeCommand};
use crate::service::jobs::Context;
use crate::service::jobs::state_file::StateFile;
use crate::service::types::ProblemKind;

/// The wait after a pin has failed, as it does on a full disk.
const PIN_RETRY_MS: u64 = 5_000;

pub(crate) struct Resolver {
    /// The snapshots that were pinned here once, so that `snapctl unpin` lasts.
    pinned: BTreeSet<Held>,
    file: StateFile,
    /// The stored snapshots that came back from the archive for their pins. Without the records of the former cluster,
    /// they look like branches.
    inherited: BTreeSet<Held>,
    inherited_file: StateFile,
    pin_due_ms: u64,
    command: Option<Pending>,
    /// Heads that a resolution has left behind, which must not be merged.
    heads: Vec<Head>,
    /// The head that was last handed to the stores for pruning.
    pruned: Option<Held>,
    idle: IdleBranches,
}

/// A command that is answered once the other branches are pinned.
struct Pending {
    answer: oneshot::Sender<Reply>,
    term: Term,
    restored: Option<SnapshotSummary>,
    pinned_before: BTreeSet<Held>,
}

/// The same on every node. The nonce keeps services and terms apart.
fn pin_name(Held { term, seq }: Held) -> Option<PinName> {
    PinName::new(format!("branch-{}-{seq}-{:08x}", term.counter, term.nonce as u32)).ok()
}

/// The snapshots in this node's store that resolutions have left behind.
fn left_behind(cx: &Context, machine: &Machine) -> impl Iterator<Item = (Held, SnapshotId)> {
    let all = cx.held.iter().map(|one| (Held { term: one.term, seq: one.seq }, one.id));
    all.filter(|(held, _)| machine.is_pinned(*held))
}

impl Resolver {
    pub(crate) fn load(directory: &Path) -> Self {
        let file = StateFile::new(directory, "resolved.json");
        let inherited_file = StateFile::new(directory, "inherited.json");
        Self {
            pinned: file.read(),
            file,
            inherited: inherited_file.read(),
            inherited_file,
            pin_due_ms: 0,
            command: None,
            heads: Vec::new(),
            pruned: None,
            idle: IdleBranches::default(),
        }
    }

    /// Forgets the heads of the previous listing of the store. An inherited snapshot stays so after it is unpinned.
    pub(crate) fn listed(&mut self, cx: &Context, stored: &[Stored], mut inherited: BTreeSet<Held>) {
        self.heads.clear();
        inherited.extend(stored.iter().map(Stored::held).filter(|held| self.inherited.contains(held)));
        if inherited != self.inherited {
            self.inherited = inherited;
            self.inherited_file.write(&cx.tasks, &self.inherited);
        }
    }

    pub(crate) fn has_pruned(&self, head: &Head) -> bool {
        self.pruned == Some(head.held)
    }

    /// Starts a resolution that keeps the branch of `keep`, or answers why that is refused.
    pub(crate) fn resolve(
        &mut self,
        cx: &Context,
        machine: &mut Machine,
        keep: Held,
        force: bool,
        answer: oneshot::Sender<Reply>,
    ) {
        let term = machine.following().filter(|_| self.command.is_none()).ok_or(Refusal::Busy);
        match term.and_then(|term| Ok((term, machine.resolve(cx.now_ms(), keep, force)?))) {
            Ok((term, restored)) => {
                tracing::info!(service = %cx.service, term = %keep.term, seq = keep.seq, "resolving");
                self.command = Some(Pending { answer, term, restored, pinned_before: self.pinned.clone() });
            }
            Err(refusal @ (Refusal::Busy | Refusal::Unavailable(_))) => {
                drop(answer.send(Reply::Busy(refusal.to_string())))
            }
            Err(refusal) => drop(answer.send(Reply::Refused(refusal.to_string()))),
        }
    }

    /// Pins the next snapshot that was left behind, answers the operator, and prunes the next branch. `term` is none
    /// unless this node is a primary that can merge now.
    pub(crate) fn tick(&mut self, cx: &Context, machine: &Machine, merger: &mut Merger, term: Option<Term>) {
        let heads = std::mem::take(&mut merger.heads).into_iter();
        let (left, others): (Vec<Head>, _) =
            heads.partition(|head| machine.is_pinned(head.held) || self.inherited.contains(&head.held));
        merger.heads = others;
        self.heads.extend(left);
        match left_behind(cx, machine).find(|(held, _)| !self.pinned.contains(held)) {
            Some((held, snapshot)) => self.pin(cx, held, snapshot),
            None => self.answer(cx, machine),
        }
        if let Some(term) = term.filter(|_| machine.rival(cx.now_ms()).is_none() && !merger.is_running()) {
            self.prune(cx, machine, merger, term);
        }
    }

    fn pin(&mut self, cx: &Context, held: Held, snapshot: SnapshotId) {
        let Some(name) = pin_name(held).filter(|_| cx.now_ms() >= self.pin_due_ms) else { return };
        self.pin_due_ms = u64::MAX;
        let (store, inbox) = (cx.store.clone(), cx.inbox.clone());
        cx.tasks.spawn_blocking(move || {
            let outcome = store.pin(snapshot, &name).map(|_| held).map_err(|error| error_chain(&error));
            let _ = inbox.blocking_send(Command::Merge(MergeCommand::Pinned(outcome)));
        });
    }

    pub(crate) fn pinned(&mut self, cx: &Context, machine: &Machine, outcome: Result<Held, String>) {
        match outcome {
            Ok(held) => {
                self.pin_due_ms = 0;
                self.pinned.retain(|held| machine.is_pinned(*held));
                self.pinned.insert(held);
                self.file.write(&cx.tasks, &self.pinned);
            }
            Err(why) => {
                self.pin_due_ms = cx.now_ms() + PIN_RETRY_MS;
                let what = format!(
                    "the conflict is resolved and the other branch is kept, but pinning it failed: {why}"
                );
                if let Some(command) = self.command.take() {
                    let _ = command.answer.send(Reply::Refused(what.clone()));
                }
                cx.warn(what);
            }
        }
    }

    fn answer(&mut self, cx: &Context, machine: &Machine) {
        let Some(command) = self.command.as_ref().filter(|_| !machine.is_switching()) else { return };
        let mut new: Vec<_> =
            left_behind(cx, machine).filter(|(held, _)| !command.pinned_before.contains(held)).collect();
        new.dedup_by_key(|(held, _)| *held);
        let term = machine.state().leading_term();
        let term = term.filter(|term| command.restored.is_none() || term.run() != command.term.run());
        // The listing of the store may not have the last snapshot of the branch that was left yet.
        let is_complete =
            command.restored.is_none() || new.iter().any(|(held, _)| held.term.run() == command.term.run());
        let reply = match term {
            Some(_) if !is_complete && !command.answer.is_closed() => return,
            Some(term) => {
                let pinned = new.into_iter().filter_map(|(held, id)| Some((pin_name(held)?, id))).collect();
                Reply::Resolved(Box::new(Resolution { term, restored: command.restored, pinned }))
            }
            None => {
                let causes = [ProblemKind::Snapshot, ProblemKind::Start, ProblemKind::Gather];
                let cause = cx.problems.first_of(&causes).unwrap_or("its log has the cause");
                Reply::Refused(format!("the primary failed to switch branches: {cause}"))
            }
        };
        if let Some(command) = self.command.take() {
            let _ = command.answer.send(reply);
        }
    }

    /// Makes a pinned or idle branch the second parent of the next snapshot, as a merge does. The stores then no longer
    /// keep it as a head.
    fn prune(&mut self, cx: &Context, machine: &Machine, merger: &mut Merger, term: Term) {
        let pinned = self
            .heads
            .iter()
            .filter(|head| self.pinned.contains(&head.held) || self.inherited.contains(&head.held));
        let is_idle = |head: &&Head| merger.helper.is_none() && machine.is_idle_branch(head.held, term);
        let expired =
            self.idle.expired(cx.now_ms(), merger.heads.iter().filter(is_idle).map(|head| head.held));
        // A handover in a logged mode often leaves such a branch, with the guest's memory and all data of that time.
        let is_covered =
            |head: &&Head| is_idle(head) && machine.is_covered_by_log(cx.now_ms(), head.held.term, term);
        let idle = merger.heads.iter().filter(|head| expired.contains(&head.held) || is_covered(head));
        let heads: Vec<Head> = pinned.chain(idle).copied().collect();
        if heads.is_empty() || !merger.enter(term).is_idle() {
            return;
        }
        let Some(head) = heads.into_iter().find(|head| merger.begin_discard(machine, term, head).is_ok())
        else {
            return;
        };
        self.pruned = Some(head.held);
        let inbox = cx.inbox.clone();
        cx.spawn(async move {
            Some(Command::Merge(MergeCommand::Pruned {
                term,
                head,
                seq: absorb(&inbox, head.snapshot).await.ok(),
            }))
        });
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::NodeId;

    use super::*;

    #[test]
    fn the_list_of_inherited_snapshots_is_frozen() {
        let directory = tempfile::tempdir().unwrap();
        let text = r#"[{"term":{"counter":3,"node":"NODE","nonce":300},"seq":42}]"#;
        std::fs::write(directory.path().join("inherited.json"), text.replace("NODE", &"11".repeat(32)))
            .unwrap();
        let term = Term { counter: 3, node: NodeId::from_bytes([0x11; 32]), nonce: 300 };
        assert_eq!(Resolver::load(directory.path()).inherited, BTreeSet::from([Held { term, seq: 42 }]));
    }
}
