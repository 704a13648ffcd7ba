//! Logic: reports synced parts to each primary, repeating until it confirms.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use sustain_proto::NodeId;

use super::Replicator;
use super::branch::Branch;
use super::catalog::Catalog;
use super::message::{Message, Report};
use super::part::{Pack, Part};
use super::wants::PendingDrop;

/// The resend intervals for an unconfirmed and a confirmed report.
const RESEND_MS: u64 = 1_000;
const REFRESH_MS: u64 = 10_000;

/// The last report to a branch's primary, and the number that it has confirmed.
#[derive(Debug, Clone, Default)]
struct ReportState {
    last: Option<Report>,
    number: u64,
    counted: u64,
    next_ms: u64,
    /// Forces a new number on the next report, even if its contents are unchanged.
    is_new_due: bool,
    /// Entries up to this number are spread, according to the primary.
    spread_to: u64,
}

/// This node's reports to the primaries of all branches.
#[derive(Debug, Clone, Default)]
pub(super) struct Reporter {
    branches: BTreeMap<Branch, ReportState>,
    /// The number of this incarnation's last report, for any branch.
    last_number: u64,
}

impl Reporter {
    /// Forces a report for a new branch, whose primary has not seen the reports sent to others.
    pub(super) fn force(&mut self, branch: &Branch) {
        self.branches.entry(branch.clone()).or_default().is_new_due = true;
    }

    /// Stops reporting on a replaced branch.
    pub(super) fn forget(&mut self, branch: &Branch) {
        self.branches.remove(branch);
    }
}

impl Replicator {
    /// The report of what this node has synced of a branch.
    fn report_of(&self, catalog: &Catalog, number: u64) -> Report {
        let by_role = catalog.is_whole_holder(&self.me);
        let now = self.report_as(catalog, number, by_role);
        // After a change of role, report the old role's parts until the new role's catch up.
        let before = self.report_as(catalog, number, !by_role);
        if before.to > now.to { before } else { now }
    }

    fn report_as(&self, catalog: &Catalog, number: u64, is_whole: bool) -> Report {
        let index = self.claim.index;
        let part_of = |pack: &Pack| pack.held(is_whole, index);
        // If another branch encodes the pack differently, the stored parts do not count for this one.
        let is_same = |pack: &Pack| {
            self.packs
                .get(&pack.id)
                .is_some_and(|known| (known.pack.cut, known.pack.sheet) == (pack.cut, pack.sheet))
        };
        let is_synced =
            |pack: &Pack| is_same(pack) && part_of(pack).is_some_and(|part| self.inventory.is_synced(&part));
        let lacking = catalog.packs().into_iter().find(|pack| !is_synced(pack));
        let lacked = lacking.as_ref().and_then(part_of);
        Report {
            service: catalog.service.clone(),
            term: catalog.version.term,
            node: self.me,
            life: self.claim.life,
            number,
            is_whole,
            index,
            is_capped: self.short_bytes > 0 && lacked.is_some_and(|part| !self.is_wanted(&part)),
            to: lacking.map_or(catalog.version.number, |pack| pack.added.saturating_sub(1)),
        }
    }

    /// Sends the reports that are due.
    pub(super) fn send_reports(&mut self) {
        let catalogs: Vec<_> = self.branches.catalogs().cloned().collect();
        for catalog in catalogs {
            if catalog.server == self.me {
                continue;
            }
            let branch = catalog.line();
            let mut state = self.reporter.branches.remove(&branch).unwrap_or_default();
            let report = self.report_of(&catalog, state.number);
            if state.is_new_due || state.last.as_ref() != Some(&report) {
                // Numbers are global: if a replaced branch comes back, its primary remembers the earlier reports.
                self.reporter.last_number += 1;
                state.number = self.reporter.last_number;
                state.is_new_due = false;
                state.last = Some(Report { number: state.number, ..report });
                state.next_ms = self.now_ms;
            }
            if state.next_ms <= self.now_ms && self.membership.is_alive(&catalog.server) {
                if let Some(report) = state.last.clone() {
                    self.send(catalog.server, Message::Report(report));
                }
                let is_counted = state.counted >= state.number;
                state.next_ms = self.now_ms + if is_counted { REFRESH_MS } else { RESEND_MS };
            }
            self.reporter.branches.insert(branch, state);
        }
    }

    /// The time of the next report.
    pub(super) fn report_ms(&self) -> u64 {
        let is_reachable =
            |branch: &Branch| branch.term.node != self.me && self.membership.is_alive(&branch.term.node);
        let known = self.reporter.branches.iter().filter(|(branch, _)| is_reachable(branch));
        known.map(|(_, state)| state.next_ms).min().unwrap_or(u64::MAX)
    }

    /// The number up to which a branch's entries are known to be spread.
    #[must_use]
    pub fn spread_to(&self, branch: &Branch) -> u64 {
        let tracker = self.trackers.get(branch).map(|tracker| tracker.spread_to());
        let known = tracker.or_else(|| self.reporter.branches.get(branch).map(|state| state.spread_to));
        known.max(self.branches.get(branch).map(|catalog| catalog.spread_to)).unwrap_or(0)
    }

    /// Handles the primary's confirmation of a report.
    pub(super) fn on_counted(
        &mut self,
        from: NodeId,
        branch: &Branch,
        life: u64,
        number: u64,
        spread_to: u64,
    ) {
        let is_from_primary = from == branch.term.node && life == self.claim.life;
        let Some(state) = self.reporter.branches.get_mut(branch).filter(|_| is_from_primary) else { return };
        state.counted = state.counted.max(number.min(state.number));
        if spread_to > state.spread_to {
            state.spread_to = spread_to;
            self.are_wants_stale = true;
        }
        self.drop_released();
    }

    /// Whether a branch's primary has confirmed `report` or a later one, and does not rely on `part`.
    fn is_released(&self, part: &Part, branch: &Branch, report: u64) -> bool {
        let Some(state) = self.reporter.branches.get(branch) else { return false };
        let Some(last) = state.last.as_ref().filter(|last| last.number <= state.counted) else {
            return false;
        };
        let relied_on = self.pack(&part.pack).and_then(|pack| pack.held(last.is_whole, last.index));
        report <= state.counted && relied_on != Some(*part)
    }

    /// Drops the parts that no primary relies on any more.
    pub(super) fn drop_released(&mut self) {
        let is_done = |(part, pending): &(&Part, &PendingDrop)| {
            let branches = self.confirming_branches(part);
            let is_released = |branch: &Branch| {
                pending.reports.get(branch).is_some_and(|report| self.is_released(part, branch, *report))
            };
            branches.iter().all(is_released) && !self.is_wanted(part) && !self.is_rebuild_input(part)
        };
        let done: Vec<Part> = self.pending_drops.iter().filter(is_done).map(|(part, _)| *part).collect();
        done.iter().for_each(|part| self.drop_part(part));
    }

    /// Schedules an unwanted synced part to be dropped once the primaries confirm reports that exclude it.
    pub(super) fn drop_when_released(&mut self, part: Part) {
        let mut pending = self.pending_drops.remove(&part).unwrap_or_default();
        for branch in self.confirming_branches(&part) {
            let Entry::Vacant(slot) = pending.reports.entry(branch) else { continue };
            let state = self.reporter.branches.entry(slot.key().clone()).or_default();
            state.is_new_due = true;
            slot.insert(self.reporter.last_number + 1);
        }
        pending.reports.retain(|branch, _| self.branches.get(branch).is_some());
        self.pending_drops.insert(part, pending);
    }
}
