//! The contents of a simulated service: items that clients add and delete, their snapshots, and merges. Each node's
//! store survives kills, replicates gradually, and prunes unneeded snapshots.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Forks, Held, SnapshotId, Stored, Term};

use super::cluster::{Cluster, Delivery, NODES};
use crate::tests::stores::{Position, Stores};
use crate::*;

/// Interval between a node's replication rounds.
const REPLICATE_MS: u64 = 300;

/// The contents of a service.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Content {
    /// The time at which each item entered this state.
    pub(crate) items: BTreeMap<u64, u64>,
    /// The items that arrived through merges.
    merged: BTreeSet<u64>,
    /// The items deleted in this state's history.
    deleted: BTreeSet<u64>,
}

#[derive(Debug, Default)]
struct Vm {
    content: Content,
    /// Its last snapshot.
    parent: Option<SnapshotId>,
    /// The head merged into it since its last snapshot.
    merged: Option<SnapshotId>,
    /// Its last snapshot, if it is paused after it.
    last: Option<Held>,
}

/// A snapshot's data, identical on every node that has it.
#[derive(Debug)]
struct Taken {
    content: Content,
    parent: SnapshotId,
    /// Its second parent.
    merged: Option<SnapshotId>,
    time_ms: u64,
    is_durable: bool,
}

/// A node's merge state. `merges` is lost when its process exits.
#[derive(Debug, Default)]
struct Merger {
    merged: BTreeSet<Held>,
    forks: Forks,
    merges: Option<(Term, Merges)>,
}

#[derive(Default)]
pub(crate) struct World {
    /// Real stores, if the simulation uses them.
    pub(crate) stores: Option<Stores>,
    /// Every item that was ever in a snapshot.
    pub(crate) ever: BTreeSet<u64>,
    vms: BTreeMap<usize, Vm>,
    /// The contents that each node has loaded to start a VM. They stay valid if the snapshot is pruned before it
    /// runs.
    prepared: BTreeMap<usize, Content>,
    taken: BTreeMap<SnapshotId, Taken>,
    mergers: [Merger; NODES],
    last_item: u64,
    /// Every item that clients have deleted on any branch.
    pub(crate) deleted: BTreeSet<u64>,
    /// Deleted items that a merge resurrected.
    pub(crate) returned: BTreeSet<u64>,
    /// The number of durable merges.
    pub(crate) merges: usize,
}

impl World {
    /// A world with a real store on each node.
    pub(crate) fn storing() -> Self {
        Self { stores: Some(Stores::new()), ..Self::default() }
    }

    /// Kills a node's process, discarding its volatile state.
    pub(crate) fn kill(&mut self, node: usize) {
        self.vms.remove(&node);
        self.stores.iter_mut().for_each(|stores| stores.close(node));
        self.mergers[node].merges = None;
    }

    /// Loads a snapshot to start a VM. Returns false if it no longer exists.
    pub(crate) fn prepare(&mut self, node: usize, snapshot: SnapshotId) -> bool {
        let content = self.content_of(node, snapshot);
        content.map(|content| self.prepared.insert(node, content)).is_some()
    }

    pub(crate) fn begin(&mut self, node: usize, parent: Option<SnapshotId>) {
        let content = parent.map(|_| self.prepared.remove(&node).unwrap()).unwrap_or_default();
        self.vms.insert(node, Vm { content, parent, ..Vm::default() });
    }

    /// The contents of a snapshot as the node reads them, or `None` if it no longer exists.
    fn content_of(&self, node: usize, id: SnapshotId) -> Option<Content> {
        match &self.stores {
            Some(stores) => stores.content(node, id),
            None => Some(self.taken[&id].content.clone()),
        }
    }

    pub(crate) fn end(&mut self, node: usize) {
        self.vms.remove(&node);
    }

    pub(crate) fn is_paused(&self, node: usize) -> bool {
        self.vms.get(&node).is_some_and(|vm| vm.last.is_some())
    }

    /// Adds an item, possibly deletes one, and takes a snapshot. Its ID is `id` unless a real store assigns another.
    pub(crate) fn snapshot(
        &mut self,
        node: usize,
        (id, position): (SnapshotId, Position),
        now_ms: u64,
        random: &mut StdRng,
    ) -> SnapshotId {
        let Some(vm) = self.vms.get_mut(&node) else { return id };
        self.last_item += 1;
        vm.content.items.insert(self.last_item, now_ms);
        if random.random_bool(0.2) {
            let item = vm.content.items.keys().copied().choose(random).unwrap_or_default();
            vm.content.items.remove(&item);
            vm.content.deleted.insert(item);
            self.deleted.insert(item);
        }
        self.ever.extend(vm.content.items.keys());
        if let Some(stores) = &mut self.stores {
            let parents = vm.parent.into_iter().chain(vm.merged.take()).collect();
            let id = stores.push(node, &vm.content, position, parents, now_ms);
            vm.parent = Some(id);
            return id;
        }
        let taken = Taken {
            content: vm.content.clone(),
            parent: vm.parent.replace(id).unwrap_or(id),
            merged: vm.merged.take(),
            time_ms: now_ms,
            is_durable: false,
        };
        self.taken.insert(id, taken);
        id
    }

    /// Rebases on a primary, if that is due.
    pub(crate) fn rebase(&mut self, node: usize, term: Term) {
        let (Some(stores), Some(vm)) = (&mut self.stores, self.vms.get_mut(&node)) else { return };
        let renamed = stores.rebase(node, term);
        vm.parent = vm
            .parent
            .map(|old| renamed.iter().find(|(before, _)| *before == old).map_or(old, |(_, now)| *now));
    }

    /// The metadata of these snapshots in a node's store.
    fn stored(&self, node: usize, store: &[SnapshotSummary]) -> Vec<Stored> {
        if let Some(stores) = &self.stores {
            return stores.list(node);
        }
        let of = |summary: &SnapshotSummary| {
            let taken = &self.taken[&summary.id];
            // The first parent is in the lineage, too.
            let parents = taken.merged.into_iter().flat_map(|merged| [taken.parent, merged]).collect();
            Stored { summary: *summary, time_ms: taken.time_ms, parents }
        };
        store.iter().map(of).collect()
    }

    pub(crate) fn content(&self, node: usize) -> &Content {
        &self.vms[&node].content
    }
}

impl Cluster {
    /// Takes the last snapshot of a replaced primary, and pauses its VM.
    pub(crate) fn pause_for_merge(&mut self, node: usize) {
        let Some((term, ..)) = self.nodes[node].vm else { return };
        self.take_snapshot(node, term);
        if self.world.is_none() {
            self.send(node, 500, Delivery::Input(Input::Kept { term }));
        }
        let seq = self.nodes[node].vm.map_or(0, |(_, _, seq)| seq);
        let Some(vm) = self.world.as_mut().and_then(|world| world.vms.get_mut(&node)) else { return };
        vm.last = Some(Held { term, seq });
    }

    /// Records that a snapshot is durable.
    pub(crate) fn is_durable(&mut self, node: usize, summary: &SnapshotSummary) {
        let Some(world) = &mut self.world else { return };
        if let Some(taken) = world.taken.get_mut(&summary.id) {
            taken.is_durable = true;
        }
        if let Some(stores) = &mut world.stores {
            stores.is_durable(node, Held { term: summary.term, seq: summary.seq });
        }
        let merger = &mut world.mergers[node];
        let Some((_, merges)) = merger.merges.as_mut().filter(|(term, _)| *term == summary.term) else {
            return;
        };
        if let Some(head) = merges.durable(summary.seq) {
            merger.merged.insert(head.held);
            world.merges += 1;
        }
    }

    /// One replication round: the node copies what it lacks from a peer, prunes unneeded snapshots, and continues
    /// merging.
    pub(crate) fn replicate(&mut self, node: usize) {
        self.send(node, REPLICATE_MS, Delivery::Replicate);
        self.learn_forks(node);
        let others: Vec<usize> =
            (0..NODES).filter(|other| *other != node && self.reaches(node, *other)).collect();
        let Some(other) = others.into_iter().choose(&mut self.random) else { return };
        let theirs = self.nodes[other].store.clone();
        let Some(world) = &mut self.world else { return };
        let (merged, forks) = (world.mergers[other].merged.clone(), world.mergers[other].forks.clone());
        world.mergers[node].merged.extend(merged);
        world.mergers[node].forks.join(&forks);
        if world.stores.is_some() {
            return self.fetch(node, other);
        }
        let mut store = self.nodes[node].store.clone();
        let new = theirs.into_iter().filter(|summary| !store.contains(summary)).collect::<Vec<_>>();
        store.extend(new);
        let stored = world.stored(node, &store);
        let mut lineage = self.nodes[node].machine.as_ref().unwrap().lineage().clone();
        store.iter().for_each(|summary| lineage.learn_term(summary.term, summary.origin));
        let merger = &mut world.mergers[node];
        merger.forks.learn(&stored, &lineage);
        let lineage = merger.forks.lineage(&lineage);
        let durable: Vec<SnapshotSummary> =
            store.iter().filter(|summary| world.taken[&summary.id].is_durable).copied().collect();
        let is_needed = |one: &SnapshotSummary| {
            let is_merged =
                merger.merged.iter().any(|held| lineage.contains(&held.term, held.seq, &one.term, one.seq));
            let is_replaced = durable.iter().any(|newer| {
                newer.id != one.id && lineage.contains(&newer.term, newer.seq, &one.term, one.seq)
            });
            !is_merged && !is_replaced
        };
        store.retain(is_needed);
        store.sort_by_key(|summary| (summary.term, summary.seq));
        self.nodes[node].store.clone_from(&store);
        self.input(node, Input::Known(store));
        self.continue_merging(node);
    }

    /// Records the forks that the node's own store shows, because a rebase may remove them before any peer is
    /// reachable.
    fn learn_forks(&mut self, node: usize) {
        let lineage = self.machine(node).lineage().clone();
        let Some(world) = &mut self.world else { return };
        let stored = world.stored(node, &self.nodes[node].store);
        world.mergers[node].forks.learn(&stored, &lineage);
    }

    /// A replication round with real stores. Merged snapshots are not fetched; the rest is pruned with its
    /// generation.
    fn fetch(&mut self, node: usize, other: usize) {
        let mut lineage = self.machine(node).lineage().clone();
        let Some(World { stores: Some(stores), mergers, .. }) = &mut self.world else { return };
        let all: Vec<Stored> = stores.list(node).into_iter().chain(stores.list(other)).collect();
        all.iter().for_each(|one| lineage.learn_term(one.summary.term, one.summary.origin));
        let merger = &mut mergers[node];
        merger.forks.learn(&all, &lineage);
        let lineage = merger.forks.lineage(&lineage);
        let is_merged = |one: &Stored| {
            let (term, seq) = (one.summary.term, one.summary.seq);
            merger.merged.iter().any(|held| lineage.contains(&held.term, held.seq, &term, seq))
        };
        stores.fetch(node, other, |one| !is_merged(one));
        self.relist(node);
        self.continue_merging(node);
    }

    /// Reports the current contents of a node's real store to its machine.
    pub(crate) fn relist(&mut self, node: usize) {
        let Some(World { stores: Some(stores), .. }) = &self.world else { return };
        let known: Vec<SnapshotSummary> = stores.list(node).into_iter().map(|one| one.summary).collect();
        self.nodes[node].store.clone_from(&known);
        self.input(node, Input::Known(known));
    }

    fn continue_merging(&mut self, node: usize) {
        let (now_ms, machine) = (self.now_ms, self.nodes[node].machine.as_ref().unwrap());
        let lineage = machine.lineage().clone();
        let (role, term) = (machine.role(), machine.state().reign().map(|leadership| leadership.term));
        let Some(world) = &mut self.world else { return };
        let stored = world.stored(node, &self.nodes[node].store);
        let merger = &mut world.mergers[node];
        let lineage = merger.forks.lineage(&lineage);
        if role == Role::Merging {
            let last = world.vms.get(&node).and_then(|vm| vm.last);
            // Another branch has merged it or descends from it.
            let others = stored.iter().map(Stored::held);
            let others = others.filter(|held| last.is_some_and(|last| last.term != held.term));
            let others: Vec<Held> = merger.merged.iter().copied().chain(others).collect();
            let is_listed = |last: &Held| {
                others.iter().any(|held| lineage.contains(&held.term, held.seq, &last.term, last.seq))
            };
            if let Some(last) = last.filter(is_listed) {
                self.input(node, Input::Kept { term: last.term });
            }
            return;
        }
        let Some(term) = term.filter(|_| role == Role::Server) else { return };
        if merger.merges.as_ref().is_none_or(|(of, _)| *of != term) {
            merger.merges = Some((term, Merges::default()));
        }
        let heads = heads(&stored, &merger.merged, &lineage);
        let Some((_, merges)) = &mut merger.merges else { return };
        let own = Held { term, seq: u64::MAX };
        merges.note_unsure(merger.forks.is_unsure(&lineage, own));
        if let Some(head) = merges.next(now_ms, term, &lineage, &heads) {
            let since_ms = merger.forks.since_ms(&lineage, own, head.held).unwrap_or(0);
            let after_ms = self.random.random_range(100..2_000);
            self.send(node, after_ms, Delivery::Joined { term, head, since_ms });
        }
    }

    /// Completes the helper's merge of a head, or fails it.
    pub(crate) fn join(&mut self, node: usize, term: Term, head: Head, since_ms: u64) {
        let fails = self.random.random_bool(0.1);
        let is_primary = self.machine(node).role() == Role::Server;
        let (now_ms, Some(world)) = (self.now_ms, &mut self.world) else { return };
        let merger = &mut world.mergers[node];
        let Some((_, merges)) = merger.merges.as_mut().filter(|(of, _)| *of == term && is_primary) else {
            return;
        };
        if fails {
            return merges.failed(now_ms);
        }
        let Some(theirs) = world.content_of(node, head.snapshot) else {
            // A rebase changed its ID; the merge is retried under the new one.
            return world.mergers[node].merges.iter_mut().for_each(|(_, merges)| merges.failed(now_ms));
        };
        let merger = &mut world.mergers[node];
        let Some((_, merges)) = merger.merges.as_mut() else { return };
        let Some(vm) = world.vms.get_mut(&node) else { return };
        let exported = theirs.items.iter().filter(|(_, came_ms)| **came_ms > since_ms);
        for (item, _) in exported {
            // Two primaries may merge a third branch independently. The items that both gained that way have two
            // times.
            if vm.content.deleted.contains(item) && !theirs.merged.contains(item) {
                world.returned.insert(*item);
            }
            if !vm.content.items.contains_key(item) {
                vm.content.items.insert(*item, now_ms);
                vm.content.merged.insert(*item);
            }
        }
        vm.merged = Some(head.snapshot);
        let (_, _, seq) = self.nodes[node].vm.unwrap();
        merges.joined(head, seq + 1);
        head.note_merge(Held { term, seq: seq + 1 }, &mut merger.forks);
        self.take_snapshot(node, term);
    }
}
