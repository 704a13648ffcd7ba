//! Rebase, which makes a snapshot the base of a new generation and drops what is no longer needed.

pub(crate) mod error;
pub(crate) mod report;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sustain_proto::{PackId, ServiceName, SnapshotId};

use super::decision::{Decision, Goal};
use super::draft::{Draft, Plan, Planned};
use super::holds::KeepRules;
use super::key_rotation::forget_unused_keys;
use super::named_pins::NamedPins;
use super::policy::RebasePolicy;
use super::retention::Retention;
use super::rewrite::BaseOptions;
use crate::error::{Fault, ReadError};
use crate::limits;
use crate::read::loaded::{base_of, visible};
use crate::read::reader::SnapshotReader;
use crate::read::restore::{self, RestoreError};
use crate::read::selector::refuse_if_lost;
use crate::state::catalog::Catalog;
use crate::state::catalog::bad_packs::quarantine_found;
use crate::state::catalog::commit::Commit;
use crate::state::catalog::gate::{Gate, Work};
use crate::state::catalog::pins::Pin;
use crate::state::catalog::publish::{
    Unpublished, record_intents, rename_packs, replacement_intents, write_manifests,
};
use crate::state::catalog::replace::{freed, replace};
use crate::state::catalog::view::{Snapshot, State};
use crate::state::catalog::write_key::key_to_write;
use crate::sys::parallel::{Pace, behind};
use crate::sys::progress::{NoProgress, Progress};
use error::RebaseError;
use report::report;
use report::{RebaseReport, renamed};

/// Options for a rebase.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RebaseOptions {
    /// The snapshot to promote to the base; by default the newest.
    pub promote: Option<SnapshotId>,
    /// The older snapshots to keep.
    pub retention: Retention,
    /// The current time in milliseconds since 1970, for the retention rules.
    pub now_ms: u64,
    /// The policy, which limits the dead data in a kept pack.
    pub policy: RebasePolicy,
    /// The CPU priority.
    pub pace: Pace,
    /// Whether other nodes replicate this store. They prune only entire generations, so dropping any snapshot starts
    /// a new one.
    pub is_followed: bool,
}

/// A rebase that is ready to commit: the data to keep has been verified and the new base written. Nothing is visible
/// yet, and dropping it leaves nothing behind. Pushes can continue, and the packs that it needs are pinned.
#[derive(Debug)]
pub struct PreparedRebase {
    catalog: Arc<Catalog>,
    service: ServiceName,
    promoted: SnapshotId,
    goal: Goal,
    options: RebaseOptions,
    /// `None` if no snapshot needs rewriting.
    draft: Option<Draft>,
    pin: Pin,
    _gate: Gate,
}

/// Implements [`Store::prepare_rebase_with`](crate::Store::prepare_rebase_with).
pub(crate) fn prepare_rebase_with(
    catalog: &Arc<Catalog>,
    service: &ServiceName,
    options: RebaseOptions,
    progress: &dyn Progress,
) -> Result<PreparedRebase, RebaseError> {
    if options.promote.is_none() {
        refuse_if_lost(catalog, &catalog.state(), service, &format!("{service}@latest"))?;
    }
    let choose_new = |state: &State| {
        let promoted = choose(state, service, options.promote)?;
        let is_new = promoted.manifest.base().is_some()
            || catalog.keys.changes_key(&promoted.manifest)
            || (options.is_followed && {
                let decision = decide(catalog, state, &promoted, Goal::ItsGeneration, &options)?;
                !decision.dropped.is_empty()
            });
        let goal = if is_new { Goal::NewGeneration } else { Goal::ItsGeneration };
        Ok((promoted, goal))
    };
    prepare(catalog, service, options, choose_new, progress)
}

/// Prepares a rebase with the promoted snapshot and the goal that `choose` returns.
pub(crate) fn prepare(
    catalog: &Arc<Catalog>,
    service: &ServiceName,
    options: RebaseOptions,
    choose: impl Fn(&State) -> Result<(Arc<Snapshot>, Goal), RebaseError>,
    progress: &dyn Progress,
) -> Result<PreparedRebase, RebaseError> {
    let busy = || RebaseError::Busy { service: service.clone() };
    let gate = catalog.gates.take(Work::Rebase, service).ok_or_else(busy)?;
    let choose = |state: &State| {
        let (promoted, goal) = choose(state)?;
        // Pin everything: older snapshots are dropped on the strength of what is verified now, so that must still
        // exist then.
        let all = state.all_of_service(service);
        let packs = all.iter().flat_map(|snapshot| &snapshot.manifest.packs);
        let pinned = packs.map(|pack| *pack.id.as_bytes()).collect();
        Ok::<_, RebaseError>(((state.clone(), promoted, goal), pinned))
    };
    let ((state, promoted, goal), pin) = catalog.pinned(choose)?;
    let gone = |error| match error {
        // If another process has dropped the snapshot, its files are missing but not damaged.
        _ if !catalog.state().snapshots.contains_key(&promoted.id) => busy(),
        RebaseError::Fault(fault) | RebaseError::Read(ReadError::Fault(fault)) => {
            quarantine_found(catalog, &fault);
            fault.into()
        }
        error => error,
    };
    let draft = draft(catalog, &state, &promoted, goal, &options, progress).map_err(gone)?;
    let (catalog, service, promoted) = (catalog.clone(), service.clone(), promoted.id);
    Ok(PreparedRebase { catalog, service, promoted, goal, options, draft, pin, _gate: gate })
}

/// Writes the draft, if anything needs writing.
fn draft(
    catalog: &Arc<Catalog>,
    state: &State,
    promoted: &Arc<Snapshot>,
    goal: Goal,
    options: &RebaseOptions,
    progress: &dyn Progress,
) -> Result<Option<Draft>, RebaseError> {
    let service = &promoted.manifest.service;
    let decision = decide(catalog, state, promoted, goal, options)?;
    let draft = match goal {
        Goal::NewGeneration => {
            let base = BaseOptions { policy: &options.policy, pace: options.pace, progress };
            let key = key_to_write(catalog, service)?;
            Some(Draft::begin(catalog, state, promoted, key, decision.held(), &base)?)
        }
        Goal::ItsGeneration => {
            check_restorable(catalog, promoted.id, progress, options.pace)?;
            let base = base_of(&catalog.lost, state, promoted)?;
            let is_needed = !decision.rewritten.is_empty();
            is_needed.then(|| Draft::onto(catalog, &base)).transpose()?
        }
    };
    let extend = |mut draft: Draft| {
        draft.extend(catalog, state, &decision.rewritten, progress)?;
        draft.sync()?;
        Ok::<_, RebaseError>(draft)
    };
    let draft = draft.map(|draft| match options.pace {
        Pace::Full => extend(draft),
        Pace::Behind => behind(|| extend(draft)),
    });
    draft.transpose()
}

fn decide(
    catalog: &Catalog,
    state: &State,
    promoted: &Snapshot,
    goal: Goal,
    options: &RebaseOptions,
) -> Result<Decision, RebaseError> {
    let pins = NamedPins::read(catalog.disk.as_ref(), &catalog.layout)?;
    let lineage = state.lineage(&promoted.manifest.service);
    let rules = KeepRules { retention: options.retention, now_ms: options.now_ms, pins: &pins, lineage };
    Ok(Decision::decide(state, promoted, goal, rules))
}

impl PreparedRebase {
    pub(crate) fn service(&self) -> &ServiceName {
        &self.service
    }

    /// Returns the current state, the promoted snapshot, and the decision for each snapshot.
    pub(crate) fn evaluate(&self) -> Result<(State, Arc<Snapshot>, Decision), RebaseError> {
        let state = self.catalog.state().clone();
        // If another process has rebased, the snapshot has a different id.
        let busy = || RebaseError::Busy { service: self.service.clone() };
        let promoted = state.snapshots.get(&self.promoted).cloned().ok_or_else(busy)?;
        if !state.is_complete(&promoted) {
            return Err(ReadError::NotFound { selector: promoted.id.to_string() }.into());
        }
        let decision = decide(&self.catalog, &state, &promoted, self.goal, &self.options)?;
        Ok((state, promoted, decision))
    }

    /// Reports what [`commit`](Self::commit) would do if nothing is pushed in between.
    ///
    /// # Errors
    /// As for [`commit`](Self::commit).
    pub fn preview(&self) -> Result<RebaseReport, RebaseError> {
        let (state, promoted, decision) = self.evaluate()?;
        let planned = self.draft.as_ref().map(|draft| draft.planned(&decision.rewritten)).unwrap_or_default();
        let (mut report, gone) = report(&state, &promoted, self.goal, &decision, &planned);
        let new: Vec<_> = planned.iter().map(|planned| planned.new.clone()).collect();
        let freed = freed(&self.catalog, &state, &new, &gone)?;
        report.packs_freed = freed.len();
        report.bytes_freed = freed.iter().map(|pack| pack.bytes).sum::<u64>()
            + gone.iter().map(|snapshot| snapshot.encoded.len() as u64).sum::<u64>();
        let listed: BTreeSet<PackId> =
            new.iter().flat_map(|s| s.manifest.packs.iter().map(|pack| pack.id)).collect();
        let packs = self.draft.iter().flat_map(|draft| &draft.packs).map(|pack| pack.reference);
        report.bytes_rewritten = packs.filter(|pack| listed.contains(&pack.id)).map(|pack| pack.bytes).sum();
        Ok(report)
    }

    /// Rewrites any snapshots pushed since preparation, and replaces the old generation. Waits up to `timeout` for a
    /// running push. Another process's push that takes longer is overtaken.
    ///
    /// # Errors
    /// If a push in this process outlasts the timeout, another process has rebased the service, verified data has
    /// since been found damaged, or the disk is full or fails. Nothing is dropped in those cases.
    pub fn commit(self, timeout: Duration) -> Result<RebaseReport, RebaseError> {
        self.commit_with(timeout, &NoProgress)
    }

    /// Like [`commit`](Self::commit), but `progress` can cancel the rewriting, which lasts for as long as snapshots
    /// arrive faster than they are rewritten.
    ///
    /// # Errors
    /// As for [`commit`](Self::commit), and if it is cancelled. Nothing is dropped then either.
    pub fn commit_with(
        mut self,
        timeout: Duration,
        progress: &dyn Progress,
    ) -> Result<RebaseReport, RebaseError> {
        let (catalog, started) = (self.catalog.clone(), Instant::now());
        let busy = || RebaseError::Busy { service: self.service.clone() };
        let change = catalog.gates.wait(Work::Change, &self.service, timeout);
        let _change = change.ok_or_else(busy)?;
        for attempt in 0..limits::REBASE_LOOKS_MAX {
            // Do the slow work before taking the lock.
            let (state, promoted, decision) = self.evaluate()?;
            self.describe(&state, &promoted, &decision, progress)?;
            let mut commit = catalog.begin_commit()?;
            let (state, promoted, decision) = self.evaluate()?;
            if self.goal == Goal::NewGeneration && commit.others_pin(promoted.generation().as_bytes()) {
                // A series of back-to-back pushes is eventually overtaken too.
                let rest = timeout.checked_sub(started.elapsed());
                if let Some(rest) = rest.filter(|_| attempt < limits::REBASE_LOOKS_MAX / 2) {
                    drop(commit);
                    wait_for_push(&catalog, &promoted, rest)?;
                    continue;
                }
            }
            if self.has_described(&decision) {
                let service = self.service.clone();
                let report = self.replace(&mut commit, (&state, &promoted, &decision))?;
                drop(commit);
                forget_unused_keys(&catalog, &service);
                return Ok(report);
            }
            // Another process pushed or pinned something in between, so try again.
        }
        Err(RebaseError::Busy { service: self.service.clone() })
    }

    /// Rewrites the kept snapshots that have not been rewritten yet.
    fn describe(
        &mut self,
        state: &State,
        promoted: &Arc<Snapshot>,
        decision: &Decision,
        progress: &dyn Progress,
    ) -> Result<(), RebaseError> {
        if self.draft.is_none() && !decision.rewritten.is_empty() {
            self.draft = Some(Draft::onto(&self.catalog, &base_of(&self.catalog.lost, state, promoted)?)?);
        }
        if let Some(draft) = &mut self.draft {
            draft.extend(&self.catalog, state, &decision.rewritten, progress)?;
            draft.sync()?;
        }
        Ok(())
    }

    fn has_described(&self, decision: &Decision) -> bool {
        let described = |snapshot: &Arc<Snapshot>| {
            self.draft.as_ref().is_some_and(|draft| draft.described.contains_key(&snapshot.id))
        };
        decision.rewritten.iter().all(described)
    }

    fn replace(
        self,
        commit: &mut Commit<'_>,
        (state, promoted, decision): (&State, &Arc<Snapshot>, &Decision),
    ) -> Result<RebaseReport, RebaseError> {
        let Self { catalog, draft, pin, goal, .. } = self;
        let Plan { snapshots, packs } =
            draft.map(|draft| draft.finish(&decision.rewritten)).unwrap_or_default();
        let (mut report, gone) = report(state, promoted, goal, decision, &snapshots);
        report.bytes_rewritten = packs.iter().map(|pack| pack.reference.bytes).sum();
        let mut undo = Unpublished::new(&catalog);
        record_intents(commit, replacement_intents(&report.kept))?;
        let refs = rename_packs(&catalog, packs, &mut undo)?;
        write_manifests(&catalog, snapshots.iter().map(|p| (p.new.id, p.new.encoded.as_slice())), &mut undo)?;
        undo.keep();
        let new = with_current_levels(&catalog, snapshots);
        let renamed = renamed(&report, decision);
        // From here on, the commit lock protects the packs.
        drop(pin);
        let freed = replace(commit, new, &refs, &gone, &renamed)?;
        (report.packs_freed, report.bytes_freed) = (freed.packs, freed.bytes);
        (report.packs_held, report.bytes_held) = (freed.packs_held, freed.bytes_held);
        (report.packs_later, report.bytes_later) = (freed.packs_later, freed.bytes_later);
        Ok(report)
    }
}

/// Waits until no other process is pushing to a snapshot's generation, or until the timeout.
fn wait_for_push(catalog: &Catalog, promoted: &Snapshot, timeout: Duration) -> Result<(), RebaseError> {
    let started = Instant::now();
    while started.elapsed() < timeout {
        std::thread::sleep(limits::PUSH_POLL);
        if !catalog.begin_commit()?.others_pin(promoted.generation().as_bytes()) {
            break;
        }
    }
    Ok(())
}

/// Copies the current durable levels, which may have risen since the rewrite. The caller holds the commit lock.
fn with_current_levels(catalog: &Catalog, planned: Vec<Planned>) -> Vec<Arc<Snapshot>> {
    let state = catalog.state();
    let now = |planned: Planned| {
        let level = state.snapshots.get(&planned.old).and_then(|old| old.level);
        Arc::new(Snapshot { level, ..Snapshot::clone(&planned.new) })
    };
    planned.into_iter().map(now).collect()
}

fn choose(
    state: &State,
    service: &ServiceName,
    promote: Option<SnapshotId>,
) -> Result<Arc<Snapshot>, RebaseError> {
    let Some(id) = promote else {
        // Include damaged snapshots, so that an older one is not mistaken for the newest.
        let newest = state.all_of_service(service).pop();
        return newest.ok_or_else(|| ReadError::NotFound { selector: format!("{service}@latest") }.into());
    };
    let snapshot = visible(state, id)?;
    if snapshot.manifest.service == *service {
        Ok(snapshot)
    } else {
        Err(RebaseError::OtherService { id, service: service.clone() })
    }
}

/// Verifies that a snapshot can be restored, before the snapshots that could replace it are dropped.
fn check_restorable(
    catalog: &Arc<Catalog>,
    id: SnapshotId,
    progress: &dyn Progress,
    pace: Pace,
) -> Result<(), RebaseError> {
    let reader = SnapshotReader::open(catalog, id)?;
    match restore::check(&reader, progress, pace) {
        Ok(()) => Ok(()),
        Err(RestoreError::Read(error)) => Err(error.into()),
        Err(RestoreError::Fault(fault)) => Err(fault.into()),
        Err(RestoreError::Cancelled) => Err(RebaseError::Cancelled),
        Err(error) => Err(Fault::damaged(catalog.layout.root(), error).into()),
    }
}
