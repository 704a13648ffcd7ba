//! Logic: simulated disks that come back empty or rot, and what servers can't know of that yet.

use std::collections::BTreeSet;

use rand::Rng;
use rand::seq::IteratorRandom;
use sustain_proto::PackId;

use super::NodeNumber;
use super::check::Occasion;
use super::disk::Disk;
use super::trace::Note;
use super::world::{Coming, World};
use crate::replication::logic::{Entry, Event, Part, Report, Which};

/// How long others have to make up for what one node has lost before another one may lose something.
pub(super) const MENDED_MS: u64 = 45_000;
/// A damaged part is found by its node within so long.
const FOUND_MS: u64 = 15_000;

/// What a node has lost though it has said that it holds it.
#[derive(Debug, Clone)]
pub(super) struct Lack {
    node: NodeNumber,
    /// Of this pack; none: everything.
    pack: Option<PackId>,
    since_ms: u64,
    /// Whether the node knows.
    is_found: bool,
    /// Life and number of its first report after that.
    said: Option<(u64, u64)>,
    /// Who has had that report, or takes the node for dead.
    known_by: BTreeSet<NodeNumber>,
}

impl World {
    /// A node is installed anew: its name and key are back, and nothing else.
    pub(super) fn wipe(&mut self, number: NodeNumber) {
        self.crash(number);
        self.disks.destroy(number);
        self.lack(number, None, true);
        let is_unset = self.random.random_bool(0.5);
        if let Some(node) = self.nodes.get_mut(&number) {
            node.is_unset = is_unset;
        }
        if number == self.main.server {
            self.main.is_lost = true;
        }
        if let Some(rival) = self.rival.as_mut().filter(|rival| rival.server == number) {
            rival.is_over = true;
        }
        self.check(&Occasion::Lost(number));
    }

    fn lack(&mut self, node: NodeNumber, pack: Option<PackId>, is_found: bool) {
        let told = self.nodes.iter().filter(|(_, other)| is_found && other.told_dead.contains(&node));
        let known_by = told.map(|(number, _)| *number).collect();
        self.lacks.push(Lack { node, pack, since_ms: self.now_ms, is_found, said: None, known_by });
    }

    /// A synced part of some node is damaged: it finds that some seconds later.
    pub(super) fn rot(&mut self) {
        let honest = self.nodes.iter().filter(|(_, node)| node.keeper.is_some() && !node.is_liar);
        let Some(number) = honest.map(|(number, _)| *number).choose(&mut self.random) else { return };
        // What only its server has yet is nobody's promise, and gone for good.
        let alone = BTreeSet::from([number]);
        let is_elsewhere = |part: &Part| {
            let pack = self.keeper_of(number).and_then(|keeper| keeper.pack(&part.pack));
            let holders = self.disks.holders(&part.pack);
            pack.zip(holders).is_some_and(|(pack, holders)| holders.losses(pack.needed(), &alone) > 0)
        };
        let Some(disk) = self.disks.get(number) else { return };
        let parts: Vec<Part> = disk.synced().map(|(part, _)| part).filter(is_elsewhere).collect();
        let Some(part) = parts.into_iter().choose(&mut self.random) else { return };
        self.disks.damage(number, part);
        self.note(number, Note::Damaged(part));
        self.lack(number, Some(part.pack), false);
        self.check(&Occasion::Dropped(part));
        let after_ms = self.random.random_range(1..FOUND_MS);
        self.after(after_ms, Coming::Found(number, part));
    }

    /// A node looks at a damaged part, if it runs.
    pub(super) fn found(&mut self, number: NodeNumber, part: Part) {
        if !self.nodes.contains_key(&number) || !self.disks.of(number).is_damaged(&part) {
            return;
        }
        if !self.is_running(number) {
            return self.after(1_000, Coming::Found(number, part));
        }
        self.disks.set_aside(number, part);
        let found = self.lacks.iter_mut().filter(|lack| lack.node == number && lack.pack == Some(part.pack));
        found.for_each(|lack| lack.is_found = true);
        self.note_fault(number, "finds a damaged part");
        self.give(number, Event::Lost { part });
    }

    /// Whether what a node takes for a part that it can give is damaged.
    pub(super) fn is_unreadable(&self, number: NodeNumber, part: &Part) -> bool {
        let whole = Part { pack: part.pack, which: Which::Whole };
        let is_damaged =
            |disk: &Disk| disk.is_damaged(part) || (disk.is_damaged(&whole) && !disk.is_synced(part));
        self.disks.get(number).is_some_and(is_damaged)
    }

    /// Of what a server lists, what it has lost.
    pub(super) fn lacking(&self, server: NodeNumber, entries: &[Entry]) -> BTreeSet<PackId> {
        let packs = entries.iter().flat_map(|entry| &entry.packs).map(|pack| pack.id);
        let disk = self.disks.get(server);
        let is_lost = |pack: &PackId| disk.is_some_and(|disk| disk.is_set_aside(pack));
        packs.filter(is_lost).collect()
    }

    /// How many nodes a server still counts on for a pack, as it can't know what they have lost.
    pub(super) fn lost_unnoticed(&self, server: NodeNumber, pack: &PackId) -> usize {
        let concerns = |lack: &&Lack| {
            lack.node != server
                && lack.pack.is_none_or(|lost| lost == *pack)
                && !lack.known_by.contains(&server)
        };
        self.lacks.iter().filter(concerns).map(|lack| lack.node).collect::<BTreeSet<_>>().len()
    }

    /// Nodes that have lost something of late, for which others may not have made up yet.
    pub(super) fn recently_lost(&self) -> usize {
        let recent = self.lacks.iter().filter(|lack| lack.since_ms + MENDED_MS > self.now_ms);
        recent.map(|lack| lack.node).collect::<BTreeSet<_>>().len()
    }

    /// A node reports: from the first report on that it sends after a loss was found, servers can know of that.
    pub(super) fn reports(&mut self, from: NodeNumber, report: &Report) {
        let found = self.lacks.iter_mut().filter(|lack| lack.node == from && lack.is_found);
        found.for_each(|lack| _ = lack.said.get_or_insert((report.life, report.number)));
    }

    /// A server hears a report.
    pub(super) fn has_heard(&mut self, server: NodeNumber, from: NodeNumber, report: &Report) {
        let said = |lack: &&mut Lack| lack.said.is_some_and(|said| said <= (report.life, report.number));
        let told = self.lacks.iter_mut().filter(|lack| lack.node == from).filter(said);
        told.for_each(|lack| _ = lack.known_by.insert(server));
    }

    /// A node takes another one for dead, and counts on nothing of it.
    pub(super) fn has_buried(&mut self, observer: NodeNumber, subject: NodeNumber) {
        let found = self.lacks.iter_mut().filter(|lack| lack.node == subject && lack.is_found);
        found.for_each(|lack| _ = lack.known_by.insert(observer));
    }
}
