//! Regions that are held in memory.

use std::io;

use sustain_store::RegionSource;

/// The bytes of a small region.
#[derive(Debug)]
pub(crate) struct RegionBytes(pub(crate) Vec<u8>);

impl RegionSource for RegionBytes {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        read_slice(&self.0, offset, buf)
    }
}

/// Fills the buffer from a region that is held in memory.
pub(crate) fn read_slice(region: &[u8], offset: u64, buf: &mut [u8]) -> io::Result<()> {
    let start = usize::try_from(offset).map_err(io::Error::other)?;
    let found = region.get(start..).and_then(|rest| rest.get(..buf.len()));
    buf.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
    Ok(())
}
