//! Measures the space of a service's snapshots, and adapts rebases and their compaction to the free space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_proto::{PackId, PinName, ServiceName};

use super::named_pins::NamedPins;
use super::policy::RebasePolicy;
use crate::limits::{
    COMPACTION_SPACE_DIVISOR, RESERVE_BYTES_MAX, RESERVE_BYTES_MIN, RESERVE_DIVISOR, RETAINED_DIVISOR,
    SHORT_GROWTH_DIVISOR, SHORT_REBASE_BYTES_MIN, SHORT_SPACE_DIVISOR,
};
use crate::state::catalog::Catalog;
use crate::state::catalog::view::{Snapshot, State};

/// The sizes of the packs of some snapshots, as far as their pages can be read.
fn packs_of<'a>(catalog: &Catalog, snapshots: impl Iterator<Item = &'a Snapshot>) -> BTreeMap<PackId, u64> {
    let mut packs = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for snapshot in snapshots {
        packs.extend(snapshot.manifest.direct_packs().iter().map(|pack| (pack.id, pack.bytes)));
        let pages = snapshot.manifest.pages().iter().filter(|page| seen.insert(page.id));
        for page in pages.filter_map(|page| catalog.pack_store.page(page).ok()) {
            packs.extend(page.packs.iter().map(|listed| (listed.pack.id, listed.pack.bytes)));
        }
    }
    packs
}

/// The space that a service's snapshots take in one store. It counts whole packs, some of whose data may be unused.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Space {
    /// The size of all of their packs.
    pub stored_bytes: u64,
    /// The part of that which the newest snapshot does not need.
    pub history_bytes: u64,
    /// The pins, by name.
    pub pins: BTreeMap<PinName, PinSpace>,
}

/// The part of the history that a pinned snapshot needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinSpace {
    /// Its size.
    pub bytes: u64,
    /// The part of that which no other snapshot needs.
    pub own_bytes: u64,
}

/// Implements [`Store::space`](crate::Store::space).
pub(crate) fn measure(catalog: &Catalog, service: &ServiceName) -> Space {
    let pins = NamedPins::read(catalog.disk.as_ref(), &catalog.layout).unwrap_or_default();
    let state = catalog.state().clone();
    let all = state.all_of_service(service);
    // The packs that these snapshots need, and that are here.
    let needed = |snapshots: &mut dyn Iterator<Item = &Arc<Snapshot>>| {
        let with_bases = snapshots.flat_map(|it| [Some(it), state.snapshots.get(&it.generation())]).flatten();
        let distinct = BTreeMap::from_iter(with_bases.map(|it| (it.id, &**it)));
        let mut packs = packs_of(catalog, distinct.into_values());
        packs.retain(|id, _| state.packs.contains_key(id));
        packs
    };
    let bytes_beyond = |packs: &BTreeMap<PackId, u64>, others: &BTreeMap<PackId, u64>| {
        packs.iter().filter(|(id, _)| !others.contains_key(id)).map(|(_, bytes)| bytes).sum()
    };
    let stored = needed(&mut all.iter());
    let newest = needed(&mut all.last().into_iter());
    let mut space = Space {
        stored_bytes: stored.values().sum(),
        history_bytes: bytes_beyond(&stored, &newest),
        pins: BTreeMap::new(),
    };
    for pinned in all.iter().filter(|snapshot| !pins.of(snapshot).is_empty()) {
        let packs = needed(&mut std::iter::once(pinned));
        let others = needed(&mut all.iter().filter(|other| other.id != pinned.id).chain(all.last()));
        let held =
            PinSpace { bytes: bytes_beyond(&packs, &newest), own_bytes: bytes_beyond(&packs, &others) };
        space.pins.extend(pins.of(pinned).iter().map(|name| (name.clone(), held)));
    }
    space
}

/// The size of the packs that only the snapshots before the promoted one's base have.
pub(super) fn retained_bytes(catalog: &Catalog, state: &State, promoted: &Snapshot) -> u64 {
    let base = state.snapshots.get(&promoted.generation()).map_or(promoted, |base| base);
    let all = state.all_of_service(&promoted.manifest.service);
    let is_retained = |it: &&Snapshot| it.generation() != base.id || it.manifest.seq < base.manifest.seq;
    let retained = packs_of(catalog, all.iter().map(|snapshot| &**snapshot).filter(is_retained));
    let current = packs_of(catalog, [base, promoted].into_iter());
    retained.iter().filter(|(id, _)| !current.contains_key(id)).map(|(_, bytes)| bytes).sum()
}

/// The free space that a node keeps for deletions, a rebase and its own records.
pub(crate) fn reserve_bytes(state: &State) -> u64 {
    (state.packs.totals().1 / RESERVE_DIVISOR).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)
}

const fn is_short(base_bytes: u64, free_bytes: u64) -> bool {
    free_bytes < base_bytes / SHORT_SPACE_DIVISOR
}

/// Whether a generation that has grown by this much must end, so that the free space suffices for its rebase.
pub(super) const fn is_crowding(grown_bytes: u64, base_bytes: u64, free_bytes: u64) -> bool {
    let divisor =
        if is_short(base_bytes, free_bytes) { SHORT_GROWTH_DIVISOR } else { COMPACTION_SPACE_DIVISOR };
    // On a disk that is almost full, the rebase would only take the space of the next snapshots.
    free_bytes / divisor >= SHORT_REBASE_BYTES_MIN && grown_bytes > free_bytes / divisor
}

/// The policy for a rebase that promotes this snapshot, and whether space is so short that only it limits compaction.
pub(super) fn adapted(
    policy: RebasePolicy,
    catalog: &Catalog,
    state: &State,
    promoted: &Snapshot,
) -> (RebasePolicy, bool) {
    let free_bytes = catalog.free_bytes();
    let base_bytes =
        state.snapshots.get(&promoted.generation()).map_or(0, |base| base.manifest.packs_bytes());
    let stricter = policy.within(free_bytes, base_bytes);
    // An emptied pack stays for as long as a retained snapshot lists it, so compaction takes space until then.
    if stricter == policy || retained_bytes(catalog, state, promoted) > free_bytes / RETAINED_DIVISOR {
        return (policy, false);
    }
    (stricter, is_short(base_bytes, free_bytes))
}
