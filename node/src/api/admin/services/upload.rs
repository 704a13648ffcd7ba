//! The format of an upload: several files in one request body.
//!
//! A file is a sequence of parts, each preceded by its length as a little-endian `u32`, and ends with an empty part.
//! A file's length therefore need not be known in advance, and a truncated upload never passes for a complete one.

use std::io::{self, Read};

/// Encodes a part of a file, of less than 4 GiB. An empty part ends the file.
#[must_use]
pub fn part(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

/// Reads the next file of an upload.
pub(super) struct NextFile<'a, R> {
    upload: &'a mut R,
    /// The unread bytes of the current part; none after the last one.
    left: Option<usize>,
}

impl<'a, R: Read> NextFile<'a, R> {
    pub(super) const fn new(upload: &'a mut R) -> Self {
        Self { upload, left: Some(0) }
    }
}

impl<R: Read> Read for NextFile<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Not `UnexpectedEof`, which a decompressor may take for the end of its input.
        let truncated = || io::Error::new(io::ErrorKind::ConnectionAborted, "the upload is incomplete");
        if self.left == Some(0) {
            let mut length = [0; 4];
            self.upload.read_exact(&mut length).map_err(|_| truncated())?;
            self.left = Some(u32::from_le_bytes(length) as usize).filter(|length| *length > 0);
        }
        let Some(left) = self.left.as_mut().filter(|_| !buffer.is_empty()) else { return Ok(0) };
        let wanted = buffer.len().min(*left);
        match self.upload.read(&mut buffer[..wanted])? {
            0 => Err(truncated()),
            read => {
                *left -= read;
                Ok(read)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn read_files(mut upload: &[u8], count: usize) -> io::Result<Vec<Vec<u8>>> {
        let next = |_| {
            let mut file = Vec::new();
            NextFile::new(&mut upload).read_to_end(&mut file).map(|_| file)
        };
        (0..count).map(next).collect()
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
            let upload: Vec<u8> = parts.flat_map(part).collect();
            prop_assert_eq!(&read_files(&upload, files.len()).unwrap(), &files);
            prop_assert!(read_files(&upload[..cut.index(upload.len())], files.len()).is_err());
        }
    }
}
