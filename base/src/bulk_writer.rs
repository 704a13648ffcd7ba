//! Writes large files past the page cache.
//!
//! A buffered write allocates a page for each 4 KiB, and displaces pages that are still useful. On ext4, a direct
//! write took a sixteenth of the processor time. It needs an aligned offset, length and address (open(2), `O_DIRECT`).

use std::borrow::Borrow;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use rustix::fs::OFlags;

const ALIGNMENT: usize = 4_096;

/// The most that is collected for one write.
const BUFFER_BYTES: usize = 4 << 20;

/// A direct write waits for the device, so less than this goes through the page cache.
const DIRECT_BYTES_MIN: usize = 256 << 10;

/// The types of ext4 and XFS in statfs(2). Others have caches of their own, or may not allow a second writer.
const DIRECT_FILE_SYSTEMS: [i128; 2] = [0xef53, 0x5846_5342];

/// Collects consecutive writes to a file that is not read soon. The caller must flush it, and must still sync the file.
#[derive(Debug)]
pub struct BulkWriter<F: Borrow<File>> {
    file: F,
    /// A second descriptor of the file, for direct writes.
    direct: Option<File>,
    /// Padding, followed by the collected bytes. Their address has the same alignment as their offset.
    buffer: Vec<u8>,
    padding: usize,
    offset: u64,
}

fn has_direct_writes(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|found| DIRECT_FILE_SYSTEMS.contains(&found.f_type.into()))
}

fn open_direct(file: &File) -> Option<File> {
    if !has_direct_writes(file) {
        return None;
    }
    // The calling thread may have a table of descriptors of its own.
    let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
    File::options().write(true).custom_flags(OFlags::DIRECT.bits() as i32).open(path).ok()
}

impl<F: Borrow<File>> BulkWriter<F> {
    /// Creates a writer. On a file system without direct writes, it passes each write on at once.
    pub fn new(file: F) -> Self {
        Self { direct: open_direct(file.borrow()), file, buffer: Vec::new(), padding: 0, offset: 0 }
    }

    /// Writes bytes at an offset, now or later.
    ///
    /// # Errors
    /// If these or earlier bytes cannot be written.
    pub fn write_at(&mut self, mut offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.direct.is_none() {
            return self.file.borrow().write_all_at(bytes, offset);
        }
        for part in bytes.chunks(BUFFER_BYTES) {
            let collected = self.buffer.len() - self.padding;
            if offset != self.offset + collected as u64 || collected + part.len() > BUFFER_BYTES {
                self.flush()?;
            }
            if self.buffer.is_empty() {
                self.buffer.reserve(BUFFER_BYTES + ALIGNMENT);
                self.padding = (offset as usize).wrapping_sub(self.buffer.as_ptr().addr()) % ALIGNMENT;
                self.buffer.resize(self.padding, 0);
                self.offset = offset;
            }
            self.buffer.extend_from_slice(part);
            offset += part.len() as u64;
        }
        Ok(())
    }

    /// Writes what has been collected.
    ///
    /// # Errors
    /// If that fails. Those bytes are then discarded.
    pub fn flush(&mut self) -> io::Result<()> {
        let outcome = self.write_collected();
        self.buffer.clear();
        self.padding = 0;
        outcome
    }

    fn write_collected(&self) -> io::Result<()> {
        let file = self.file.borrow();
        let bytes = &self.buffer[self.padding..];
        let direct = match &self.direct {
            Some(direct) if bytes.len() >= DIRECT_BYTES_MIN => direct,
            _ => return file.write_all_at(bytes, self.offset),
        };
        let aligned_offset = self.offset.next_multiple_of(ALIGNMENT as u64);
        let (head, rest) = bytes.split_at((aligned_offset - self.offset) as usize);
        let (aligned, tail) = rest.split_at(rest.len() / ALIGNMENT * ALIGNMENT);
        file.write_all_at(head, self.offset)?;
        match direct.write_all_at(aligned, aligned_offset) {
            // The device has larger sectors.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                file.write_all_at(aligned, aligned_offset)?;
            }
            outcome => outcome?,
        }
        file.write_all_at(tail, aligned_offset + aligned.len() as u64)
    }
}

/// Writes bytes that are not read soon at an offset.
///
/// # Errors
/// Any I/O error.
pub fn write_bulk(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    if bytes.len() < DIRECT_BYTES_MIN {
        return file.write_all_at(bytes, offset);
    }
    let mut writer = BulkWriter::new(file);
    writer.write_at(offset, bytes)?;
    writer.flush()
}

#[cfg(test)]
mod tests {
    use std::io::IoSliceMut;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use rustix::io::{ReadWriteFlags, preadv2};

    use super::*;

    #[test]
    fn bulk_data_bypasses_the_page_cache_where_the_file_system_allows_that() {
        let file = tempfile::tempfile().unwrap();
        write_bulk(&file, 100, &vec![1; 2 << 20]).unwrap();
        let cached =
            preadv2(&file, &mut [IoSliceMut::new(&mut [0; 1 << 16])], 1 << 20, ReadWriteFlags::NOWAIT);
        assert!(cached != Ok(1 << 16) || !has_direct_writes(&file));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 12, ..ProptestConfig::default() })]

        #[test]
        fn a_file_gets_the_last_write_to_each_byte(
            writes in prop::collection::vec((prop::option::of(0..3_000_000_usize), 0..5_000_000_usize), 1..5),
        ) {
            let file = tempfile::tempfile().unwrap();
            let mut writer = BulkWriter::new(&file);
            let mut model = Vec::new();
            let mut end = 0;
            for (number, (offset, length)) in writes.into_iter().enumerate() {
                let pattern: Vec<u8> = (number as u8..251).collect();
                let bytes = &pattern.repeat(length / 200 + 1)[..=length >> (4 * (number % 2))];
                let offset = offset.unwrap_or(end);
                end = offset + bytes.len();
                writer.write_at(offset as u64, bytes).unwrap();
                model.resize(model.len().max(end), 0);
                model[offset..end].copy_from_slice(bytes);
            }
            writer.flush().unwrap();
            let mut found = vec![0; file.metadata().unwrap().len() as usize];
            file.read_exact_at(&mut found, 0).unwrap();
            prop_assert!(found == model);
        }
    }
}
