//! How a node's keeper stands.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sustain_proto::{Held, NodeId, ServiceName, SnapshotId, Term};

use super::event_loop::Owner;
use crate::replication::logic::{Catalog, Entry, Generations, KeptSnapshot};

/// What a node holds of what the cluster stores, and what it has yet to get.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationStatus {
    /// The fragment of every pack that it holds; none before it has chosen.
    pub index: Option<u8>,
    /// The one that it is about to hold instead.
    pub moving: Option<u8>,
    /// Fragments that rebuild a pack (k), as packs are cut now; with 1 everybody holds whole packs.
    pub needed: usize,
    /// Different fragments that it and its neighbours hold beyond those needed and those that may be lost, or copies
    /// where there are no fragments; below zero they are short.
    pub margin: i64,
    /// Bytes of whole packs that it keeps.
    pub pack_bytes: u64,
    /// Bytes of fragments that it keeps.
    pub fragment_bytes: u64,
    /// Parts that it is to hold and has not synced, without those that nobody gives.
    pub missing_parts: usize,
    /// Parts of each service that it is to hold, and of which nobody has given anything for long: whoever had them is
    /// lost, or has lost them. They are asked for again now and then.
    #[serde(default)]
    pub given_by_nobody: BTreeMap<ServiceName, usize>,
    /// Bytes that it is to hold, and leaves out because of its limit on storage.
    pub short_bytes: u64,
    /// What keeps it from writing that to its disk now, such as a full one.
    pub trouble: Option<String>,
    /// The snapshots of the lines whose server it is, in the order in which they were added; then those that it took,
    /// and that another server has made safe.
    pub snapshots: Vec<SnapshotLevel>,
    /// The newest snapshot of each service that the cluster keeps, whoever is its server.
    #[serde(default)]
    pub newest: Vec<NewestKept>,
}

/// The newest snapshot of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewestKept {
    /// How safe it is; of a line of another server, as far as that has said so: then it survives so many losses at
    /// least.
    #[serde(flatten)]
    pub level: SnapshotLevel,
    /// The node that took it.
    pub node: NodeId,
    /// Whether this node is the server, which counts who has it.
    pub is_counted: bool,
}

/// How safe a snapshot is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotLevel {
    /// The service.
    pub service: ServiceName,
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The reign in which it was taken. With the number it names the state also after a rebase, which changes the id.
    #[serde(default)]
    pub term: Option<Term>,
    /// Its number.
    pub seq: u64,
    /// Losses of nodes that it survives, besides this one's; none if no other nodes can restore it.
    pub survives: Option<u32>,
}

/// What the server of a line has kept by all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BranchView {
    /// The line.
    pub term: Term,
    /// Its server.
    pub server: NodeId,
    /// The snapshots, in the order in which they were added.
    pub snapshots: Vec<(SnapshotId, Held)>,
    /// Those of them that other nodes have, too, as the server has said.
    pub spread: BTreeSet<SnapshotId>,
    /// Those of them that a rebase has replaced: they are kept until what replaced them is durable.
    pub replaced: BTreeSet<SnapshotId>,
    /// Heads of other lines that were merged into this one, or released.
    pub merged: BTreeSet<Held>,
}

impl BranchView {
    pub(super) fn of(catalog: &Catalog, spread_to: u64) -> Self {
        let held = |entry: &Entry| (entry.id, Held { term: entry.term, seq: entry.seq });
        let generations = Generations::of(&catalog.entries);
        let is_spread = |entry: &&Entry| entry.added <= spread_to;
        let is_replaced = |entry: &&Entry| generations.did_away_with(entry, &catalog.entries);
        Self {
            term: catalog.version.term,
            server: catalog.server,
            snapshots: catalog.entries.iter().map(held).collect(),
            spread: catalog.entries.iter().filter(is_spread).map(|entry| entry.id).collect(),
            replaced: catalog.entries.iter().filter(is_replaced).map(|entry| entry.id).collect(),
            merged: catalog.merged.clone(),
        }
    }
}

fn level_of(service: ServiceName, kept: KeptSnapshot, survives: Option<u32>) -> SnapshotLevel {
    let Held { term, seq } = kept.held;
    SnapshotLevel { service, snapshot: kept.id, term: Some(term), seq, survives }
}

impl Owner {
    pub(super) fn status(&mut self) -> ReplicationStatus {
        let (claim, stock) = (self.keeper.claim(), self.keeper.stock());
        let own = self.lines.keys().filter_map(|line| self.keeper.catalog_of_line(line));
        let mut snapshots = Vec::new();
        for catalog in own {
            snapshots.extend(catalog.entries.iter().map(|entry| SnapshotLevel {
                service: catalog.service.clone(),
                snapshot: entry.id,
                term: Some(entry.term),
                seq: entry.seq,
                survives: self.levels.get(&entry.id).copied().flatten(),
            }));
        }
        let own: BTreeSet<SnapshotId> = snapshots.iter().map(|level| level.snapshot).collect();
        for (service, kept) in self.keeper.handed_on() {
            // What was counted before others went on with it still holds: they list it.
            let survives = self.levels.get(&kept.id).copied().flatten().max(kept.survives);
            if survives.is_some() && !own.contains(&kept.id) {
                snapshots.push(level_of(service.clone(), kept, survives));
            }
        }
        let newest = self.keeper.newest().into_iter().map(|(service, kept)| {
            let counted = self.levels.get(&kept.id).copied();
            let level = level_of(service, kept, counted.flatten().max(kept.survives));
            NewestKept { level, node: kept.held.term.node, is_counted: counted.is_some() }
        });
        let newest = newest.collect();
        ReplicationStatus {
            index: claim.index,
            moving: claim.moving,
            needed: self.keeper.code(1).needed,
            margin: self.keeper.margin(),
            pack_bytes: stock.pack_bytes,
            fragment_bytes: stock.fragment_bytes,
            missing_parts: stock.missing_parts,
            given_by_nobody: stock.given_by_nobody,
            short_bytes: self.keeper.short_bytes(),
            trouble: self.replication.troubles.first(),
            snapshots,
            newest,
        }
    }
}
