//! From a paused VM into the store.

use std::error::Error;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use sustain_proto::RegionName;
use sustain_store::{Push, RegionSource};
use sustain_vmdriver::SnapshotSink;

/// Passes the regions of a paused VM on to the store.
pub(super) struct Ingest<'a>(pub(super) &'a mut Push, pub(super) &'a AtomicBool);

impl SnapshotSink for Ingest<'_> {
    fn region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        match changed {
            None => self.0.ingest(name, source)?,
            Some(ranges) => self.0.ingest_changes(name, source, ranges)?,
        }
        Ok(())
    }

    fn is_cancelled(&self) -> bool {
        self.1.load(Ordering::Acquire)
    }
}
