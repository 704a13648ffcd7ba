//! The data of a remote store, built once for all tests.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use sustain_proto::{PackId, SnapshotId};
use sustain_store::{ForeignDirectory, ReadError, Store, StoreFormat};

use super::{CHUNK, IMPORTED, open_as};
use crate::common::*;
use crate::partial;
use crate::simulated_disk::Simulated;

/// The states of a service in a remote store, as a node would send them.
pub(super) struct Offer {
    pub(super) states: Vec<Offered>,
    pub(super) packs: BTreeMap<PackId, Vec<u8>>,
    pub(super) partial: Vec<ForeignDirectory>,
}

pub(super) struct Offered {
    pub(super) manifests: Vec<Vec<u8>>,
    pub(super) packs: Vec<PackId>,
    /// The snapshots that importing this state makes visible, by sequence number.
    pub(super) content: BTreeMap<u64, Regions>,
    pub(super) base_seq: u64,
    pub(super) base: SnapshotId,
}

pub(super) fn offer(format: StoreFormat) -> &'static Offer {
    static V1: LazyLock<Offer> = LazyLock::new(|| build(StoreFormat::V1));
    static V2: LazyLock<Offer> = LazyLock::new(|| build(StoreFormat::V2));
    if format == StoreFormat::V1 { &V1 } else { &V2 }
}

/// Three snapshots, the second of which changes only the disk, followed by a rebase and one more snapshot.
fn build(format: StoreFormat) -> Offer {
    let disk = Simulated::default();
    let store = open_as(&disk, format).unwrap();
    let mut offer = Offer { states: Vec::new(), packs: BTreeMap::new(), partial: Vec::new() };
    let mut content = regions(&[("ram", noise(1, 2 * CHUNK)), ("disk0", noise(2, 3 * CHUNK + 9))]);
    let mut all = BTreeMap::new();
    for (seq, (name, at)) in [("ram", 0), ("disk0", CHUNK), ("ram", 7)].into_iter().enumerate() {
        content.get_mut(name).unwrap()[at] ^= 1;
        push(&store, IMPORTED, &content);
        all.insert(seq as u64 + 1, content.clone());
    }
    offer.take(&store, &all);
    let list = store.snapshots(None).unwrap();
    offer.partial = partial::directories(&store, list[2].id);
    store.rebase(&service(IMPORTED), None).unwrap();
    content.get_mut("ram").unwrap()[CHUNK] ^= 1;
    push(&store, IMPORTED, &content);
    all.insert(4, content);
    offer.take(&store, &all);
    offer
}

impl Offer {
    fn take(&mut self, store: &Store, all: &BTreeMap<u64, Regions>) {
        let list = store.snapshots(None).unwrap();
        let newest = list.last().unwrap();
        let manifests = list.iter().map(|info| store.manifest(info.id).unwrap().1).collect();
        let packs: Vec<PackId> = store.packs_needed(newest.id).unwrap().iter().map(|pack| pack.id).collect();
        for id in &packs {
            self.packs.entry(*id).or_insert_with(|| bytes_of(store, *id).unwrap());
        }
        let seen = |(seq, _): &(&u64, &Regions)| list.iter().any(|info| info.seq == **seq);
        let content = all.iter().filter(seen).map(|(seq, content)| (*seq, content.clone())).collect();
        self.states.push(Offered {
            manifests,
            packs,
            content,
            base_seq: list[0].seq,
            base: newest.base.unwrap_or(newest.id),
        });
    }
}

pub(super) fn bytes_of(store: &Store, id: PackId) -> Result<Vec<u8>, ReadError> {
    let reader = store.read_pack(id)?;
    let mut bytes = vec![0; reader.len() as usize];
    reader.read_at(0, &mut bytes)?;
    Ok(bytes)
}
