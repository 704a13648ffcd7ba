//! A client that adds numbers to a set through Webdis, and remembers which ones were acknowledged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;
use sustain_testkit::http::{self, Response};

use super::bed::{Bed, NODES, TIMEOUT};

pub(super) const WEBDIS: u16 = 7379;

/// The pause between two writes.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Shared {
    acknowledged: Mutex<Vec<u64>>,
    /// The longest time between two acknowledgements.
    longest_gap: Mutex<Duration>,
    is_stopped: AtomicBool,
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
}

impl Writer {
    pub(super) fn start(bed: &Bed) -> Self {
        let shared = Arc::new(Shared::default());
        let own = shared.clone();
        let nodes: Vec<_> = (0..NODES).map(|node| bed.cluster.address(node)).collect();
        let thread = bed.cluster.network().spawn_at(0, move || {
            let mut answered = Instant::now();
            for (number, node) in (0..).zip(nodes.iter().cycle()) {
                if own.is_stopped.load(Ordering::Acquire) {
                    return;
                }
                let reply = http::get((*node, WEBDIS).into(), &format!("/SADD/numbers/{number}"), TIMEOUT);
                if reply.and_then(Response::json).is_ok_and(|reply| reply["SADD"].is_u64()) {
                    let mut longest_gap = own.longest_gap.lock();
                    *longest_gap = answered.elapsed().max(*longest_gap);
                    answered = Instant::now();
                    own.acknowledged.lock().push(number);
                }
                std::thread::sleep(PAUSE);
            }
        });
        Self { shared, thread }
    }

    pub(super) fn count(&self) -> usize {
        self.shared.acknowledged.lock().len()
    }

    /// Returns the longest time between two acknowledgements since the last call.
    pub(super) fn take_longest_gap(&self) -> Duration {
        std::mem::take(&mut self.shared.longest_gap.lock())
    }

    /// Waits for some more writes, and returns how many of all acknowledged ones the database lacks.
    pub(super) fn lost(&self, bed: &Bed) -> usize {
        let wanted = self.count() + 5;
        bed.until("acknowledged writes", || (self.count() >= wanted).then_some(()));
        let acknowledged = self.shared.acknowledged.lock().clone();
        let reply: Value = super::get(bed, WEBDIS, "/SMEMBERS/numbers").parse().unwrap();
        let stored = reply["SMEMBERS"].as_array().unwrap();
        acknowledged.iter().filter(|number| !stored.contains(&number.to_string().into())).count()
    }

    pub(super) fn stop(self) {
        self.shared.is_stopped.store(true, Ordering::Release);
        self.thread.join().unwrap();
    }
}
