//! The draft of a generation: its base, and the snapshots rewritten against it.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use sustain_proto::limits::CAME_FROM_MAX;
use sustain_proto::{
    ChunkId, Held, IndexRoot, KeyId, PackId, PackRef, SnapshotId, SnapshotIndex, SnapshotKind,
};

use super::rebase::error::RebaseError;
use super::rekey::{ChunkIdMap, change_key};
use super::rewrite::{BaseOptions, BasePacks, check_cancelled, chunks_of, write_base_packs};
use crate::error::Fault;
use crate::format::service_key::ServiceKey;
use crate::read::loaded::{LoadedSnapshot, base_of};
use crate::state::catalog::Catalog;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::packs::writer::FinishedPack;
use crate::sys::progress::Progress;

/// A rewritten snapshot that is ready to be published, with its former id.
pub(crate) struct Planned {
    pub(crate) old: SnapshotId,
    pub(crate) new: Arc<Snapshot>,
}

/// The snapshots and packs of a finished draft.
#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) snapshots: Vec<Planned>,
    pub(crate) packs: Vec<FinishedPack>,
}

/// A generation under construction: its base and the snapshots rewritten so far. None of it is visible yet.
#[derive(Debug)]
pub(crate) struct Draft {
    /// The snapshot that has the base's chunks: the promoted snapshot, or the base itself if it already exists.
    pub(crate) loaded: LoadedSnapshot,
    /// The ids of chunks under the generation's key.
    pub(crate) names: ChunkIdMap,
    pub(crate) base: Arc<Snapshot>,
    pub(crate) in_base: HashSet<ChunkId>,
    /// The rewritten snapshots by former id, including the base if it is new.
    pub(crate) described: BTreeMap<SnapshotId, Arc<Snapshot>>,
    /// The chunks written for the generation's deltas, with their packs.
    pub(crate) written: HashMap<ChunkId, PackRef>,
    pub(crate) indexes: BTreeMap<IndexRoot, PackRef>,
    pub(crate) packs: Vec<FinishedPack>,
    /// The number of packs that have been synced.
    synced: usize,
}

impl Draft {
    /// Writes the packs of a new base, which is slow, and builds its manifest. Everything is encrypted under `key`.
    pub(crate) fn begin(
        catalog: &Catalog,
        state: &State,
        promoted: &Arc<Snapshot>,
        key: ServiceKey,
        held: Vec<Held>,
        options: &BaseOptions<'_>,
    ) -> Result<Self, RebaseError> {
        let base = base_of(&catalog.lost, state, promoted)?;
        let loaded = LoadedSnapshot::load(&catalog.pack_store, &base, promoted)?;
        let names = ChunkIdMap::under(key);
        let BasePacks { mut listed, packs, index } =
            write_base_packs(&catalog.pack_store, &loaded, &names, options)?;
        listed.extend(packs.iter().map(|pack| pack.reference));
        let base = describe_base(&loaded, &index, names.key().id(), listed, held)?;
        let described = BTreeMap::from([(promoted.id, base.clone())]);
        Ok(Self { described, packs, ..Self::against(loaded, names, base) })
    }

    /// Starts a draft that adds to the generation of an existing base.
    pub(crate) fn onto(catalog: &Catalog, base: &Arc<Snapshot>) -> Result<Self, RebaseError> {
        let names = ChunkIdMap::under(catalog.keys.find(base.manifest.key)?);
        Ok(Self::against(LoadedSnapshot::load(&catalog.pack_store, base, base)?, names, base.clone()))
    }

    fn against(loaded: LoadedSnapshot, names: ChunkIdMap, base: Arc<Snapshot>) -> Self {
        Self {
            in_base: chunks_of(&loaded, &names),
            loaded,
            names,
            base,
            described: BTreeMap::new(),
            written: HashMap::new(),
            indexes: BTreeMap::new(),
            packs: Vec::new(),
            synced: 0,
        }
    }

    /// Rewrites snapshots against the base, oldest first, skipping those already rewritten.
    pub(crate) fn extend(
        &mut self,
        catalog: &Catalog,
        state: &State,
        snapshots: &[Arc<Snapshot>],
        progress: &dyn Progress,
    ) -> Result<(), RebaseError> {
        for old in snapshots {
            if !self.described.contains_key(&old.id) {
                check_cancelled(progress)?;
                let base = base_of(&catalog.lost, state, old)?;
                let old = LoadedSnapshot::load(&catalog.pack_store, &base, old)?;
                let new = self.rewrite(&catalog.pack_store, &old, progress)?;
                self.described.insert(old.snapshot.id, new);
            }
        }
        Ok(())
    }

    /// Syncs the packs written since the last call.
    pub(crate) fn sync(&mut self) -> Result<(), Fault> {
        self.packs[self.synced..].iter().try_for_each(FinishedPack::sync)?;
        self.synced = self.packs.len();
        Ok(())
    }

    /// Returns the base, if it is new, and these snapshots, which must all have been rewritten. Packs written for
    /// snapshots that have since been dropped are discarded.
    pub(crate) fn finish(mut self, snapshots: &[Arc<Snapshot>]) -> Plan {
        let planned = self.planned(snapshots);
        let listed: BTreeSet<PackId> =
            planned.iter().flat_map(|p| p.new.manifest.packs.iter().map(|pack| pack.id)).collect();
        self.packs.retain(|pack| listed.contains(&pack.reference.id));
        Plan { snapshots: planned, packs: self.packs }
    }

    /// The snapshots that [`finish`](Self::finish) would return.
    pub(crate) fn planned(&self, snapshots: &[Arc<Snapshot>]) -> Vec<Planned> {
        let promoted = self.loaded.snapshot.id;
        let kept = std::iter::once(promoted).chain(snapshots.iter().map(|snapshot| snapshot.id));
        let new = |old| self.described.get(&old).map(|new| Planned { old, new: new.clone() });
        kept.filter_map(new).collect()
    }
}

fn describe_base(
    loaded: &LoadedSnapshot,
    index: &SnapshotIndex,
    key: KeyId,
    packs: Vec<PackRef>,
    held: Vec<Held>,
) -> Result<Arc<Snapshot>, RebaseError> {
    let old = &loaded.snapshot;
    let mut came_from = vec![old.id];
    came_from.extend(old.came_from());
    came_from.truncate(CAME_FROM_MAX);
    let (index_root, _) = index.encode().map_err(RebaseError::Index)?;
    let mut manifest = old.manifest.common.clone();
    change_key(&mut manifest, key, index);
    manifest.kind = SnapshotKind::Base { came_from, held };
    manifest.indexes = vec![index_root];
    manifest.packs = packs;
    let (id, encoded) = manifest.encode()?;
    Ok(Arc::new(Snapshot { id, manifest: manifest.into(), encoded, level: old.level }))
}
