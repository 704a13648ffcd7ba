//! Logic: chooses the snapshots that a catalog lists when a store has too many for it.
//!
//! The work per catalog grows with its size, and a catalog beyond the limits could not be published at all. Replicas
//! keep the snapshots that they have imported until the next rebase, whether or not those stay listed.

use super::catalog::Entry;
use super::codec::{catalog_bytes_max, entry_bytes};
use crate::limits;

/// The reason to list a snapshot, strongest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// The newest snapshot, the newest durable one, or a replica's target.
    Essential,
    /// A base, a snapshot that the store keeps through a rebase, or one that only peers have.
    Held,
    /// Any other delta that a user has pushed.
    Pushed,
    /// Any other delta of a running service. Such deltas are many, and each is soon replaced.
    Dense,
}

/// The room that is left in a catalog.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Room {
    /// The size at which a catalog with the entries so far is no longer published.
    bytes_max: usize,
    entries: usize,
    bytes: usize,
    /// The strongest need that did not fit.
    refused: Option<Need>,
}

impl Room {
    /// Whether all these entries fit, whatever their need.
    pub(crate) fn is_ample(entries: &[Entry]) -> bool {
        entries.len() <= limits::ENTRIES_DENSE_MAX
            && entries.iter().map(entry_bytes).sum::<usize>() <= limits::CATALOG_DENSE_BYTES_MAX
    }

    /// Whether all these entries fit as held ones.
    pub(crate) fn fits<'a>(mut self, entries: impl IntoIterator<Item = &'a Entry>) -> bool {
        entries.into_iter().all(|entry| self.take(Need::Held, entry))
    }

    /// Whether an entry with this need may still fit.
    pub(crate) fn is_open(&self, need: Need) -> bool {
        self.refused.is_none_or(|refused| need < refused)
    }

    /// Reserves room for an entry, if there is any. Offer entries in order of need, and newest first.
    pub(crate) fn take(&mut self, need: Need, entry: &Entry) -> bool {
        let published_max = self.bytes_max.max(catalog_bytes_max([entry]) / 2);
        let (entries_max, bytes_max) = match need {
            Need::Essential => (usize::MAX, usize::MAX),
            // The rest is for staged packs, and for snapshots whose replacements are not yet durable.
            Need::Held | Need::Pushed => (limits::ENTRIES_MAX / 8 * 7, published_max / 8 * 7),
            Need::Dense => (limits::ENTRIES_DENSE_MAX, limits::CATALOG_DENSE_BYTES_MAX),
        };
        let (entries, bytes) = (self.entries + 1, self.bytes + entry_bytes(entry));
        let fits = self.is_open(need) && entries <= entries_max && bytes <= bytes_max;
        if fits {
            (self.entries, self.bytes, self.bytes_max) = (entries, bytes, published_max);
        } else {
            self.refused = Some(self.refused.map_or(need, |refused| refused.min(need)));
        }
        fits
    }
}
