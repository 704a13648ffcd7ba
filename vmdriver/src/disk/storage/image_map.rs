//! Where a raw image has data. The file system is asked only once.
//!
//! Evictions and trims punch holes into an imported image, and ZFS answers a seek in such a changed file only after a
//! commit of its whole pool. The layers hide whatever is punched, so the first answer stays right.

use std::fs::File;
use std::ops::Range;
use std::sync::OnceLock;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::limits::IMAGE_RANGES_MAX;

/// The ranges of one image that may have data, in order. They are listed when they are first needed.
#[derive(Debug, Default)]
pub(crate) struct ImageMap(OnceLock<Vec<Range<u64>>>);

impl ImageMap {
    /// Returns the end of the part of the image that starts at `at`, and whether it is a hole.
    pub(super) fn next_part(&self, image: &File, bytes: u64, at: u64) -> (u64, bool) {
        let data = self.0.get_or_init(|| list_data(image, bytes, IMAGE_RANGES_MAX));
        match data.get(data.partition_point(|range| range.end <= at)) {
            Some(range) if range.start <= at => (range.end, false),
            Some(range) => (range.start, true),
            None => (u64::MAX, true),
        }
    }
}

/// Lists at most `ranges_max` ranges. The last one includes any holes that were not listed.
fn list_data(image: &File, bytes: u64, ranges_max: usize) -> Vec<Range<u64>> {
    let mut data = Vec::new();
    let mut at = 0;
    while at < bytes {
        let start = match seek(image, SeekFrom::Data(at)) {
            Ok(start) if start < bytes => start.max(at),
            Ok(_) | Err(Errno::NXIO) => break,
            // The file system does not report holes.
            Err(_) => at,
        };
        at = match seek(image, SeekFrom::Hole(start)) {
            Ok(hole) if hole > start && data.len() + 1 < ranges_max => hole.min(bytes),
            _ => bytes,
        };
        data.push(start..at);
    }
    data
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use rustix::fs::{FallocateFlags, fallocate};

    use super::*;

    const MIB: u64 = 1 << 20;

    /// An image of 6 MiB whose second and fourth have data.
    fn image() -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(6 * MIB).unwrap();
        for offset in [MIB, 3 * MIB] {
            file.write_all_at(&vec![1; MIB as usize], offset).unwrap();
        }
        file
    }

    #[test]
    fn an_image_is_not_searched_again_after_a_hole_was_punched() {
        let file = image();
        let map = ImageMap::default();
        let parts = || [0, 1, 2, 3, 4].map(|mib| map.next_part(&file, 6 * MIB, mib * MIB));
        let expected = [(MIB, true), (2 * MIB, false), (3 * MIB, true), (4 * MIB, false), (u64::MAX, true)];
        assert_eq!(parts(), expected);
        fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, MIB, MIB).unwrap();
        assert_eq!(parts(), expected);
    }

    #[test]
    fn holes_beyond_the_limit_count_as_data() {
        assert_eq!(list_data(&image(), 6 * MIB, 2), [MIB..2 * MIB, 3 * MIB..6 * MIB]);
    }
}
