//! Queries about snapshots, manifests and packs, and the durable mark.

use std::collections::BTreeSet;

use serde::Serialize;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Manifest, PackId, PackRef, ServiceName, SnapshotId, Term, TermOrigin};

use super::loaded::{base_of, visible};
use crate::error::ReadError;
use crate::state::catalog::Catalog;
use crate::state::catalog::view::Snapshot;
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
        let mut seen = BTreeSet::new();
        for snapshot in state.of_service(service) {
            let new = snapshot.manifest.packs.iter().filter(|pack| seen.insert(pack.id));
            let bytes_new = new.map(|pack| pack.bytes).sum();
            list.push(describe(&snapshot, bytes_new));
        }
    }
    Ok(list)
}

/// Implements [`Store::snapshots_known`](crate::Store::snapshots_known).
pub(crate) fn snapshots_known(catalog: &Catalog, service: &ServiceName) -> Vec<(SnapshotInfo, bool)> {
    let state = catalog.state();
    let mut seen = BTreeSet::new();
    let info = |snapshot: &Snapshot| {
        let new = snapshot.manifest.packs.iter().filter(|pack| seen.insert(pack.id));
        (describe(snapshot, new.map(|pack| pack.bytes).sum()), state.is_complete(snapshot))
    };
    state.all_of_service(service).iter().map(|snapshot| &**snapshot).map(info).collect()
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
    let mut seen = BTreeSet::new();
    let packs = base.manifest.packs.iter().chain(&snapshot.manifest.packs);
    Ok(packs.filter(|pack| seen.insert(pack.id)).copied().collect())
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
    let bytes = *catalog.state().packs.get(&id).ok_or_else(absent)?;
    match catalog.pack_store.open(&id) {
        Ok(file) => Ok(PackReader { file, bytes }),
        // The pack may have been dropped concurrently.
        Err(_) if !catalog.state().packs.contains_key(&id) => Err(absent()),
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
    let mut commit = catalog.begin_commit()?;
    let snapshot = {
        let state = catalog.state();
        // A rebase may have changed its id during replication.
        state.follow(id).ok_or_else(|| ReadError::NotFound { selector: id.to_string() })?
    };
    if snapshot.level == Some(level) {
        return Ok(());
    }
    let mut add = Contents::default();
    add.snapshots.insert(snapshot.id, Some(level));
    commit.apply(&Changes { add, ..Changes::default() }, Vec::new())?;
    Ok(())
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
