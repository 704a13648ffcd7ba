//! A live timeline of a cluster's events, for demonstrations: one timestamped line per event.

#![expect(clippy::print_stdout, reason = "printing is this module's purpose")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use sustain_node::events::{Happening, NodeEvent};

use crate::cluster::{Cluster, events_at};

/// The pause between two polls of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// The origin of the displayed times, and whether it has been reset.
#[derive(Debug, Clone, Copy)]
struct Clock {
    from_ms: u64,
    is_reset: bool,
}

/// Collects and prints the events of all nodes.
pub(crate) struct Timeline {
    clock: Arc<Mutex<Clock>>,
    events: Arc<Mutex<Vec<(usize, NodeEvent)>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

fn line(clock: &Mutex<Clock>, time_ms: u64, source: &str, words: &str) {
    let Clock { from_ms, is_reset } = *clock.lock();
    let seconds = (time_ms as f64 - from_ms as f64) / 1_000.0;
    let time = if is_reset { format!("{seconds:+8.1} s") } else { format!("{seconds:8.1} s") };
    println!("{time}  {source:8} {words}");
}

/// Omits the routine events: snapshots, durability, rebases, and the initial discovery of peers.
fn is_shown(what: &Happening, is_reset: bool) -> bool {
    match what {
        Happening::Peer { .. } => is_reset,
        Happening::Role { from, to, .. } => from != to,
        Happening::Snapshot { .. } | Happening::Durable { .. } | Happening::Rebased { .. } => false,
        _ => true,
    }
}

impl Timeline {
    /// Starts printing, with times relative to now.
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let clock = Arc::new(Mutex::new(Clock { from_ms: now_ms(), is_reset: false }));
        let (events, stop) = (Arc::<Mutex<Vec<_>>>::default(), Arc::new(AtomicBool::new(false)));
        let sockets: Vec<PathBuf> = (0..cluster.nodes.len()).map(|node| cluster.admin_socket(node)).collect();
        let (shared_clock, list, stopped) = (clock.clone(), events.clone(), stop.clone());
        let run = move || {
            let mut seen = BTreeMap::new();
            while !stopped.load(Ordering::Acquire) {
                let mut new: Vec<(usize, NodeEvent)> = Vec::new();
                for (node, socket) in sockets.iter().enumerate() {
                    let after = seen.entry(node).or_insert(0);
                    // A node that is still starting does not respond.
                    let events = events_at(socket, *after).unwrap_or_default();
                    *after = events.last().map_or(*after, |event| event.number);
                    new.extend(events.into_iter().map(|event| (node, event)));
                }
                new.sort_by_key(|(_, event)| event.time_ms);
                let is_reset = shared_clock.lock().is_reset;
                for (node, event) in new.iter().filter(|(_, event)| is_shown(&event.what, is_reset)) {
                    line(&shared_clock, event.time_ms, &format!("node-{}", node + 1), &event.what.words());
                }
                list.lock().extend(new);
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        Self { clock, events, stop, thread: Some(std::thread::spawn(run)) }
    }

    /// Prints a line on behalf of the test.
    pub(crate) fn print(&self, source: &str, words: &str) {
        line(&self.clock, now_ms(), source, words);
    }

    /// Prints a line, and shows later times relative to it.
    pub(crate) fn print_and_reset_clock(&self, source: &str, words: &str) {
        *self.clock.lock() = Clock { from_ms: now_ms(), is_reset: true };
        self.print(source, words);
    }

    /// The time of the last matching event.
    pub(crate) fn last_ms(&self, is: impl Fn(&Happening) -> bool) -> Option<u64> {
        let events = self.events.lock();
        events.iter().rfind(|(_, event)| is(&event.what)).map(|(_, event)| event.time_ms)
    }
}

impl Drop for Timeline {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            // Its panic message has already been printed.
            let _ = thread.join();
        }
    }
}
