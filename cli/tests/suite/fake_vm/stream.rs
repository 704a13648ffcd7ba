//! The fake disk's stream of writes.

use std::collections::BTreeSet;
use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use sustain_store::RegionSource;
use sustain_vmdriver::{FrozenRegion, WriteSource, Writes};

/// The writes that flushes have delivered and no cut has taken. There are none after a gap.
#[derive(Default)]
pub(super) struct Stream(pub(super) Mutex<Option<Writes>>);

impl Stream {
    /// Adds the present contents of these pages of a disk. A page of zeros becomes a zeroed range.
    pub(super) fn deliver(&self, disk: &[u8], pages: &BTreeSet<usize>, page_bytes: usize) {
        let Some(writes) = &mut *self.0.lock() else { return };
        for &page in pages {
            let bytes = &disk[page * page_bytes..][..page_bytes];
            let block = page as u64;
            if bytes.iter().all(|byte| *byte == 0) {
                writes.blocks.remove(&block);
                writes.zeroed.push(block..block + 1);
            } else {
                writes.blocks.insert(block, bytes.to_vec());
            }
        }
    }
}

impl WriteSource for Stream {
    fn take(&self) -> Option<Writes> {
        self.0.lock().as_mut().map(std::mem::take)
    }
}

/// A copy of the disk for a snapshot.
pub(super) struct Frozen<S> {
    pub(super) source: S,
    pub(super) changed: Vec<Range<u64>>,
    pub(super) is_stored: Arc<AtomicBool>,
}

impl<S: RegionSource + Send> FrozenRegion for Frozen<S> {
    fn source(&self) -> &dyn RegionSource {
        &self.source
    }

    fn changed(&self) -> &[Range<u64>] {
        &self.changed
    }

    fn check(&self) -> Result<(), Box<dyn Error + Send + Sync>> {
        Ok(())
    }

    fn stored(&self) {
        self.is_stored.store(true, Ordering::SeqCst);
    }
}
