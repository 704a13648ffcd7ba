//! Rebase, which makes a snapshot the base of a new generation and drops what is no longer needed.

pub(crate) mod error;
pub(crate) mod report;

use std::sync::Arc;
use std::time::{Duration, Instant};

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{KeyId, PackRef, ServiceName, SnapshotId, StoreFormat};

use super::decision::{Decision, Goal, Sparing};
use super::draft::{BaseOptions, Draft, Planned};
use super::holds::KeepRules;
use super::key_rotation::forget_unused_keys;
use super::key_steps::{Reencryption, changes_key};
use super::named_pins::NamedPins;
use super::policy::RebasePolicy;
use super::retention::Retention;
use super::space::{adapted, reserve_bytes};
use super::sparing::staying;
use crate::error::{Fault, ReadError};
use crate::limits;
use crate::read::chunk_reader::Chunks;
use crate::read::loaded::{Absent, LoadedSnapshot, base_of, is_usable, visible};
use crate::read::selector::refuse_if_lost;
use crate::read::view::View;
use crate::state::catalog::Catalog;
use crate::state::catalog::bad_packs::{absent, quarantine_found};
use crate::state::catalog::commit::Commit;
use crate::state::catalog::gate::{Gate, Work};
use crate::state::catalog::pins::Pin;
use crate::state::catalog::publish::{Unpublished, record_intents, replacement_intents, write_manifests};
use crate::state::catalog::replace::{freed, replace};
use crate::state::catalog::view::{Snapshot, State};
use crate::state::catalog::write_key::key_to_write;
use crate::state::packs::block_cache::BlockCache;
use crate::sys::parallel::Pace;
use crate::sys::progress::{NoProgress, Progress};
use crate::v1::Capabilities;
use crate::write::fold::Fold;
use error::RebaseError;
use report::{RebaseReport, renamed, report};

/// Options for a rebase.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RebaseOptions {
    /// The snapshot to promote to the base; by default the newest.
    pub promote: Option<SnapshotId>,
    /// The older snapshots to keep.
    pub retention: Retention,
    /// The current time in milliseconds since 1970. It has no effect on what is kept.
    pub now_ms: u64,
    /// The policy, which limits the dead data in a kept pack.
    pub policy: RebasePolicy,
    /// The CPU priority.
    pub pace: Pace,
    /// Whether other nodes replicate this store. They prune only entire generations, so dropping any snapshot starts
    /// a new one.
    pub is_followed: bool,
    /// The free space of one of those nodes, which needs the rebase's copies before it can free anything.
    pub replica_free_bytes: Option<u64>,
}

/// The operation that a rebase serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A recurring rebase, whose cost must follow the change.
    Rebase,
    /// A collection, which frees as much as is reasonable.
    Collection,
    /// A change of format, which drops and rewrites nothing else.
    Upgrade,
}

/// A rebase that is ready to commit: the data that it read has been verified and the new base written. Nothing is
/// visible yet, and dropping it leaves nothing behind. Pushes can continue, and the packs that it needs are pinned.
#[derive(Debug)]
pub struct PreparedRebase {
    catalog: Arc<Catalog>,
    service: ServiceName,
    promoted: SnapshotId,
    goal: Goal,
    options: RebaseOptions,
    sparing: Sparing,
    /// `None` if no snapshot needs rewriting.
    draft: Option<Draft>,
    /// The snapshot that must move to the new generation.
    required: Option<SnapshotId>,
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
    prepare_for(Purpose::Rebase, catalog, service, options, progress)
}

/// Prepares a rebase that promotes the snapshot in the options, with the effort that its purpose deserves.
pub(crate) fn prepare_for(
    purpose: Purpose,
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
            || changes_key(catalog, state, &promoted)
            || promoted.manifest.format() < catalog.format()
            || (options.is_followed && {
                let decision =
                    decide(catalog, state, &promoted, Goal::ItsGeneration, &options, &Sparing::default())?;
                !decision.dropped.is_empty()
            });
        let goal = if is_new { Goal::NewGeneration } else { Goal::ItsGeneration };
        Ok((promoted, goal))
    };
    prepare(catalog, service, (purpose, options), choose_new, progress)
}

/// Implements [`Store::upgrade_service`](crate::Store::upgrade_service).
pub(crate) fn upgrade_service(
    catalog: &Arc<Catalog>,
    service: &ServiceName,
    progress: &dyn Progress,
) -> Result<Option<RebaseReport>, RebaseError> {
    refuse_if_lost(catalog, &catalog.state(), service, &format!("{service}@latest"))?;
    let newest = choose(&catalog.state(), service, None)?;
    if newest.manifest.format() >= catalog.format() {
        return Ok(None);
    }
    let options = RebaseOptions { retention: Retention::EVERYTHING, ..RebaseOptions::default() };
    let choose = |state: &State| Ok((choose(state, service, None)?, Goal::NewGeneration));
    let prepared = prepare(catalog, service, (Purpose::Upgrade, options), choose, progress)?;
    prepared.commit_with(limits::REBASE_PATIENCE, progress).map(Some)
}

/// Prepares a rebase with the promoted snapshot and the goal that `choose` returns.
pub(crate) fn prepare(
    catalog: &Arc<Catalog>,
    service: &ServiceName,
    (purpose, options): (Purpose, RebaseOptions),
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
    let (catalog, service, sparing) = (catalog.clone(), service.clone(), Sparing::default());
    let mut rebase = PreparedRebase {
        catalog,
        service,
        promoted: promoted.id,
        goal,
        options,
        sparing,
        draft: None,
        required: None,
        pin,
        _gate: gate,
    };
    rebase.begin(&state, &promoted, purpose, progress).map_err(gone)?;
    Ok(rebase)
}

/// Loads a snapshot, and names a missing file if it is incomplete.
fn load(catalog: &Arc<Catalog>, state: &State, snapshot: &Arc<Snapshot>) -> Result<View, RebaseError> {
    let view = LoadedSnapshot::of(catalog, state, snapshot, Absent::Fetched)?.view;
    let missing = absent(state, snapshot).chain(absent(state, &view.base)).next();
    // Format 1 reads every chunk, and so finds the damage itself.
    match missing.filter(|_| view.tree().is_some() && !is_usable(state, snapshot)) {
        Some(pack) => {
            Err(Fault::damaged(&catalog.layout.pack(&pack.id), "the file is missing or quarantined").into())
        }
        None => Ok(view),
    }
}

fn decide(
    catalog: &Catalog,
    state: &State,
    promoted: &Snapshot,
    goal: Goal,
    options: &RebaseOptions,
    sparing: &Sparing,
) -> Result<Decision, RebaseError> {
    let pins = NamedPins::read(catalog.disk.as_ref(), &catalog.layout)?;
    let branches = state.branches(&promoted.manifest.service);
    let calendar = catalog.calendar.lock().clone();
    let rules = KeepRules { retention: options.retention, calendar: &calendar, pins: &pins, branches };
    Ok(Decision::decide(state, promoted, goal, rules, sparing))
}

impl PreparedRebase {
    /// Writes the new base or verifies the promoted snapshot, and rewrites the kept snapshots.
    fn begin(
        &mut self,
        state: &State,
        promoted: &Arc<Snapshot>,
        purpose: Purpose,
        progress: &dyn Progress,
    ) -> Result<(), RebaseError> {
        let (catalog, RebaseOptions { policy, pace, .. }) = (self.catalog.clone(), self.options);
        let view = load(&catalog, state, promoted)?;
        let is_new = self.goal == Goal::NewGeneration;
        let format = promoted.manifest.format();
        let (key, format) = match is_new && purpose != Purpose::Upgrade {
            true => (key_to_write(&catalog, &self.service)?, format.max(catalog.format())),
            false => {
                (catalog.keys.find(promoted.manifest.key)?, if is_new { catalog.format() } else { format })
            }
        };
        let reencryption = Reencryption::of(&catalog, state, promoted);
        self.spare(state, &view, (key.id(), format), purpose, reencryption)?;
        let decision = decide(&catalog, state, promoted, self.goal, &self.options, &self.sparing)?;
        if is_new {
            let (policy, is_short) = adapted(policy, &catalog, state, promoted);
            let held = decision.held();
            let is_thorough = is_short || purpose == Purpose::Collection;
            let copied_bytes_max = self.copied_bytes_max();
            let options = BaseOptions {
                key,
                reencryption,
                format,
                held,
                policy: &policy,
                is_thorough,
                copied_bytes_max,
                pace,
                progress,
            };
            self.draft = Some(Draft::begin(view, options)?);
        } else {
            // The snapshots that could replace it are about to be dropped.
            let from = Chunks { cache: &BlockCache::default(), fetches: true, ..view.chunks() };
            Fold { view: &view, from, keeps: &|_, _| true, progress }.check(pace)?;
        }
        self.describe(state, promoted, &decision, progress).map(drop)
    }

    /// The most that may be copied to free space, because the originals stay until the commit.
    fn copied_bytes_max(&self) -> u64 {
        let free_bytes = self.catalog.free_bytes().min(self.options.replica_free_bytes.unwrap_or(u64::MAX));
        free_bytes / limits::COMPACTION_SPACE_DIVISOR
    }

    /// Chooses the snapshots that are not rewritten, given the key and the format of the generation to be.
    fn spare(
        &mut self,
        state: &State,
        promoted: &View,
        (key, format): (KeyId, StoreFormat),
        purpose: Purpose,
        reencryption: Reencryption,
    ) -> Result<(), RebaseError> {
        let all = state.all_of_service(&self.service);
        if !format.has_trees() || purpose == Purpose::Upgrade {
            let stays = all.iter().filter(|s| purpose == Purpose::Upgrade || s.manifest.v2.is_some());
            self.sparing.generations = stays.map(|snapshot| snapshot.generation()).collect();
            self.sparing.keeps_all = purpose == Purpose::Upgrade;
            return Ok(());
        }
        (self.sparing.key, self.sparing.thins) =
            (Some(key), self.options.is_followed && purpose == Purpose::Rebase);
        let decision =
            decide(&self.catalog, state, &promoted.snapshot, self.goal, &self.options, &self.sparing)?;
        // The deltas of a promoted base move with it. Otherwise it would be listed twice.
        let may_stay = |s: &&Arc<Snapshot>| !decision.follows(s) && s.generation() != promoted.snapshot.id;
        let older: Vec<_> = decision.rewritten.iter().filter(may_stay).cloned().collect();
        let chunks = match purpose {
            Purpose::Collection => limits::COLLECTED_CHUNKS_MAX,
            Purpose::Rebase | Purpose::Upgrade => limits::REWRITTEN_CHUNKS_MAX,
        };
        let chunks = chunks.min(self.copied_bytes_max() / CHUNK_BYTES as u64);
        // While a key change is paused, the base keeps the old packs anyway.
        let key = if reencryption == Reencryption::Paused { None } else { Some(key) };
        // The reserve depends on all pages of the pack lists, which a store without replicas has not read.
        let replica_bytes = self.options.replica_free_bytes;
        let fetchable_bytes =
            replica_bytes.map_or(u64::MAX, |bytes| bytes.saturating_sub(reserve_bytes(state)));
        let room_bytes = reencryption.room_for_older(self.catalog.free_bytes().min(fetchable_bytes));
        let rekeyed_chunks = Some(room_bytes / CHUNK_BYTES as u64);
        self.sparing.generations = staying(state, (promoted, key), &older, chunks, rekeyed_chunks);
        Ok(())
    }

    pub(crate) fn service(&self) -> &ServiceName {
        &self.service
    }

    /// Returns the current state, the promoted snapshot, and the decision for each snapshot.
    pub(crate) fn evaluate(&self) -> Result<(State, Arc<Snapshot>, Decision), RebaseError> {
        let state = self.catalog.state().clone();
        // If another process has rebased, the snapshot has a different id.
        let busy = || RebaseError::Busy { service: self.service.clone() };
        let promoted = state.snapshots.get(&self.promoted).cloned().ok_or_else(busy)?;
        if !is_usable(&state, &promoted) {
            return Err(ReadError::NotFound { selector: promoted.id.to_string() }.into());
        }
        let required = self.required.and_then(|id| state.snapshots.get(&id));
        if required.is_some_and(|snapshot| !is_usable(&state, snapshot)) {
            return Err(RebaseError::Cancelled);
        }
        let decision = decide(&self.catalog, &state, &promoted, self.goal, &self.options, &self.sparing)?;
        Ok((state, promoted, decision))
    }

    /// Cancels the commit if this snapshot has a missing pack, and would therefore be left in the old generation.
    pub const fn require(&mut self, snapshot: Option<SnapshotId>) {
        self.required = snapshot;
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
        let files = self.draft.as_ref().map(|draft| draft.files(&planned)).transpose()?;
        report.bytes_rewritten = files.iter().flatten().map(|file| file.bytes).sum();
        Ok(report)
    }

    /// Rewrites the snapshots pushed since preparation, without holding up further pushes, so that the commit has
    /// little left to do. Returns their number.
    ///
    /// # Errors
    /// As for [`commit_with`](Self::commit_with).
    pub fn catch_up(&mut self, progress: &dyn Progress) -> Result<usize, RebaseError> {
        let (state, promoted, decision) = self.evaluate()?;
        self.describe(&state, &promoted, &decision, progress)
    }

    /// [Catches up](Self::catch_up), and returns all packs and pages that the rebase has written and still needs. Until
    /// it is dropped, [`Store::read_pack`](crate::Store::read_pack) reads them, so that other nodes can fetch them
    /// before the commit makes new snapshots depend on them.
    ///
    /// # Errors
    /// As for [`commit_with`](Self::commit_with).
    pub fn stage(&mut self, progress: &dyn Progress) -> Result<Vec<PackRef>, RebaseError> {
        let (state, promoted, decision) = self.evaluate()?;
        self.describe(&state, &promoted, &decision, progress)?;
        let Some(draft) = &mut self.draft else { return Ok(Vec::new()) };
        draft.show()?;
        Ok(draft.files(&draft.planned(&decision.rewritten))?)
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
        // Pushes are waiting now.
        self.options.pace = Pace::Full;
        self.draft.iter_mut().for_each(|draft| draft.set_pace(Pace::Full));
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

    /// Rewrites the kept snapshots that have not been rewritten yet, and returns their number.
    fn describe(
        &mut self,
        state: &State,
        promoted: &Arc<Snapshot>,
        decision: &Decision,
        progress: &dyn Progress,
    ) -> Result<usize, RebaseError> {
        if self.draft.is_none() && !decision.rewritten.is_empty() {
            let base = load(&self.catalog, state, &base_of(&self.catalog.lost, state, promoted)?)?;
            self.draft = Some(Draft::onto(base, self.options.pace)?);
        }
        let Some(draft) = &mut self.draft else { return Ok(0) };
        let (older, newer): (Vec<_>, Vec<_>) = decision.rewritten.iter().partition(|s| !decision.follows(s));
        let mut count = 0;
        for snapshot in older.into_iter().chain(newer) {
            count += usize::from(draft.rewrite(state, snapshot, decision.follows(snapshot), progress)?);
        }
        Ok(count)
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
        let Self { catalog, mut draft, pin, goal, .. } = self;
        let snapshots = draft.as_ref().map(|draft| draft.planned(&decision.rewritten)).unwrap_or_default();
        let (mut report, gone) = report(state, promoted, goal, decision, &snapshots);
        let mut undo = Unpublished::new(&catalog);
        record_intents(commit, replacement_intents(&report.kept))?;
        let refs = draft.as_mut().map(|draft| draft.publish(commit, &snapshots, &mut undo));
        let refs = refs.transpose()?.unwrap_or_default();
        report.bytes_rewritten = refs.iter().map(|pack| pack.bytes).sum();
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
