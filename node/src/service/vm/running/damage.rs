//! Continues after a pack of the newest snapshot is found damaged.
//!
//! ```text
//! damaged ── repaired from a peer or the archive ─────────────────────────────────────▶ continued as usual
//!    └── no good copy ── salvaged: a base without the pack ── the VM has all the rest ──▶ nothing is lost
//!                                    └── evicted chunks: markers, and a pin ── repaired later ──▶ healed
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sustain_base::error_chain;
use sustain_proto::{Capability, Loss, PackId, PinName, RegionName, SnapshotId};
use sustain_store::{ErrorKind, Push, Store};
use sustain_vmdriver::REGION_DISK;

use super::evicting::space_of;
use super::{Phase, Running};
use crate::limits;
use crate::replica::scrub::pins_of_losses;
use crate::service::commit::Failure;
use crate::service::vm::errors::StillFetching;
use crate::service::vm::healing::Healing;
use crate::service::vm::push::unless_busy;
use crate::service::vm::revert::Revert;

/// The time between two looks for damage and for repairs.
const LOOK_INTERVAL_MS: u64 = 1_000;

#[derive(Default)]
pub(super) struct Damage {
    /// When the parent was found to have lost a pack.
    since_ms: Option<u64>,
    look_ms: u64,
    /// What the next snapshot recovers from a repaired one.
    pub(super) healing: Option<Healing>,
    /// The pinned snapshots from which all that is readable was recovered, each with the packs that it lacked then.
    exhausted: BTreeMap<SnapshotId, BTreeSet<PackId>>,
}

fn absent_packs(store: &Store, snapshot: SnapshotId) -> BTreeSet<PackId> {
    store.packs_absent(snapshot, usize::MAX).into_iter().flatten().map(|pack| pack.id).collect()
}

impl Running {
    /// The packs of the parent that are missing or damaged. Those of a restored disk may still be on their way.
    fn damaged_packs(&self) -> BTreeSet<PackId> {
        match self.parent {
            Some(parent) if self.remainder().is_none() => absent_packs(&self.settings.store, parent),
            _ => BTreeSet::new(),
        }
    }

    /// Whether the parent has lost a pack whose repair has neither failed nor taken too long.
    pub(in crate::service::vm) fn awaits_repair(&mut self, now_ms: u64) -> bool {
        let packs = self.damaged_packs();
        if packs.is_empty() {
            self.damage.since_ms = None;
            return false;
        }
        let since_ms = *self.damage.since_ms.get_or_insert(now_ms);
        now_ms < since_ms + limits::REPAIR_WAIT_MS_MAX && !self.settings.scrub.has_failed_to_repair(&packs)
    }

    /// Whether the next snapshot needs more of the VM than its changes.
    pub(super) fn needs_mending(&self) -> bool {
        self.damage.healing.is_some() || !self.damaged_packs().is_empty()
    }

    /// Makes a snapshot due if it would replace a damaged one or recover lost data, even if the guest is idle or off.
    pub(in crate::service::vm) fn mend_if_due(&mut self) {
        let now_ms = self.clock.now_ms();
        if now_ms < self.damage.look_ms || self.phase != Phase::Serving || self.is_saving() {
            return;
        }
        self.damage.look_ms = now_ms + LOOK_INTERVAL_MS;
        // The disk may be reading an older snapshot, whose damaged pack the parent no longer needs.
        if let (Some(backing), Some(parent), None) = (&mut self.backing, self.parent, &self.revert) {
            backing.leave_damage(parent);
        }
        if self.awaits_repair(now_ms) {
            return;
        }
        if !self.needs_mending() && !self.is_failing && self.revert.is_none() {
            match self.find_healing() {
                Ok(healing) => self.damage.healing = healing,
                Err(error) => tracing::warn!(error = error_chain(&*error), "cannot look for lost data"),
            }
        }
        // A failed snapshot is retried on its own schedule.
        if self.needs_mending() && !self.is_failing {
            self.pacer.force(now_ms);
            self.refresh();
        }
    }

    /// Finds lost sectors of the parent that a pinned snapshot has again.
    fn find_healing(&mut self) -> Result<Option<Healing>, Failure> {
        let store = self.settings.store.clone();
        let Some(parent) = self.parent else { return Ok(None) };
        if self.remainder().is_some() || store.lost_chunks(parent).is_none() {
            return Ok(None);
        }
        let pins = pins_of_losses(&store, &self.settings.service).map_err(|failure| failure.error)?;
        for pinned in pins.into_iter().filter_map(|pin| pin.snapshot) {
            let absent = absent_packs(&store, pinned);
            if self.damage.exhausted.get(&pinned) == Some(&absent) {
                continue;
            }
            match self.beside_checkpoints(|| Healing::find(&store, pinned, parent))? {
                Ok(Some(healing)) => return Ok(Some(healing)),
                Err(error) if absent.is_empty() || error.kind() != ErrorKind::Corrupt => {
                    return Err(error.into());
                }
                Ok(None) | Err(_) => {}
            }
            self.damage.exhausted.insert(pinned, absent);
        }
        Ok(None)
    }

    /// Begins the push that continues a damaged parent, while checkpoints go on. Returns none if the parent is intact,
    /// or if the whole VM must be read instead.
    pub(super) fn salvage(&mut self, now_ms: u64, patience: Duration) -> Result<Option<Push>, Failure> {
        let packs = self.damaged_packs();
        if packs.is_empty() {
            return Ok(None);
        }
        // A final snapshot does not wait, because the VM stops even if it fails.
        if self.awaits_repair(now_ms) && !self.stays_paused() {
            return Err(StillFetching { seq: self.seq }.into());
        }
        // A VM that was rolled back differs from the parent by more than its changes.
        if self.revert.is_none() {
            let store = self.settings.store.clone();
            let request = self.push_request();
            let begin = || unless_busy(patience, || store.begin_salvage(request.clone()));
            match self.beside_checkpoints(begin)? {
                Ok(push) if push.continues() => return Ok(Some(push)),
                Ok(_) => {}
                // The damage is in its index. Further damage that has just been found may still be repaired.
                Err(error) if error.kind() == ErrorKind::Corrupt && self.damaged_packs() == packs => {
                    tracing::warn!(error = error_chain(&error), "cannot salvage the damaged snapshot");
                }
                Err(error) => return Err(error.into()),
            }
        }
        if self.stays_paused() || self.has_room_for_copy() {
            Ok(None)
        } else {
            Err("the previous snapshot is damaged, and the store has no room for a complete new one".into())
        }
    }

    fn has_room_for_copy(&self) -> bool {
        let store = &self.settings.store;
        let packs = self.parent.and_then(|parent| store.packs_needed(parent).ok()).unwrap_or_default();
        let bytes: u64 = packs.iter().map(|pack| pack.bytes).sum();
        space_of(store.path()).is_none_or(|space| bytes <= space.free_bytes)
    }

    /// Lets the disk read markers in the place of what the parent's damaged packs have lost. No checkpoint may follow
    /// before a snapshot has recorded that.
    pub(super) fn abandon_damaged_packs(&mut self, now_ms: u64) {
        let packs = self.damaged_packs();
        let is_allowed =
            self.settings.store.capabilities().has(Capability::LostChunks) && self.revert.is_none();
        if packs.is_empty() || !is_allowed || self.awaits_repair(now_ms) {
            return;
        }
        let parent = self.parent.and_then(|parent| self.settings.store.manifest(parent).ok());
        if let Some((backing, (parent, _))) = self.backing.as_ref().zip(parent) {
            backing.abandoned.give_up(packs, Loss::of(&parent));
        }
    }

    /// Lists the chunks with markers in a push, and pins the parent, which may still be repaired.
    pub(super) fn record_losses(&self, push: &mut Push) -> Result<(), Failure> {
        // The target of a rollback may be on another branch, whose list the parent has not inherited.
        if let Some(lost) = self.revert.as_ref().and_then(Revert::lost_chunks) {
            push.record_lost(&lost.region, lost.ranges().iter().cloned());
        }
        let Some(abandoned) = self.backing.as_ref().map(|backing| &backing.abandoned) else { return Ok(()) };
        if let Some((loss, parent)) = abandoned.unrecorded().zip(self.parent) {
            self.settings.store.pin(parent, &PinName::new(loss.pin_name())?)?;
            push.record_lost(
                &RegionName::new(REGION_DISK)?,
                abandoned.positions().into_iter().map(|at| at..at + 1),
            );
        }
        Ok(())
    }
}
