//! Reports conflicts, rollbacks and rival primaries in the status and the log.

use sustain_failover::Machine;
use sustain_failover::branches::Divergence;

use super::Context;
use crate::service::status::{Conflict, ConflictKind};
use crate::service::types::ProblemKind;

/// How long two primaries may coexist before that is a problem: several rounds of arbitration.
const RIVAL_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Conflicts {
    list: Vec<Conflict>,
    rival_since_ms: Option<u64>,
}

impl Conflicts {
    pub(crate) fn list(&self) -> &[Conflict] {
        &self.list
    }

    /// Updates the list. It stays as it is while there is not exactly one primary.
    pub(crate) fn update(&mut self, cx: &mut Context, machine: &Machine) {
        let now_ms = cx.now_ms();
        let rival = machine.rival(now_ms);
        let since_ms = self.rival_since_ms.unwrap_or(now_ms);
        self.rival_since_ms = rival.map(|_| since_ms);
        let split = rival.filter(|_| now_ms >= since_ms + RIVAL_MS).map(|rival| {
            format!("{} is a second primary, and the two cannot reach each other", cx.names.of(&rival.node))
        });
        cx.track(ProblemKind::Rival, split);
        let is_settled = rival.is_none() && !machine.is_switching() && !machine.awaits_better_branch(now_ms);
        let Some(running) = machine.live_primary(now_ms).filter(|_| is_settled) else { return };
        let describe = |Divergence { tip, snapshot, is_rollback }| Conflict {
            kind: if is_rollback { ConflictKind::Rollback } else { ConflictKind::Conflict },
            node: cx.names.of(&tip.term.node),
            seq: tip.seq,
            snapshot,
        };
        let list: Vec<Conflict> = machine.divergences(running).into_iter().map(describe).collect();
        if list.len() > self.list.len() {
            // Each further conflict gets a warning of its own.
            cx.problems.clear(&[ProblemKind::Conflict]);
        }
        let what = list.last().map(|Conflict { kind, node, seq, .. }| {
            let what = match kind {
                ConflictKind::Conflict => {
                    format!("conflict: the running service lacks what {node} served on another branch")
                }
                ConflictKind::Rollback => {
                    format!("rollback: the running service lacks what {node} had saved")
                }
            };
            format!(
                "{what}, up to snapshot {seq}; choose a branch with `snapctl resolve {} --keep SNAPSHOT`",
                cx.service
            )
        });
        self.list = list;
        cx.track(ProblemKind::Conflict, what);
    }
}
