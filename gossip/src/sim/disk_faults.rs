//! Logic: wiped disks and silent corruption, and which of these losses each primary can know about.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::seq::IteratorRandom;
use sustain_proto::PackId;

use super::NodeNumber;
use super::check::Observation;
use super::disk::Disk;
use super::trace::Note;
use super::world::{Scheduled, World};
use crate::replication::logic::{Entry, Event, Part, Report, Which};

/// The time allowed for repairing one node's loss before another may lose data.
pub(super) const REPAIR_MS: u64 = 45_000;
/// The maximum time until a node detects a damaged part.
const DETECTION_MS: u64 = 15_000;

/// Data that a node has lost after acknowledging it.
#[derive(Debug, Clone)]
pub(super) struct DataLoss {
    node: NodeNumber,
    /// The affected pack; `None` for the entire disk.
    pack: Option<PackId>,
    since_ms: u64,
    /// Whether the node has detected the loss.
    is_detected: bool,
    /// The incarnation and number of its first report after detection.
    first_report: Option<(u64, u64)>,
    /// The nodes that have received that report or consider the node dead.
    known_by: BTreeSet<NodeNumber>,
}

impl World {
    /// Reinstalls a node, which keeps only its name and key.
    pub(super) fn wipe(&mut self, number: NodeNumber) {
        self.crash(number);
        self.disks.destroy(number);
        self.record_loss(number, None, true);
        let is_clock_unset = self.random.random_bool(0.5);
        if let Some(node) = self.nodes.get_mut(&number) {
            node.is_clock_unset = is_clock_unset;
        }
        if number == self.main.primary {
            self.main.is_lost = true;
        }
        if let Some(rival) = self.rival.as_mut().filter(|rival| rival.primary == number) {
            rival.is_over = true;
        }
        self.check(&Observation::Lost(number));
    }

    fn record_loss(&mut self, node: NodeNumber, pack: Option<PackId>, is_detected: bool) {
        let informed =
            self.nodes.iter().filter(|(_, other)| is_detected && other.considered_dead.contains(&node));
        let known_by = informed.map(|(number, _)| *number).collect();
        self.data_losses.push(DataLoss {
            node,
            pack,
            since_ms: self.now_ms,
            is_detected,
            first_report: None,
            known_by,
        });
    }

    /// Corrupts a synced part on a random node, which detects it some seconds later.
    pub(super) fn corrupt_part(&mut self) {
        let honest = self.nodes.iter().filter(|(_, node)| node.replicator.is_some() && !node.is_liar);
        let Some(number) = honest.map(|(number, _)| *number).choose(&mut self.random) else { return };
        // Spare parts with no other copy: they were never durable and could not be repaired.
        let alone = BTreeSet::from([number]);
        let has_other_copy = |part: &Part| {
            let pack = self.replicator_of(number).and_then(|replicator| replicator.pack(&part.pack));
            let holders = self.disks.holders(&part.pack);
            pack.zip(holders).is_some_and(|(pack, holders)| holders.losses(pack.needed(), &alone) > 0)
        };
        let Some(disk) = self.disks.get(number) else { return };
        let parts: Vec<Part> = disk.synced().map(|(part, _)| part).filter(has_other_copy).collect();
        let Some(part) = parts.into_iter().choose(&mut self.random) else { return };
        self.disks.damage(number, part);
        self.note(number, Note::Damaged(part));
        self.record_loss(number, Some(part.pack), false);
        self.check(&Observation::Dropped(part));
        let after_ms = self.random.random_range(1..DETECTION_MS);
        self.after(after_ms, Scheduled::DetectDamage(number, part));
    }

    /// Lets a node detect a damaged part, once it is running.
    pub(super) fn detect_damage(&mut self, number: NodeNumber, part: Part) {
        if !self.nodes.contains_key(&number) || !self.disks.of(number).is_damaged(&part) {
            return;
        }
        if !self.is_running(number) {
            return self.after(1_000, Scheduled::DetectDamage(number, part));
        }
        self.disks.quarantine(number, part);
        let found =
            self.data_losses.iter_mut().filter(|loss| loss.node == number && loss.pack == Some(part.pack));
        found.for_each(|loss| loss.is_detected = true);
        self.note_fault(number, "detects a damaged part");
        self.deliver(number, Event::Lost { part });
    }

    /// Whether uploading a part would read damaged data.
    pub(super) fn is_unreadable(&self, number: NodeNumber, part: &Part) -> bool {
        let whole = Part { pack: part.pack, which: Which::Whole };
        let is_damaged =
            |disk: &Disk| disk.is_damaged(part) || (disk.is_damaged(&whole) && !disk.is_synced(part));
        self.disks.get(number).is_some_and(is_damaged)
    }

    /// The packs of `entries` that the primary has lost.
    pub(super) fn lacking(&self, primary: NodeNumber, entries: &[Entry]) -> BTreeSet<PackId> {
        let packs = entries.iter().flat_map(|entry| &entry.packs).map(|pack| pack.id);
        let disk = self.disks.get(primary);
        let is_lost = |pack: &PackId| disk.is_some_and(|disk| disk.is_quarantined(pack));
        packs.filter(is_lost).collect()
    }

    /// The number of nodes whose loss of a pack the primary cannot know about yet.
    pub(super) fn lost_unnoticed(&self, primary: NodeNumber, pack: &PackId) -> usize {
        let concerns = |loss: &&DataLoss| {
            loss.node != primary
                && loss.pack.is_none_or(|lost| lost == *pack)
                && !loss.known_by.contains(&primary)
        };
        self.data_losses.iter().filter(concerns).map(|loss| loss.node).collect::<BTreeSet<_>>().len()
    }

    /// The number of nodes with losses that may not be repaired yet.
    pub(super) fn recently_lost(&self) -> usize {
        let recent = self.data_losses.iter().filter(|loss| loss.since_ms + REPAIR_MS > self.now_ms);
        recent.map(|loss| loss.node).collect::<BTreeSet<_>>().len()
    }

    /// Records a sent report. The first one after a loss is detected reveals it.
    pub(super) fn on_report_sent(&mut self, from: NodeNumber, report: &Report) {
        let found = self.data_losses.iter_mut().filter(|loss| loss.node == from && loss.is_detected);
        found.for_each(|loss| _ = loss.first_report.get_or_insert((report.life, report.number)));
    }

    /// Records that a primary has received a report.
    pub(super) fn on_report_received(&mut self, primary: NodeNumber, from: NodeNumber, report: &Report) {
        let first_report = |loss: &&mut DataLoss| {
            loss.first_report.is_some_and(|first_report| first_report <= (report.life, report.number))
        };
        let informed = self.data_losses.iter_mut().filter(|loss| loss.node == from).filter(first_report);
        informed.for_each(|loss| _ = loss.known_by.insert(primary));
    }

    /// Records that `observer` considers `subject` dead, and so no longer relies on its data.
    pub(super) fn on_declared_dead(&mut self, observer: NodeNumber, subject: NodeNumber) {
        let found = self.data_losses.iter_mut().filter(|loss| loss.node == subject && loss.is_detected);
        found.for_each(|loss| _ = loss.known_by.insert(observer));
    }
}
