//! Decides which branch of a service continues after a partition or a failure (`docs/design/failover.md`).
//!
//! | file | job |
//! |---|---|
//! | `ledger` | the replicated record of each run: origin, traffic, durability, verdicts |
//! | `ancestry` | forks, and the traffic that a branch has served since its fork |
//! | `views` | polls the peers for their records and for the primary that they back |
//! | `takeover` | whether an election may restore a snapshot, and from which branch |
//! | `orders` | takeovers that need an operator |
//! | `arbitration` | the protocol between two live primaries |
//! | `switching` | a primary moves to a stored branch, automatically or at the operator's command |
//! | `logs` | whether takeovers have recovered or abandoned the logs of earlier terms |
//! | `conflicts` | branches with writes that the running service lacks |
//! | `idle` | how long the other branches are kept |

mod ancestry;
mod arbitration;
mod conflicts;
mod idle;
mod ledger;
mod logs;
mod orders;
mod switching;
mod takeover;
#[cfg(test)]
mod tests;
mod views;

use sustain_proto::wire::{RunRecord, SnapshotSummary};
use sustain_proto::{NodeId, Term};

pub use conflicts::Divergence;
pub use idle::IdleBranches;
pub use logs::{LogFates, TailFate};
pub use orders::{OrderOptions, OrderOutcome};
pub use switching::Refusal;
pub use views::PeerAnswer;

use super::{ElectionRule, Machine, MachineConfig};
use crate::Reluctance;

/// The properties of a service that the machine needs in order to compare its branches.
#[derive(Debug, Clone, Copy, Default)]
pub struct BranchSettings {
    /// A merge helper joins other branches into the running one.
    pub has_helper: bool,
    /// All output passes through the node, so a branch can be known to have had no traffic.
    pub sees_all_output: bool,
    /// Fewer than half of the members take over only on an operator's command.
    pub minority_needs_operator: bool,
    /// Distinguishes this start of the node from earlier ones.
    pub incarnation: u64,
}

/// The state of this node that the driver samples before each input.
#[derive(Debug, Clone, Copy, Default)]
pub struct Conditions {
    pub has_waiting_client: bool,
    /// The node cannot run the service now.
    pub is_disqualified: bool,
    /// A restore here would probably fail, so all other nodes are tried first.
    pub is_last_resort: bool,
    pub reluctance: Reluctance,
    /// A handover or a merge is in progress, which a new term or a switch would interrupt.
    pub is_busy: bool,
}

/// The machine's state for this module.
#[derive(Debug, Default)]
pub(crate) struct Branches {
    /// None for a machine that is driven by events alone: the greater term wins there.
    pub(crate) settings: Option<BranchSettings>,
    pub(crate) conditions: Conditions,
    pub(crate) ledger: ledger::Ledger,
    /// The newest snapshot of each branch in this node's store.
    tips: Vec<SnapshotSummary>,
    views: views::Views,
    arbitration: arbitration::Arbitration,
    switching: switching::Switching,
    /// An operator's order that this node take over.
    pub(crate) order: Option<orders::Order>,
    /// The last term that this process has claimed.
    pub(crate) claimed: Option<Term>,
    /// The members that run, but share no wire version with this node.
    incompatible: Vec<NodeId>,
}

impl Machine {
    /// Enables this module, with the records that the node has persisted.
    pub fn track_branches(&mut self, settings: BranchSettings, records: Vec<RunRecord>) {
        self.branches.settings = Some(settings);
        self.learn_runs(records);
    }

    /// Applies new settings. The members and the incarnation stay as they are.
    pub fn reconfigure(
        &mut self,
        config: MachineConfig,
        rule: Box<dyn ElectionRule>,
        mut settings: BranchSettings,
    ) {
        if let Some(old) = self.branches.settings {
            settings.incarnation = old.incarnation;
            // A running VM keeps its outbound access.
            settings.sees_all_output &= old.sees_all_output || self.state.reign().is_none();
        }
        self.config = MachineConfig { peers: std::mem::take(&mut self.config.peers), ..config };
        self.rule = rule;
        self.branches.settings = Some(settings);
    }

    /// Names the members that run, but share no wire version with this node.
    pub fn set_incompatible_peers(&mut self, peers: Vec<NodeId>) {
        self.branches.incompatible = peers;
    }

    pub fn set_conditions(&mut self, mut conditions: Conditions) {
        // A peer may be claiming the service because this node's ballot has declined.
        if self.role() == crate::Role::Electing {
            conditions.reluctance = conditions.reluctance.max(self.branches.conditions.reluctance);
        }
        self.branches.conditions = conditions;
    }

    /// The VM has released output that snapshot `seq`, and at the earliest the next one, will cover.
    pub fn note_traffic(&mut self, seq: u64) {
        // The log of a synchronous service has all of its traffic, and a takeover records what becomes of that.
        if self.is_logging() {
            return;
        }
        let Some(leadership) = self.state.reign() else { return };
        let next_seq = self.watermark.as_ref().map_or(0, |mark| mark.running_seq).saturating_add(1);
        self.branches
            .ledger
            .add(RunRecord { traffic_seq: seq.max(next_seq), ..RunRecord::new(leadership.term) });
    }

    /// All traffic of this node's run up to snapshot `seq` is on record.
    pub(crate) fn note_observed(&mut self, seq: u64) {
        // The traffic in a log stays unknown until a takeover has recovered the log, or a snapshot has replaced it.
        if self.has_log() {
            return;
        }
        let sees_all = self.branches.settings.is_some_and(|settings| settings.sees_all_output);
        if let Some(leadership) = self.state.kept_reign().filter(|_| sees_all) {
            self.branches
                .ledger
                .add(RunRecord { observed_seq: Some(seq), ..RunRecord::new(leadership.term) });
        }
    }

    /// The snapshots in this node's store have changed.
    pub(crate) fn note_stored(&mut self) {
        for summary in self.known.iter().filter(|summary| summary.durable) {
            self.branches.ledger.note_durable(summary.term, summary.seq);
        }
        let tips = self.branches.ledger.tips(&self.known);
        // The traffic in a snapshot is unknown until its primary has been asked.
        for tip in tips.iter().filter(|tip| !self.branches.tips.iter().any(|old| old.id == tip.id)) {
            self.branches.views.ask_soon(tip.term.node);
        }
        self.branches.tips = tips;
    }

    fn learn_runs(&mut self, records: Vec<RunRecord>) {
        for record in records {
            // Where the greater term wins, a term that left no snapshot must not unseat a primary.
            if self.arbitrates() {
                self.greatest = self.greatest.max(Some(record.term));
            }
            self.branches.ledger.add(record);
        }
    }

    /// The records to persist.
    pub fn runs(&self) -> Vec<RunRecord> {
        self.branches.ledger.since(0)
    }

    /// Counts all changes to the records, and those that record a decision.
    pub const fn run_changes(&self) -> (u64, u64) {
        (self.branches.ledger.changes, self.branches.ledger.decisions)
    }

    /// Whether traffic decides between two primaries. Otherwise the greater term wins, which a quorum has elected.
    pub(crate) fn arbitrates(&self) -> bool {
        self.branches.settings.is_some() && !self.config.quorum && !self.has_log()
    }

    /// The term that this node has claimed, or that of the primary whose heartbeats arrive.
    pub fn live_primary(&self, now_ms: u64) -> Option<Term> {
        let timeout_ms = self.adaptive_timeout_ms(self.config.timing.suspect_ms);
        let heard = self.heard.filter(|heard| now_ms.saturating_sub(heard.at_ms) <= timeout_ms);
        let heard = heard.map(|heard| heard.term).filter(|term| !self.branches.ledger.has_ended(*term));
        self.state.leading_term().or(heard)
    }

    /// Runs at every tick; the previous one was `gap_ms` ago.
    pub(crate) fn tick_branches(&mut self, now_ms: u64, gap_ms: u64) {
        if self.branches.settings.is_none() {
            return;
        }
        if gap_ms > self.config.timing.suspect_ms && !self.config.peers.is_empty() {
            self.branches.views.expire();
            self.hold_after_stall(now_ms);
        }
        self.ask_views(now_ms);
        self.arbitrate(now_ms);
        self.consider_switch(now_ms);
        self.note_retained(now_ms);
    }

    /// Whether the VM's output may reach clients now.
    pub fn releases_output(&self, now_ms: u64) -> bool {
        self.state.reign().is_some()
            && now_ms.saturating_sub(self.ticked_ms) <= self.config.timing.suspect_ms
            && !self.branches.arbitration.holds_output(now_ms)
            && !self.is_switching()
            && !self.awaits_better_branch(now_ms)
    }
}
