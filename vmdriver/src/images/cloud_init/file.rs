//! Reads small input files, which may also be pipes.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use super::error::SeedError;

/// Reads at most one byte more than `bytes_max`, so that the parser can reject a larger file.
pub(super) fn read(path: &Path, origin: &str, bytes_max: usize) -> Result<Vec<u8>, SeedError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(bytes_max as u64 + 1).read_to_end(&mut bytes));
    read.map_err(|source| SeedError::Read { origin: origin.to_owned(), source })?;
    Ok(bytes)
}
