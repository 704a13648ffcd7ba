//! Block devices as restore targets. Unlike files they are written in place, have a fixed size and have no holes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::Path;

use rustix::fs::{FallocateFlags, Mode, OFlags, SeekFrom, fallocate};
use rustix::io::Errno;
use sustain_proto::limits::CHUNK_BYTES;

use crate::limits;
use crate::sys::progress::Progress;

pub(crate) fn is_device(file: &File) -> bool {
    file.metadata().is_ok_and(|found| found.file_type().is_block_device())
}

/// Opens the block device at a path exclusively, for a region of this size. Returns `None` if the path can be
/// replaced with a regular file instead, and an error if it is neither.
pub(crate) fn open(path: &Path, region_bytes: u64) -> io::Result<Option<File>> {
    let refused = |kind, reason: &str| io::Error::new(kind, format!("{} {reason}", path.display()));
    match path.metadata() {
        Ok(found) if found.file_type().is_block_device() => {}
        Ok(found) if !found.is_file() => {
            return Err(refused(io::ErrorKind::InvalidInput, "is neither a regular file nor a block device"));
        }
        Err(error) if path.read_link().is_ok_and(|target| target.starts_with("/dev")) => {
            return Err(refused(
                io::ErrorKind::InvalidInput,
                &format!("links to an unavailable device: {error}"),
            ));
        }
        _ => return Ok(None),
    }
    let opened = rustix::fs::open(path, OFlags::WRONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty());
    let device = File::from(opened.map_err(|error| match error {
        Errno::BUSY => refused(error.kind(), "is a block device that is mounted or otherwise in use"),
        _ => refused(error.kind(), &format!("is a block device that cannot be written: {error}")),
    })?);
    let bytes = rustix::fs::seek(&device, SeekFrom::End(0))?;
    if bytes < region_bytes {
        let reason = format!("is a block device of {bytes} bytes, too small for the region's {region_bytes}");
        return Err(refused(io::ErrorKind::InvalidInput, &reason));
    }
    Ok(Some(device))
}

/// Zeroes the gap before each of the chunks at these ascending positions, and returns the offset after the last.
pub(crate) fn zero_gaps(
    device: &File,
    mut positions: impl Iterator<Item = u64>,
    progress: &dyn Progress,
) -> io::Result<u64> {
    positions.try_fold(0, |gap_start, position| {
        zero_range(device, gap_start..position * CHUNK_BYTES as u64, progress)?;
        Ok((position + 1) * CHUNK_BYTES as u64)
    })
}

/// Zeroes a range of bytes, unless it is cancelled.
pub(crate) fn zero_range(device: &File, range: Range<u64>, progress: &dyn Progress) -> io::Result<()> {
    for start in range.clone().step_by(limits::ZEROING_STEP_BYTES) {
        if progress.cancelled() {
            return Err(io::Error::other("interrupted"));
        }
        zero(device, start..range.end.min(start + limits::ZEROING_STEP_BYTES as u64))?;
    }
    Ok(())
}

fn zero(device: &File, range: Range<u64>) -> io::Result<()> {
    let bytes = range.end - range.start;
    // Punching fails unless the range is sector-aligned and the device guarantees that it then reads as zeros.
    fallocate(device, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range.start, bytes)
        .or_else(|_| device.write_all_at(&vec![0; bytes as usize], range.start))
}
