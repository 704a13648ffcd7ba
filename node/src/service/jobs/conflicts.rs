//! Reports conflicts, rollbacks and rival primaries in the status and the log.

use serde::{Deserialize, Serialize};
use sustain_proto::SnapshotId;

use crate::logic::branches::Divergence;
use crate::service::driver::Driver;
use crate::service::types::trouble::Trouble;

/// How long two primaries may coexist before that is a problem: several rounds of arbitration.
const RIVAL_MS: u64 = 10_000;

/// A branch with writes that the running service lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Conflict {
    /// How it arose.
    pub kind: ConflictKind,
    /// The name of the node that was the branch's primary.
    pub node: String,
    /// The number of the branch's last snapshot.
    pub seq: u64,
    /// The branch's newest snapshot in this node's store.
    pub snapshot: Option<SnapshotId>,
}

/// How a [`Conflict`] arose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ConflictKind {
    /// Two primaries served clients.
    Conflict,
    /// The service was restored from a snapshot older than a durable one, or than one that failed on every node.
    Rollback,
}

#[derive(Debug, Default)]
pub(crate) struct Conflicts {
    pub(crate) list: Vec<Conflict>,
    rival_since_ms: Option<u64>,
}

impl Driver {
    /// Updates the list. It stays as it is while there is not exactly one primary.
    pub(crate) fn note_conflicts(&mut self) {
        let now_ms = self.clock.now_ms();
        let rival = self.machine.rival(now_ms);
        let since_ms = self.conflicts.rival_since_ms.unwrap_or(now_ms);
        self.conflicts.rival_since_ms = rival.map(|_| since_ms);
        let split = rival.filter(|_| now_ms >= since_ms + RIVAL_MS).map(|rival| {
            format!("{} is a second primary, and the two cannot reach each other", self.names.of(&rival.node))
        });
        self.report_trouble(Trouble::Rival, split);
        let is_settled =
            rival.is_none() && !self.machine.is_switching() && !self.machine.awaits_better_branch(now_ms);
        let Some(running) = self.machine.live_primary(now_ms).filter(|_| is_settled) else { return };
        let describe = |Divergence { tip, snapshot, is_rollback }| Conflict {
            kind: if is_rollback { ConflictKind::Rollback } else { ConflictKind::Conflict },
            node: self.names.of(&tip.term.node),
            seq: tip.seq,
            snapshot,
        };
        let list: Vec<Conflict> = self.machine.divergences(running).into_iter().map(describe).collect();
        if list.len() > self.conflicts.list.len() {
            // Each further conflict gets a warning of its own.
            self.troubles.end(&[Trouble::Conflict]);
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
                self.service
            )
        });
        self.conflicts.list = list;
        self.report_trouble(Trouble::Conflict, what);
    }
}
