//! The demo's client: sends counting requests through a node's port and records every response.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sustain_node::clock::wall_ms;

/// The bounds of the response timeout. It is twice the time of the previous request, because a slow guest would
/// otherwise work only on requests that were abandoned.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(16);

/// Interval between requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum response size.
pub(super) const RESPONSE_BYTES_MAX: u64 = 4_096;

/// The service's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Response {
    /// Requests counted so far.
    pub(crate) count: u64,
    /// An ID that the guest chose at boot.
    pub(crate) boot_id: String,
}

/// A response and its timing.
#[derive(Debug, Clone)]
pub(crate) struct Observation {
    /// Wall clock before the request.
    pub(crate) sent_ms: u64,
    /// Wall clock after the response.
    pub(crate) received_ms: u64,
    pub(crate) response: Response,
}

/// Everything that the client observed.
#[derive(Debug, Clone, Default)]
pub(crate) struct Observations {
    /// Responses before the outage, in order.
    pub(crate) before: Vec<Observation>,
    /// The count in the response to a request that was in progress during the kill.
    pub(crate) during: Option<u64>,
    /// The first response after the outage, to a request that does not increment the count.
    pub(crate) peek: Option<Observation>,
    /// The response to the next counting request.
    pub(crate) after: Option<Observation>,
    /// Failed requests.
    pub(crate) failures: u64,
    /// Counting requests that timed out, which a slow guest may have counted nevertheless.
    pub(crate) timeouts: u64,
}

impl Observations {
    /// How many counts the client had received that the service lacked after the takeover.
    pub(crate) fn acknowledged_lost(&self) -> Option<u64> {
        let (last, restored) = (self.before.last()?.response.count, self.peek.as_ref()?.response.count);
        Some(match self.during {
            // The successor has given out a count again.
            Some(during) if during <= last => last + 1 - during,
            during => during.unwrap_or(last).saturating_sub(restored),
        })
    }
}

#[derive(Default)]
struct Shared {
    observations: Mutex<Observations>,
    outage: AtomicBool,
    lost: AtomicBool,
    stop: AtomicBool,
}

/// A client running on its own thread.
pub(crate) struct Workload {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Workload {
    /// Starts sending requests to `address`.
    pub(crate) fn start(address: SocketAddr) -> Self {
        let shared = Arc::new(Shared::default());
        let work = shared.clone();
        let thread =
            thread::Builder::new().name("client".to_owned()).spawn(move || run_client(&work, address)).ok();
        Self { shared, thread }
    }

    /// The number of responses before the outage.
    pub(crate) fn responses(&self) -> usize {
        self.shared.observations.lock().before.len()
    }

    /// Sends no further request until the primary is dead. One that its successor counted would hide a lost count.
    pub(crate) fn expect_outage(&self) {
        self.shared.outage.store(true, Ordering::Release);
    }

    /// Records that the primary is dead, so later requests are answered by its successor. This is needed because a
    /// node may hold a request until the takeover, in which case none fails.
    pub(crate) fn primary_is_dead(&self) {
        self.shared.lost.store(true, Ordering::Release);
    }

    /// Whether the count has continued after the outage.
    pub(crate) fn has_continued(&self) -> bool {
        self.shared.observations.lock().after.is_some()
    }

    /// Stops the client and returns its observations.
    pub(crate) fn stop(mut self) -> Observations {
        self.end();
        self.shared.observations.lock().clone()
    }

    fn end(&mut self) {
        self.shared.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            // A panic shows up as missing responses.
            let _ = thread.join();
        }
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.end();
    }
}

fn run_client(shared: &Shared, address: SocketAddr) {
    let mut down = false;
    let mut timeout = RESPONSE_TIMEOUT_MIN;
    while !shared.stop.load(Ordering::Acquire) {
        let sent_ms = wall_ms();
        let lost = || shared.lost.load(Ordering::Acquire);
        if shared.outage.load(Ordering::Acquire) && !lost() {
            thread::sleep(REQUEST_INTERVAL);
            continue;
        }
        let has_peeked = || shared.observations.lock().peek.is_some();
        down = down || (lost() && !has_peeked());
        let began = Instant::now();
        let result = request(address, if down { "/peek" } else { "/count" }, timeout);
        timeout = (2 * began.elapsed()).clamp(RESPONSE_TIMEOUT_MIN, RESPONSE_TIMEOUT_MAX);
        let mut observations = shared.observations.lock();
        match result {
            // Either the old or the new primary may have counted this request.
            Ok(response) if !down && lost() && observations.peek.is_none() => {
                observations.during = Some(response.count);
            }
            Ok(response) => {
                let observation = Observation { sent_ms, received_ms: wall_ms(), response };
                match (down, observations.peek.is_some(), observations.after.is_some()) {
                    (true, ..) => {
                        down = false;
                        observations.peek = Some(observation);
                    }
                    (false, false, _) => observations.before.push(observation),
                    (false, true, false) => observations.after = Some(observation),
                    (false, true, true) => {}
                }
            }
            Err(error) => {
                tracing::debug!(%error, "the client received no response");
                observations.failures += 1;
                let is_timeout = matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut);
                observations.timeouts += u64::from(is_timeout && !down);
            }
        }
        drop(observations);
        thread::sleep(REQUEST_INTERVAL);
    }
}

fn request(address: SocketAddr, path: &str, timeout: Duration) -> io::Result<Response> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: counter\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut text)?;
    let body = text.split_once("\r\n\r\n").map(|(_, body)| body).filter(|_| text.starts_with("HTTP/1."));
    let body = body.ok_or_else(|| io::Error::new(io::ErrorKind::UnexpectedEof, "incomplete response"))?;
    serde_json::from_str(body).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_is_slower_than_the_first_timeout_is_heard() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let workload = Workload::start(listener.local_addr().unwrap());
        for stream in listener.incoming().take(12) {
            if workload.responses() > 0 {
                return;
            }
            let mut stream = stream.unwrap();
            assert!(stream.read(&mut [0; 256]).unwrap() > 0);
            thread::sleep(RESPONSE_TIMEOUT_MIN * 3 / 2);
            // The client may have given up.
            let _ = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n{\"count\":1,\"boot_id\":\"a\"}");
        }
        panic!("the client has abandoned every request");
    }

    #[test]
    fn every_lost_count_is_noticed_whichever_primary_answered_during_the_kill() {
        let seen = |count| Observation {
            sent_ms: 0,
            received_ms: 0,
            response: Response { count, boot_id: String::new() },
        };
        for (during, restored, lost) in [
            (None, 10, 0),
            (None, 11, 0),
            (None, 9, 1),
            (Some(11), 11, 0),
            (Some(11), 10, 1),
            (Some(10), 10, 1),
            (Some(8), 8, 3),
        ] {
            let (before, peek) = (vec![seen(10)], Some(seen(restored)));
            let observations = Observations { before, during, peek, ..Observations::default() };
            assert_eq!(observations.acknowledged_lost(), Some(lost), "{during:?} {restored}");
        }
    }
}
