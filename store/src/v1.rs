//! What distinguishes store format 1 from later formats. Other modules ask for a capability instead of naming it.
//!
//! The code that reads and writes a format 1 base is in `read::v1` and `write::v1`.

use sustain_proto::StoreFormat;

/// The format to assume where none is recorded. Formats only rise, so any later evidence overrides it.
pub const ASSUMED_FORMAT: StoreFormat = StoreFormat::V1;

/// What a store, or one of its generations, can do in its format.
pub trait Capabilities: Copy {
    /// The number by which files and users know the format.
    fn number(self) -> u16;

    /// Whether an upgrade would change the format.
    fn is_upgradable(self) -> bool {
        self.number() < 2
    }

    /// Whether a base's index and pack list are trees, whose unchanged nodes later bases share.
    fn has_trees(self) -> bool {
        self.number() >= 2
    }

    /// Whether the journal records the pages of pack lists, instead of a row for every pack.
    fn journals_pages(self) -> bool {
        self.number() >= 2
    }

    /// Whether a store has a key note even if it generates its own keys.
    fn always_has_key_note(self) -> bool {
        self.number() >= 2
    }

    /// Whether a snapshot can be continued while packs of its base are still on other nodes.
    fn allows_remote_base(self) -> bool {
        self.number() >= 2
    }
}

impl Capabilities for StoreFormat {
    fn number(self) -> u16 {
        if self == Self::V1 { 1 } else { 2 }
    }
}

/// The formats that this build reads.
pub(crate) const READABLE_FORMATS: [StoreFormat; 2] = [StoreFormat::V1, StoreFormat::V2];
