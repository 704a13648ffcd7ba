//! Divides a key change into several rebases if a second copy of the service would not fit. Each of them re-encrypts
//! the oldest packs, and frees their space for the next.

use sustain_proto::{Capability, former_keys};

use super::space::retained_bytes;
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
        // Each step may write these again.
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

    /// The most that may be written for an older snapshot to get the new key.
    pub(crate) const fn room_for_older(self, free_bytes: u64) -> u64 {
        let usable_bytes = free_bytes - free_bytes / KEY_STEP_RESERVE_DIVISOR;
        match self {
            Self::Step(bytes) => usable_bytes.saturating_sub(bytes),
            Self::Whole | Self::Needless | Self::Paused => usable_bytes / 2,
        }
    }
}

/// Whether a key change requires a rebase that promotes this snapshot.
pub(crate) fn changes_key(catalog: &Catalog, state: &State, promoted: &Snapshot) -> bool {
    catalog.keys.changes_key(&promoted.manifest)
        || matches!(Reencryption::of(catalog, state, promoted), Reencryption::Step(_))
}
