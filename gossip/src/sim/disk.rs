//! Logic: simulated disks. A crash loses everything that is not synced.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::PackId;

use crate::replication::logic::{Branch, Catalog, Claim, Part, Ranges, Which};
use crate::sim::NodeNumber;

/// A node's disk.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    /// Unsynced files and their written ranges.
    files: BTreeMap<Part, Ranges>,
    synced: BTreeMap<Part, u64>,
    /// Synced parts that are damaged without the node knowing.
    damaged: BTreeSet<Part>,
    /// Parts that were found damaged and have not been replaced.
    quarantined: BTreeSet<Part>,
    pub(super) claim: Option<Claim>,
    pub(super) catalogs: BTreeMap<Branch, std::sync::Arc<Catalog>>,
}

impl Disk {
    pub(super) fn write(&mut self, part: Part, range: (u64, u64)) {
        self.files.entry(part).or_default().insert(range.0, range.1);
    }

    /// Whether a part is completely written, synced or not.
    pub(super) fn is_written(&self, part: &Part, bytes: u64) -> bool {
        self.is_synced(part) || self.files.get(part).is_some_and(|file| file.is_whole(bytes))
    }

    pub(super) fn is_synced(&self, part: &Part) -> bool {
        self.synced.contains_key(part) && !self.damaged.contains(part)
    }

    /// Whether a part is synced or quarantined.
    pub(super) fn is_known(&self, part: &Part) -> bool {
        self.synced.contains_key(part) || self.quarantined.contains(part)
    }

    pub(super) fn is_damaged(&self, part: &Part) -> bool {
        self.damaged.contains(part)
    }

    /// Whether a complete pack is quarantined.
    pub(super) fn is_quarantined(&self, pack: &PackId) -> bool {
        self.quarantined.contains(&Part { pack: *pack, which: Which::Whole })
    }

    /// The parts that the node believes to be synced.
    pub(super) fn synced(&self) -> impl Iterator<Item = (Part, u64)> + '_ {
        self.synced.iter().map(|(part, bytes)| (*part, *bytes))
    }

    /// The parts of a pack that the node believes to be synced.
    pub(super) fn synced_of(&self, pack: PackId) -> impl Iterator<Item = Part> + '_ {
        let from = self.synced.range(Part { pack, which: Which::Whole }..);
        from.map(|(part, _)| *part).take_while(move |part| part.pack == pack)
    }

    /// The number of files, synced or not.
    pub(super) fn len(&self) -> usize {
        self.files.len() + self.synced.len()
    }

    /// The total size of the synced parts.
    pub(super) fn bytes(&self) -> u64 {
        self.synced.values().sum()
    }

    /// Discards all unsynced data.
    pub(super) fn crash(&mut self) {
        self.files.clear();
    }
}

/// The nodes that have synced parts of one pack, over all surviving disks.
#[derive(Debug, Clone, Default)]
pub(super) struct Holders {
    pub(super) whole: BTreeSet<NodeNumber>,
    pub(super) fragments: BTreeMap<u8, BTreeSet<NodeNumber>>,
    /// The results of [`Self::losses`] since the holders last changed. Every deletion makes the durability checker ask
    /// about every pack again.
    counted: RefCell<Vec<Counted>>,
}

/// The arguments and the result of one call of [`Holders::losses`].
#[derive(Debug, Clone)]
struct Counted {
    needed: usize,
    except: BTreeSet<NodeNumber>,
    losses: usize,
}

impl Holders {
    /// Whether a node has any part of the pack.
    pub(super) fn has(&self, node: NodeNumber) -> bool {
        self.whole.contains(&node) || self.fragments.values().any(|nodes| nodes.contains(&node))
    }

    /// A lower bound on the node losses that make a pack unrecoverable, ignoring the nodes in `except`. Each node
    /// counts once: for its complete copy, or else for the rarest of its fragments.
    pub(super) fn losses(&self, needed: usize, except: &BTreeSet<NodeNumber>) -> usize {
        let mut counted = self.counted.borrow_mut();
        if let Some(known) = counted.iter().find(|known| known.needed == needed && known.except == *except) {
            return known.losses;
        }
        let losses = self.count_losses(needed, except);
        counted.push(Counted { needed, except: except.clone(), losses });
        losses
    }

    fn count_losses(&self, needed: usize, except: &BTreeSet<NodeNumber>) -> usize {
        let whole = self.whole.difference(except).count();
        let mut held: BTreeMap<NodeNumber, Vec<u8>> = BTreeMap::new();
        for (fragment, nodes) in &self.fragments {
            let nodes = nodes.iter().filter(|node| !self.whole.contains(*node) && !except.contains(*node));
            nodes.for_each(|node| held.entry(*node).or_default().push(*fragment));
        }
        // Assign nodes with the fewest fragments first, since they have the least choice.
        let mut held: Vec<Vec<u8>> = held.into_values().collect();
        held.sort_by_key(Vec::len);
        let mut by_fragment: BTreeMap<u8, usize> = BTreeMap::new();
        for fragments in held {
            let count = |fragment: &u8| by_fragment.get(fragment).copied().unwrap_or(0);
            if let Some(rarest) = fragments.into_iter().min_by_key(count) {
                *by_fragment.entry(rarest).or_default() += 1;
            }
        }
        let mut counts: Vec<usize> = by_fragment.into_values().collect();
        if needed <= 1 || counts.len() < needed {
            return whole;
        }
        // Lose the fragments with the fewest holders first, until `needed - 1` remain.
        counts.sort_unstable();
        let fewest = counts.len() + 1 - needed;
        whole + counts[..fewest].iter().sum::<usize>()
    }
}

/// All disks, indexed by node and by pack.
#[derive(Debug, Clone, Default)]
pub(super) struct Disks {
    disks: BTreeMap<NodeNumber, Disk>,
    holders: BTreeMap<PackId, Holders>,
}

impl Disks {
    pub(super) fn of(&mut self, node: NodeNumber) -> &mut Disk {
        self.disks.entry(node).or_default()
    }

    pub(super) fn get(&self, node: NodeNumber) -> Option<&Disk> {
        self.disks.get(&node)
    }

    pub(super) fn sync(&mut self, node: NodeNumber, part: Part, bytes: u64) {
        let disk = self.of(node);
        disk.files.remove(&part);
        disk.damaged.remove(&part);
        disk.quarantined.remove(&part);
        disk.synced.insert(part, bytes);
        let holders = self.holders.entry(part.pack).or_default();
        holders.counted.get_mut().clear();
        match part.which {
            Which::Whole => holders.whole.insert(node),
            Which::Fragment(index) => holders.fragments.entry(index).or_default().insert(node),
        };
    }

    /// Deletes a part. Returns whether it was synced and intact.
    pub(super) fn drop_part(&mut self, node: NodeNumber, part: &Part) -> bool {
        let disk = self.of(node);
        disk.files.remove(part);
        disk.quarantined.remove(part);
        let was_synced = disk.synced.remove(part).is_some() && !disk.damaged.remove(part);
        if was_synced {
            self.forget(node, part);
        }
        was_synced
    }

    /// Silently corrupts a synced part.
    pub(super) fn damage(&mut self, node: NodeNumber, part: Part) {
        if self.of(node).damaged.insert(part) {
            self.forget(node, &part);
        }
    }

    /// Quarantines a damaged part.
    pub(super) fn quarantine(&mut self, node: NodeNumber, part: Part) {
        self.drop_part(node, &part);
        self.of(node).quarantined.insert(part);
    }

    fn forget(&mut self, node: NodeNumber, part: &Part) {
        let Some(holders) = self.holders.get_mut(&part.pack) else { return };
        holders.counted.get_mut().clear();
        match part.which {
            Which::Whole => holders.whole.remove(&node),
            Which::Fragment(index) => {
                holders.fragments.get_mut(&index).is_some_and(|nodes| nodes.remove(&node))
            }
        };
        if holders.whole.is_empty() && holders.fragments.values().all(BTreeSet::is_empty) {
            self.holders.remove(&part.pack);
        }
    }

    /// Destroys a disk.
    pub(super) fn destroy(&mut self, node: NodeNumber) {
        let disk = self.disks.remove(&node).unwrap_or_default();
        disk.synced.keys().for_each(|part| self.forget(node, part));
    }

    pub(super) fn holders(&self, pack: &PackId) -> Option<&Holders> {
        self.holders.get(pack)
    }
}
