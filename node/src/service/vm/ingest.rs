//! Feeds a VM's snapshot into the store. Ingestion runs outside the pause: the VM driver has captured the changes,
//! and the guest has resumed unless this is its final snapshot.

use std::error::Error;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use sustain_proto::RegionName;
use sustain_store::{Push, RegionSource};
use sustain_vmdriver::SnapshotSink;

/// Passes each captured region to a push, until the flag cancels it.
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
