//! Demotes a replaced primary whose branch is to be merged: its VM stays paused after a final snapshot until the peers
//! have that snapshot.

use sustain_failover::{Input, Machine, State};
use sustain_proto::Term;

use super::Context;
use crate::limits;
use crate::service::command::Command;
use crate::service::vm::{VmCommand, VmThread};

#[derive(Debug, Default)]
pub(crate) struct Demotion(Option<Progress>);

#[derive(Debug)]
struct Progress {
    term: Term,
    /// Whether the final snapshot has been taken.
    is_saved: bool,
    /// The time of the next step.
    due_ms: u64,
}

impl Demotion {
    pub(crate) fn begin(&mut self, cx: &Context, machine: &Machine, vm: &VmThread) {
        let State::Merging(leadership) = machine.state() else { return };
        self.0 = Some(Progress { term: leadership.term, is_saved: false, due_ms: 0 });
        self.tick(cx, machine, vm);
    }

    /// Takes the final snapshot, then polls until another branch lists it, which makes this branch unnecessary.
    pub(crate) fn tick(&mut self, cx: &Context, machine: &Machine, vm: &VmThread) {
        if !matches!(machine.state(), State::Merging(_)) {
            self.0 = None;
        }
        let now_ms = cx.now_ms();
        let Some(progress) = self.0.as_mut().filter(|progress| progress.due_ms <= now_ms) else { return };
        progress.due_ms = now_ms + limits::MERGE_LOOK_MS;
        if !progress.is_saved {
            if vm.send(VmCommand::Save { last: true }) {
                progress.due_ms = u64::MAX;
            }
            return;
        }
        let (term, service, cluster) = (progress.term, cx.service.clone(), cx.cluster.clone());
        cx.spawn(async move {
            // The list is empty if the replicator is too busy to answer.
            let branches = cluster.lines(&service).await;
            let is_covered = !branches.is_empty() && !branches.iter().any(|branch| branch.term == term);
            is_covered.then_some(Command::Input(Input::Kept { term }))
        });
    }

    /// The final snapshot was taken, or failed.
    pub(crate) fn saved(&mut self, now_ms: u64, is_saved: bool) {
        if let Some(progress) = &mut self.0 {
            progress.is_saved = is_saved;
            progress.due_ms = now_ms + limits::MERGE_LOOK_MS;
        }
    }
}
