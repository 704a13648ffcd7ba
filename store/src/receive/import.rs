//! Imports manifests whose packs have been received, making them snapshots of this store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{
    ManifestError, PackId, PackRef, SnapshotId, StoreFormat, VersionedManifest, needed_keys,
};

use crate::error::{ErrorKind, Fault, ReadError};
use crate::read::check::check_import;
use crate::state::catalog::Catalog;
use crate::state::catalog::bad_packs::{absent, quarantine_found};
use crate::state::catalog::paging::packs_of;
use crate::state::catalog::publish::{Unpublished, add_snapshots_with, record_intents, write_manifests};
use crate::state::catalog::view::{Snapshot, State};
use crate::state::journal::contents::Contents;
use crate::state::keys::Keys;

/// An error from receiving a pack or importing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The bytes are not a valid manifest.
    #[error("invalid manifest")]
    Manifest(#[from] ManifestError),
    /// A delta's base was not supplied and is not in the store.
    #[error("snapshot {snapshot} needs base {base}, which was not supplied and is not in the store")]
    BaseUnknown {
        /// The delta.
        snapshot: SnapshotId,
        /// Its base.
        base: SnapshotId,
    },
    /// A delta names a snapshot that cannot be its base.
    #[error("snapshot {snapshot} cannot be a delta against {base}: {reason}")]
    WrongBase {
        /// The delta.
        snapshot: SnapshotId,
        /// The base that it names.
        base: SnapshotId,
        /// The reason.
        reason: &'static str,
    },
    /// A pack that a manifest lists is absent.
    #[error("pack {id} has not been received yet")]
    PackMissing {
        /// Its id.
        id: PackId,
    },
    /// The packs do not match the manifest.
    #[error("snapshot {snapshot} does not match its packs: {reason}")]
    Contradiction {
        /// The snapshot.
        snapshot: SnapshotId,
        /// The reason.
        reason: String,
    },
    /// A pack exceeds the maximum size or its announced size.
    #[error("pack {id} has {bytes} bytes, at most {bytes_max} are allowed")]
    PackTooLarge {
        /// Its id.
        id: PackId,
        /// The announced or received size.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// The received bytes do not match the pack's id.
    #[error("the received data is not pack {id}: {reason}")]
    PackDamaged {
        /// Its id.
        id: PackId,
        /// The reason.
        reason: String,
    },
    /// Existing data cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A file or journal error.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl ImportError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::BaseUnknown { .. } | Self::PackMissing { .. } => ErrorKind::NotFound,
            Self::PackTooLarge { .. } => ErrorKind::Refused,
            Self::Manifest(_)
            | Self::WrongBase { .. }
            | Self::Contradiction { .. }
            | Self::PackDamaged { .. } => ErrorKind::Corrupt,
            Self::Read(error) => error.kind(),
            Self::Fault(fault) => fault.kind(),
        }
    }
}

/// The decoded manifests of an import.
pub(crate) struct ImportBatch {
    snapshots: BTreeMap<SnapshotId, Arc<Snapshot>>,
    order: Vec<SnapshotId>,
}

impl ImportBatch {
    /// Decodes manifests, and makes the keys of their services available.
    pub(crate) fn decode(keys: &Keys, manifests: &[Vec<u8>]) -> Result<Self, ImportError> {
        let mut batch = Self { snapshots: BTreeMap::new(), order: Vec::new() };
        for encoded in manifests {
            let (id, manifest) = VersionedManifest::decode(encoded)?;
            keys.learn(&manifest.service);
            let snapshot = Snapshot { id, manifest, encoded: encoded.clone(), level: None };
            if batch.snapshots.insert(id, Arc::new(snapshot)).is_none() {
                batch.order.push(id);
            }
        }
        // Bases come first, because their deltas need them.
        batch.order.sort_by_key(|id| batch.snapshots[id].manifest.base().is_some());
        Ok(batch)
    }

    pub(crate) fn in_order(&self) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.order.iter().map(|id| &self.snapshots[id])
    }

    /// Finds a snapshot's base among the supplied manifests or in the store.
    pub(crate) fn base(&self, state: &State, snapshot: &Arc<Snapshot>) -> Result<Arc<Snapshot>, ImportError> {
        let Some(base) = snapshot.manifest.base() else {
            return Ok(snapshot.clone());
        };
        let found = self.snapshots.get(&base).or_else(|| state.snapshots.get(&base));
        let found = found.ok_or(ImportError::BaseUnknown { snapshot: snapshot.id, base })?;
        let wrong = |reason| ImportError::WrongBase { snapshot: snapshot.id, base, reason };
        if found.manifest.base().is_some() {
            return Err(wrong("the base is itself a delta"));
        }
        if found.manifest.service != snapshot.manifest.service {
            return Err(wrong("the base belongs to another service"));
        }
        if needed_keys(&found.manifest) != needed_keys(&snapshot.manifest) {
            return Err(wrong("the base is encrypted under another key"));
        }
        Ok(found.clone())
    }
}

/// How much of a snapshot an import requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// All packs.
    Complete,
    /// All but those of a format 2 base, of which only the pages are required.
    Remote,
}

impl Extent {
    fn excuses(self, snapshot: &Snapshot) -> bool {
        self == Self::Remote && snapshot.manifest.tree().is_some()
    }
}

/// Implements [`Store::packs_missing`](crate::Store::packs_missing).
pub(crate) fn packs_missing(catalog: &Catalog, manifests: &[Vec<u8>]) -> Result<Vec<PackRef>, ImportError> {
    let batch = ImportBatch::decode(&catalog.keys, manifests)?;
    let state = catalog.state().clone();
    let (mut all, mut seen) = (Vec::new(), BTreeSet::new());
    for snapshot in batch.in_order() {
        // A local base may have lost packs, which must then be received again.
        let base = batch.base(&state, snapshot)?;
        all.extend([base, snapshot.clone()].into_iter().filter(|snapshot| seen.insert(snapshot.id)));
    }
    let mut missing: Vec<PackRef> =
        all.iter().flat_map(|snapshot| snapshot.manifest.pages()).copied().collect();
    for snapshot in &all {
        missing.extend(unsatisfied(catalog, &state, snapshot)?);
    }
    let mut seen = BTreeSet::new();
    missing.retain(|pack| seen.insert(pack.id) && !state.packs.contains_key(&pack.id));
    Ok(missing)
}

/// The entries of a snapshot's own list that are absent or have another size. Reads only the pages that are not open.
fn unsatisfied(catalog: &Catalog, state: &State, snapshot: &Snapshot) -> Result<Vec<PackRef>, Fault> {
    let packs = &state.packs;
    let mut found: Vec<PackRef> =
        snapshot.manifest.packs.iter().filter(|pack| !packs.has(pack)).copied().collect();
    found.extend(absent(state, snapshot).filter(|pack| !packs.has(pack)));
    for page in snapshot.manifest.pages().iter().filter(|page| !packs.is_open(&page.id) && packs.has(page)) {
        found.extend(packs_of(catalog, page)?.into_iter().filter(|pack| !packs.has(pack)));
    }
    Ok(found)
}

/// Implements [`Store::import`](crate::Store::import) and [`Store::import_remote`](crate::Store::import_remote).
pub(crate) fn import(
    catalog: &Arc<Catalog>,
    manifests: &[Vec<u8>],
    extent: Extent,
) -> Result<Vec<SnapshotId>, ImportError> {
    let batch = ImportBatch::decode(&catalog.keys, manifests)?;
    let choose = |state: &State| {
        let pair = |snapshot: &Arc<Snapshot>| Ok((batch.base(state, snapshot)?, snapshot.clone()));
        let pairs = batch.in_order().map(pair).collect::<Result<Vec<_>, ImportError>>()?;
        let packs = pairs.iter().flat_map(|(base, s)| base.manifest.packs.iter().chain(&s.manifest.packs));
        let pinned = packs.map(|pack| *pack.id.as_bytes()).collect();
        Ok::<_, ImportError>((pairs, pinned))
    };
    let (pairs, _pin) = catalog.pinned(choose)?;
    let mut required = BTreeSet::new();
    for (base, snapshot) in &pairs {
        for snapshot in [base, snapshot].into_iter().filter(|snapshot| required.insert(snapshot.id)) {
            let outcome = require_packs(catalog, &catalog.state(), snapshot, extent);
            // A page may have rotted while the other packs arrived, and must then be received again.
            outcome.inspect_err(|error| {
                if let ImportError::Fault(fault) = error {
                    quarantine_found(catalog, fault);
                }
            })?;
        }
        // Skipping the check is safe: any reader has the key and verifies the contents then.
        let has_keys = needed_keys(&snapshot.manifest).into_iter().all(|key| catalog.keys.find(key).is_ok());
        let can_read = has_keys && !extent.excuses(base);
        if can_read && !catalog.state().snapshots.contains_key(&snapshot.id) {
            check(catalog, base, snapshot)?;
        }
    }
    // From now on the key note must identify the cluster's secret.
    catalog.keys.note_given_key(&catalog.disk, &catalog.layout)?;
    publish_imported(catalog, &batch, extent)?;
    Ok(batch.order)
}

fn publish_imported(catalog: &Catalog, batch: &ImportBatch, extent: Extent) -> Result<(), ImportError> {
    let mut commit = catalog.begin_commit()?;
    let mut add = Contents::default();
    let new: Vec<Arc<Snapshot>> = {
        let state = catalog.state();
        // Check again under the lock: a pack or a base may have been dropped since the first check.
        for snapshot in batch.in_order() {
            require_packs(catalog, &state, snapshot, extent)?;
            let base = batch.base(&state, snapshot)?;
            if extent.excuses(&base) && !state.is_complete(&base) && !state.is_remote(&base) {
                add.paging.remote.insert(base.id, ());
            }
        }
        batch.in_order().filter(|s| !state.snapshots.contains_key(&s.id)).cloned().collect()
    };
    if new.is_empty() {
        return Ok(add_snapshots_with(&mut commit, new, &[], add)?);
    }
    // Only a cluster that has been upgraded sends format 2.
    if new.iter().any(|snapshot| snapshot.manifest.format() == StoreFormat::V2) {
        commit.upgrade()?;
    }
    // The intents ensure that a crash leaves no delta without its base, and no remote base that looks damaged.
    let needs_intent = |s: &&Arc<Snapshot>| {
        add.paging.remote.contains_key(&s.id)
            || s.manifest.base().is_some_and(|base| new.iter().any(|snapshot| snapshot.id == base))
    };
    record_intents(&mut commit, new.iter().filter(needs_intent).map(|snapshot| (snapshot.id, Vec::new())))?;
    let mut undo = Unpublished::new(catalog);
    write_manifests(catalog, new.iter().map(|s| (s.id, s.encoded.as_slice())), &mut undo)?;
    undo.keep();
    Ok(add_snapshots_with(&mut commit, new, &[], add)?)
}

fn require_packs(
    catalog: &Catalog,
    state: &State,
    snapshot: &Snapshot,
    extent: Extent,
) -> Result<(), ImportError> {
    if extent.excuses(snapshot) && state.is_remote(snapshot) {
        return Ok(());
    }
    for pack in unsatisfied(catalog, state, snapshot)? {
        match state.packs.bytes(&pack.id) {
            None if extent.excuses(snapshot) && !snapshot.manifest.pages().contains(&pack) => {}
            None => return Err(ImportError::PackMissing { id: pack.id }),
            Some(bytes) => {
                let reason = format!("pack {} has {bytes} bytes, not {}", pack.id.short(), pack.bytes);
                return Err(ImportError::Contradiction { snapshot: snapshot.id, reason });
            }
        }
    }
    Ok(())
}

/// Checks that the listed packs contain the index and every chunk that it names.
fn check(catalog: &Arc<Catalog>, base: &Arc<Snapshot>, snapshot: &Arc<Snapshot>) -> Result<(), ImportError> {
    check_import(catalog, base, snapshot).map_err(|error| match error {
        ReadError::Inconsistent { reason, .. } => {
            ImportError::Contradiction { snapshot: snapshot.id, reason }
        }
        ReadError::Fault(fault) => {
            // The pack must count as missing, so that it is received again.
            quarantine_found(catalog, &fault);
            fault.into()
        }
        error => error.into(),
    })
}
