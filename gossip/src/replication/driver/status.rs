//! The replication status of a node.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sustain_proto::{Held, NodeId, ServiceName, SnapshotId, Term};

use super::event_loop::EventLoop;
use crate::replication::logic::{Catalog, Entry, Generations, KeptSnapshot};

/// The replicated data that a node holds, and the data that it still needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationStatus {
    /// The index of the fragment that the node holds of every pack. `None` until it has chosen one.
    pub index: Option<u8>,
    /// The index to which the node is moving.
    pub moving: Option<u8>,
    /// The number of fragments needed to rebuild a new pack (k). With 1, every node holds complete packs.
    pub needed: usize,
    /// The spare distinct fragments in the node's neighbourhood, beyond those needed and those that may be lost.
    /// Counts copies if packs are not encoded. A negative value is a shortfall.
    pub margin: i64,
    /// Stored bytes of complete packs.
    pub pack_bytes: u64,
    /// Stored bytes of fragments.
    pub fragment_bytes: u64,
    /// Parts that the node should hold but has not synced, excluding unavailable ones.
    pub missing_parts: usize,
    /// The number of unavailable parts per service. No node has supplied any of them for a long time, because their
    /// holders are gone or have lost them. They are requested again periodically.
    #[serde(default)]
    pub given_by_nobody: BTreeMap<ServiceName, usize>,
    /// Bytes that the node should hold but omits because of its storage limit.
    pub short_bytes: u64,
    /// The current disk error, such as a full disk.
    pub trouble: Option<String>,
    /// The snapshots of this primary's branches in order of addition, followed by snapshots that this node took and
    /// another primary has made durable.
    pub snapshots: Vec<SnapshotLevel>,
    /// The newest replicated snapshot of each service, whichever node is its primary.
    #[serde(default)]
    pub newest: Vec<NewestKept>,
}

/// The newest snapshot of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewestKept {
    /// The snapshot's durability. For another primary's branch, this is a lower bound from that primary's last
    /// announcement.
    #[serde(flatten)]
    pub level: SnapshotLevel,
    /// The node that took the snapshot.
    pub node: NodeId,
    /// Whether this node is the primary, and therefore counts the acknowledgements itself.
    pub is_counted: bool,
}

/// The durability of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotLevel {
    /// The service.
    pub service: ServiceName,
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The term in which the snapshot was taken. With `seq`, it identifies the state even after a rebase changes the
    /// id.
    #[serde(default)]
    pub term: Option<Term>,
    /// The sequence number.
    pub seq: u64,
    /// The number of node losses, in addition to this node, that the snapshot survives. `None` if other nodes cannot
    /// restore it.
    pub survives: Option<u32>,
}

/// The snapshots that the primary of a branch has published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BranchView {
    /// The term that identifies the branch.
    pub term: Term,
    /// The primary.
    pub server: NodeId,
    /// The snapshots, in order of addition.
    pub snapshots: Vec<(SnapshotId, Held)>,
    /// The snapshots that, according to the primary, other nodes also have.
    pub spread: BTreeSet<SnapshotId>,
    /// The snapshots that a rebase has replaced. They are kept until their replacements are durable.
    pub replaced: BTreeSet<SnapshotId>,
    /// Heads of other branches that were merged into this one or released.
    pub merged: BTreeSet<Held>,
}

impl BranchView {
    pub(super) fn of(catalog: &Catalog, spread_to: u64) -> Self {
        let held = |entry: &Entry| (entry.id, entry.held());
        let generations = Generations::of(&catalog.entries);
        let is_spread = |entry: &&Entry| entry.added <= spread_to;
        let is_replaced = |entry: &&Entry| generations.is_obsolete(entry, &catalog.entries);
        Self {
            term: catalog.version.term,
            server: catalog.server,
            snapshots: catalog.snapshots().map(held).collect(),
            spread: catalog.snapshots().filter(is_spread).map(|entry| entry.id).collect(),
            replaced: catalog.snapshots().filter(is_replaced).map(|entry| entry.id).collect(),
            merged: catalog.merged.clone(),
        }
    }
}

fn level_of(service: ServiceName, kept: KeptSnapshot, survives: Option<u32>) -> SnapshotLevel {
    let Held { term, seq } = kept.held;
    SnapshotLevel { service, snapshot: kept.id, term: Some(term), seq, survives }
}

impl EventLoop {
    pub(super) fn status(&mut self) -> ReplicationStatus {
        let (claim, stock) = (self.replicator.claim(), self.replicator.stock());
        let own = self.branches.keys().filter_map(|branch| self.replicator.catalog_of_line(branch));
        let mut snapshots = Vec::new();
        for catalog in own {
            snapshots.extend(catalog.snapshots().map(|entry| SnapshotLevel {
                service: catalog.service.clone(),
                snapshot: entry.id,
                term: Some(entry.term),
                seq: entry.seq,
                survives: self.levels.get(&entry.id).copied().flatten(),
            }));
        }
        let own: BTreeSet<SnapshotId> = snapshots.iter().map(|level| level.snapshot).collect();
        for (service, kept) in self.replicator.handed_on() {
            // The level from before the takeover still holds, because the new primary lists the snapshot.
            let survives = self.levels.get(&kept.id).copied().flatten().max(kept.survives);
            if survives.is_some() && !own.contains(&kept.id) {
                snapshots.push(level_of(service.clone(), kept, survives));
            }
        }
        let newest = self.replicator.newest().into_iter().map(|(service, kept)| {
            let counted = self.levels.get(&kept.id).copied();
            let level = level_of(service, kept, counted.flatten().max(kept.survives));
            NewestKept { level, node: kept.held.term.node, is_counted: counted.is_some() }
        });
        let newest = newest.collect();
        ReplicationStatus {
            index: claim.index,
            moving: claim.moving,
            needed: self.replicator.code(1).needed,
            margin: self.replicator.margin(),
            pack_bytes: stock.pack_bytes,
            fragment_bytes: stock.fragment_bytes,
            missing_parts: stock.missing_parts,
            given_by_nobody: stock.given_by_nobody,
            short_bytes: self.replicator.short_bytes(),
            trouble: self.replication.disk_errors.first(),
            snapshots,
            newest,
        }
    }
}
