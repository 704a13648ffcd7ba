//! A disk's stream of writes, as a node sees it.

use std::collections::BTreeMap;
use std::error::Error;
use std::ops::Range;

use sustain_store::RegionSource;

/// The effect of consecutive writes to a disk, in blocks of 4 KiB. The zeroed ranges apply first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Writes {
    /// Ranges of block numbers, which may overlap.
    pub zeroed: Vec<Range<u64>>,
    /// The contents of whole blocks, by their numbers.
    pub blocks: BTreeMap<u64, Vec<u8>>,
}

/// The writes that follow a VM's last committed cut. Any thread may take them while the guest runs.
pub trait WriteSource: Send + Sync {
    /// Takes the writes since the last call, up to a position that a power cut could leave. They include all writes
    /// before a flush that has been reported. Returns `None` if only the VM's next cut can tell its changes.
    fn take(&self) -> Option<Writes>;
}

/// A disk as it was at a cut whose sink has taken its writes. It stays readable while the VM continues.
pub trait FrozenRegion: Send {
    /// The complete content.
    fn source(&self) -> &dyn RegionSource;

    /// The ranges that no sink has been given to read, and that no stored snapshot has.
    fn changed(&self) -> &[Range<u64>];

    /// Checks that the content that has been read was intact.
    ///
    /// # Errors
    /// If another program has changed the disk's image.
    fn check(&self) -> Result<(), Box<dyn Error + Send + Sync>>;

    /// Records that a snapshot has the changed ranges.
    fn stored(&self);
}
