//! A live timeline of a cluster's events, for demonstrations: one timestamped line per event.

#![expect(clippy::print_stdout, reason = "that is what it is for")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sustain_node::events::{Happening, NodeEvent};

use crate::cluster::{Cluster, events_at};

/// The pause between two polls of the nodes.
const LOOK: Duration = Duration::from_millis(200);

pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// The origin of the displayed times, and whether it has been reset.
#[derive(Debug, Clone, Copy)]
struct Clock {
    from_ms: u64,
    is_since: bool,
}

/// Collects and prints the events of all nodes.
pub(crate) struct Story {
    clock: Arc<Mutex<Clock>>,
    heard: Arc<Mutex<Vec<(usize, NodeEvent)>>>,
    stop: Arc<AtomicBool>,
    teller: Option<JoinHandle<()>>,
}

fn line(clock: &Mutex<Clock>, time_ms: u64, who: &str, words: &str) {
    let Clock { from_ms, is_since } = *clock.lock().unwrap();
    let seconds = (time_ms as f64 - from_ms as f64) / 1_000.0;
    let time = if is_since { format!("{seconds:+8.1} s") } else { format!("{seconds:8.1} s") };
    println!("{time}  {who:8} {words}");
}

/// Omits the routine events: snapshots, durability, rebases, and the initial discovery of peers.
fn is_told(what: &Happening, is_since: bool) -> bool {
    match what {
        Happening::Peer { .. } => is_since,
        Happening::Role { from, to, .. } => from != to,
        Happening::Snapshot { .. } | Happening::Durable { .. } | Happening::Rebased { .. } => false,
        _ => true,
    }
}

impl Story {
    /// Starts printing, with times relative to now.
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let clock = Arc::new(Mutex::new(Clock { from_ms: now_ms(), is_since: false }));
        let (heard, stop) = (Arc::<Mutex<Vec<_>>>::default(), Arc::new(AtomicBool::new(false)));
        let sockets: Vec<PathBuf> =
            (0..cluster.nodes.len()).map(|node| cluster.config(node).with_file_name("admin.sock")).collect();
        let (told, list, stopped) = (clock.clone(), heard.clone(), stop.clone());
        let tell = move || {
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
                let is_since = told.lock().unwrap().is_since;
                for (node, event) in new.iter().filter(|(_, event)| is_told(&event.what, is_since)) {
                    line(&told, event.time_ms, &format!("node-{}", node + 1), &event.what.words());
                }
                list.lock().unwrap().extend(new);
                std::thread::sleep(LOOK);
            }
        };
        Self { clock, heard, stop, teller: Some(std::thread::spawn(tell)) }
    }

    /// Prints a line on behalf of the test.
    pub(crate) fn tell(&self, who: &str, words: &str) {
        line(&self.clock, now_ms(), who, words);
    }

    /// Prints a line, and shows later times relative to it.
    pub(crate) fn tell_and_count(&self, who: &str, words: &str) {
        *self.clock.lock().unwrap() = Clock { from_ms: now_ms(), is_since: true };
        self.tell(who, words);
    }

    /// The time of the last matching event.
    pub(crate) fn last_ms(&self, is: impl Fn(&Happening) -> bool) -> Option<u64> {
        let heard = self.heard.lock().unwrap();
        heard.iter().rfind(|(_, event)| is(&event.what)).map(|(_, event)| event.time_ms)
    }
}

impl Drop for Story {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        if let Some(teller) = self.teller.take() {
            // Its panic message has already been printed.
            let _ = teller.join();
        }
    }
}
