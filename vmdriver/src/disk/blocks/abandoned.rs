//! The damaged packs for whose repair a disk no longer waits.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use sustain_proto::{Loss, PackId};

#[derive(Debug, Default)]
struct State {
    packs: BTreeSet<PackId>,
    loss: Option<Loss>,
    /// Whether markers of that loss have been read.
    is_marked: bool,
    /// The chunks that have been read as markers since the VM started.
    positions: BTreeSet<u64>,
}

/// Makes the unreadable chunks of some packs read as markers, until a snapshot has stored those.
#[derive(Debug, Default)]
pub struct Abandoned(Mutex<State>);

impl Abandoned {
    /// Gives up the packs of a snapshot.
    pub fn give_up(&self, packs: BTreeSet<PackId>, loss: Loss) {
        let mut state = self.0.lock();
        state.packs = packs;
        state.loss = Some(loss);
    }

    /// Whether any packs are given up.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.0.lock().loss.is_some()
    }

    /// The loss whose markers have been read, unless a snapshot has recorded it.
    #[must_use]
    pub fn unrecorded(&self) -> Option<Loss> {
        let state = self.0.lock();
        if state.is_marked { state.loss } else { None }
    }

    /// The chunks that have been read as markers.
    #[must_use]
    pub fn positions(&self) -> BTreeSet<u64> {
        self.0.lock().positions.clone()
    }

    /// The disk reads from a snapshot that needs none of the packs.
    pub fn recorded(&self) {
        let mut state = self.0.lock();
        *state = State { positions: std::mem::take(&mut state.positions), ..State::default() };
    }

    /// Fills a chunk with markers if the pack that it needs was given up, and returns whether it was.
    pub(super) fn mark(&self, pack: PackId, position: u64, chunk: &mut [u8]) -> bool {
        let mut state = self.0.lock();
        let Some(loss) = state.loss else { return false };
        if !state.packs.contains(&pack) {
            return false;
        }
        loss.mark(chunk);
        state.is_marked = true;
        state.positions.insert(position);
        true
    }

    pub(super) fn has_marked(&self, position: u64) -> bool {
        self.0.lock().positions.contains(&position)
    }
}
