//! Reads around the blocks that a disk cannot read. btrfs and ZFS report any damage that way, as `EIO`.

use std::io;

use sustain_store::disk::DiskFile;

const EIO: i32 = 5;

/// The unit in which a read fails.
const BLOCK_BYTES: u64 = 4 << 10;

pub(super) fn is_bad_block(error: &io::Error) -> bool {
    error.raw_os_error() == Some(EIO)
}

/// The error for a file that cannot be used without one of its bad blocks.
pub(super) fn bad_block() -> io::Error {
    io::Error::from_raw_os_error(EIO)
}

/// Fills a buffer, with zeros in place of bad blocks. Returns where in the buffer the first of those begins.
pub(super) fn read_around(file: &dyn DiskFile, offset: u64, buffer: &mut [u8]) -> io::Result<Option<usize>> {
    match file.read_at(offset, buffer) {
        Err(error) if is_bad_block(&error) => {}
        whole => return whole.map(|()| None),
    }
    let mut first_bad = None;
    let mut start = 0;
    while start < buffer.len() {
        let at = offset + start as u64;
        let end = buffer.len().min(start + (BLOCK_BYTES - at % BLOCK_BYTES) as usize);
        match file.read_at(at, &mut buffer[start..end]) {
            Err(error) if is_bad_block(&error) => {
                buffer[start..end].fill(0);
                first_bad.get_or_insert(start);
            }
            block => block?,
        }
        start = end;
    }
    Ok(first_bad)
}
