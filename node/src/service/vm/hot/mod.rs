//! The hot standby: keeps a guest's memory loaded and current, so that a takeover need not restore it.
//!
//! The VM thread follows in short steps between its commands, while it has no VM.

mod memory;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sustain_base::error_chain;
use sustain_proto::SnapshotId;
use sustain_store::ErrorKind;

use self::memory::ram_bytes;
pub(super) use self::memory::{FollowedMemory, LoadedMemory, ram};
use crate::service::types::VmSettings;

/// The chunks that one step reads, which bounds the delay of a takeover: 2 MiB.
const STEP_CHUNKS: usize = 32;

/// A standby that is further behind than this is no longer hot: 128 MiB.
const BEHIND_CHUNKS_MAX: usize = 2_048;

/// The time between checks that the host still has room for the VM.
const ROOM_INTERVAL: Duration = Duration::from_secs(5);

/// The delay after a failure.
const RETRY: Duration = Duration::from_secs(30);

/// What the VM thread has achieved.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HotState {
    /// The memory is loaded, except for recent changes.
    pub(crate) is_hot: bool,
    /// The number of the last snapshot that was loaded completely, or 0.
    pub(crate) loaded_seq: u64,
    /// The memory will not be loaded soon.
    pub(crate) has_failed: bool,
    /// The host memory that it occupies.
    pub(crate) held_bytes: u64,
}

/// The connection between the driver and the follower.
#[derive(Debug, Default)]
pub(crate) struct HotLink {
    wanted: Mutex<Option<SnapshotId>>,
    state: Mutex<HotState>,
}

impl HotLink {
    /// Names the snapshot to follow, or frees the memory. Returns whether that is a change.
    pub(crate) fn want(&self, snapshot: Option<SnapshotId>) -> bool {
        std::mem::replace(&mut *self.wanted.lock(), snapshot) != snapshot
    }

    pub(crate) fn state(&self) -> HotState {
        *self.state.lock()
    }
}

/// The VM thread's side.
pub(super) struct Follower {
    link: Arc<HotLink>,
    memory: Option<FollowedMemory>,
    /// The last snapshot that was opened, even if it has no memory.
    seen: Option<SnapshotId>,
    is_hot: bool,
    room_due: Instant,
    retry_at: Option<Instant>,
}

impl Follower {
    pub(super) fn new(link: Arc<HotLink>) -> Self {
        Self { link, memory: None, seen: None, is_hot: false, room_due: Instant::now(), retry_at: None }
    }

    /// Whether the next step is due now.
    pub(super) fn is_behind(&self) -> bool {
        self.memory.as_ref().is_some_and(|memory| memory.behind() > 0)
    }

    /// Gives up the memory, to a takeover or for good.
    pub(super) fn take(&mut self) -> Option<FollowedMemory> {
        (self.seen, self.is_hot) = (None, false);
        *self.link.state.lock() = HotState::default();
        self.memory.take()
    }

    pub(super) fn step(&mut self, settings: &VmSettings) {
        let wanted = *self.link.wanted.lock();
        let Some(wanted) = wanted else { return drop(self.take()) };
        let (now, service) = (Instant::now(), &settings.service);
        self.retry_at.take_if(|at| now >= *at);
        if self.retry_at.is_none()
            && let Err(error) = self.follow(settings, wanted, now)
        {
            tracing::warn!(%service, error = error_chain(&*error), "this node cannot be the hot standby");
            drop(self.take());
            self.retry_at = Some(now + RETRY);
        }
        let allowed = if self.is_hot { BEHIND_CHUNKS_MAX } else { 0 };
        self.is_hot = self.memory.as_ref().is_some_and(|memory| memory.behind() <= allowed);
        *self.link.state.lock() = HotState {
            is_hot: self.is_hot,
            loaded_seq: self.memory.as_ref().map_or(0, FollowedMemory::loaded_seq),
            has_failed: self.retry_at.is_some(),
            held_bytes: self.memory.as_ref().map_or(0, FollowedMemory::held_bytes),
        };
    }

    fn follow(
        &mut self,
        settings: &VmSettings,
        wanted: SnapshotId,
        now: Instant,
    ) -> Result<(), Box<dyn Error>> {
        if self.seen != Some(wanted) {
            self.aim(settings, wanted)?;
        }
        let Some(memory) = &mut self.memory else { return Ok(()) };
        if now >= self.room_due {
            settings.driver.check_memory(&settings.spec, memory.bytes(), memory.held_bytes())?;
            self.room_due = now + ROOM_INTERVAL;
        }
        Ok(memory.advance(STEP_CHUNKS)?)
    }

    fn aim(&mut self, settings: &VmSettings, wanted: SnapshotId) -> Result<(), Box<dyn Error>> {
        let reader = match settings.store.open_snapshot(wanted) {
            // A rebase has replaced it, and the driver will name its successor.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            reader => reader?,
        };
        self.seen = Some(wanted);
        let bytes = ram_bytes(&reader);
        self.memory.take_if(|memory| Some(memory.bytes()) != bytes);
        match (&mut self.memory, bytes) {
            (Some(memory), _) => memory.aim(reader)?,
            (None, Some(bytes)) => {
                settings.driver.check_memory(&settings.spec, bytes, 0)?;
                self.memory = Some(FollowedMemory::new(settings.driver.create_memory(bytes)?, reader)?);
                self.is_hot = false;
            }
            (None, None) => {}
        }
        Ok(())
    }
}
