//! Writes a format 1 base, whose index and pack list are each written whole.

use std::collections::HashSet;
use std::ops::Range;

use parking_lot::Mutex;
use sustain_proto::limits::{INDEX_ENTRIES_MAX, MANIFEST_PACKS_MAX};
use sustain_proto::{
    ChunkId, PackRef, Region, RegionIndex, RegionName, ServiceName, SnapshotIndex, StoreFormat,
};

use super::builder::Built;
use super::error::PushError;
use super::fold::Fold;
use super::ingest::{ChunkSink, Coder, Tools, Window};
use crate::error::Fault;
use crate::format::block::Encoder;
use crate::format::index_parts::entries;
use crate::limits;
use crate::read::chunk_reader::Location;
use crate::state::catalog::Catalog;
use crate::state::packs::writer::PackSink;

/// A format 1 base under construction.
pub(crate) struct FlatWriter {
    service: ServiceName,
    index: SnapshotIndex,
    packs: Vec<PackRef>,
    sink: PackSink,
    new: HashSet<ChunkId>,
}

impl FlatWriter {
    /// Starts a base that keeps these packs.
    pub(crate) fn new(tools: &Tools, service: &ServiceName, packs: Vec<PackRef>) -> Self {
        let sink = tools.catalog.pack_store.sink(tools.key.clone());
        Self { service: service.clone(), index: SnapshotIndex::default(), packs, sink, new: HashSet::new() }
    }

    /// The non-zero positions, and the chunks stored.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (entries(&self.index) as u64, self.new.len() as u64)
    }

    /// Records the contents of ascending positions, whose chunks are in its packs.
    fn set(&mut self, region: &RegionName, found: Vec<(u64, Option<ChunkId>)>) {
        let chunks = self.index.regions.entry(region.clone()).or_default();
        // Only the entries from the first position on are affected.
        let Some(first) = found.first().map(|(position, _)| *position) else { return };
        let later: RegionIndex = chunks.within(first..u64::MAX).iter().copied().collect();
        chunks.truncate(first);
        let merged = later.overlaid_by(&found.into_iter().collect());
        merged.chunks().for_each(|(position, id)| chunks.insert(position, Some(id)));
    }

    /// Reads a window, and stores the chunks that it has not stored yet.
    pub(crate) fn store(&mut self, tools: &mut Tools, window: Window<'_>) -> Result<(), PushError> {
        let sink = FlatSink { sink: Mutex::new(&mut self.sink), new: Mutex::new(&mut self.new) };
        let found = tools.ingest(window, &sink)?;
        self.set(&window.region.name, found);
        self.collect_packs(tools)
    }

    fn collect_packs(&mut self, tools: &mut Tools) -> Result<(), PushError> {
        let written = self.sink.take_finished();
        for pack in &written {
            if !self.packs.contains(&pack.reference) {
                self.packs.push(pack.reference);
            }
        }
        if self.packs.len() > MANIFEST_PACKS_MAX || entries(&self.index) > INDEX_ENTRIES_MAX {
            return Err(PushError::NeedsUpgrade { service: self.service.clone() });
        }
        Ok(tools.files.add(written)?)
    }

    /// Writes the index, and describes the base.
    pub(crate) fn finish(mut self, tools: &mut Tools, regions: &[Region]) -> Result<Built, PushError> {
        for region in regions {
            self.index.regions.entry(region.name.clone()).or_default();
        }
        let (root, encoded) = self.index.encode().map_err(PushError::Index)?;
        // If a kept pack already holds this index, listing that pack is enough.
        let pack_store = &tools.catalog.pack_store;
        let holds = |pack: &PackRef| {
            let directory = pack_store.directories.get(&pack.id);
            directory.is_some_and(|directory| directory.indexes().iter().any(|(held, _)| *held == root))
        };
        if !self.packs.iter().any(holds) {
            self.sink.append(&tools.encoder()?.index(root, &encoded).map_err(Fault::from)?)?;
        }
        self.sink.close()?;
        self.collect_packs(tools)?;
        let percent =
            (100 * self.packs.len() / MANIFEST_PACKS_MAX).max(100 * entries(&self.index) / INDEX_ENTRIES_MAX);
        if percent >= limits::FORMAT_1_WARNED_PERCENT {
            tracing::warn!(
                service = %self.service,
                "the service takes {percent} % of what store format 1 can hold: upgrade with `snapctl upgrade`"
            );
        }
        let content = self.index.content_hash(regions);
        Ok(Built { base: None, indexes: vec![root], content, packs: self.packs, v2: None, next: None })
    }
}

struct FlatSink<'a> {
    sink: Mutex<&'a mut PackSink>,
    new: Mutex<&'a mut HashSet<ChunkId>>,
}

impl ChunkSink for FlatSink<'_> {
    fn is_base(&self) -> bool {
        true
    }

    fn block_chunks(&self) -> usize {
        limits::BASE_BLOCK_CHUNKS
    }

    fn add(&self, coder: &mut Coder, _: u64, id: ChunkId, plain: &[u8]) -> Result<(), PushError> {
        if self.new.lock().insert(id) {
            coder.encoder.add(id, plain, None, |_, _| None);
        }
        Ok(())
    }

    fn flush(&self, encoder: &mut Encoder) -> Result<(), Fault> {
        encoder.flush(|block| self.sink.lock().append(block))
    }
}

impl Fold<'_> {
    /// Writes a format 1 base. Every chunk is read, so the entire base is verified before the old one is dropped.
    pub(crate) fn into_flat(self, tools: &mut Tools) -> Result<Built, PushError> {
        let kept = self.kept_packs(tools)?;
        let index = &self.view.chunk_index;
        let packs = kept.iter().map(|number| index.pack(*number)).collect();
        let mut writer = FlatWriter::new(tools, &self.view.base.manifest.service, packs);
        self.announce(false)?;
        self.windows(false, &mut |region, positions| {
            let mut stays = Vec::new();
            let mut moves = Vec::new();
            for &position in positions {
                match self.view.locate(&region.name, position)? {
                    Some(Location::Indexed(place)) if kept.binary_search(&place.pack).is_ok() => {
                        stays.push((position, Some(index.id_at(place))));
                    }
                    _ => moves.push(position),
                }
            }
            self.verify(
                tools.pace,
                region,
                &stays.iter().map(|(position, _)| *position).collect::<Vec<_>>(),
            )?;
            writer.set(&region.name, stays);
            writer.store(tools, Window { region, source: &self.source(region), positions: &moves })?;
            self.advance(region, positions);
            Ok(())
        })?;
        writer.finish(tools, &self.view.regions)
    }
}

/// Warns if a push has just grown, by the range `data_bytes`, beyond what format 1 is certain to hold. The push cannot
/// be refused, because it is not known yet how well its data compresses.
pub(super) fn warn_at_size_limit(catalog: &Catalog, service: &ServiceName, data_bytes: Range<u64>) {
    if data_bytes.contains(&limits::FORMAT_1_DATA_BYTES) && catalog.format() == StoreFormat::V1 {
        tracing::warn!(
            %service,
            "store format 1 holds at most 23 GiB after compression; `snapctl upgrade` lifts this limit"
        );
    }
}
