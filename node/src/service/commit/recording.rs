//! The commit path's state for one running VM: its recorder, and who takes its cuts.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::cutter::CutterThread;
use super::recorder::Recorder;
use super::shared_log::SharedLog;

#[derive(Default)]
pub(crate) struct Recording {
    recorder: Arc<Mutex<Option<Recorder>>>,
    cutter: Option<CutterThread>,
}

impl Recording {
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
}

impl Drop for Recording {
    fn drop(&mut self) {
        // A flush may still hold the cutter, and must append nothing to the log of a later VM.
        *self.lock() = None;
    }
}
