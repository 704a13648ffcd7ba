//! Logic: the contents of the journal, and changes to them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sustain_proto::{PackId, SnapshotId};

/// The state that the journal records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contents {
    /// Visible snapshots, each with its durable level.
    pub(crate) snapshots: BTreeMap<SnapshotId, Option<u32>>,
    /// Pack files that are present and have the expected size.
    pub(crate) packs: BTreeMap<PackId, u64>,
    /// Received packs that no manifest lists yet, with their order of arrival.
    pub(crate) received: BTreeMap<PackId, u64>,
    /// Maps the former ids of rewritten snapshots to their new ids.
    pub(crate) aliases: BTreeMap<SnapshotId, SnapshotId>,
    /// Dropped snapshots whose files may still exist.
    pub(crate) gone: BTreeMap<SnapshotId, ()>,
    /// Snapshots that a rebase or an import is about to create, each with the snapshots it replaces.
    pub(crate) intents: BTreeMap<SnapshotId, Vec<SnapshotId>>,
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
    }
}

/// Removes the keys of one map from another.
pub(crate) fn without<K: Ord, V, W>(map: &mut BTreeMap<K, V>, keys: &BTreeMap<K, W>) {
    for key in keys.keys() {
        map.remove(key);
    }
}

impl Changes {
    /// Whether the changes allow files to be removed.
    pub(crate) fn frees_files(&self) -> bool {
        !(self.remove.snapshots.is_empty() && self.remove.packs.is_empty())
    }

    /// Whether nothing changes.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
