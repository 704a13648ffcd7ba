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
}

impl View {
    fn location(&self, unit: u64) -> Location<'_> {
        for layer in &self.layers {
            match layer.map().get(unit) {
                Unit::Absent => {}
                Unit::Data => return Location::Layer(layer),
                Unit::Zero => return Location::Zero,
            }
        }
        Location::Base
    }

    /// Splits a range into at most `runs_max` runs, each from one location.
    pub(crate) fn runs(&self, range: Range<u64>, runs_max: usize) -> Vec<(Range<u64>, Location<'_>)> {
        let mut runs: Vec<(Range<u64>, Location<'_>)> = Vec::new();
        let unit_bytes = self.layers.first().map_or(u64::MAX, |layer| layer.unit_bytes());
        let mut at = range.start;
        while at < range.end {
            let unit = at / unit_bytes;
            let end = range.end.min((unit + 1).saturating_mul(unit_bytes));
            let location = self.location(unit);
            let is_full = runs.len() == runs_max;
            match runs.last_mut() {
                Some((last, of)) if is_same(of, &location) => last.end = end,
                _ if is_full => return runs,
                _ => runs.push((at..end, location)),
            }
            at = end;
        }
        runs
    }

    /// Fills the buffer. `base` reads the parts that no layer holds.
    pub(crate) fn read(
        &self,
        offset: u64,
        buffer: &mut [u8],
        mut base: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let end = offset + buffer.len() as u64;
        for (range, location) in self.runs(offset..end, usize::MAX) {
            // The range lies within the buffer, so the casts cannot truncate.
            let part = &mut buffer[(range.start - offset) as usize..(range.end - offset) as usize];
            match location {
                Location::Layer(layer) => layer.read(range.start, part)?,
                Location::Zero => part.fill(0),
                Location::Base => base(range.start, part)?,
            }
        }
        Ok(())
    }
}

fn is_same(one: &Location<'_>, other: &Location<'_>) -> bool {
    match (one, other) {
        (Location::Zero, Location::Zero) | (Location::Base, Location::Base) => true,
        (Location::Layer(one), Location::Layer(other)) => Arc::ptr_eq(one, other),
        _ => false,
    }
}
