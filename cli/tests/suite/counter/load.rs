//! Clients that increment the counter, and notice when it falls behind a value that any of them was told.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sustain_testkit::http;

const PAUSE: Duration = Duration::from_millis(10);

/// The count and the boot ID.
pub(crate) fn request(entry: SocketAddr, path: &str, timeout: Duration) -> Option<(u64, String)> {
    let response = http::get(entry, path, timeout).ok()?;
    // The fake VM checks its own state, and such a reply must not pass for silence.
    assert!(!response.body.starts_with("damaged"), "{}", response.body);
    let value = response.json().ok()?;
    Some((value["count"].as_u64()?, value["boot_id"].as_str()?.to_owned()))
}

/// The counts that the service has reported.
#[derive(Default)]
struct Counts {
    /// The count that every later request must find.
    told: u64,
    acknowledged: BTreeSet<u64>,
    lost: BTreeSet<u64>,
}

impl Counts {
    /// Records a response. `told` is the value of that field when the request was sent.
    fn record(&mut self, told: u64, count: u64, is_increment: bool) {
        let found = count - u64::from(is_increment);
        self.lost.extend(found + 1..=told);
        if is_increment && !self.acknowledged.insert(count) {
            self.lost.insert(count);
        }
        self.told = if found < told { count } else { self.told.max(count) };
    }
}

#[derive(Default)]
struct Record {
    counts: Counts,
    by_entry: BTreeMap<SocketAddr, u64>,
    /// When each acknowledged increment was sent and answered.
    times: Vec<(Instant, Instant)>,
}

/// Dropping the load stops its clients.
pub(crate) struct Load {
    record: Arc<Mutex<Record>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    /// `timeout` applies to each request.
    pub(crate) fn start(entries: impl Iterator<Item = SocketAddr>, timeout: Duration) -> Self {
        Self::with_pause(entries, timeout, PAUSE)
    }

    /// Like [`Self::start`], with this pause after each request.
    pub(crate) fn with_pause(
        entries: impl Iterator<Item = SocketAddr>,
        timeout: Duration,
        pause: Duration,
    ) -> Self {
        let mut load = Self { record: Arc::default(), stop: Arc::default(), threads: Vec::new() };
        load.reconnect(entries, timeout, pause);
        load
    }

    /// Replaces the clients. The new ones still require every count that the former ones were told.
    pub(crate) fn reconnect(
        &mut self,
        entries: impl Iterator<Item = SocketAddr>,
        timeout: Duration,
        pause: Duration,
    ) {
        self.stop_clients();
        self.stop = Arc::default();
        for entry in entries {
            let record = self.record.clone();
            let stop = self.stop.clone();
            self.threads.push(std::thread::spawn(move || increment(entry, timeout, pause, &record, &stop)));
        }
    }

    fn stop_clients(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            assert!(thread.join().is_ok() || std::thread::panicking(), "a client panicked");
        }
    }

    pub(crate) fn acknowledged(&self) -> usize {
        self.record.lock().times.len()
    }

    pub(crate) fn acknowledged_at(&self, entry: SocketAddr) -> u64 {
        self.record.lock().by_entry.get(&entry).copied().unwrap_or(0)
    }

    /// The counts that a client was told and that the service later lacked.
    pub(crate) fn lost(&self) -> Vec<u64> {
        self.record.lock().counts.lost.iter().copied().collect()
    }

    /// The longest time without an acknowledgement, from this time until now.
    pub(crate) fn longest_gap(&self, since: Instant) -> Duration {
        let record = self.record.lock();
        let answers = record.times.iter().map(|(_, answered)| *answered).filter(|answered| *answered > since);
        let times: Vec<Instant> = std::iter::once(since).chain(answers).chain([Instant::now()]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }

    /// The time of the first acknowledgement of an increment that was sent after this time.
    pub(crate) fn first_answer(&self, since: Instant) -> Option<Instant> {
        let record = self.record.lock();
        let recent = record.times.iter().rev().take_while(|(_, answered)| *answered > since);
        recent.filter(|(sent, _)| *sent > since).map(|(_, answered)| *answered).min()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop_clients();
    }
}

fn increment(
    entry: SocketAddr,
    timeout: Duration,
    pause: Duration,
    record: &Mutex<Record>,
    stop: &AtomicBool,
) {
    let mut is_increment = true;
    while !stop.load(Ordering::Relaxed) {
        let (told, sent) = (record.lock().counts.told, Instant::now());
        let response = request(entry, if is_increment { "/count" } else { "/peek" }, timeout);
        if let Some((count, _)) = response {
            let mut record = record.lock();
            record.counts.record(told, count, is_increment);
            if is_increment {
                *record.by_entry.entry(entry).or_default() += 1;
                record.times.push((sent, Instant::now()));
            }
        }
        // After a failure the client only reads, because unanswered increments would hide a loss.
        is_increment = response.is_some();
        sleep(pause);
    }
}

#[test]
fn a_count_that_falls_back_or_repeats_is_a_loss() {
    let lost = |responses: &[(u64, u64, bool)]| {
        let mut counts = Counts::default();
        responses.iter().for_each(|(told, count, is_increment)| counts.record(*told, *count, *is_increment));
        Vec::from_iter(counts.lost)
    };
    assert_eq!(lost(&[(0, 2, true), (0, 1, true), (2, 2, false), (2, 5, true)]), [0; 0]);
    assert_eq!(lost(&[(0, 5, true), (5, 3, false)]), [4, 5]);
    assert_eq!(lost(&[(0, 5, false), (5, 5, true)]), [5]);
    assert_eq!(lost(&[(0, 1, true), (0, 1, true)]), [1]);
}
