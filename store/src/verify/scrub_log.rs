//! The scrub log: when each pack was last checked. It makes scrubbing resumable, and losing it only repeats work.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sustain_proto::{Format, PackId, decode, encode};

use crate::error::Fault;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::sys::disk::{Disk, DiskStamp};
use crate::sys::layout::Layout;
use crate::sys::temporary::TemporaryFile;

pub(crate) const FORMAT: Format = Format {
    name: "list of checked packs",
    magic: *b"SUSc",
    version: 1,
    bytes_max: limits::SCRUB_LOG_BYTES_MAX,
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

/// The last result of [`scrubbed`], with the stamp of the log that it was derived from, if there was one.
#[derive(Debug, Default)]
pub(crate) struct ScrubSummary(Mutex<Option<(Option<LogStamp>, Scrubbed)>>);

/// Identifies a version of the log. A later one may reuse the inode number and have the same size, so this includes
/// the first bytes, which hold the times of the passes.
type LogStamp = (DiskStamp, [u8; 28]);

fn log_stamp(disk: &dyn Disk, layout: &Layout) -> Option<LogStamp> {
    let (file, mut start) = (disk.open(&layout.checked(), false).ok()?, [0; 28]);
    let stamp = DiskStamp { number: file.number().ok()?, bytes: file.bytes().ok()? };
    let length = stamp.bytes.min(start.len() as u64) as usize;
    file.read_at(0, &mut start[..length]).ok()?;
    Some((stamp, start))
}

/// Implements [`Store::scrubbed`](crate::Store::scrubbed). A large store is compared with its log only when that has
/// changed. In between, checked packs that are dropped still count.
pub(crate) fn scrubbed(catalog: &Catalog, summary: &ScrubSummary) -> Scrubbed {
    let inventory = catalog.state().packs.clone();
    let (packs, _) = inventory.totals();
    let stamp = log_stamp(catalog.disk.as_ref(), &catalog.layout);
    let mut summary = summary.0.lock();
    let known = summary.filter(|(known, _)| *known == stamp && packs > limits::SCANNED_PACKS_MAX as u64);
    if let Some((_, known)) = known {
        let checked = known.packs - known.packs_unchecked;
        return Scrubbed { packs, packs_unchecked: packs.saturating_sub(checked), ..known };
    }
    let log = ScrubLog::read(catalog.disk.as_ref(), &catalog.layout);
    let checked = log.packs.keys().filter(|id| inventory.contains_key(id)).count() as u64;
    let ScrubLog { began_ms, full_ms, .. } = log;
    let scrubbed = Scrubbed { began_ms, full_ms, packs, packs_unchecked: packs.saturating_sub(checked) };
    *summary = Some((stamp, scrubbed));
    scrubbed
}

impl ScrubLog {
    /// Reads the log. A missing or damaged log is treated as empty.
    pub(crate) fn read(disk: &dyn Disk, layout: &Layout) -> Self {
        let encoded = disk.read_file(&layout.checked(), limits::SCRUB_LOG_BYTES_MAX, FORMAT.name).ok();
        encoded.and_then(|encoded| decode(FORMAT, &encoded).ok()).unwrap_or_default()
    }

    /// Replaces the log atomically.
    pub(crate) fn write(&self, disk: &Arc<dyn Disk>, layout: &Layout) -> Result<(), Fault> {
        let path = layout.checked();
        // Packs beyond the limit are left out, so they are checked again sooner.
        let mut bounded = self.clone();
        while bounded.packs.len() > limits::SCRUB_LOG_PACKS_MAX {
            bounded.packs.pop_last();
        }
        let encoded = encode(FORMAT, &bounded).map_err(|error| Fault::damaged(&path, error))?;
        TemporaryFile::write(disk, layout, "checked", &encoded)?.rename(&path)
    }
}
