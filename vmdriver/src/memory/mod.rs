//! Guest memory in a snapshot. [`tracking`] finds written pages, [`staging`] copies them, and [`precopy`] schedules
//! both around the pause.

mod mapping;
pub(crate) mod page_set;
pub(crate) mod precopy;
mod staging;
pub(crate) mod tracking;

use std::io;

/// Fills the buffer from a region that is held in memory.
fn read_slice(region: &[u8], offset: u64, buf: &mut [u8]) -> io::Result<()> {
    let start = usize::try_from(offset).map_err(io::Error::other)?;
    let found = region.get(start..).and_then(|rest| rest.get(..buf.len()));
    buf.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
    Ok(())
}
