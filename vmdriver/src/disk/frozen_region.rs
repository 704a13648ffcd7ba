//! Lends a frozen disk to the thread that writes a snapshot, while the VM's thread continues.

use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sustain_store::RegionSource;

use super::base_image::ImageChecker;
use super::storage::frozen::FrozenSource;
use crate::driver::FrozenRegion;

/// The disk's record of a frozen state that it has lent. While that is read, nothing below it may change: no later
/// layer is folded, and no part of the image is freed.
#[derive(Debug)]
pub(super) struct Loan {
    pub(super) layer: u64,
    is_stored: Arc<AtomicBool>,
}

impl Loan {
    pub(super) fn is_read(&self) -> bool {
        Arc::strong_count(&self.is_stored) > 1
    }

    pub(super) fn is_stored(&self) -> bool {
        self.is_stored.load(Ordering::SeqCst)
    }
}

struct Lent {
    source: FrozenSource,
    changed: Vec<Range<u64>>,
    image: Option<ImageChecker>,
    is_stored: Arc<AtomicBool>,
}

impl FrozenRegion for Lent {
    fn source(&self) -> &dyn RegionSource {
        &self.source
    }

    fn changed(&self) -> &[Range<u64>] {
        &self.changed
    }

    fn check(&self) -> Result<(), Box<dyn Error + Send + Sync>> {
        Ok(self.image.as_ref().map_or(Ok(()), ImageChecker::check)?)
    }

    fn stored(&self) {
        self.is_stored.store(true, Ordering::SeqCst);
    }
}

/// Lends the disk as of the freeze of this layer.
pub(super) fn lend(
    layer: u64,
    source: FrozenSource,
    changed: Vec<Range<u64>>,
    image: Option<ImageChecker>,
) -> (Loan, Box<dyn FrozenRegion>) {
    let is_stored = Arc::new(AtomicBool::new(false));
    (Loan { layer, is_stored: Arc::clone(&is_stored) }, Box::new(Lent { source, changed, image, is_stored }))
}
