//! Writes a snapshot's index into a pack, and determines the packs that its manifest lists.

use std::collections::BTreeSet;

use sustain_proto::{ChunkId, IndexRoot, PackId, PackRef, RegionIndex, SnapshotIndex};

use crate::error::Fault;
use crate::state::packs::PackStore;
use crate::state::packs::chunk_index::ChunkIndex;
use crate::state::packs::writer::PackSink;

/// Adds an encoded index to the packs that are being written.
pub(crate) fn append_index(
    pack_store: &PackStore,
    sink: &mut PackSink,
    root: IndexRoot,
    encoded: &[u8],
) -> Result<(), Fault> {
    let mut encoder = pack_store.encoder(sink.key())?;
    sink.append(&encoder.index(root, encoded)?)
}

/// The packs that a manifest lists: the new packs, and those that hold its index and chunks, excluding the base's.
/// `shared` holds the chunks that the new chunks share pages with.
pub(crate) fn manifest_packs(
    chunk_index: &ChunkIndex,
    base_packs: Option<&BTreeSet<PackId>>,
    stored: &SnapshotIndex,
    roots: &[IndexRoot],
    new: &[PackRef],
    shared: &BTreeSet<ChunkId>,
) -> Vec<PackRef> {
    let chunks = stored.regions.values().flat_map(RegionIndex::chunks).map(|(_, chunk)| chunk);
    let places = chunks.chain(shared.iter().copied()).filter_map(|chunk| chunk_index.chunk(&chunk));
    let mut numbers = chunk_index.packs_sharing(places.map(|place| chunk_index.block_of(place)));
    numbers.extend(roots.iter().filter_map(|root| chunk_index.index(root)).map(|place| place.pack));
    let old = numbers.into_iter().map(|number| chunk_index.packs()[number as usize].0);
    let old = old.filter(|pack| base_packs.is_none_or(|base| !base.contains(&pack.id)));
    let mut listed: Vec<PackRef> = old.collect();
    for pack in new {
        if !listed.contains(pack) {
            listed.push(*pack);
        }
    }
    listed
}
