//! The base below all layers: a user's image, or chunks fetched on demand.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use super::image_map::ImageMap;
use super::lazy::Lazy;

/// The read-only base of a disk.
pub(crate) enum Base {
    /// A raw image, never written to.
    Image { file: File, bytes: u64, map: Arc<ImageMap> },
    /// Chunks fetched on demand.
    Lazy(Arc<Lazy>),
}

impl Base {
    /// Fills the buffer. Reads past the end of the base return zeros.
    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self {
            Self::Image { file, bytes, .. } => file.read_exact_at(inside(*bytes, offset, buffer), offset),
            Self::Lazy(lazy) => lazy.read(offset, inside(lazy.bytes(), offset, buffer)),
        }
    }

    /// Splits a range into at most `parts_max` parts of data and holes. Returns each part's end and whether it is a
    /// hole.
    pub(crate) fn parts(&self, range: Range<u64>, parts_max: usize) -> io::Result<Vec<(u64, bool)>> {
        let mut parts: Vec<(u64, bool)> = Vec::new();
        let mut at = range.start;
        while at < range.end {
            let (end, is_hole) = match self {
                Self::Image { file, bytes, map } => map.next_part(file, *bytes, at),
                Self::Lazy(lazy) if at >= lazy.bytes() => (u64::MAX, true),
                Self::Lazy(lazy) => lazy.next_part(at..range.end.min(lazy.bytes()))?,
            };
            // Make progress whatever the source returns.
            let end = end.clamp(at + 1, range.end);
            let is_full = parts.len() == parts_max;
            match parts.last_mut() {
                Some((last, of)) if *of == is_hole => *last = end,
                _ if is_full => return Ok(parts),
                _ => parts.push((end, is_hole)),
            }
            at = end;
        }
        Ok(parts)
    }
}

/// Zeroes the part of a read at `offset` that is past the end of a base of this size, and returns the rest.
pub(super) fn inside(bytes: u64, offset: u64, buffer: &mut [u8]) -> &mut [u8] {
    let (inside, past) = buffer.split_at_mut(bytes.saturating_sub(offset).min(buffer.len() as u64) as usize);
    past.fill(0);
    inside
}
