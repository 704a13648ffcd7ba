//! The clients, and the history by which the cluster is judged.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::bed::Bed;
use super::plan::Mode;
use crate::fake_vm;

pub(super) const HOST_PORT: u16 = 8080;

const PAUSE: Duration = Duration::from_millis(250);

/// Sends one request through a node, and returns the complete reply.
pub(super) fn ask(address: Ipv4Addr, request: &str) -> io::Result<String> {
    fake_vm::ask((address, HOST_PORT).into(), request)
}

/// What the clients had done when the service was pinned.
#[derive(Debug, Default)]
pub(super) struct Pin {
    pub(super) name: String,
    /// Whether some of its numbers may be only in its memory.
    pub(super) may_have_cached: bool,
    /// The numbers that were acknowledged before the command began.
    pub(super) contained: BTreeSet<usize>,
    /// The greatest number that was sent before the command ended.
    pub(super) sent: usize,
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// The greatest number that a client has sent.
    pub(super) sent: usize,
    pub(super) acknowledged: BTreeSet<usize>,
    /// The numbers that no fault may remove.
    pub(super) promised: BTreeSet<usize>,
    /// The acknowledged numbers that a rollback has removed, and that must not return.
    pub(super) undone: BTreeSet<usize>,
    /// The writes up to this number overlap a rollback or precede it, so their late replies promise nothing.
    unjudged_max: usize,
    /// Since when the service is known to keep the writes that its guest has synced.
    pub(super) sync_since: Option<Instant>,
    /// Whether it is known to keep the others too.
    pub(super) is_memory_safe: bool,
    /// For each node, when the last request that it has answered was sent.
    pub(super) served: [Option<Instant>; 3],
    /// The first reply that no client may get.
    pub(super) violation: Option<String>,
}

impl History {
    /// Expects what this mode promises from now on.
    pub(super) fn enter(&mut self, mode: Mode) {
        if mode != Mode::Async {
            self.sync_since.get_or_insert_with(Instant::now);
        }
        self.is_memory_safe = mode == Mode::Sync;
    }

    /// Expects the state of this pin from now on, and judges no reply until [`Self::end_rollback`].
    pub(super) fn begin_rollback(&mut self, pin: &Pin) {
        self.unjudged_max = usize::MAX;
        self.undone.extend(self.acknowledged.range(pin.sent + 1..));
        self.acknowledged.clone_from(&pin.contained);
        self.promised.clone_from(&pin.contained);
    }

    pub(super) fn end_rollback(&mut self) {
        self.unjudged_max = self.sent;
    }
}

/// Adds one number through a node. The reply also shows whether the state has the newest promised number.
fn write(history: &Mutex<History>, node: u8, address: Ipv4Addr) {
    let mut before = history.lock();
    before.sent += 1;
    let number = before.sent;
    let known = before.promised.last().copied().unwrap_or(0);
    let verb = if before.is_memory_safe { "cache" } else { "add" };
    drop(before);
    let began = Instant::now();
    let Ok(reply) = ask(address, &format!("{verb} {number} {known}")) else { return };
    let mut history = history.lock();
    if number <= history.unjudged_max && (reply == "ok" || reply == format!("the state lacks {known}")) {
        return;
    }
    if reply != "ok" {
        history.violation.get_or_insert(format!("write {number} through node-{}: {reply}", node + 1));
        return;
    }
    if verb == "cache" && !history.is_memory_safe {
        // The mode has changed meanwhile, so the write may be lost.
        return;
    }
    history.acknowledged.insert(number);
    history.served[usize::from(node)] = Some(began);
    if history.sync_since.is_some_and(|since| since < began) {
        history.promised.insert(number);
    }
}

/// A client on each PC. Dropping this stops them.
pub(super) struct Clients {
    is_stopping: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    pub(super) fn start(bed: &Bed, history: &Arc<Mutex<History>>) -> Self {
        let is_stopping = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for node in bed.pcs() {
            let address = bed.cluster.address(node);
            let history = history.clone();
            let is_stopping = is_stopping.clone();
            threads.push(bed.cluster.network().spawn_at(node, move || {
                while !is_stopping.load(Ordering::Relaxed) {
                    write(&history, node, address);
                    std::thread::sleep(PAUSE);
                }
            }));
        }
        Self { is_stopping, threads }
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().unwrap();
        }
    }
}
