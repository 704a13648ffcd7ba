//! The jobs that deal with a service's other branches: they report, merge, resolve or give up each one.

use sustain_failover::Machine;
use sustain_proto::Term;

use crate::events::Happening;
use crate::service::command::MergeCommand;
use crate::service::jobs::Context;
use crate::service::jobs::conflicts::Conflicts;
use crate::service::jobs::demotion::Demotion;
use crate::service::jobs::merge::{Helper, Losses, Merger, Resolver};
use crate::service::types::VmSettings;

pub(super) struct Merging {
    pub(super) conflicts: Conflicts,
    pub(super) demotion: Demotion,
    pub(super) losses: Losses,
    pub(super) merger: Merger,
    pub(super) resolver: Resolver,
}

impl Merging {
    pub(super) fn load(
        settings: &VmSettings,
        helper: Option<Helper>,
        lost_after: Option<crate::config::Duration>,
    ) -> Self {
        Self {
            conflicts: Conflicts::default(),
            demotion: Demotion::default(),
            losses: Losses::load(&settings.run, lost_after),
            merger: Merger::new(helper, settings),
            resolver: Resolver::load(&settings.run),
        }
    }

    /// Passes a message to its job. `merging_term` is this node's term, if it is a primary that can merge now.
    pub(super) fn handle(
        &mut self,
        cx: &mut Context,
        machine: &mut Machine,
        merging_term: Option<Term>,
        command: MergeCommand,
    ) {
        match command {
            MergeCommand::Forks(forks) => self.merger.learn_forks(cx, &forks),
            MergeCommand::GetForks { answer } => _ = answer.send(self.merger.forks().clone()),
            MergeCommand::Merged { term, head, outcome } => self.merger.finished(cx, term, head, outcome),
            MergeCommand::Missing(heads) => {
                if let Some(term) = merging_term {
                    self.losses.missing(cx, machine, &mut self.merger, term, heads);
                }
            }
            MergeCommand::DeclareLost(request) => {
                Losses::declare(cx, machine, &mut self.merger, merging_term, request)
            }
            MergeCommand::DeclaredLost { term, head, seq, loss, answer } => {
                let is_lost = self.merger.finish_discard(cx.now_ms(), term, head, seq);
                if is_lost {
                    machine.settle(head.held);
                }
                self.losses.declared(cx, is_lost.then_some(*loss), answer);
            }
            MergeCommand::Pinned(outcome) => self.resolver.pinned(cx, machine, outcome),
            MergeCommand::Pruned { term, head, seq } => {
                self.merger.finish_discard(cx.now_ms(), term, head, seq);
            }
        }
    }

    /// Records that snapshot `seq` of this primary is durable. Returns whether that ends the work on another branch.
    pub(super) fn snapshot_durable(&mut self, cx: &Context, term: Term, seq: u64) -> bool {
        let Some(head) = self.merger.durable(term, seq) else { return false };
        if !self.losses.contains(&head) && !self.resolver.has_pruned(&head) {
            let service = cx.service.clone();
            let node = cx.names.of(&head.held.term.node);
            cx.events.add(Happening::Merged { service, node, from_seq: head.held.seq, seq });
        }
        true
    }
}
