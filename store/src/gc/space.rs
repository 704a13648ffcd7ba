//! Adapts rebases and their compaction to the free space.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::PackId;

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
