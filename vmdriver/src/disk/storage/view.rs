//! Resolves disk offsets to the layer that holds them.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::layer::Layer;
use super::map::Unit;

/// Layers with the same unit size, top first. Units absent from all of them come from the base.
#[derive(Debug, Clone)]
pub(crate) struct View {
    pub(crate) layers: Vec<Arc<Layer>>,
}

/// The location of a run of bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Location<'a> {
    Layer(&'a Arc<Layer>),
    Zero,
    Base,
    /// The newest stored snapshot.
    Stored,
}

/// Runs of bytes, in order.
type Located<'a> = Vec<(Range<u64>, Location<'a>)>;

/// Appends the runs of a byte range in these layers, until there are `runs_max`.
fn locate<'a>(
    layers: &'a [Arc<Layer>],
    range: Range<u64>,
    runs_max: usize,
    runs: &mut Located<'a>,
) -> io::Result<()> {
    let Some((top, below)) = layers.split_first() else {
        runs.push((range, Location::Base));
        return Ok(());
    };
    for run in top.map().runs(range.start / top.unit_bytes()..range.end.div_ceil(top.unit_bytes())) {
        if runs.len() >= runs_max {
            break;
        }
        let (units, state) = run?;
        let bytes = top.bytes_of(units);
        let bytes = bytes.start.max(range.start)..bytes.end.min(range.end);
        match state {
            Unit::Absent => locate(below, bytes, runs_max, runs)?,
            Unit::Data => runs.push((bytes, Location::Layer(top))),
            Unit::Zero => runs.push((bytes, Location::Zero)),
            Unit::Stored => runs.push((bytes, Location::Stored)),
        }
    }
    Ok(())
}

impl View {
    /// Splits the start of a range into at most `runs_max` runs, each from one location.
    pub(crate) fn runs(&self, range: Range<u64>, runs_max: usize) -> io::Result<Located<'_>> {
        let mut runs = Vec::new();
        if !range.is_empty() {
            locate(&self.layers, range, runs_max, &mut runs)?;
        }
        Ok(runs)
    }

    /// Fills the buffer. `base` reads the parts that no layer holds, and `stored` the evicted ones.
    pub(crate) fn read(
        &self,
        offset: u64,
        buffer: &mut [u8],
        mut base: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
        mut stored: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let end = offset + buffer.len() as u64;
        for (range, location) in self.runs(offset..end, usize::MAX)? {
            // The range lies within the buffer, so the casts cannot truncate.
            let part = &mut buffer[(range.start - offset) as usize..(range.end - offset) as usize];
            match location {
                Location::Layer(layer) => layer.read(range.start, part)?,
                Location::Zero => part.fill(0),
                Location::Base => base(range.start, part)?,
                Location::Stored => stored(range.start, part)?,
            }
        }
        Ok(())
    }
}
