//! Builds a snapshot from regions, for a push or for the rewriting of a snapshot by a rebase.
//!
//! ```text
//! with a parent ──▶ delta ── too large for format 2 ──┐
//! without one ──┬─────────────────────────────────────┴─▶ format 2 base
//!               └─ in a format 1 store ─────────────────▶ format 1 base
//! ```

use sustain_proto::limits::DELTA_CHUNKS_MAX;
use sustain_proto::{
    ContentHash, IndexRoot, ManifestV2, PackRef, Region, ServiceName, SnapshotId, chunk_count,
};

use super::delta::{Caches, DeltaWriter, Parent};
use super::error::PushError;
use super::fold::Fold;
use super::ingest::{Spans, Tools, Window};
use super::source::ChunkSource;
use super::tree::TreeWriter;
use super::v1::FlatWriter;
use crate::read::chunk_reader::Chunks;
use crate::read::view::chunks_in;
use crate::sys::progress::NoProgress;
use crate::v1::Capabilities;

/// The part of a manifest that describes where a snapshot's contents are.
pub(crate) struct Built {
    /// Its base; `None` if it is one.
    pub(crate) base: Option<SnapshotId>,
    pub(crate) indexes: Vec<IndexRoot>,
    pub(crate) content: ContentHash,
    pub(crate) packs: Vec<PackRef>,
    pub(crate) v2: Option<ManifestV2>,
    /// What its successor would otherwise have to load. The view still names the parent.
    pub(crate) next: Option<Parent>,
}

enum Writer {
    Delta(Box<DeltaWriter>),
    Flat(Box<FlatWriter>),
    Tree(Box<TreeWriter>),
    /// Turning a delta into a base has failed.
    Broken,
}

/// A snapshot under construction. After an error it must be dropped.
pub(crate) struct Builder {
    writer: Writer,
    /// The regions that have been begun, in order.
    regions: Vec<Region>,
    /// Whether a large delta may become a format 2 base.
    may_fold: bool,
}

impl Builder {
    /// Starts a base in the store's format.
    pub(crate) fn base(tools: &Tools, service: &ServiceName) -> Result<Self, PushError> {
        let writer = if tools.catalog.format().has_trees() {
            Writer::Tree(Box::new(TreeWriter::new(tools, None, &[])?.0))
        } else {
            Writer::Flat(Box::new(FlatWriter::new(tools, service, Vec::new())))
        };
        Ok(Self { writer, regions: Vec::new(), may_fold: false })
    }

    /// Starts a delta in the generation of `parent`, under whose key the tools write.
    pub(crate) fn delta(tools: &Tools, parent: Parent, caches: Caches) -> Self {
        let may_fold = parent.view.tree().is_some() || tools.catalog.format().has_trees();
        Self {
            writer: Writer::Delta(Box::new(DeltaWriter::new(tools, parent, caches))),
            regions: Vec::new(),
            may_fold,
        }
    }

    /// Continues a base that has the contents of its parent.
    pub(crate) fn of_tree(tree: TreeWriter) -> Self {
        Self { writer: Writer::Tree(Box::new(tree)), regions: Vec::new(), may_fold: false }
    }

    /// The regions that have been begun, in order.
    pub(crate) fn regions(&self) -> &[Region] {
        &self.regions
    }

    /// The positions that differ from the parent, and the chunks stored.
    pub(crate) fn counts(&self) -> (u64, u64) {
        match &self.writer {
            Writer::Delta(delta) => delta.counts(),
            Writer::Flat(flat) => flat.counts(),
            Writer::Tree(tree) => tree.counts(),
            Writer::Broken => (0, 0),
        }
    }

    /// The delta under construction, unless the snapshot is a base.
    pub(crate) fn as_delta(&mut self) -> Option<&mut DeltaWriter> {
        match &mut self.writer {
            Writer::Delta(delta) => Some(delta),
            Writer::Flat(_) | Writer::Tree(_) | Writer::Broken => None,
        }
    }

    /// Closes the packs of a format 2 base at this many records.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn limit_records(&mut self, records_max: usize) {
        if let Writer::Tree(tree) = &mut self.writer {
            tree.limit_records(records_max);
        }
    }

    /// Adds a region with the parent's contents, cut off or followed by zeros. If its size differs from the parent's,
    /// the caller must store the last position of the shorter one.
    pub(crate) fn begin_region(&mut self, tools: &mut Tools, region: &Region) -> Result<(), PushError> {
        let entries_max = if self.may_fold { DELTA_CHUNKS_MAX } else { u64::MAX };
        if let Writer::Delta(delta) = &mut self.writer
            && !delta.begin_region(region, entries_max)?
        {
            self.fold(tools)?;
        }
        self.regions.push(region.clone());
        Ok(())
    }

    /// Zeroes the positions of a region that has just been begun, except for these.
    pub(crate) fn clear_except(
        &mut self,
        tools: &mut Tools,
        region: &Region,
        kept: &Spans,
    ) -> Result<(), PushError> {
        let (name, count, mut from) = (&region.name, chunk_count(region.bytes), 0);
        loop {
            let next = match &self.writer {
                Writer::Delta(delta) => delta.next_leaf(name, from)?,
                Writer::Tree(tree) => tree.next_leaf(name, from)?,
                Writer::Flat(_) | Writer::Broken => None,
            };
            let Some((leaf, ids)) = next else { return Ok(()) };
            let positions = chunks_in(leaf, ids).map(|(position, _)| position);
            let positions: Vec<u64> = positions.filter(|at| *at < count && !kept.contains(*at)).collect();
            match &mut self.writer {
                _ if positions.is_empty() => {}
                Writer::Delta(delta) => {
                    delta.set(name, &positions.iter().map(|at| (*at, None)).collect::<Vec<_>>())?;
                    self.fold_if_too_large(tools)?;
                }
                Writer::Tree(tree) => {
                    tree.set(name, &positions.iter().map(|at| (*at, None)).collect::<Vec<_>>())?
                }
                Writer::Flat(_) | Writer::Broken => {}
            }
            from = leaf + 1;
        }
    }

    /// Reads these positions of a region that has been begun, and stores what is new.
    pub(crate) fn store(
        &mut self,
        tools: &mut Tools,
        region: &Region,
        source: &dyn ChunkSource,
        spans: &Spans,
    ) -> Result<(), PushError> {
        if let Writer::Delta(delta) = &mut self.writer {
            delta.expect(spans.total());
        }
        for positions in spans.windows() {
            let window = Window { region, source, positions: &positions };
            match &mut self.writer {
                Writer::Delta(delta) => delta.store(tools, window)?,
                Writer::Flat(flat) => flat.store(tools, window)?,
                Writer::Tree(tree) => tree.store(tools, window)?,
                Writer::Broken => return Err(PushError::Broken),
            }
            self.fold_if_too_large(tools)?;
        }
        Ok(())
    }

    fn fold_if_too_large(&mut self, tools: &mut Tools) -> Result<(), PushError> {
        match &self.writer {
            Writer::Delta(delta) if self.may_fold && delta.is_too_large() => self.fold(tools),
            _ => Ok(()),
        }
    }

    /// Turns the delta so far into a base, which keeps the parent's regions that have not been begun yet.
    fn fold(&mut self, tools: &mut Tools) -> Result<(), PushError> {
        let Writer::Delta(delta) = std::mem::replace(&mut self.writer, Writer::Broken) else {
            return Err(PushError::Broken);
        };
        let is_left = |old: &&Region| self.regions.iter().all(|region| region.name != old.name);
        let regions =
            self.regions.iter().chain(delta.parent().regions.iter().filter(is_left)).cloned().collect();
        let counts = delta.counts();
        let view = delta.into_view(tools, regions)?;
        // Compaction is left to the next rebase, which does not hold up a snapshot.
        let from = Chunks { fetches: true, ..view.chunks() };
        let fold = Fold { view: &view, from, keeps: &|live, _| live > 0, progress: &NoProgress };
        let mut tree = fold.into_tree(tools)?;
        tree.set_counts(counts);
        self.writer = Writer::Tree(Box::new(tree));
        Ok(())
    }

    /// Writes the index. The snapshot has the regions that were begun.
    pub(crate) fn finish(mut self, tools: &mut Tools) -> Result<Built, PushError> {
        self.fold_if_too_large(tools)?;
        match self.writer {
            Writer::Delta(delta) => delta.finish(tools, self.regions),
            Writer::Flat(flat) => flat.finish(tools, &self.regions),
            Writer::Tree(tree) => tree.finish(tools, &self.regions),
            Writer::Broken => Err(PushError::Broken),
        }
    }
}
