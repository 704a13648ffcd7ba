//! The operating system boundary: disk access, file layout, locks and threads. Nothing here knows about snapshots.

pub(crate) mod background_sync;
pub mod disk;
pub(crate) mod layout;
pub(crate) mod lock;
pub(crate) mod owner;
pub(crate) mod parallel;
pub(crate) mod progress;
pub(crate) mod read_only;
pub(crate) mod reserve;
pub(crate) mod temporary;

use crate::error::Fault;

/// Fills an array with random bytes from the operating system.
pub(crate) fn random<const N: usize>() -> Result<[u8; N], Fault> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| Fault::Random { reason: error.to_string() })?;
    Ok(bytes)
}
