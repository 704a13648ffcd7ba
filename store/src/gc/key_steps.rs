//! Divides a key change into several rebases if a second copy of the service would not fit. Each of them re-encrypts
//! the oldest packs, and frees their space for the next.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::PackId;
use sustain_proto::internal::{Capability, former_keys};

use crate::limits::{COMPACTION_SPACE_DIVISOR, KEY_STEP_BYTES_MIN, KEY_STEP_RESERVE_DIVISOR};
use crate::state::catalog::Catalog;
use crate::state::catalog::view::{Snapshot, State};

/// How much a rebase re-encrypts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reencryption {
    /// Nothing, because all packs are under the service's key.
    Needless,
    /// Everything.
    Whole,
    /// About this many bytes.
    Step(u64),
    /// Nothing, because the free space suffices for no step.
    Paused,
}

impl Reencryption {
    /// Decides it for a rebase that promotes this snapshot.
    pub(crate) fn of(catalog: &Catalog, state: &State, promoted: &Snapshot) -> Self {
        let has_begun = !former_keys(&promoted.manifest).is_empty();
        if !has_begun && !catalog.keys.changes_key(&promoted.manifest) {
            return Self::Needless;
        }
        let retained_bytes = retained_bytes(catalog, state, promoted);
        let base = promoted.manifest.base().and_then(|base| state.snapshots.get(&base));
        let bytes = promoted.manifest.packs_bytes() + base.map_or(0, |base| base.manifest.packs_bytes());
        let free_bytes = catalog.free_bytes();
        let is_allowed =
            promoted.manifest.v2.is_some() && catalog.capabilities.get().has(Capability::KeySteps);
        if !has_begun && (!is_allowed || bytes + retained_bytes <= free_bytes / 2) {
            return Self::Whole;
        }
        // The old packs stay while another node relies on them, so the steps must not use up the free space.
        let spare_bytes = free_bytes.saturating_sub(bytes / KEY_STEP_RESERVE_DIVISOR + retained_bytes);
        let step_bytes = spare_bytes / COMPACTION_SPACE_DIVISOR;
        if step_bytes < KEY_STEP_BYTES_MIN { Self::Paused } else { Self::Step(step_bytes) }
    }
}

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

/// The size of the packs that only the snapshots before the promoted one's base have. Each step may write them again.
fn retained_bytes(catalog: &Catalog, state: &State, promoted: &Snapshot) -> u64 {
    let base = state.snapshots.get(&promoted.generation()).map_or(promoted, |base| base);
    let all = state.all_of_service(&promoted.manifest.service);
    let is_retained = |it: &&Snapshot| it.generation() != base.id || it.manifest.seq < base.manifest.seq;
    let retained = packs_of(catalog, all.iter().map(|snapshot| &**snapshot).filter(is_retained));
    let current = packs_of(catalog, [base, promoted].into_iter());
    retained.iter().filter(|(id, _)| !current.contains_key(id)).map(|(_, bytes)| bytes).sum()
}

/// Whether a key change requires a rebase that promotes this snapshot.
pub(crate) fn changes_key(catalog: &Catalog, state: &State, promoted: &Snapshot) -> bool {
    catalog.keys.changes_key(&promoted.manifest)
        || matches!(Reencryption::of(catalog, state, promoted), Reencryption::Step(_))
}
