//! Logic: the pack lists of simulated snapshots, and how nodes read them.

use std::collections::BTreeMap;

use sustain_proto::PackId;

use super::NodeNumber;
use super::world::World;
use crate::replication::logic::{Catalog, Entry, Event, Pack, Part, Which};

impl World {
    /// These packs and lists, and the contents of the lists. A pack in several lists has the `added` of the first.
    pub(super) fn expand(&self, named: impl IntoIterator<Item = Pack>) -> Vec<Pack> {
        let mut all: BTreeMap<PackId, Pack> = BTreeMap::new();
        for list in named {
            let contents = self.lists.get(&list.id).into_iter().flat_map(|packs| packs.iter());
            for pack in contents.map(|pack| Pack { added: list.added, ..*pack }).chain([list]) {
                let known = all.entry(pack.id).or_insert(pack);
                known.added = known.added.min(pack.added);
            }
        }
        all.into_values().collect()
    }

    /// Every pack that a snapshot needs.
    pub(super) fn needed_by(&self, catalog: &Catalog, entry: &Entry) -> Vec<Pack> {
        self.expand(catalog.needed_by(entry).into_values())
    }

    /// Gives a node's replicator the lists on its disk that it lacks. Returns whether there were any.
    pub(super) fn supply_lists(&mut self, number: NodeNumber) -> bool {
        let Some(node) = self.nodes.get_mut(&number) else { return false };
        let Some(replicator) = &mut node.replicator else { return false };
        let disk = self.disks.of(number);
        let is_here = |id: &PackId| node.is_liar || disk.is_synced(&Part { pack: *id, which: Which::Whole });
        let lists =
            replicator.unread_lists().filter(is_here).filter_map(|id| Some((id, self.lists.get(&id)?)));
        let lists: Vec<_> = lists.collect();
        for (id, packs) in &lists {
            let found = packs.iter().flat_map(|pack| disk.synced_of(pack.id)).collect();
            replicator.add_list(*id, (*packs).clone(), found);
        }
        !lists.is_empty()
    }

    pub(super) fn read_lists(&mut self, number: NodeNumber, incarnation: u64) {
        if self.is_incarnation(number, incarnation) && self.supply_lists(number) {
            self.deliver(number, Event::Wake);
        }
    }
}
