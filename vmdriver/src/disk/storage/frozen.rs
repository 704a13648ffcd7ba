//! A frozen disk as a snapshot region. The node reads it directly from the disk server's files.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use sustain_store::RegionSource;

use super::base::{Base, inside};
use super::description::{BaseKind, Description};
use super::fetcher::for_each_chunk;
use super::image_map::ImageMap;
use super::layer::Layer;
use super::lazy::{CACHE, cache_geometry};
use super::map::Unit;
use super::stack::{open_below, open_lower};
use super::view::{Location, View};
use crate::driver::{BlockRegion, BlockSource};

/// The disk as it was when a layer was frozen.
pub(crate) struct FrozenSource {
    bytes: u64,
    view: View,
    base: FrozenBase,
    source: BlockRegion,
}

enum FrozenBase {
    Image(Base),
    /// The cache of a base with this size. Chunks that it lacks are fetched from the block source.
    Lazy(Layer, u64),
}

impl FrozenSource {
    /// Opens the disk as of the freeze of this layer. Concurrent folding of older layers does not affect reads, but
    /// nothing may be evicted while it is read.
    pub(crate) fn open(
        dir: &Path,
        layer: u64,
        source: Arc<dyn BlockSource>,
        map: Arc<ImageMap>,
    ) -> io::Result<Self> {
        Self::of(dir, source, map, |bytes| open_below(dir, layer, bytes))
    }

    /// Opens only the lowest layer and the base.
    pub(crate) fn open_folded(
        dir: &Path,
        source: Arc<dyn BlockSource>,
        map: Arc<ImageMap>,
    ) -> io::Result<Self> {
        Self::of(dir, source, map, |bytes| Ok(vec![open_lower(dir, bytes)?]))
    }

    fn of(
        dir: &Path,
        source: Arc<dyn BlockSource>,
        map: Arc<ImageMap>,
        layers: impl FnOnce(u64) -> io::Result<Vec<Arc<Layer>>>,
    ) -> io::Result<Self> {
        let description = Description::load(dir)?;
        let bytes = description.disk_bytes;
        let base = match &description.base {
            BaseKind::Image { path, bytes } => {
                FrozenBase::Image(Base::Image { file: File::open(dir.join(path))?, bytes: *bytes, map })
            }
            BaseKind::Lazy => {
                let bytes = description.base_bytes();
                FrozenBase::Lazy(Layer::open(dir, CACHE, cache_geometry(bytes))?, bytes)
            }
        };
        Ok(Self { bytes, view: View { layers: layers(bytes)? }, base, source: BlockRegion(source) })
    }

    /// The parts of a range that occupy space in a layer or in the cache, or with `counts_image` in the image.
    pub(crate) fn occupied(&self, range: Range<u64>, counts_image: bool) -> io::Result<Vec<Range<u64>>> {
        let mut ranges = Vec::new();
        for (run, location) in self.view.runs(range, usize::MAX)? {
            match (location, &self.base) {
                (Location::Layer(_), _) => ranges.push(run),
                (Location::Base, FrozenBase::Image(base)) if counts_image => {
                    ranges.extend(data_of(base, run)?)
                }
                (Location::Base, FrozenBase::Lazy(cache, bytes)) if run.start < *bytes => {
                    let size = cache.unit_bytes();
                    for cached in cache.map().runs(run.start / size..run.end.min(*bytes).div_ceil(size)) {
                        if let (chunks, Unit::Data) = cached? {
                            ranges.push(cache.bytes_of(chunks));
                        }
                    }
                }
                (Location::Base | Location::Zero | Location::Stored, _) => {}
            }
        }
        Ok(ranges)
    }

    /// The ranges written in the frozen layer itself.
    pub(crate) fn changed(&self) -> io::Result<Vec<Range<u64>>> {
        let Some(top) = self.view.layers.first() else { return Ok(Vec::new()) };
        top.map().present().map(|run| Ok(top.bytes_of(run?.0))).collect()
    }

    /// The ranges that the frozen layer itself has zeroed.
    pub(crate) fn zeroed(&self) -> io::Result<Vec<Range<u64>>> {
        self.own_ranges(Unit::Zero)
    }

    /// The ranges in which the frozen layer itself has data.
    pub(crate) fn written(&self) -> io::Result<Vec<Range<u64>>> {
        self.own_ranges(Unit::Data)
    }

    fn own_ranges(&self, wanted: Unit) -> io::Result<Vec<Range<u64>>> {
        let Some(top) = self.view.layers.first() else { return Ok(Vec::new()) };
        let mut ranges = Vec::new();
        for run in top.map().present() {
            let (units, state) = run?;
            if state == wanted {
                ranges.push(top.bytes_of(units));
            }
        }
        Ok(ranges)
    }

    fn read_base(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match &self.base {
            FrozenBase::Image(base) => base.read(offset, buffer),
            FrozenBase::Lazy(cache, bytes) => {
                for_each_chunk(offset, inside(*bytes, offset, buffer), |chunk, at, part| {
                    match cache.map().get(chunk)? {
                        Unit::Data => cache.read(at, part)?,
                        Unit::Zero => part.fill(0),
                        Unit::Absent | Unit::Stored => self.source.read_at(at, part)?,
                    }
                    Ok(())
                })
            }
        }
    }
}

/// The parts of a range in which an image may have data.
fn data_of(image: &Base, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
    let mut ranges = Vec::new();
    let mut at = range.start;
    for (end, is_hole) in image.parts(range, usize::MAX)? {
        if !is_hole {
            ranges.push(at..end);
        }
        at = end;
    }
    Ok(ranges)
}

impl RegionSource for FrozenSource {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.view.read(
            offset,
            buf,
            |at, part| self.read_base(at, part),
            |at, part| self.source.read_at(at, part),
        )
    }

    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        let mut ranges = Vec::new();
        for (run, location) in self.view.runs(0..self.bytes, usize::MAX)? {
            match (location, &self.base) {
                (Location::Zero, _) => {}
                (Location::Base, FrozenBase::Image(base)) => ranges.extend(data_of(base, run)?),
                (Location::Base, FrozenBase::Lazy(..)) | (Location::Stored, _) => {
                    ranges.extend(self.source.data_within(run));
                }
                (Location::Layer(_), _) => ranges.push(run),
            }
        }
        Ok(ranges)
    }
}
