//! Takes cuts from a disk's stream of writes: on the thread of a flush if it can, and otherwise on a thread of its own.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::{Condvar, Mutex};

use super::recorder::Recorder;
use super::shared_log::SharedLog;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    Woken,
    Stopped,
}

pub(crate) struct Cutter {
    recorder: Arc<Mutex<Option<Recorder>>>,
    state: Mutex<State>,
    changed: Condvar,
}

impl Cutter {
    /// Takes the cut that is due on this thread, unless another thread is taking a checkpoint.
    pub(crate) fn cut_now(&self, log: &SharedLog) {
        let Some(mut locked) = self.recorder.try_lock() else { return self.wake() };
        if let Some(recorder) = &mut *locked {
            recorder.cut_stream(log);
        }
    }

    /// Makes the cutter's thread take the cut that is due.
    pub(crate) fn wake(&self) {
        let mut state = self.state.lock();
        if *state == State::Idle {
            *state = State::Woken;
            drop(state);
            self.changed.notify_one();
        }
    }

    fn run(&self, log: &SharedLog) {
        loop {
            let mut state = self.state.lock();
            self.changed.wait_while(&mut state, |state| *state == State::Idle);
            if *state == State::Stopped {
                return;
            }
            *state = State::Idle;
            drop(state);
            if let Some(recorder) = &mut *self.recorder.lock() {
                recorder.cut_stream(log);
            }
        }
    }
}

/// Dropping it waits for the end of the thread.
pub(crate) struct CutterThread {
    pub(crate) cutter: Arc<Cutter>,
    thread: Option<JoinHandle<()>>,
}

impl CutterThread {
    pub(crate) fn start(recorder: Arc<Mutex<Option<Recorder>>>, log: Arc<SharedLog>) -> io::Result<Self> {
        let cutter = Arc::new(Cutter { recorder, state: Mutex::new(State::Idle), changed: Condvar::new() });
        let shared = cutter.clone();
        let thread = thread::Builder::new().name("cutter".to_owned()).spawn(move || shared.run(&log))?;
        Ok(Self { cutter, thread: Some(thread) })
    }
}

impl Drop for CutterThread {
    fn drop(&mut self) {
        *self.cutter.state.lock() = State::Stopped;
        self.cutter.changed.notify_one();
        // A panic has been logged.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
