//! Decides whether cuts are taken from the disk's stream of writes, without this thread.

use std::sync::Arc;

use sustain_proto::Capability;

use super::coverage::Coverage;
use super::throttling::BootHold;
use super::{Activity, Phase, Running};
use crate::service::disk::{CutterThread, Patience};

impl Running {
    /// Whether the next cut may be taken from the stream.
    pub(super) fn is_streaming(&self) -> bool {
        self.log().disk.cutter().is_some()
    }

    /// Whether a cut from the stream may list zeroed ranges.
    pub(super) fn has_ranges(&self) -> bool {
        self.settings.store.capabilities().has(Capability::LogFormat3)
    }

    /// Leaves the cuts to the cutter while the guest serves and changes only its disk, and otherwise takes them back.
    pub(super) fn choose_cutter(&mut self) {
        let is_serving = matches!(self.coverage, Coverage::Disk)
            && self.phase == Phase::Serving
            && self.activity == Activity::On
            && !matches!(self.boot_hold, BootHold::Until(_));
        let may_stream = is_serving && self.takes_checkpoints();
        if may_stream && self.logging.cutter.is_none() {
            self.start_cutter();
        }
        // The cutter withdraws under the same lock when it finds a gap in the stream.
        let mut recorder = self.logging.recorder.lock();
        let has_stream = recorder.as_ref().is_some_and(|recorder| recorder.writes.is_some());
        recorder.iter_mut().for_each(|recorder| recorder.has_ranges = self.has_ranges());
        let cutter =
            if may_stream && has_stream { self.logging.cutter.as_ref().map(|it| &it.cutter) } else { None };
        if self.log().disk.set_cutter(cutter) {
            // A request may have woken this thread instead.
            cutter.into_iter().for_each(|cutter| cutter.wake());
        }
    }

    /// Makes this thread take the next checkpoint, because more than the disk may have changed.
    pub(super) fn end_streaming(&mut self) {
        self.log().disk.set_cutter(None);
        self.logging.recorder.lock().iter_mut().for_each(|recorder| recorder.writes = None);
    }

    fn start_cutter(&mut self) {
        let recorder = Arc::clone(&self.logging.recorder);
        let log = self.settings.signals.log.clone();
        let cut = move |patience| {
            let locked = match patience {
                Patience::Waits => Some(recorder.lock()),
                Patience::GivesUp => recorder.try_lock(),
            };
            let Some(mut locked) = locked else { return false };
            locked.iter_mut().for_each(|recorder| recorder.cut_stream(&log));
            true
        };
        // Without the thread, this one takes the cuts, and tries again before the next.
        self.logging.cutter = CutterThread::start(Box::new(cut)).ok();
    }
}
