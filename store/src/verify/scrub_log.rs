//! The scrub log: when each pack was last checked. It makes scrubbing resumable, and losing it only repeats work.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_proto::{Format, PackId, decode, encode};

use crate::error::Fault;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::sys::disk::Disk;
use crate::sys::layout::Layout;
use crate::sys::temporary::TemporaryFile;

pub(crate) const FORMAT: Format = Format {
    name: "list of checked packs",
    magic: *b"SUSc",
    version: 1,
    bytes_max: limits::CHECKED_BYTES_MAX,
};

/// The contents of the scrub log. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScrubLog {
    /// The start of the unfinished full pass, if there is one.
    pub(crate) began_ms: Option<u64>,
    /// The end of the last full pass.
    pub(crate) full_ms: Option<u64>,
    /// When each pack was last found intact.
    pub(crate) packs: BTreeMap<PackId, u64>,
}

/// When a store was last scrubbed, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Scrubbed {
    /// The start of the unfinished pass over all packs, if there is one.
    pub began_ms: Option<u64>,
    /// The end of the last such pass.
    pub full_ms: Option<u64>,
    /// The number of packs in the store.
    pub packs: u64,
    /// The number of packs that have never been verified: they are newer than the last pass, or it has not reached
    /// them.
    pub packs_unchecked: u64,
}

/// Implements [`Store::scrubbed`](crate::Store::scrubbed).
pub(crate) fn scrubbed(catalog: &Catalog) -> Scrubbed {
    let ScrubLog { began_ms, full_ms, packs: checked } =
        ScrubLog::read(catalog.disk.as_ref(), &catalog.layout);
    let packs = catalog.state().packs.all();
    let unchecked = packs.keys().filter(|id| !checked.contains_key(id));
    Scrubbed { began_ms, full_ms, packs: packs.len() as u64, packs_unchecked: unchecked.count() as u64 }
}

impl ScrubLog {
    /// Reads the log. A missing or damaged log is treated as empty.
    pub(crate) fn read(disk: &dyn Disk, layout: &Layout) -> Self {
        let encoded = disk.read_file(&layout.checked(), limits::CHECKED_BYTES_MAX, FORMAT.name).ok();
        encoded.and_then(|encoded| decode(FORMAT, &encoded).ok()).unwrap_or_default()
    }

    /// Replaces the log atomically.
    pub(crate) fn write(&self, disk: &Arc<dyn Disk>, layout: &Layout) -> Result<(), Fault> {
        let path = layout.checked();
        // Packs beyond the limit are left out, so they are checked again sooner.
        let mut bounded = self.clone();
        while bounded.packs.len() > limits::CHECKED_PACKS_MAX {
            bounded.packs.pop_last();
        }
        let encoded = encode(FORMAT, &bounded).map_err(|error| Fault::damaged(&path, error))?;
        TemporaryFile::write(disk, layout, "checked", &encoded)?.rename(&path)
    }
}
