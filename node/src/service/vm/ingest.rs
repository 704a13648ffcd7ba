//! Feeds a VM's snapshot into the store. Ingestion runs outside the pause: the VM driver has captured the changes,
//! and the guest has resumed unless this is its final snapshot.

use std::collections::BTreeSet;
use std::error::Error;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use sustain_proto::RegionName;
use sustain_store::{Push, RegionSource};
use sustain_vmdriver::SnapshotSink;

use super::revert::Revert;

/// Passes each captured region to a push, until the flag cancels it.
pub(super) struct Ingest<'a> {
    push: &'a mut Push,
    cancelled: &'a AtomicBool,
    revert: Option<&'a Revert>,
    /// The regions that no longer have the parent's contents.
    begun: BTreeSet<RegionName>,
}

impl<'a> Ingest<'a> {
    /// With `revert`, changes are relative to its old snapshot instead of the push's parent.
    pub(super) const fn new(
        push: &'a mut Push,
        cancelled: &'a AtomicBool,
        revert: Option<&'a Revert>,
    ) -> Self {
        Self { push, cancelled, revert, begun: BTreeSet::new() }
    }
}

impl SnapshotSink for Ingest<'_> {
    fn region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let Some(ranges) = changed else {
            self.begun.insert(name.clone());
            return Ok(self.push.ingest(name, source)?);
        };
        if let Some(revert) = self.revert {
            revert.apply(self.push, name, &mut self.begun)?;
        }
        Ok(self.push.ingest_changes(name, source, ranges)?)
    }

    fn grown_region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: &[Range<u64>],
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        match self.revert {
            // It has grown from the old snapshot's region, not from the parent's.
            Some(_) => self.region(name, source, None),
            None => Ok(self.push.ingest_grown(name, source, changed)?),
        }
    }

    fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire)
    }
}
