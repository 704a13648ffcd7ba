//! The format of an upload: several files in one request body.
//!
//! A file is a sequence of parts, each preceded by its length as a little-endian `u32`, and ends with an empty part.
//! A file's length therefore need not be known in advance, and a truncated upload never passes for a complete one.
//! The greatest `u32` introduces a hole instead, whose size follows as a `u64`.

use std::io::{self, Read};

use sustain_vmdriver::images::SparseRead;

const HOLE: u32 = u32::MAX;

/// Encodes a part that consists of this many zeros, at least one. A daemon that does not report its store format in its
/// status cannot read it.
#[must_use]
pub fn hole(bytes: u64) -> Vec<u8> {
    [&HOLE.to_le_bytes()[..], &bytes.to_le_bytes()].concat()
}

/// Encodes a part of a file, of less than 4 GiB - 1. An empty part ends the file.
#[must_use]
pub fn part(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

/// Reads the next file of an upload.
pub(super) struct NextFile<'a, R> {
    upload: &'a mut R,
    /// The unread bytes of the current part; none after the last one.
    left: Option<u64>,
    is_hole: bool,
}

impl<'a, R: Read> NextFile<'a, R> {
    pub(super) const fn new(upload: &'a mut R) -> Self {
        Self { upload, left: Some(0), is_hole: false }
    }
}

impl<R: Read> Read for NextFile<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Not `UnexpectedEof`, which a decompressor may take for the end of its input.
        let truncated = || io::Error::new(io::ErrorKind::ConnectionAborted, "the upload is incomplete");
        if self.left == Some(0) {
            let mut length = [0; 4];
            self.upload.read_exact(&mut length).map_err(|_| truncated())?;
            let mut bytes = u64::from(u32::from_le_bytes(length)).to_le_bytes();
            self.is_hole = length == HOLE.to_le_bytes();
            if self.is_hole {
                self.upload.read_exact(&mut bytes).map_err(|_| truncated())?;
            }
            self.left = Some(u64::from_le_bytes(bytes)).filter(|bytes| *bytes > 0);
        }
        let Some(left) = self.left.as_mut().filter(|_| !buffer.is_empty()) else { return Ok(0) };
        let wanted = (buffer.len() as u64).min(*left) as usize;
        let read = if self.is_hole {
            io::repeat(0).read(&mut buffer[..wanted])?
        } else {
            self.upload.read(&mut buffer[..wanted])?
        };
        *left -= read as u64;
        if read == 0 { Err(truncated()) } else { Ok(read) }
    }
}

impl<R: Read> SparseRead for NextFile<'_, R> {
    fn skip_hole(&mut self) -> u64 {
        self.left.as_mut().filter(|_| self.is_hole).map_or(0, std::mem::take)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use sustain_vmdriver::images::{Import, ImportError, Source, import};

    use super::*;

    fn read_files(mut upload: &[u8], count: usize) -> io::Result<Vec<Vec<u8>>> {
        let next = |_| {
            let mut file = Vec::new();
            NextFile::new(&mut upload).read_to_end(&mut file).map(|_| file)
        };
        (0..count).map(next).collect()
    }

    /// Regression: the holes of a sparse image were read, which takes hours for a terabyte.
    #[test]
    fn holes_are_imported_without_being_read_and_count_against_the_size_limit() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("disk");
        let run = |last_hole: u64| {
            let parts =
                [hole(512), part(&[1; 512]), hole(1 << 40), part(&[2; 512]), hole(last_hole), part(&[])];
            let mut options = Import::new("image".as_ref(), &target);
            options.free_bytes_min = 0;
            import(Source::SparseStream(&mut NextFile::new(&mut &parts.concat()[..])), &options)
        };
        assert!(matches!(run(u64::MAX), Err(ImportError::TooLarge { .. })));
        assert_eq!(run(1 << 30).unwrap().disk_bytes, (1 << 40) + (1 << 30) + 1_536);
        let (file, mut bytes) = (std::fs::File::open(&target).unwrap(), [9; 514]);
        for (offset, value) in [(511, 1), ((1 << 40) + 1_023, 2)] {
            file.read_exact_at(&mut bytes, offset).unwrap();
            assert_eq!(bytes[..], [&[0][..], &[value; 512], &[0]].concat());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(28), ..Default::default() })]

        #[test]
        fn files_round_trip_and_any_truncation_is_an_error(
            files in vec(vec(any::<u8>(), 0..100), 1..4),
            part_bytes in 1_usize..50,
            cut in any::<prop::sample::Index>(),
        ) {
            let parts = files.iter().flat_map(|file| file.chunks(part_bytes).chain([&[][..]]));
            let encode = |bytes: &[u8]| if bytes == [0] { hole(1) } else { part(bytes) };
            let upload: Vec<u8> = parts.flat_map(encode).collect();
            prop_assert_eq!(&read_files(&upload, files.len()).unwrap(), &files);
            prop_assert!(read_files(&upload[..cut.index(upload.len())], files.len()).is_err());
        }
    }
}
