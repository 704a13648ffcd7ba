//! A frozen disk as a snapshot region. The node reads it directly from the disk server's files.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use sustain_store::RegionSource;

use super::base::{Base, inside};
use super::description::{BaseKind, Description};
use super::layer::Layer;
use super::lazy::{CACHE, cache_geometry};
use super::map::Unit;
use super::stack::open_below;
use super::view::{Location, View};
use crate::driver::{BlockRegion, BlockSource};

/// The disk as it was when a layer was frozen.
pub(crate) struct FrozenSource {
    bytes: u64,
    view: View,
    base: FrozenBase,
}

enum FrozenBase {
    Image(Base),
    /// Chunks that are not cached are fetched from the block source.
    Lazy(Layer, BlockRegion),
}

impl FrozenSource {
    /// Opens the disk as of the freeze of this layer. Concurrent folding of older layers does not affect reads.
    pub(crate) fn open(dir: &Path, layer: u64, source: Option<&Arc<dyn BlockSource>>) -> io::Result<Self> {
        let description = Description::load(dir)?;
        let bytes = description.disk_bytes;
        let base = match (&description.base, source) {
            (BaseKind::Image { path, bytes }, _) => {
                FrozenBase::Image(Base::Image { file: File::open(dir.join(path))?, bytes: *bytes })
            }
            (BaseKind::Lazy, Some(source)) => FrozenBase::Lazy(
                Layer::open(dir, CACHE, cache_geometry(description.base_bytes()))?,
                BlockRegion(Arc::clone(source)),
            ),
            (BaseKind::Lazy, None) => return Err(io::Error::other("the disk has no block source")),
        };
        Ok(Self { bytes, view: View { layers: open_below(dir, layer, bytes)? }, base })
    }

    /// The ranges written in the frozen layer itself.
    pub(crate) fn changed(&self) -> io::Result<Vec<Range<u64>>> {
        let Some(top) = self.view.layers.first() else { return Ok(Vec::new()) };
        top.map().present().map(|run| Ok(top.bytes_of(run?.0))).collect()
    }

    /// The ranges that the frozen layer itself has zeroed.
    pub(crate) fn zeroed(&self) -> io::Result<Vec<Range<u64>>> {
        let Some(top) = self.view.layers.first() else { return Ok(Vec::new()) };
        let mut ranges = Vec::new();
        for run in top.map().present() {
            let (units, state) = run?;
            if state == Unit::Zero {
                ranges.push(top.bytes_of(units));
            }
        }
        Ok(ranges)
    }

    fn read_base(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match &self.base {
            FrozenBase::Image(base) => base.read(offset, buffer),
            FrozenBase::Lazy(cache, source) => {
                let buffer = inside(source.bytes(), offset, buffer);
                let end = offset + buffer.len() as u64;
                let mut at = offset;
                while at < end {
                    let chunk = at / cache.unit_bytes();
                    let stop = end.min((chunk + 1) * cache.unit_bytes());
                    let part = &mut buffer[(at - offset) as usize..(stop - offset) as usize];
                    match cache.map().get(chunk)? {
                        Unit::Data => cache.read(at, part)?,
                        Unit::Zero => part.fill(0),
                        Unit::Absent => source.read_at(at, part)?,
                    }
                    at = stop;
                }
                Ok(())
            }
        }
    }
}

impl RegionSource for FrozenSource {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.view.read(offset, buf, |at, part| self.read_base(at, part))
    }

    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        let mut ranges = Vec::new();
        for (run, location) in self.view.runs(0..self.bytes, usize::MAX)? {
            match (location, &self.base) {
                (Location::Zero, _) => {}
                (Location::Base, FrozenBase::Image(base)) => {
                    let mut at = run.start;
                    for (end, is_hole) in base.parts(run.clone(), usize::MAX)? {
                        if !is_hole {
                            ranges.push(at..end);
                        }
                        at = end;
                    }
                }
                (Location::Base, FrozenBase::Lazy(_, source)) => ranges.extend(source.data_within(run)),
                (Location::Layer(_), _) => ranges.push(run),
            }
        }
        Ok(ranges)
    }
}
