//! Logic: reports synced parts to each primary, repeating until it confirms.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{NodeId, SnapshotId};

use super::Replicator;
use super::branch::Branch;
use super::catalog::Catalog;
use super::holding::{Gaps, complete_entries};
use super::message::{Message, Report};
use super::part::Part;
use super::progress::{Receipt, Transfer};
use super::ranges::Ranges;

/// The resend intervals for an unconfirmed and a confirmed report.
const RESEND_MS: u64 = 1_000;
const REFRESH_MS: u64 = 10_000;
/// The resend interval while parts are missing, at which the primary learns of the progress.
const PROGRESS_MS: u64 = 2_000;
/// If more parts than this wait to be dropped, they are checked only at that interval.
const DROPS_MANY: usize = 1_024;

/// A delay of about `interval_ms` that ends at a multiple of it, so that the timers of idle services fire together.
pub(super) fn shared_delay_ms(now_ms: u64, interval_ms: u64) -> u64 {
    (now_ms + interval_ms / 2).next_multiple_of(interval_ms) - now_ms
}

/// The last report to a branch's primary, and the number that it has confirmed.
#[derive(Debug, Clone, Default)]
struct ReportState {
    last: Option<Report>,
    /// The entries after that report's prefix that are synced too.
    also: Ranges,
    /// Whether nothing on which the report depends has changed since.
    is_fresh: bool,
    /// Whether any listed part is missing.
    has_gaps: bool,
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
    /// The time at which the parts that wait to be dropped were last checked.
    drops_checked_ms: u64,
}

impl Reporter {
    /// Forces a report for a new branch, whose primary has not seen the reports sent to others.
    pub(super) fn force(&mut self, branch: &Branch) {
        self.branches.entry(branch.clone()).or_default().is_new_due = true;
    }

    /// Has a branch's report computed again.
    pub(super) fn invalidate(&mut self, branch: &Branch) {
        if let Some(state) = self.branches.get_mut(branch) {
            state.is_fresh = false;
        }
    }

    /// Has all reports computed again.
    pub(super) fn invalidate_all(&mut self) {
        self.branches.values_mut().for_each(|state| state.is_fresh = false);
    }

    /// Stops reporting on a replaced branch.
    pub(super) fn forget(&mut self, branch: &Branch) {
        self.branches.remove(branch);
    }
}

impl Replicator {
    /// Sets the snapshots that the store has failed to import. No report covers them, even if their packs are synced
    /// because they were staged or belong to other snapshots too. Returns whether one is new, in which case the reports
    /// that have not been sent yet may be wrong.
    pub(crate) fn set_unimported(&mut self, snapshots: BTreeSet<SnapshotId>) -> bool {
        let has_grown = !snapshots.is_subset(&self.unimported);
        if snapshots != self.unimported {
            self.unimported = snapshots;
            self.reporter.invalidate_all();
        }
        has_grown
    }

    /// The report of what this node has synced of a branch, and the gaps that it has.
    fn report_of(&mut self, catalog: &Catalog, number: u64) -> (Report, Gaps) {
        let by_role = catalog.is_whole_holder(&self.me);
        let now = self.report_as(catalog, number, by_role);
        if now.1.is_empty() || self.listing.code(&catalog.line()).is_none() {
            return now;
        }
        // After a change of role, report the old role's parts until the new role's catch up.
        let before = self.report_as(catalog, number, !by_role);
        if before.0.to > now.0.to { before } else { now }
    }

    fn report_as(&mut self, catalog: &Catalog, number: u64, is_whole: bool) -> (Report, Gaps) {
        let gaps = self.gaps(&catalog.line(), is_whole);
        let first = gaps.values().min_by_key(|gap| gap.pack.added);
        let unimported = catalog.entries.iter().find(|entry| self.unimported.contains(&entry.id));
        let end =
            first.map(|gap| gap.pack.added).into_iter().chain(unimported.map(|entry| entry.added)).min();
        let report = Report {
            service: catalog.service.clone(),
            term: catalog.version.term,
            node: self.me,
            life: self.claim.life,
            number,
            is_whole,
            index: self.claim.index,
            is_capped: self.short_bytes() > 0
                && first.and_then(|gap| gap.part).is_some_and(|part| !self.is_wanted(&part)),
            to: end.map_or(catalog.version.number, |end| end.saturating_sub(1)),
        };
        (report, gaps)
    }

    /// Recomputes a branch's report and target. A report that differs gets a new number and is due at once.
    fn refresh_report(&mut self, catalog: &Catalog, state: &mut ReportState) {
        let (report, gaps) = self.report_of(catalog, state.number);
        let complete = complete_entries(catalog, &gaps, &self.unimported);
        self.update_target(catalog, &gaps, &complete);
        let mut also = Ranges::default();
        // The numbers between two entries are no longer in use, so a run of entries is one range.
        let mut run_from = None;
        for entry in catalog.entries.iter().filter(|entry| entry.added > report.to) {
            run_from = complete.contains(&entry.added).then(|| run_from.unwrap_or(entry.added));
            run_from.into_iter().for_each(|from| also.insert(from, entry.added + 1));
        }
        (state.is_fresh, state.has_gaps) = (true, !gaps.is_empty() && !report.is_capped);
        if state.is_new_due || state.last.as_ref() != Some(&report) || state.also != also {
            // Numbers are global: if a replaced branch comes back, its primary remembers the earlier reports.
            self.reporter.last_number += 1;
            state.number = self.reporter.last_number;
            state.is_new_due = false;
            (state.last, state.also) = (Some(Report { number: state.number, ..report }), also);
            state.next_ms = self.now_ms;
        } else if state.has_gaps {
            state.next_ms = state.next_ms.min(self.now_ms + PROGRESS_MS);
        }
    }

    fn is_fresh(&self, state: &ReportState) -> bool {
        let is_current = |last: &Report| (last.life, last.index) == (self.claim.life, self.claim.index);
        state.is_fresh && !state.is_new_due && state.last.as_ref().is_some_and(is_current)
    }

    /// Sends the reports that are due.
    pub(super) fn send_reports(&mut self) {
        let is_due = |state: &ReportState, server: &NodeId| {
            state.next_ms <= self.now_ms && self.membership.is_alive(server)
        };
        let due = self.branches.all().filter(|(branch, catalog)| {
            let state = self.reporter.branches.get(*branch);
            catalog.server != self.me
                && state.is_none_or(|state| !self.is_fresh(state) || is_due(state, &catalog.server))
        });
        for catalog in due.map(|(_, catalog)| catalog.clone()).collect::<Vec<_>>() {
            let branch = catalog.line();
            let mut state = self.reporter.branches.remove(&branch).unwrap_or_default();
            // A target also changes with time.
            if !self.is_fresh(&state) || state.has_gaps {
                self.refresh_report(&catalog, &mut state);
            }
            if state.next_ms <= self.now_ms && self.membership.is_alive(&catalog.server) {
                if let Some(report) = state.last.clone() {
                    self.send(catalog.server, Message::Report(report));
                }
                state.next_ms = self.now_ms
                    + match state.counted >= state.number {
                        true if state.has_gaps => PROGRESS_MS,
                        true => shared_delay_ms(self.now_ms, REFRESH_MS),
                        false => RESEND_MS,
                    };
            }
            self.reporter.branches.insert(branch, state);
        }
    }

    /// Extends a report that the last event has produced.
    pub(crate) fn receipt(&mut self, report: &Report) -> Option<Receipt> {
        let branch = Branch { service: report.service.clone(), term: report.term };
        let catalog = self.branches.get(&branch)?.clone();
        let state =
            self.reporter.branches.get(&branch).filter(|state| state.last.as_ref() == Some(report))?;
        let also = state.also.clone();
        let tally = catalog.newest().map(|newest| self.tally(&catalog, newest)).unwrap_or_default();
        let transfer = Transfer {
            known: catalog.version.number,
            target: self.targets.get(&branch).map_or(0, |target| target.added),
            bytes: tally.bytes,
            missing_bytes: tally.missing_bytes,
            bytes_per_second: self.rate(&branch.service),
        };
        Some(Receipt { report: report.clone(), also, transfer: Some(transfer) })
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
            if self.branches.get(branch).is_some_and(|catalog| catalog.encoders.contains(&self.me)) {
                self.stale.branches.insert(branch.clone());
            }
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
        if self.pending_drops.len() > DROPS_MANY && self.now_ms < self.reporter.drops_checked_ms + REFRESH_MS
        {
            return;
        }
        self.reporter.drops_checked_ms = self.now_ms;
        let listed = self.pending_drops.keys().filter(|part| self.pack(&part.pack).is_some());
        for part in listed.copied().collect::<Vec<Part>>() {
            // Another branch may have listed the pack since.
            self.drop_when_released(part);
            let mut reports = self.pending_drops.get(&part).into_iter().flat_map(|pending| &pending.reports);
            let is_released = reports.all(|(branch, report)| self.is_released(&part, branch, *report));
            if is_released && !self.is_wanted(&part) && !self.is_rebuild_input(&part) {
                self.drop_part(&part);
            }
        }
    }

    /// Schedules an unwanted synced part to be dropped once the primaries confirm reports that exclude it.
    pub(super) fn drop_when_released(&mut self, part: Part) {
        let branches = self.confirming_branches(&part);
        let pending = self.pending_drops.entry(part).or_default();
        pending.reports.retain(|(branch, _)| branches.contains(branch));
        for branch in branches {
            if pending.reports.iter().all(|(known, _)| *known != branch) {
                self.reporter.branches.entry(branch.clone()).or_default().is_new_due = true;
                pending.reports.reserve_exact(1);
                pending.reports.push((branch, self.reporter.last_number + 1));
            }
        }
    }
}
