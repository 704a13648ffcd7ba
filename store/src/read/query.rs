//! Queries about snapshots, manifests and packs, and the durable mark.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use serde::Serialize;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Manifest, PackId, PackRef, ServiceName, SnapshotId, Stored, Term, TermOrigin};

use super::loaded::{base_of, usable, visible};
use crate::error::{Fault, ReadError};
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::bad_packs::absent;
use crate::state::catalog::paging::packs_of;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::journal::contents::{Changes, Contents};
use crate::state::packs::file::PackFile;

/// A description of a snapshot in this store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SnapshotInfo {
    /// Its id.
    pub id: SnapshotId,
    /// The service that the snapshot belongs to.
    pub service: ServiceName,
    /// Its base; `None` if it is a base.
    pub base: Option<SnapshotId>,
    /// The snapshots that it continues.
    pub parents: Vec<SnapshotId>,
    /// The term in which it was taken.
    pub term: Term,
    /// Where that term branched off.
    pub origin: Option<TermOrigin>,
    /// Its sequence number in the lineage.
    pub seq: u64,
    /// Wall clock when it was taken, in milliseconds since 1970.
    pub time_ms: u64,
    /// The total size of its regions, in bytes.
    pub bytes: u64,
    /// The size of the packs that it lists and no older snapshot in this store does, in bytes.
    pub bytes_new: u64,
    /// Whether enough other nodes hold it.
    pub durable: bool,
    /// The number of node losses it survives, if it is durable.
    pub level: Option<u32>,
    /// For a base, the snapshots from which a rebase made it.
    pub came_from: Vec<SnapshotId>,
}

/// The part of a snapshot's metadata that determines ancestry.
impl From<SnapshotInfo> for Stored {
    fn from(info: SnapshotInfo) -> Self {
        Self { summary: info.summary(), time_ms: info.time_ms, parents: info.parents }
    }
}

impl SnapshotInfo {
    /// The summary that is sent to peers. It describes the snapshot as complete.
    #[must_use]
    pub fn summary(&self) -> SnapshotSummary {
        SnapshotSummary {
            id: self.id,
            term: self.term,
            origin: self.origin,
            seq: self.seq,
            durable: self.durable,
            whole: true,
        }
    }
}

/// Reads a pack's raw bytes. The pack remains readable while this exists, even if it is dropped from the store.
#[derive(Debug)]
pub struct PackReader {
    file: PackFile,
    bytes: u64,
}

#[allow(clippy::len_without_is_empty)]
impl PackReader {
    /// The pack's size in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.bytes
    }

    /// Fills the buffer from this offset.
    ///
    /// # Errors
    /// If the range is beyond the pack's end, or the disk fails.
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), ReadError> {
        Ok(self.file.read_at(offset, buf)?)
    }
}

/// Implements [`Store::snapshots`](crate::Store::snapshots).
pub(crate) fn snapshots(
    catalog: &Catalog,
    service: Option<&ServiceName>,
) -> Result<Vec<SnapshotInfo>, ReadError> {
    let state = catalog.state();
    let services = match service {
        Some(service) => BTreeSet::from([service.clone()]),
        None => state.services(),
    };
    let mut list = Vec::new();
    for service in &services {
        let mut older = Older::default();
        let info = |snapshot: &Arc<Snapshot>| describe(snapshot, older.add(catalog, snapshot));
        list.extend(state.of_service(service).iter().map(info));
    }
    Ok(list)
}

/// Implements [`Store::snapshots_known`](crate::Store::snapshots_known).
pub(crate) fn snapshots_known(catalog: &Catalog, service: &ServiceName) -> Vec<(SnapshotInfo, bool)> {
    let state = catalog.state();
    with_completeness(catalog, &state, &state.all_of_service(service))
}

/// Implements [`Store::snapshots_usable`](crate::Store::snapshots_usable).
pub(crate) fn snapshots_usable(catalog: &Catalog, service: &ServiceName) -> Vec<(SnapshotInfo, bool)> {
    let state = catalog.state();
    with_completeness(catalog, &state, &usable(&state, service))
}

fn with_completeness(catalog: &Catalog, state: &State, all: &[Arc<Snapshot>]) -> Vec<(SnapshotInfo, bool)> {
    let mut older = Older::default();
    all.iter().map(|s| (describe(s, older.add(catalog, s)), state.is_complete(s))).collect()
}

/// The packs of the snapshots that have been listed so far.
#[derive(Default)]
struct Older {
    seen: HashSet<PackId>,
    previous: Option<Arc<Snapshot>>,
    /// The first pack number that the last format 2 base left unused.
    next_number: u64,
}

impl Older {
    /// Adds the next snapshot, and returns the size of its packs that no older one lists.
    fn add(&mut self, catalog: &Catalog, snapshot: &Arc<Snapshot>) -> u64 {
        let manifest = &snapshot.manifest;
        let mut bytes = 0;
        if let Some(tree) = manifest.tree() {
            // A base that shares nothing numbers its packs from the start.
            let is_related = manifest.packs.iter().any(|pack| self.seen.contains(&pack.id));
            bytes = self.new_in_pages(catalog, snapshot, if is_related { self.next_number } else { 0 });
            self.next_number = tree.next_number;
        }
        let previous = self.previous.replace(snapshot.clone());
        let mut rest = previous.as_ref().map_or(&[][..], |previous| &previous.manifest.packs);
        for pack in &manifest.packs {
            // Consecutive deltas list the same packs in the same order, except for a few, so few need hashing.
            let is_same = |other: &PackRef| other.bytes == pack.bytes && other.id == pack.id;
            match rest.iter().take(limits::SKIPPED_PACKS_MAX).position(is_same) {
                Some(found) => rest = &rest[found + 1..],
                None if self.seen.insert(pack.id) => bytes += pack.bytes,
                None => {}
            }
        }
        bytes
    }

    /// The size of the paged packs from the number `first` on. Reads at most the page in which they begin.
    fn new_in_pages(&self, catalog: &Catalog, base: &Snapshot, first: u64) -> u64 {
        let Some(tree) = base.manifest.tree() else { return 0 };
        let end = tree.direct.first().map_or(tree.next_number, |pack| pack.number);
        let ends = tree.pages.iter().skip(1).map(|page| page.first).chain([end]);
        let mut bytes = 0;
        for ((page, summary), end) in base.page_summaries().zip(ends) {
            if end <= first || self.seen.contains(&page.id) {
                continue;
            }
            let may_be_old = summary.first < first || (bytes == 0 && !self.seen.is_empty());
            let read = may_be_old.then(|| catalog.pack_store.page(page).ok()).flatten();
            bytes += read.map_or(summary.bytes, |read| {
                let new =
                    read.packs.iter().filter(|it| it.number >= first && !self.seen.contains(&it.pack.id));
                new.map(|listed| listed.pack.bytes).sum()
            });
        }
        bytes
    }
}

/// Implements [`Store::manifest`](crate::Store::manifest).
pub(crate) fn manifest(catalog: &Catalog, id: SnapshotId) -> Result<(Manifest, Vec<u8>), ReadError> {
    let snapshot = visible(&catalog.state(), id)?;
    Ok((snapshot.manifest.common.clone(), snapshot.encoded.clone()))
}

/// Implements [`Store::manifests_for`](crate::Store::manifests_for).
pub(crate) fn manifests_for(catalog: &Catalog, id: SnapshotId) -> Result<Vec<Vec<u8>>, ReadError> {
    let state = catalog.state();
    let snapshot = visible(&state, id)?;
    let base = base_of(&catalog.lost, &state, &snapshot)?;
    let mut manifests = vec![base.encoded.clone()];
    if base.id != snapshot.id {
        manifests.push(snapshot.encoded.clone());
    }
    Ok(manifests)
}

/// Implements [`Store::packs_needed`](crate::Store::packs_needed).
pub(crate) fn packs_needed(catalog: &Catalog, id: SnapshotId) -> Result<Vec<PackRef>, ReadError> {
    let state = catalog.state();
    let snapshot = visible(&state, id)?;
    let base = base_of(&catalog.lost, &state, &snapshot)?;
    drop(state);
    let mut packs = base.manifest.packs.clone();
    for page in base.manifest.pages() {
        packs.extend(packs_of(catalog, page)?);
    }
    packs.extend(&snapshot.manifest.packs);
    let mut seen = HashSet::new();
    packs.retain(|pack| seen.insert(pack.id));
    Ok(packs)
}

/// Implements [`Store::packs_absent`](crate::Store::packs_absent).
pub(crate) fn packs_absent(catalog: &Catalog, id: SnapshotId, max: usize) -> Result<Vec<PackRef>, ReadError> {
    let state = catalog.state();
    let snapshot = visible(&state, id)?;
    let base = base_of(&catalog.lost, &state, &snapshot)?;
    let mut seen = HashSet::new();
    let packs = absent(&state, &snapshot).chain(absent(&state, &base));
    Ok(packs.filter(|pack| seen.insert(pack.id)).take(max).collect())
}

/// Implements [`Store::packs_listed`](crate::Store::packs_listed).
pub(crate) fn packs_listed(catalog: &Catalog) -> BTreeSet<PackId> {
    let state = catalog.state();
    let mut listed = state.listed_packs();
    listed.retain(|pack| state.packs.contains_key(pack));
    listed
}

/// Implements [`Store::read_pack`](crate::Store::read_pack).
pub(crate) fn read_pack(catalog: &Catalog, id: PackId) -> Result<PackReader, ReadError> {
    let absent = || ReadError::PackNotFound { id };
    let bytes = catalog.pack_bytes(&id).ok_or_else(absent)?;
    match catalog.pack_store.open(&id) {
        Ok(file) => Ok(PackReader { file, bytes }),
        // The pack may have been dropped concurrently.
        Err(_) if catalog.pack_bytes(&id).is_none() => Err(absent()),
        Err(fault) => Err(fault.into()),
    }
}

/// Implements [`Store::read_remains`](crate::Store::read_remains).
pub(crate) fn read_remains(catalog: &Catalog, id: PackId) -> Result<PackReader, ReadError> {
    match read_pack(catalog, id) {
        Err(ReadError::PackNotFound { .. }) => {}
        outcome => return outcome,
    }
    let file = catalog.pack_store.open(&id).map_err(|_| ReadError::PackNotFound { id })?;
    let bytes = file.bytes()?;
    Ok(PackReader { file, bytes })
}

/// Implements [`Store::mark_durable`](crate::Store::mark_durable).
pub(crate) fn mark_durable(catalog: &Catalog, id: SnapshotId, level: u32) -> Result<(), ReadError> {
    match mark_all_durable(catalog, &[(id, level)])?.first() {
        Some(id) => Err(ReadError::NotFound { selector: id.to_string() }),
        None => Ok(()),
    }
}

/// Implements [`Store::mark_all_durable`](crate::Store::mark_all_durable).
pub(crate) fn mark_all_durable(
    catalog: &Catalog,
    levels: &[(SnapshotId, u32)],
) -> Result<Vec<SnapshotId>, Fault> {
    let evaluate = |state: &State| {
        let (mut add, mut unknown) = (Contents::default(), Vec::new());
        for (id, level) in levels {
            // A rebase may have changed its id during replication.
            match state.follow(*id) {
                Some(snapshot) if snapshot.level == Some(*level) => {}
                Some(snapshot) => drop(add.snapshots.insert(snapshot.id, Some(*level))),
                None => unknown.push(*id),
            }
        }
        (Changes { add, ..Changes::default() }, unknown)
    };
    let (changes, unknown) = evaluate(&catalog.state());
    if changes.is_empty() && unknown.is_empty() {
        return Ok(unknown);
    }
    let mut commit = catalog.begin_commit()?;
    let (changes, unknown) = evaluate(&catalog.cached_state());
    commit.apply(&changes, Vec::new())?;
    Ok(unknown)
}

fn describe(snapshot: &Snapshot, bytes_new: u64) -> SnapshotInfo {
    let manifest = &snapshot.manifest;
    SnapshotInfo {
        id: snapshot.id,
        service: manifest.service.clone(),
        base: manifest.base(),
        parents: manifest.parents.clone(),
        term: manifest.term,
        origin: manifest.origin,
        seq: manifest.seq,
        time_ms: manifest.time_ms,
        bytes: manifest.bytes(),
        bytes_new,
        durable: snapshot.level.is_some(),
        level: snapshot.level,
        came_from: snapshot.came_from().to_vec(),
    }
}
