//! Logic: the simulated primaries, which publish snapshots, restart, fail over, or diverge during a partition.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{Held, NodeId, ServiceName, SnapshotId, Term, TermOrigin};

use super::NodeNumber;
use super::check::Observation;
use super::disk::Disk;
use super::service::{Service, SnapshotParams};
use super::trace::Note;
use super::world::{Scheduled, World};
use crate::replication::logic::{Branch, Catalog, Entry, Event, Pack, Part, Replicator, Which};

/// The delay between seeing another branch and merging it.
const MERGE_MS: u64 = 8_000;

/// The state of one primary.
#[derive(Debug, Clone)]
pub(super) struct Leadership {
    pub(super) name: ServiceName,
    /// The losses that its snapshots must survive.
    pub(super) tolerance: usize,
    pub(super) primary: NodeNumber,
    counter: u64,
    origin: Option<TermOrigin>,
    pub(super) service: Service,
    /// The durability levels that the primary has reported.
    pub(super) levels: BTreeMap<SnapshotId, Option<usize>>,
    /// Heads of other branches that were merged into this one.
    pub(super) merged: BTreeSet<Held>,
    /// Its last published catalog, of any term.
    pub(super) last: Option<Catalog>,
    /// Whether the partition that isolated it has healed.
    pub(super) is_over: bool,
    /// Whether the primary has lost its disk, so that a standby must take over even if it restarts.
    pub(super) is_lost: bool,
    /// The time at which each other branch was first seen.
    seen_ms: BTreeMap<Term, u64>,
}

/// Selects one of the concurrent primaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    /// The primary with the greatest term.
    Main,
    /// The old primary, while it is partitioned and unaware of its successor.
    Rival,
    /// The primary of another service.
    Other(usize),
}

impl Leadership {
    pub(super) fn new(name: ServiceName, primary: NodeNumber, tolerance: usize, service: Service) -> Self {
        Self {
            name,
            tolerance,
            primary,
            counter: 1,
            origin: None,
            service,
            levels: BTreeMap::new(),
            merged: BTreeSet::new(),
            last: None,
            is_over: false,
            is_lost: false,
            seen_ms: BTreeMap::new(),
        }
    }

    pub(super) fn term(&self, node: NodeId) -> Term {
        Term { counter: self.counter, node, nonce: 0 }
    }

    /// Starts a new term from the newest snapshot.
    fn begin(&mut self) {
        self.counter += 1;
        let newest = self.service.entries().iter().max_by_key(|entry| (entry.term, entry.seq));
        self.origin = newest.map(|newest| TermOrigin { parent: newest.term, seq: newest.seq });
    }
}

impl World {
    pub(super) fn leadership_of(&self, side: Side) -> Option<&Leadership> {
        match side {
            Side::Main => Some(&self.main),
            Side::Rival => self.rival.as_ref(),
            Side::Other(number) => self.others.get(number),
        }
    }

    fn leadership_mut(&mut self, side: Side) -> Option<&mut Leadership> {
        match side {
            Side::Main => Some(&mut self.main),
            Side::Rival => self.rival.as_mut(),
            Side::Other(number) => self.others.get_mut(number),
        }
    }

    /// All possible primaries.
    pub(super) fn sides(&self) -> impl Iterator<Item = Side> + use<> {
        [Side::Main, Side::Rival].into_iter().chain((0..self.others.len()).map(Side::Other))
    }

    /// Whether a node is the primary of another service.
    pub(super) fn serves_other(&self, number: NodeNumber) -> bool {
        self.others.iter().any(|other| other.primary == number)
    }

    /// Resumes the other services of which a restarted node is the primary.
    pub(super) fn resume_other_services(&mut self, number: NodeNumber) {
        for other in 0..self.others.len() {
            if self.others[other].primary == number {
                self.others[other].begin();
                if !self.others[other].service.entries().is_empty() {
                    self.publish(Side::Other(other));
                }
            }
        }
    }

    pub(super) fn replicator_of(&self, number: NodeNumber) -> Option<&Replicator> {
        self.nodes.get(&number).and_then(|node| node.replicator.as_ref())
    }

    /// The catalog that a primary has published in its term.
    pub(super) fn published(&self, side: Side) -> Option<&Catalog> {
        let leadership = self.leadership_of(side)?;
        let term = leadership.term(self.id_of(leadership.primary)?);
        let branch = Branch { service: leadership.name.clone(), term };
        self.replicator_of(leadership.primary)?.catalog_of_line(&branch).map(|catalog| &**catalog)
    }

    pub(super) fn snapshot(&mut self) {
        let interval_ms = self.main.service.habits.snapshot_ms;
        self.after(interval_ms, Scheduled::Snapshot);
        for side in self.sides() {
            self.take_snapshot(side);
        }
    }

    fn take_snapshot(&mut self, side: Side) {
        let Some(primary) = self.leadership_of(side).map(|leadership| leadership.primary) else { return };
        let is_over =
            self.leadership_of(side).is_some_and(|leadership| leadership.is_over || leadership.is_lost);
        let is_stalled = self.nodes.get(&primary).is_some_and(|node| node.stalled_until_ms > self.now_ms);
        if is_over || is_stalled || !self.is_running(primary) {
            return;
        }
        let is_merging = side == Side::Main && self.merge();
        if !self.is_publishing {
            return if is_merging {
                self.publish(side)
            };
        }
        let (Some(node), Some(replicator)) = (self.id_of(primary), self.replicator_of(primary)) else {
            return;
        };
        let Some(tolerance) = self.leadership_of(side).map(|leadership| leadership.tolerance) else { return };
        let code = replicator.code(tolerance);
        // Not `leadership_mut`, because the random source must be borrowed as well.
        let leadership = match side {
            Side::Main => Some(&mut self.main),
            Side::Rival => self.rival.as_mut(),
            Side::Other(number) => self.others.get_mut(number),
        };
        let Some(leadership) = leadership else { return };
        let params = SnapshotParams { code, term: leadership.term(node), origin: leadership.origin };
        let levels = &leadership.levels;
        let is_durable = |entry: &Entry| levels.get(&entry.id).copied().flatten() >= Some(tolerance);
        leadership.service.snapshot(&mut self.random, params, is_durable);
        self.publish(side);
    }

    /// Merges the branches that have been known for [`MERGE_MS`]. Returns whether anything was merged.
    fn merge(&mut self) -> bool {
        let (primary, now_ms) = (self.main.primary, self.now_ms);
        let Some(own) = self.id_of(primary).map(|node| self.main.term(node)) else { return false };
        let Some(replicator) = self.replicator_of(primary) else { return false };
        let others: Vec<(Term, Vec<Held>)> = replicator
            .catalogs(&self.service_name)
            .filter(|catalog| catalog.version.term != own)
            .map(|catalog| {
                let heads = catalog.entries.iter().map(|entry| Held { term: entry.term, seq: entry.seq });
                (catalog.version.term, heads.collect())
            })
            .collect();
        let before = self.main.merged.clone();
        for (term, heads) in others {
            if *self.main.seen_ms.entry(term).or_insert(now_ms) + MERGE_MS <= now_ms {
                self.main.merged.extend(heads);
            }
        }
        // Keep only the newest head of each term.
        let heads: BTreeMap<Term, u64> = self.main.merged.iter().map(|held| (held.term, held.seq)).collect();
        self.main.merged = heads.into_iter().map(|(term, seq)| Held { term, seq }).collect();
        self.main.merged != before
    }

    fn publish(&mut self, side: Side) {
        let Some(leadership) = self.leadership_of(side) else { return };
        let (primary, merged) = (leadership.primary, leadership.merged.clone());
        let entries = leadership.service.entries().iter().cloned().chain(leadership.service.staged_entry());
        let entries: Vec<Entry> = entries.collect();
        let (service, tolerance) = (leadership.name.clone(), leadership.tolerance);
        let Some(node) = self.id_of(primary) else { return };
        let (term, origin) = (leadership.term(node), leadership.origin);
        let Some(store) = self.leadership_mut(side).map(|leadership| &mut leadership.service) else { return };
        let (unwritten, lists) = (std::mem::take(&mut store.unwritten), store.lists.clone());
        self.lists.extend(lists);
        for pack in entries.iter().flat_map(|entry| &entry.packs).chain(&unwritten) {
            let part = Part { pack: pack.id, which: Which::Whole };
            let is_new = |disk: &Disk| !disk.is_known(&part);
            if self.disks.get(primary).is_none_or(is_new) {
                self.disks.sync(primary, part, pack.bytes);
            }
        }
        let warm = self.warm.iter().filter(|node| **node != primary).filter_map(|node| self.id_of(*node));
        let event = Event::Retained {
            service,
            term,
            tolerance: u8::try_from(tolerance).unwrap_or(u8::MAX),
            warm: warm.collect(),
            terms: BTreeMap::from([(term, origin)]),
            merged,
            lacking: self.lacking(primary, &entries),
            entries,
        };
        self.deliver(primary, event);
        let Some(catalog) = self.published(side).cloned() else { return };
        let (number, ids) = (catalog.version.number, catalog.entries.iter().map(|entry| entry.id));
        let ids: BTreeSet<SnapshotId> = ids.collect();
        if let Some(leadership) = self.leadership_mut(side) {
            leadership.levels.retain(|id, _| ids.contains(id));
            leadership.last = Some(catalog);
        }
        self.note(primary, Note::Published(number));
        if side == Side::Main {
            self.check(&Observation::Published);
        }
    }

    /// Records the level that a primary reports for a snapshot.
    pub(super) fn on_level(&mut self, primary: NodeNumber, id: SnapshotId, level: Option<usize>) {
        for side in self.sides() {
            let is_same = |entry: &Entry| entry.id == id;
            let is_listed = self.published(side).is_some_and(|catalog| catalog.entries.iter().any(is_same));
            if let Some(leadership) =
                self.leadership_mut(side).filter(|leadership| leadership.primary == primary && is_listed)
            {
                leadership.levels.insert(id, level);
                self.check(&Observation::Level(side, id));
            }
        }
    }

    /// Starts a new term after a restart or a takeover.
    pub(super) fn start_term(&mut self) {
        self.main.is_lost = false;
        self.main.begin();
        self.main.seen_ms.clear();
        if !self.main.service.entries().is_empty() {
            self.publish(Side::Main);
        }
    }

    /// A warm standby that has every snapshot reported durable, and its complete snapshots.
    fn successor(&self, is_eligible: impl Fn(NodeNumber) -> bool) -> Option<(NodeNumber, Vec<Entry>)> {
        let promised = self.main.levels.iter().filter(|(_, level)| **level >= Some(self.scenario.tolerance));
        let is_staged = |id: &SnapshotId| {
            self.main
                .last
                .iter()
                .flat_map(|last| &last.entries)
                .any(|entry| entry.id == *id && entry.is_staged())
        };
        let promised: BTreeSet<SnapshotId> =
            promised.map(|(id, _)| *id).filter(|id| !is_staged(id)).collect();
        let eligible = self.warm.iter().filter(|node| self.is_running(**node) && is_eligible(**node));
        let best = eligible.filter_map(|number| {
            let catalog = self.replicator_of(*number)?.catalog(&self.service_name)?;
            let disk = self.disks.get(*number)?;
            // The packs in lists may stay on other nodes for the time being.
            let except = BTreeSet::from([*number, self.main.primary]);
            let is_elsewhere = |pack: &Pack| {
                self.disks
                    .holders(&pack.id)
                    .is_some_and(|holders| holders.losses(pack.needed(), &except) > self.scenario.tolerance)
            };
            let is_complete = |entry: &Entry| {
                catalog.needed_by(entry).values().all(|pack| disk.is_synced(&pack.whole()))
                    && self
                        .needed_by(catalog, entry)
                        .iter()
                        .all(|pack| disk.is_synced(&pack.whole()) || is_elsewhere(pack))
                    && entry.base.is_none_or(|base| catalog.entries.iter().any(|other| other.id == base))
            };
            let entries: Vec<_> = catalog.snapshots().filter(|entry| is_complete(entry)).cloned().collect();
            let has_all = promised.iter().all(|id| entries.iter().any(|entry| entry.id == *id));
            let newest = catalog.entries.iter().map(|entry| entry.added).max()?;
            (has_all && !entries.is_empty()).then_some((newest, *number, entries))
        });
        let best = best.max_by_key(|(newest, number, _)| (*newest, Reverse(*number)));
        best.map(|(_, number, entries)| (number, entries))
    }

    /// Runs some seconds after the primary crashed. Unless it is back, a warm standby takes over once it has all
    /// durable snapshots.
    pub(super) fn fail_over(&mut self, from_ms: u64) {
        if self.is_running(self.main.primary) && !self.main.is_lost {
            return;
        }
        let Some((number, entries)) = self.successor(|_| true) else {
            return self.after(1_000, Scheduled::Failover { from_ms });
        };
        let old = self.main.primary;
        self.main.primary = number;
        self.warm.retain(|node| *node != number);
        if self.nodes.contains_key(&old) {
            self.warm.push(old);
        }
        self.note_fault(number, "takes over as the primary");
        self.main.service.restore(entries);
        self.start_term();
    }

    /// Whether a standby can take over now.
    pub(super) fn can_fail_over(&self) -> bool {
        !self.main.is_lost && self.successor(|_| true).is_some()
    }

    /// The standby that would take over if the primary were partitioned now, if any.
    pub(super) fn successor_in_partition(&self) -> Option<NodeNumber> {
        let is_free = self.net.island.is_empty() && self.is_running(self.main.primary) && !self.main.is_lost;
        self.successor(|_| true).filter(|_| is_free).map(|(number, _)| number)
    }

    /// Stops the rival primary when the partition heals.
    pub(super) fn stop_rival(&mut self) {
        if let Some(rival) = &mut self.rival {
            rival.is_over = true;
        }
    }

    /// Runs some seconds after the primary was partitioned. If it still is, a warm standby takes over and both keep
    /// running.
    pub(super) fn take_over_in_partition(&mut self) {
        let primary = self.main.primary;
        let is_partitioned = self.net.island.contains(&primary) && !self.main.is_lost;
        let other_side = |number: NodeNumber| !self.net.island.contains(&number);
        let successor = if is_partitioned { self.successor(other_side) } else { None };
        let Some((number, entries)) = successor.filter(|_| self.is_running(primary)) else { return };
        self.rival = Some(self.main.clone());
        self.note_fault(number, "takes over from a partitioned primary");
        self.main.primary = number;
        self.main.levels.clear();
        self.warm.retain(|node| *node != number);
        self.warm.push(primary);
        self.main.service.restore(entries);
        self.start_term();
    }
}
