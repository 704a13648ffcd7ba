//! Garbage collection of one service. It drops the snapshots that nothing keeps and the packs that only they need,
//! and rebases if a rebase is due.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use sustain_proto::{ServiceName, SnapshotId};

use super::decision::{Decision, Goal, Sparing};
use super::growth::{measure, to_promote};
use super::holds::{KeepRules, Reason};
use super::key_steps::changes_key;
use super::named_pins::NamedPins;
use super::policy::{Growth, Trigger};
use super::rebase::error::RebaseError;
use super::rebase::report::RebaseReport;
use super::rebase::{PreparedRebase, Purpose, RebaseOptions, prepare};
use crate::error::{DiskContext, ErrorKind, Fault, ReadError};
use crate::read::selector::refuse_if_lost;
use crate::receive::incoming::{Incoming, remove_incoming};
use crate::state::catalog::Catalog;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::packs::file::list_packs;
use crate::sys::progress::Progress;

/// A snapshot in a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Collected {
    /// Its id.
    pub id: SnapshotId,
    /// Its sequence number.
    pub seq: u64,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: u64,
    /// The reasons to keep it; empty if it is dropped.
    pub why: BTreeSet<Reason>,
}

/// The result or the preview of a garbage collection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GcReport {
    /// The owner of the snapshots.
    pub service: ServiceName,
    /// The reason for starting a new generation, if one is started.
    pub new_generation: Option<NewGeneration>,
    /// The base of the remaining snapshots.
    pub base: SnapshotId,
    /// The dropped snapshots, oldest first.
    pub goes: Vec<Collected>,
    /// The remaining snapshots under their previous ids, oldest first.
    pub stays: Vec<Collected>,
    /// The number of packs removed.
    pub packs_freed: usize,
    /// The size of the removed files, in bytes.
    pub bytes_freed: u64,
    /// The number of packs that are removed once their readers finish. A preview ignores readers and counts these
    /// packs as freed.
    pub packs_held: usize,
    /// The size of those packs, in bytes.
    pub bytes_held: u64,
    /// The number of packs that other nodes rely on, which are removed once those nodes have the replacements. A
    /// preview counts them as freed.
    pub packs_later: usize,
    /// The size of those packs, in bytes.
    pub bytes_later: u64,
    /// The size of the packs written, in bytes.
    pub bytes_rewritten: u64,
}

/// The reason why a collection starts a new generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum NewGeneration {
    /// Only its deltas keep the base.
    BaseUnneeded,
    /// A snapshot is dropped, and replicas prune only entire generations.
    Followed,
    /// The generation has reached a limit of the rebase policy, or its key was changed.
    Due(Trigger),
}

/// A collection that is ready to commit. Dropping it leaves nothing behind.
#[derive(Debug)]
pub struct PreparedGc {
    rebase: PreparedRebase,
    why: Option<NewGeneration>,
}

/// Implements [`Store::prepare_gc`](crate::Store::prepare_gc).
pub(crate) fn prepare_gc(
    catalog: &Arc<Catalog>,
    service: &ServiceName,
    options: RebaseOptions,
    progress: &dyn Progress,
) -> Result<PreparedGc, RebaseError> {
    // A lost manifest may be the newest snapshot, and an older one must not be promoted in its place.
    refuse_if_lost(catalog, &catalog.state(), service, &format!("{service}@latest"))?;
    let pins = NamedPins::read(catalog.disk.as_ref(), &catalog.layout)?;
    let branches = &catalog.state().branches(service).clone();
    let calendar = catalog.calendar.lock().clone();
    let rules = KeepRules { retention: options.retention, calendar: &calendar, pins: &pins, branches };
    let why = Cell::new(None);
    let choose = |state: &State| {
        let promoted = to_promote(state, service);
        let promoted =
            promoted.ok_or_else(|| ReadError::NotFound { selector: format!("{service}@latest") })?;
        why.set(new_generation(catalog, state, &promoted, &options, rules));
        let goal = if why.get().is_some() { Goal::NewGeneration } else { Goal::ItsGeneration };
        Ok((promoted, goal))
    };
    match prepare(catalog, service, (Purpose::Collection, options), choose, progress) {
        // A new generation would be smaller in the end, but needs space to be written first.
        Err(error) if error.kind() == ErrorKind::NoSpace && why.take().is_some() => {
            let choose = |state: &State| choose(state).map(|(promoted, _)| (promoted, Goal::ItsGeneration));
            let rebase = prepare(catalog, service, (Purpose::Collection, options), choose, progress)?;
            Ok(PreparedGc { rebase, why: None })
        }
        rebase => Ok(PreparedGc { rebase: rebase?, why: why.get() }),
    }
}

/// Decides whether the remaining snapshots need a new base.
fn new_generation(
    catalog: &Catalog,
    state: &State,
    promoted: &Arc<Snapshot>,
    options: &RebaseOptions,
    rules: KeepRules<'_>,
) -> Option<NewGeneration> {
    let growth =
        Growth { changes_key: changes_key(catalog, state, promoted), ..measure(state, promoted, rules) };
    if let Some(trigger) = options.policy.due(&growth) {
        return Some(NewGeneration::Due(trigger));
    }
    let decision = Decision::decide(state, promoted, Goal::ItsGeneration, rules, &Sparing::default());
    if options.is_followed && !decision.dropped.is_empty() {
        return Some(NewGeneration::Followed);
    }
    let base = promoted.manifest.base()?;
    let is_needed_only = |why: &BTreeSet<Reason>| why.iter().all(|reason| *reason == Reason::Needed);
    decision.reasons.get(&base).is_none_or(is_needed_only).then_some(NewGeneration::BaseUnneeded)
}

/// Implements [`Store::remove_unlisted`](crate::Store::remove_unlisted).
pub(crate) fn remove_unlisted(
    catalog: &Catalog,
    incoming: &Incoming,
    dry_run: bool,
) -> Result<UnlistedReport, Fault> {
    if catalog.lost.is_uncertain(&catalog.state()) {
        return Ok(UnlistedReport { uncertain: true, ..UnlistedReport::default() });
    }
    if !dry_run {
        remove_incoming(incoming);
    }
    // A writer holds the commit lock from renaming a pack until a snapshot lists it.
    let mut commit = catalog.begin_commit()?;
    let listed = catalog.state().listed_packs();
    let mut unlisted = list_packs(catalog.disk.as_ref(), &catalog.layout)?;
    unlisted.retain(|id, _| !listed.contains(id) && !catalog.expected.has_page(id));
    if !commit.is_alone() {
        // Another process may be receiving packs for a snapshot that it has not imported yet.
        let received = catalog.state().received.clone();
        unlisted.retain(|id, _| !received.contains_key(id));
    }
    let mut report =
        UnlistedReport { packs: unlisted.len(), bytes: unlisted.values().sum(), ..UnlistedReport::default() };
    if dry_run || unlisted.is_empty() {
        return Ok(report);
    }
    let mut changes = crate::state::journal::contents::Changes::default();
    {
        let state = catalog.state();
        changes.remove.received.extend(state.received.iter().filter(|(id, _)| unlisted.contains_key(id)));
        changes.remove.packs.extend(state.packs.rows.iter().filter(|(id, _)| unlisted.contains_key(id)));
    }
    commit.apply(&changes, Vec::new())?;
    for (id, bytes) in &unlisted {
        if !commit.remove_pack(*id).during("remove", &catalog.layout.pack(id))? {
            report.packs -= 1;
            report.bytes -= bytes;
            report.packs_held += 1;
            report.bytes_held += bytes;
        }
    }
    Ok(report)
}

/// Packs that no snapshot lists.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct UnlistedReport {
    /// The number of packs.
    pub packs: usize,
    /// Their size in bytes.
    pub bytes: u64,
    /// The number of further packs that are removed once their readers finish. A dry run ignores readers.
    pub packs_held: usize,
    /// The size of those packs, in bytes.
    pub bytes_held: u64,
    /// Set if store files are missing or damaged, in which case no pack is considered unneeded.
    pub uncertain: bool,
}

impl PreparedGc {
    /// Reports what [`commit`](Self::commit) would do if nothing changes in between.
    ///
    /// # Errors
    /// As for [`commit`](Self::commit).
    pub fn preview(&self) -> Result<GcReport, RebaseError> {
        let (state, _, decision) = self.rebase.evaluate()?;
        let report = self.rebase.preview()?;
        Ok(describe(&state, &decision, report, self))
    }

    /// Commits the collection.
    ///
    /// # Errors
    /// As for [`PreparedRebase::commit`].
    pub fn commit(self, timeout: Duration) -> Result<GcReport, RebaseError> {
        let (state, _, decision) = self.rebase.evaluate()?;
        let described = describe(&state, &decision, self.rebase.preview()?, &self);
        let done = self.rebase.commit(timeout)?;
        Ok(GcReport {
            base: done.base,
            packs_freed: done.packs_freed,
            bytes_freed: done.bytes_freed,
            packs_held: done.packs_held,
            bytes_held: done.bytes_held,
            packs_later: done.packs_later,
            bytes_later: done.bytes_later,
            bytes_rewritten: done.bytes_rewritten,
            ..described
        })
    }
}

fn describe(state: &State, decision: &Decision, report: RebaseReport, gc: &PreparedGc) -> GcReport {
    let collected = |snapshot: &Arc<Snapshot>| Collected {
        id: snapshot.id,
        seq: snapshot.manifest.seq,
        time_ms: snapshot.manifest.time_ms,
        why: decision.reasons.get(&snapshot.id).cloned().unwrap_or_default(),
    };
    let goes: BTreeSet<SnapshotId> = report.dropped.iter().copied().collect();
    let service = gc.rebase.service().clone();
    let all = state.all_of_service(&service);
    GcReport {
        service,
        new_generation: gc.why,
        base: report.base,
        goes: all.iter().filter(|s| goes.contains(&s.id)).map(collected).map(without_reasons).collect(),
        stays: all.iter().filter(|s| !goes.contains(&s.id)).map(collected).collect(),
        packs_freed: report.packs_freed,
        bytes_freed: report.bytes_freed,
        packs_held: report.packs_held,
        bytes_held: report.bytes_held,
        packs_later: report.packs_later,
        bytes_later: report.bytes_later,
        bytes_rewritten: report.bytes_rewritten,
    }
}

fn without_reasons(collected: Collected) -> Collected {
    Collected { why: BTreeSet::new(), ..collected }
}
