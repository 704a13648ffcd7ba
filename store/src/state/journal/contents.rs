//! Logic: the contents of the journal, and changes to them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sustain_proto::{PackId, SnapshotId, StoreFormat};

use crate::format::frames::{self, Salt};
use crate::v1::Capabilities;

/// The state that the journal records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contents {
    /// Visible snapshots, each with its durable level.
    pub(crate) snapshots: BTreeMap<SnapshotId, Option<u32>>,
    /// Pack files that are present and have the expected size, except those that only open pages list.
    pub(crate) packs: BTreeMap<PackId, u64>,
    /// Received packs that no manifest lists yet, with their order of arrival.
    pub(crate) received: BTreeMap<PackId, u64>,
    /// Maps the former ids of rewritten snapshots to their new ids.
    pub(crate) aliases: BTreeMap<SnapshotId, SnapshotId>,
    /// Dropped snapshots whose files may still exist.
    pub(crate) gone: BTreeMap<SnapshotId, ()>,
    /// Snapshots that a rebase or an import is about to create, each with the snapshots it replaces.
    pub(crate) intents: BTreeMap<SnapshotId, Vec<SnapshotId>>,
    /// Empty in format 1, whose frames end before it.
    #[serde(skip)]
    pub(crate) paging: Paging,
}

/// The record of the packs that pages list. It holds only exceptions, so it does not grow with the pack lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Paging {
    /// The open pages, with their sizes. A pack that an open page lists is present unless it is in `absent`.
    pub(crate) open: BTreeMap<PackId, u64>,
    /// The entries of [`Contents::packs`] that an open page lists too.
    pub(crate) shared: BTreeMap<PackId, ()>,
    /// Each absent pack with every open page that lists it, and the size that the page gives.
    pub(crate) absent: BTreeMap<(PackId, PackId), u64>,
    /// Pairs of open pages, in both orders. All pages that list one pack are connected by pairs among them.
    pub(crate) links: BTreeMap<(PackId, PackId), ()>,
    /// The bases whose absent packs have yet to arrive, and are therefore not damage.
    pub(crate) remote: BTreeMap<SnapshotId, ()>,
}

impl Paging {
    pub(crate) fn change(&mut self, remove: &Self, add: &Self) {
        update(&mut self.open, &remove.open, &add.open);
        update(&mut self.shared, &remove.shared, &add.shared);
        update(&mut self.absent, &remove.absent, &add.absent);
        update(&mut self.links, &remove.links, &add.links);
        update(&mut self.remote, &remove.remote, &add.remote);
    }

    /// The entries that `other` lacks or has with another value.
    pub(crate) fn beyond(&self, other: &Self) -> Self {
        Self {
            open: beyond(&self.open, &other.open),
            shared: beyond(&self.shared, &other.shared),
            absent: beyond(&self.absent, &other.absent),
            links: beyond(&self.links, &other.links),
            remote: beyond(&self.remote, &other.remote),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The entries of a map of pairs that have this first half, by their second half.
pub(crate) fn paired<V>(
    pairs: &BTreeMap<(PackId, PackId), V>,
    first: PackId,
) -> impl Iterator<Item = (PackId, &V)> {
    let [least, greatest] = [0, u8::MAX].map(|byte| (first, PackId::from_bytes([byte; 32])));
    pairs.range(least..=greatest).map(|((_, second), value)| (*second, value))
}

/// The entries of a map that `other` lacks or has with another value.
pub(crate) fn beyond<K: Ord + Copy, V: PartialEq + Copy>(
    map: &BTreeMap<K, V>,
    other: &BTreeMap<K, V>,
) -> BTreeMap<K, V> {
    let differing = map.iter().filter(|(key, value)| other.get(key) != Some(value));
    differing.map(|(key, value)| (*key, *value)).collect()
}

/// Removes and then adds entries.
pub(crate) fn update<K: Ord + Copy, V: Copy>(
    map: &mut BTreeMap<K, V>,
    remove: &BTreeMap<K, V>,
    add: &BTreeMap<K, V>,
) {
    without(map, remove);
    map.extend(add);
}

/// The changes of one commit. Removals are applied before additions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Changes {
    pub(crate) remove: Contents,
    pub(crate) add: Contents,
}

impl Contents {
    pub(crate) fn change(&mut self, Changes { remove, add }: &Changes) {
        without(&mut self.snapshots, &remove.snapshots);
        without(&mut self.packs, &remove.packs);
        without(&mut self.received, &remove.received);
        without(&mut self.aliases, &remove.aliases);
        without(&mut self.gone, &remove.gone);
        without(&mut self.intents, &remove.intents);
        self.snapshots.extend(&add.snapshots);
        self.packs.extend(&add.packs);
        self.received.extend(&add.received);
        self.aliases.extend(&add.aliases);
        self.gone.extend(&add.gone);
        self.intents.extend(add.intents.clone());
        self.paging.change(&remove.paging, &add.paging);
    }
}

/// Removes the keys of one map from another.
pub(crate) fn without<K: Ord, V, W>(map: &mut BTreeMap<K, V>, keys: &BTreeMap<K, W>) {
    for key in keys.keys() {
        map.remove(key);
    }
}

impl Changes {
    /// Encodes the frame for the offset `place`. Returns `None` if it is too large.
    pub(crate) fn frame(&self, (format, salt): (StoreFormat, Salt), place: u64) -> Option<Vec<u8>> {
        if format.journals_pages() {
            frames::frame(salt, place, &(self, &self.remove.paging, &self.add.paging))
        } else {
            frames::frame(salt, place, self)
        }
    }

    /// Decodes the frame at the offset `place`, and returns it with its size.
    pub(crate) fn read(
        (format, salt): (StoreFormat, Salt),
        place: u64,
        bytes: &[u8],
    ) -> Option<(Self, usize)> {
        if !format.journals_pages() {
            return frames::read_frame(salt, place, bytes);
        }
        let ((mut changes, remove, add), length): ((Self, _, _), _) = frames::read_frame(salt, place, bytes)?;
        (changes.remove.paging, changes.add.paging) = (remove, add);
        Some((changes, length))
    }

    /// Whether a valid frame follows anywhere after an offset that has none.
    pub(crate) fn follows((format, salt): (StoreFormat, Salt), place: u64, bytes: &[u8]) -> bool {
        if format.journals_pages() {
            frames::follows::<(Self, Paging, Paging)>(salt, place, bytes)
        } else {
            frames::follows::<Self>(salt, place, bytes)
        }
    }

    /// Whether the changes allow files to be removed.
    pub(crate) fn frees_files(&self) -> bool {
        !(self.remove.snapshots.is_empty()
            && self.remove.packs.is_empty()
            && self.remove.paging.open.is_empty())
    }

    /// Whether nothing changes.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
