//! Lets a rebase wait while the guest is busy, unless the generation or the free space demands it.

use sustain_proto::limits::CHUNK_BYTES;
use sustain_store::RebaseEstimate;

use super::{Phase, Running};
use crate::limits;
use crate::service::vm::messages::VmReport;
use crate::service::vm::rebase::Occasion;

#[derive(Default)]
pub(super) struct Yielding {
    /// As of the last snapshot. None if the store cannot tell.
    estimate: Option<RebaseEstimate>,
    /// The disk's count of admitted bytes when the generation began.
    begun_bytes: u64,
    /// A rebase has been due, and has not begun.
    pub(super) is_deferred: bool,
}

impl Running {
    /// Records that a generation has begun.
    pub(super) fn begin_generation(&mut self) {
        self.yielding = Yielding { begun_bytes: self.log().disk.admitted_bytes(), ..Yielding::default() };
    }

    /// Measures the generation after a snapshot, if that can decide anything.
    pub(super) fn measure_generation(&mut self) {
        self.yielding.estimate = if self.rebase.is_some() || self.throttle.is_busy(self.clock.now_ms()) {
            self.settings.store.rebase_estimate(&self.settings.service).ok()
        } else {
            None
        };
    }

    /// Whether a rebase must rewrite much more than the guest has written, as after scattered writes.
    fn is_costly(&self, estimate: &RebaseEstimate) -> bool {
        let written_bytes = self.log().disk.admitted_bytes().saturating_sub(self.yielding.begun_bytes);
        estimate.chunks * CHUNK_BYTES as u64 >= written_bytes + limits::REBASE_COSTLY_BYTES
    }

    /// The chunks of the newest delta while a costly rebase runs.
    pub(super) fn rebasing_chunks(&self) -> u64 {
        match &self.yielding.estimate {
            Some(estimate) if self.rebase.is_some() && self.is_costly(estimate) => estimate.chunks,
            _ => 0,
        }
    }

    pub(super) fn should_rebase_yield(&self) -> bool {
        let Some(estimate) = &self.yielding.estimate else { return false };
        let is_unhurried = self.phase == Phase::Serving
            && !self.collecting.is_requested()
            && !self.log().disk.room().is_short();
        if !is_unhurried || !self.throttle.is_busy(self.clock.now_ms()) {
            return false;
        }
        let is_bulk = self.recording.read(|recorder| recorder.is_bulk) == Some(true);
        self.generation.may_yield(estimate, self.is_costly(estimate), is_bulk)
    }

    /// Pauses the running rebase while the guest is busy, and begins a deferred one afterwards.
    pub(super) fn yield_rebase(&mut self, reports: &mut Vec<VmReport>) {
        if let Some(rebase) = &self.rebase {
            if rebase.occasion != Occasion::Collection && self.should_rebase_yield() {
                rebase.pause();
            }
        } else if self.yielding.is_deferred && self.phase == Phase::Serving && !self.should_rebase_yield() {
            self.yielding.is_deferred = false;
            self.generation.look_again();
            self.rebase_if_due(reports);
        }
    }
}
