//! A bounded queue between a connection's reader and its workers, which wakes one worker for each job.

use std::collections::VecDeque;

use parking_lot::{Condvar, Mutex};

use crate::limits::NBD_QUEUE_MAX;

struct State<T> {
    jobs: VecDeque<T>,
    is_closed: bool,
}

pub(super) struct Queue<T> {
    state: Mutex<State<T>>,
    added: Condvar,
    removed: Condvar,
}

impl<T> Queue<T> {
    pub(super) const fn new() -> Self {
        let state = Mutex::new(State { jobs: VecDeque::new(), is_closed: false });
        Self { state, added: Condvar::new(), removed: Condvar::new() }
    }

    /// Waits for room, and adds a job. Returns false instead if the queue is closed.
    pub(super) fn push(&self, job: T) -> bool {
        let mut state = self.state.lock();
        self.removed.wait_while(&mut state, |state| state.jobs.len() >= NBD_QUEUE_MAX && !state.is_closed);
        if state.is_closed {
            return false;
        }
        state.jobs.push_back(job);
        drop(state);
        self.added.notify_one();
        true
    }

    /// Waits for a job. Returns `None` once the queue is closed and empty.
    pub(super) fn pop(&self) -> Option<T> {
        let mut state = self.state.lock();
        self.added.wait_while(&mut state, |state| state.jobs.is_empty() && !state.is_closed);
        self.removed.notify_one();
        state.jobs.pop_front()
    }

    /// Refuses further jobs.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.added.notify_all();
        self.removed.notify_all();
    }
}
