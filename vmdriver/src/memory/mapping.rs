//! A read-only mapping of guest memory, for reading it without a system call and a copy per access.
//!
//! The guest may write at any time, so the memory is never exposed as a byte slice. It is read one word at a time
//! with atomic loads, and a read of several words may be torn.
#![allow(unsafe_code, reason = "shared memory is accessed through a raw mapping")]

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use memmap2::{MmapOptions, MmapRaw};
use rustix::fs::{SealFlags, fcntl_add_seals};

const WORD_BYTES: usize = size_of::<u64>();

/// A mapping of an entire memory file.
///
/// Reading a hole through a mapping allocates the page, so callers read only ranges that the file reports as data.
/// Offsets and lengths are multiples of eight bytes.
#[derive(Debug)]
pub(crate) struct Mapping(MmapRaw);

impl Mapping {
    /// Seals a memory file against shrinking, and maps it.
    ///
    /// # Errors
    /// If the file cannot be sealed or mapped.
    pub(crate) fn new(file: &File) -> io::Result<Self> {
        // Seal before the size is read: an access beyond the end of the file would raise SIGBUS.
        fcntl_add_seals(file, SealFlags::SHRINK)?;
        MmapOptions::new().map_raw_read_only(file).map(Self)
    }

    /// Whether the memory at this offset equals `bytes`.
    #[expect(clippy::disallowed_methods, reason = "memory is compared in place, not decoded")]
    pub(crate) fn equals(&self, offset: usize, bytes: &[u8]) -> io::Result<bool> {
        let pairs = self.words(offset, bytes.len())?.iter().zip(bytes.as_chunks().0);
        // Nearly all pages are equal, so a branch-free loop is faster than an early exit.
        let difference = pairs.fold(0, |difference, (word, bytes)| {
            difference | (word.load(Ordering::Relaxed) ^ u64::from_ne_bytes(*bytes))
        });
        Ok(difference == 0)
    }

    /// Fills the buffer from this offset.
    #[expect(clippy::disallowed_methods, reason = "memory is copied, not encoded")]
    pub(crate) fn read(&self, offset: usize, buffer: &mut [u8]) -> io::Result<()> {
        for (word, bytes) in self.words(offset, buffer.len())?.iter().zip(buffer.as_chunks_mut().0) {
            *bytes = word.load(Ordering::Relaxed).to_ne_bytes();
        }
        Ok(())
    }

    /// The words of a byte range. They support only relaxed loads, because the mapping is read-only.
    fn words(&self, offset: usize, bytes: usize) -> io::Result<&[AtomicU64]> {
        // SAFETY:
        // - The mapping is page-aligned, has `len` bytes, and lives as long as `self`. The seal cannot be removed,
        //   so the file always covers it.
        // - Every bit pattern is a valid `AtomicU64`, and a shared reference to one permits concurrent writes. This
        //   process never writes through the mapping; QEMU and the kernel change the memory from outside.
        // - The slice stays in this module, which only performs relaxed 8-byte loads. `std::sync::atomic` allows
        //   those on read-only memory on 64-bit targets.
        let all = unsafe {
            std::slice::from_raw_parts(self.0.as_ptr().cast::<AtomicU64>(), self.0.len() / WORD_BYTES)
        };
        let is_aligned = offset.is_multiple_of(WORD_BYTES) && bytes.is_multiple_of(WORD_BYTES);
        let words = all.get(offset / WORD_BYTES..).and_then(|rest| rest.get(..bytes / WORD_BYTES));
        words.filter(|_| is_aligned).ok_or_else(|| io::ErrorKind::InvalidInput.into())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::sys::memory_file;

    const BYTES: usize = 8_192;

    #[test]
    fn a_mapping_sees_every_later_write_and_rejects_invalid_ranges() {
        let file = memory_file::create_sized("test", BYTES as u64).unwrap();
        let mapping = Mapping::new(&file).unwrap();
        let (mut expected, mut found) = (vec![0; 64], vec![0; 64]);
        for at in 0..64 {
            file.write_all_at(&[at as u8 + 1], (BYTES - 64 + at) as u64).unwrap();
            assert!(!mapping.equals(BYTES - 64, &expected).unwrap(), "byte {at}");
            expected[at] = at as u8 + 1;
            assert!(mapping.equals(BYTES - 64, &expected).unwrap(), "byte {at}");
            mapping.read(BYTES - 64, &mut found).unwrap();
            assert_eq!(found, expected);
        }
        for (offset, bytes) in [(BYTES - 8, 16), (BYTES + 8, 0), (usize::MAX - 7, 8), (4, 8), (0, 4)] {
            assert!(mapping.equals(offset, &found[..bytes]).is_err(), "{bytes} bytes at {offset}");
            assert!(mapping.read(offset, &mut found[..bytes]).is_err(), "{bytes} bytes at {offset}");
        }
    }

    #[test]
    fn a_mapped_file_cannot_shrink_and_an_unsealable_file_is_not_mapped() {
        let file = memory_file::create_sized("test", BYTES as u64).unwrap();
        let mapping = Mapping::new(&file).unwrap();
        assert_eq!(file.set_len(0).unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        assert!(mapping.equals(BYTES - 8, &[0; 8]).unwrap());

        let plain = tempfile::tempfile().unwrap();
        plain.set_len(BYTES as u64).unwrap();
        assert!(Mapping::new(&plain).is_err());
    }
}
