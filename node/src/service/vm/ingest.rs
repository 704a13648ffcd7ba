//! Feeds a VM's snapshot into the store. Ingestion runs outside the pause: the VM driver has captured the changes,
//! and the guest has resumed unless this is its final snapshot.

use std::collections::BTreeSet;
use std::error::Error;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use sustain_log::{ChangedRegion, Changes};
use sustain_proto::RegionName;
use sustain_store::{Push, PushError, RegionSource};
use sustain_vmdriver::SnapshotSink;

use super::healing::Healing;
use super::revert::Revert;
use crate::limits;

/// Passes each captured region to a push, until the flag cancels it.
pub(super) struct Ingest<'a> {
    push: &'a mut Push,
    cancelled: &'a AtomicBool,
    revert: Option<&'a Revert>,
    /// The changes that checkpoints have taken from the VM since the parent.
    unsaved: &'a Changes,
    /// The regions that no longer have the parent's contents.
    begun: BTreeSet<RegionName>,
    healing: Option<&'a Healing>,
}

impl<'a> Ingest<'a> {
    /// With `revert`, changes are relative to its old snapshot instead of the push's parent.
    pub(super) const fn new(
        push: &'a mut Push,
        cancelled: &'a AtomicBool,
        revert: Option<&'a Revert>,
        unsaved: &'a Changes,
        healing: Option<&'a Healing>,
    ) -> Self {
        Self { push, cancelled, revert, unsaved, begun: BTreeSet::new(), healing }
    }

    /// Stores what has not changed in a region, but is missing in the parent.
    fn mend(&mut self, name: &RegionName, source: &dyn RegionSource) -> Result<(), PushError> {
        let gaps = self.push.gaps(name);
        if !gaps.is_empty() {
            self.push.ingest_changes(name, source, &gaps)?;
        }
        self.healing.map_or(Ok(()), |healing| healing.apply(self.push, name, source))
    }
}

/// Gives a region of a push the changes of checkpoints.
pub(crate) fn ingest_unsaved(
    push: &mut Push,
    name: &RegionName,
    region: &ChangedRegion,
) -> Result<(), PushError> {
    if region.is_resized() {
        push.ingest(name, region)
    } else {
        push.ingest_changes(name, region, &region.ranges())
    }
}

/// A source whose reads fail once the flag is set, because all of a large region may take hours.
struct Cancellable<'a>(&'a dyn RegionSource, &'a AtomicBool);

impl RegionSource for Cancellable<'_> {
    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if self.1.load(Ordering::Acquire) {
            return Err(io::Error::other("the VM is stopping"));
        }
        self.0.read_at(offset, buffer)
    }

    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        self.0.data_ranges()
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
            let cancellable = Cancellable(source, self.cancelled);
            let is_large = source.bytes() > limits::INGEST_UNCANCELLED_BYTES_MAX;
            return Ok(self.push.ingest(name, if is_large { &cancellable } else { source })?);
        };
        if let Some(revert) = self.revert {
            revert.apply(self.push, name, &mut self.begun)?;
        }
        if let Some(region) = self.unsaved.regions.get(name).filter(|_| self.begun.insert(name.clone())) {
            ingest_unsaved(self.push, name, region)?;
        }
        self.push.ingest_changes(name, source, ranges)?;
        Ok(self.mend(name, source)?)
    }

    fn grown_region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: &[Range<u64>],
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        // It has grown from the old snapshot's region or from a checkpoint's, not from the parent's.
        let has_unsaved = self.unsaved.regions.get(name).is_some_and(|region| !region.ranges().is_empty());
        if self.revert.is_some() || has_unsaved {
            return self.region(name, source, None);
        }
        self.push.ingest_grown(name, source, changed)?;
        Ok(self.mend(name, source)?)
    }

    fn continues_disk(&self) -> bool {
        self.push.continues()
    }

    fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire)
    }
}
