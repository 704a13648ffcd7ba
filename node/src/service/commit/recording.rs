//! The commit path's state for one running VM: its recorder, what its checkpoints cover, and who takes them when.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use sustain_log::CheckpointPace;
use sustain_vmdriver::Vm;

use super::coverage::Coverage;
use super::cutter::CutterThread;
use super::recorder::{Extent, Failure, Recorder};
use super::shared_log::SharedLog;
use crate::limits;

pub(crate) struct Recording {
    recorder: Arc<Mutex<Option<Recorder>>>,
    cutter: Option<CutterThread>,
    pub(in crate::service) coverage: Coverage,
    /// The period of disk mode in which the guest has synced or booted. In it, no promise rests on the memory.
    pub(crate) synced_period: Option<u64>,
    pace: CheckpointPace,
    created: Instant,
    /// The last checkpoint has failed for a reason that does not pass by itself.
    pub(crate) has_failed: bool,
    /// The guest had no recent client at the last checkpoint.
    was_unattended: bool,
    /// The size of the chunks that queued trims have changed since the last snapshot began.
    pub(crate) trimmed_bytes: u64,
}

impl Recording {
    pub(crate) fn new() -> Self {
        Self {
            recorder: Arc::default(),
            cutter: None,
            coverage: Coverage::Memory,
            synced_period: None,
            pace: CheckpointPace::default(),
            created: Instant::now(),
            has_failed: false,
            was_unattended: false,
            trimmed_bytes: 0,
        }
    }

    /// The thread that takes a checkpoint holds this lock until its entry is appended.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<Recorder>> {
        self.recorder.lock()
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Recorder) -> T) -> Option<T> {
        self.lock().as_ref().map(read)
    }

    /// Leaves the cuts to the cutter if that is allowed and the disk's stream has all changes, and otherwise takes them
    /// back.
    pub(crate) fn choose_cutter(&mut self, log: &Arc<SharedLog>, may_stream: bool) {
        if may_stream && self.cutter.is_none() {
            // Without the thread, the caller takes the cuts, and tries again before the next.
            self.cutter = CutterThread::start(self.recorder.clone(), log.clone()).ok();
        }
        // The cutter withdraws under the same lock when it finds a gap in the stream.
        let recorder = self.lock();
        let has_stream = recorder.as_ref().is_some_and(|recorder| recorder.writes.is_some());
        let cutter = if may_stream && has_stream { self.cutter.as_ref().map(|it| &it.cutter) } else { None };
        if log.disk.set_cutter(cutter)
            && let Some(cutter) = cutter
        {
            // A request may have woken the VM's thread instead.
            cutter.wake();
        }
    }

    /// Makes the VM's thread take the next checkpoint, because more than the disk may have changed.
    pub(crate) fn end_streaming(&self, log: &SharedLog) {
        log.disk.set_cutter(None);
        if let Some(recorder) = &mut *self.lock() {
            recorder.writes = None;
        }
    }

    pub(crate) fn cover_memory(&mut self, log: &SharedLog) {
        self.coverage = Coverage::Memory;
        self.end_streaming(log);
        log.stop_cutting();
    }

    pub(crate) fn cover_disk(&mut self, log: &SharedLog, period: u64) {
        if log.start_cutting(period) {
            self.coverage = Coverage::Disk;
            log.request_checkpoint();
        }
    }

    /// Decides what the checkpoint or snapshot that begins now captures.
    pub(crate) fn next_extent(&mut self, vm: &mut dyn Vm, log: &SharedLog, has_copies: bool) -> Extent {
        // While checkpoints are cuts, no promise depends on the memory, whichever mode has been set meanwhile.
        if self.coverage.has_cuts() {
            self.synced_period = log.disk_period();
        }
        vm.set_memory_optional(self.synced_period.is_some() && self.synced_period == log.disk_period());
        self.coverage.next_extent(has_copies)
    }

    /// The time until the next checkpoint may begin.
    pub(crate) fn rest_left(&self, is_busy: bool) -> Duration {
        self.pace.due(is_busy).saturating_sub(self.created.elapsed())
    }

    /// Takes a checkpoint on the VM's thread. Returns none if there is no recorder.
    pub(crate) fn checkpoint(
        &mut self,
        vm: &mut dyn Vm,
        log: &SharedLog,
        extent: Extent,
        is_unattended: bool,
    ) -> Option<Result<(), Failure>> {
        let begun = self.created.elapsed();
        let mut locked = self.recorder.lock();
        let recorder = locked.as_mut()?;
        let outcome = recorder.checkpoint(vm, log, None, extent).map(drop);
        // The cache is full of what clients have changed. Background work refills as much of it as it needs.
        if is_unattended && !self.was_unattended {
            recorder.overlay.shrink_cache(limits::UNATTENDED_CACHED_CHUNKS_MAX);
        }
        drop(locked);
        self.was_unattended = is_unattended;
        self.pace.taken(begun, self.created.elapsed());
        Some(outcome)
    }

    /// Shows why the log cannot continue, or that it can. After a failure, the next attempt waits for `retry`.
    pub(crate) fn note_failure(&mut self, log: &SharedLog, failure: Option<String>, retry: Duration) {
        if failure.is_some() {
            self.pace.failed(self.created.elapsed() + retry);
        }
        log.meter.lock().failure = failure;
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        // A flush may still hold the cutter, and must append nothing to the log of a later VM.
        *self.lock() = None;
    }
}
