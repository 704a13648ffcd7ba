//! Takes cuts from a disk's stream of writes: on the thread of a flush if it can, and otherwise on a thread of its own.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::{Condvar, Mutex};

/// Whether a thread waits for a checkpoint that another one is taking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    Waits,
    GivesUp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    Woken,
    Stopped,
}

/// Takes the cut that is due, if there is one. It returns false if it has given up.
type Cut = Box<dyn Fn(Patience) -> bool + Send + Sync>;

pub(crate) struct Cutter {
    cut: Cut,
    state: Mutex<State>,
    changed: Condvar,
}

impl Cutter {
    /// Takes the cut that is due on this thread, unless another thread is taking a checkpoint.
    pub(crate) fn cut_now(&self) {
        if !(self.cut)(Patience::GivesUp) {
            self.wake();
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

    fn run(&self) {
        loop {
            let mut state = self.state.lock();
            self.changed.wait_while(&mut state, |state| *state == State::Idle);
            if *state == State::Stopped {
                return;
            }
            *state = State::Idle;
            drop(state);
            (self.cut)(Patience::Waits);
        }
    }
}

/// Dropping it waits for the end of the thread.
pub(crate) struct CutterThread {
    pub(crate) cutter: Arc<Cutter>,
    thread: Option<JoinHandle<()>>,
}

impl CutterThread {
    pub(crate) fn start(cut: Cut) -> io::Result<Self> {
        let cutter = Arc::new(Cutter { cut, state: Mutex::new(State::Idle), changed: Condvar::new() });
        let shared = cutter.clone();
        let thread = thread::Builder::new().name("cutter".to_owned()).spawn(move || shared.run())?;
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
