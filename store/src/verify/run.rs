//! One verification run: its work list, findings, rate limit and saved progress.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use sustain_base::Bucket;
use sustain_proto::PackId;

use super::fragments::ToVerify;
use super::plan::{Candidate, oldest_first, sample};
use super::scrub_log::ScrubLog;
use super::{DamagedSnapshot, Depth, Scope, VerifyError, VerifyOptions, VerifyReport};
use crate::error::{BadFile, Fault, ReadError};
use crate::fragments::open::FragmentOpener;
use crate::limits;
use crate::read::loaded::visible;
use crate::state::catalog::Catalog;
use crate::state::catalog::bad_packs::{bad_packs, set_aside_if_damaged};
use crate::state::catalog::manifest_file::read_manifest;
use crate::state::catalog::paging::packs_of;
use crate::state::catalog::pins::Pin;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::packs::block_cache::BlockCache;
use crate::state::packs::file::list_packs;
use crate::state::packs::quarantine;
use crate::sys::layout::Layout;
use crate::sys::progress::Progress;

/// The workers' findings so far.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) bad: BTreeMap<PathBuf, String>,
    pub(crate) set_aside: BTreeSet<PackId>,
    pub(crate) packs: u64,
    pub(crate) packs_sealed: u64,
    pub(crate) chunks: u64,
    pub(crate) fragments: u64,
    pub(crate) bytes: u64,
}

/// The scrub log, and when it was last written.
struct Notes {
    checked: ScrubLog,
    written: Instant,
    /// The bytes that the run had read by then.
    read_bytes: u64,
}

/// The state of a verification run.
pub(crate) struct Run<'a> {
    opener: &'a FragmentOpener,
    pub(crate) catalog: &'a Arc<Catalog>,
    pub(crate) options: &'a VerifyOptions,
    pub(crate) progress: &'a dyn Progress,
    pub(crate) findings: Mutex<Findings>,
    pub(crate) cache: BlockCache,
    /// The visible state when the run began.
    pub(crate) state: State,
    /// Pins all its packs, if their contents are verified.
    pin: Option<Pin>,
    /// The snapshots in scope.
    pub(crate) snapshots: Vec<Arc<Snapshot>>,
    /// The packs in scope, with their sizes.
    pub(crate) in_scope: BTreeMap<PackId, u64>,
    /// Those among them that counted as absent when the run began.
    pub(crate) bad_before: BTreeSet<PackId>,
    /// The packs to read, in order, with their sizes.
    pub(crate) order: Vec<(PackId, u64)>,
    left_out: u64,
    notes: Mutex<Notes>,
    bucket: Option<Mutex<Bucket>>,
    started: Instant,
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

impl<'a> Run<'a> {
    /// Plans the run.
    pub(crate) fn begin(
        catalog: &'a Arc<Catalog>,
        opener: &'a FragmentOpener,
        options: &'a VerifyOptions,
        progress: &'a dyn Progress,
    ) -> Result<Self, VerifyError> {
        // Pin everything visible, so that nothing is removed before it is checked.
        let (state, pin) = catalog.pinned(|state| {
            let packs = state.packs.rows.keys().map(|pack| *pack.as_bytes()).collect();
            Ok::<_, Fault>((state.clone(), packs))
        })?;
        let snapshots = snapshots_of(&state, &options.scope).map_err(VerifyError::Scope)?;
        let mut checked = ScrubLog::read(catalog.disk.as_ref(), &catalog.layout);
        let (now_ms, started) = (now_ms(), Instant::now());
        let resumed_ms = checked.began_ms.filter(|_| options.resume);
        let on_disk = list_packs(catalog.disk.as_ref(), &catalog.layout)?;
        checked.packs.retain(|id, _| on_disk.contains_key(id));
        let listed = packs_due(catalog, &state, &snapshots)?;
        // Other files are being written by another process or were dropped earlier.
        let mut in_scope = on_disk;
        in_scope.retain(|id, _| {
            listed.contains(id) || options.scope == Scope::Everything && state.packs.contains_key(id)
        });
        let bad_before = in_scope.keys().filter(|id| !state.packs.contains_key(id)).copied().collect();
        let candidate = |id: &PackId| Candidate { id: *id, checked_ms: checked.packs.get(id).copied() };
        let all: Vec<Candidate> = in_scope.keys().map(candidate).collect();
        let count = all.len() as u64;
        let order = match options.depth {
            Depth::Sample(how_many) => sample(all, how_many, now_ms, options.seed),
            Depth::Contents | Depth::Packs => {
                checked.began_ms = Some(resumed_ms.unwrap_or(now_ms));
                let is_left = |candidate: &Candidate| {
                    resumed_ms
                        .is_none_or(|began| candidate.checked_ms.is_none_or(|ms| ms < began || ms > now_ms))
                };
                oldest_first(all.into_iter().filter(is_left).collect(), now_ms, options.seed)
            }
        };
        let order: Vec<(PackId, u64)> = order.into_iter().map(|id| (id, in_scope[&id])).collect();
        let mut run = Self {
            opener,
            catalog,
            options,
            progress,
            findings: Mutex::default(),
            cache: BlockCache::default(),
            // A run that only checks hashes may take days, so it pins one pack at a time.
            pin: None,
            state,
            snapshots,
            in_scope,
            bad_before,
            left_out: count - order.len() as u64,
            order,
            notes: Mutex::new(Notes { checked, written: started, read_bytes: 0 }),
            bucket: options.rate_bytes.map(|rate| Mutex::new(Bucket::new(rate, Duration::ZERO))),
            started,
        };
        run.known_before(&listed);
        run.pin = (options.depth == Depth::Contents).then_some(pin);
        Ok(run)
    }

    /// Reports the damage that was known before the run.
    fn known_before(&self, listed: &BTreeSet<PackId>) {
        if self.options.scope == Scope::Everything {
            for bad in &self.catalog.lost.bad_files {
                // A file that was bad when the store was opened may since have been replaced or dropped.
                if still_bad(self.catalog, &self.state, &bad.path) {
                    self.blame(&bad.path, &bad.reason);
                }
            }
        }
        let (disk, layout) = (self.catalog.disk.as_ref(), &self.catalog.layout);
        for id in listed
            .iter()
            .filter(|id| !self.in_scope.contains_key(id) && disk.open(&layout.pack(id), false).is_err())
        {
            match quarantine::reason(disk, layout, id) {
                Some(reason) => self.blame(&layout.pack(id), &format!("it is quarantined: {reason}")),
                None => self.blame(&layout.pack(id), "the file is missing"),
            }
        }
    }

    /// Performs the checks.
    pub(crate) fn check(&mut self) -> Result<(), VerifyError> {
        let fragments = ToVerify::choose(self.opener, self.options)?;
        let packs: u64 = self.order.iter().map(|(_, bytes)| bytes).sum();
        let all = packs + fragments.as_ref().map_or(0, ToVerify::bytes);
        match self.options.depth {
            Depth::Contents => {
                let manifests = self.snapshots.iter().map(|snapshot| snapshot.encoded.len() as u64);
                self.progress.total(all + manifests.sum::<u64>());
                self.contents()?;
            }
            Depth::Packs | Depth::Sample(_) => {
                self.progress.total(all);
                self.hashes()?;
            }
        }
        fragments.map_or(Ok(()), |fragments| self.fragments(&fragments))
    }

    /// Quarantines damaged packs, writes the scrub log, and builds the report.
    pub(crate) fn end(self, outcome: Result<(), VerifyError>) -> Result<VerifyReport, VerifyError> {
        let bad: Vec<PathBuf> = self.findings.lock().bad.keys().cloned().collect();
        for path in bad.iter().filter(|_| self.options.set_aside) {
            if let Some(id) = Layout::pack_of(path) {
                self.set_aside(&id);
            }
        }
        {
            let mut notes = self.notes.lock();
            if outcome.is_ok() && !matches!(self.options.depth, Depth::Sample(_)) {
                notes.checked.began_ms = None;
                if self.options.scope == Scope::Everything {
                    notes.checked.full_ms = Some(now_ms());
                }
            }
            self.write(&mut notes);
        }
        outcome?;
        let damaged: BTreeSet<_> =
            bad_packs(self.catalog).into_iter().flat_map(|bad| bad.snapshots).collect();
        let damaged =
            self.snapshots.iter().filter(|s| damaged.contains(&s.id)).map(|s| describe(s)).collect();
        let findings = self.findings.into_inner();
        let Findings { bad, set_aside, packs, packs_sealed, chunks, fragments, bytes } = findings;
        let snapshots = match self.options.depth {
            Depth::Contents => self.snapshots.len() as u64,
            Depth::Packs | Depth::Sample(_) => 0,
        };
        Ok(VerifyReport {
            bad: bad.into_iter().map(|(path, reason)| bad_file(self.catalog, path, reason)).collect(),
            set_aside: set_aside.into_iter().collect(),
            damaged,
            snapshots,
            packs,
            packs_left_out: self.left_out,
            packs_sealed,
            chunks,
            fragments,
            bytes,
        })
    }

    pub(crate) fn blame(&self, path: &Path, reason: &str) {
        let layout = &self.catalog.layout;
        let quarantined = path.parent() == Some(&layout.quarantine());
        let pack = Layout::pack_of(path).filter(|_| quarantined);
        let path = pack.map_or_else(|| path.to_owned(), |id| layout.pack(&id));
        // Keep the first reason, which is closest to the cause.
        self.findings.lock().bad.entry(path).or_insert_with(|| reason.to_owned());
    }

    /// Adds a further reason to a damaged file.
    pub(crate) fn blame_also(&self, path: &Path, reason: &str) {
        let mut findings = self.findings.lock();
        let all = findings.bad.entry(path.to_owned()).or_default();
        if all.len() < limits::ASIDE_REASON_BYTES_MAX {
            *all += if all.is_empty() { "" } else { "; " };
            *all += reason;
        }
    }

    /// Adds damage to the report. Any other fault ends the run.
    pub(crate) fn judge(&self, fault: Fault) -> Result<(), VerifyError> {
        match fault {
            Fault::Damaged { path, reason } => {
                self.blame(&path, &reason);
                Ok(())
            }
            Fault::Disk { ref path, .. } if fault.is_unreadable() => {
                self.blame(path, &sustain_base::error_chain(&fault));
                Ok(())
            }
            // Missing keys are reported by the check of the key files.
            Fault::KeyMissing { .. } => Ok(()),
            other => Err(other.into()),
        }
    }

    /// Records that `bytes` were read, and sleeps as the rate limit requires.
    pub(crate) fn done(&self, bytes: u64) -> Result<(), VerifyError> {
        self.progress.advance(bytes);
        self.findings.lock().bytes += bytes;
        let mut wait = self.bucket.as_ref().map_or(Duration::ZERO, |bucket| {
            let now = self.started.elapsed();
            bucket.lock().take(bytes, now)
        });
        loop {
            if self.progress.cancelled() {
                return Err(VerifyError::Cancelled);
            }
            if wait.is_zero() {
                return Ok(());
            }
            let part = wait.min(limits::VERIFY_NAP);
            thread::sleep(part);
            wait -= part;
        }
    }

    /// Records that a pack is intact.
    pub(crate) fn good(&self, id: PackId, lacks_key: bool) {
        let mut findings = self.findings.lock();
        findings.packs += 1;
        findings.packs_sealed += u64::from(lacks_key);
        let read_bytes = findings.bytes;
        drop(findings);
        let mut notes = self.notes.lock();
        notes.checked.packs.insert(id, now_ms());
        let entries = notes.checked.packs.len().saturating_sub(limits::SCANNED_PACKS_MAX) as u64;
        let is_worth_it = read_bytes >= notes.read_bytes + entries * limits::CHECKED_READ_BYTES_PER_ENTRY;
        if is_worth_it && notes.written.elapsed() >= limits::CHECKED_WRITE_EVERY {
            notes.read_bytes = read_bytes;
            self.write(&mut notes);
        }
    }

    fn write(&self, notes: &mut Notes) {
        if !self.options.set_aside {
            return;
        }
        notes.written = Instant::now();
        // Without the log, the next run merely checks more.
        if let Err(error) = notes.checked.write(&self.catalog.disk, &self.catalog.layout) {
            tracing::debug!(%error, "cannot save scrub progress");
        }
    }

    pub(crate) fn set_aside(&self, id: &PackId) {
        match set_aside_if_damaged(self.catalog, *id) {
            Ok(true) if self.state.packs.contains_key(id) => {
                self.findings.lock().set_aside.insert(*id);
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(
                    pack = %id, error = sustain_base::error_chain(&error),
                    "cannot quarantine a damaged pack"
                );
            }
        }
    }

    /// Records damage, unless the pack was dropped or moved during the run.
    pub(crate) fn unless_dropped(
        &self,
        id: &PackId,
        outcome: Result<(), VerifyError>,
    ) -> Result<(), VerifyError> {
        match outcome {
            Err(VerifyError::Fault(_)) if !self.catalog.state().packs.contains_key(id) => Ok(()),
            Err(VerifyError::Fault(fault)) => self.judge(fault),
            other => other,
        }
    }
}

fn describe(snapshot: &Snapshot) -> DamagedSnapshot {
    let (service, seq) = (snapshot.manifest.service.clone(), snapshot.manifest.seq);
    DamagedSnapshot { id: snapshot.id, service, seq }
}

/// Describes a damaged file by its current path, since a pack may have been quarantined.
fn bad_file(catalog: &Catalog, path: PathBuf, reason: String) -> BadFile {
    let quarantined = Layout::pack_of(&path).map(|id| catalog.layout.quarantined_pack(&id));
    let is_there = |path: &Path| catalog.disk.stamp(path).is_ok();
    match quarantined.filter(|quarantined| !is_there(&path) && is_there(quarantined)) {
        Some(quarantined) => BadFile { path: quarantined, reason },
        None => BadFile { path, reason },
    }
}

/// The packs and pages that snapshots list, except those that have yet to arrive. An unreadable page is reported when
/// it is verified.
fn packs_due(
    catalog: &Catalog,
    state: &State,
    snapshots: &[Arc<Snapshot>],
) -> Result<BTreeSet<PackId>, Fault> {
    let quarantined = quarantine::list(catalog.disk.as_ref(), &catalog.layout).unwrap_or_default();
    let (mut due, mut seen) = (BTreeSet::new(), BTreeSet::new());
    for snapshot in snapshots {
        let is_remote = state.is_remote(snapshot);
        let is_due = |id: &PackId| !is_remote || !state.lacks(id) || quarantined.contains(id);
        due.extend(snapshot.manifest.packs.iter().map(|pack| pack.id).filter(is_due));
        for page in snapshot.manifest.pages().iter().filter(|page| seen.insert((page.id, is_remote))) {
            match packs_of(catalog, page) {
                Ok(packs) => due.extend(packs.iter().map(|pack| pack.id).filter(is_due)),
                Err(fault) if fault.is_unreadable() => {}
                Err(fault) => return Err(fault),
            }
        }
    }
    Ok(due)
}

/// The snapshots in a scope.
fn snapshots_of(state: &State, scope: &Scope) -> Result<Vec<Arc<Snapshot>>, ReadError> {
    match scope {
        Scope::Everything => Ok(state.snapshots.values().cloned().collect()),
        Scope::Service(service) => {
            let found = state.all_of_service(service);
            if found.is_empty() {
                return Err(ReadError::NotFound { selector: service.to_string() });
            }
            Ok(found)
        }
        Scope::Snapshot(id) => {
            let snapshot = visible(state, *id)?;
            let base = snapshot.manifest.base().and_then(|base| state.snapshots.get(&base)).cloned();
            Ok(base.into_iter().chain([snapshot]).collect())
        }
    }
}

fn still_bad(catalog: &Catalog, state: &State, path: &Path) -> bool {
    if let Some(id) = Layout::pack_of(path) {
        return !state.packs.contains_key(&id) && state.lists(&id);
    }
    match Layout::manifest_of(path) {
        Some(id) => read_manifest(catalog.disk.as_ref(), path, id).is_err(),
        None => true,
    }
}
