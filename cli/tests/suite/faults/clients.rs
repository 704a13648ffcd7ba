//! Clients that write unique values and follow their marks, each in the network namespace of its node.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;

use super::history::Write;
use super::testbed::{SERVICE, Testbed};
use super::workload::{Connection, Workload};
use crate::cluster::get_text;
use crate::marks::{http_of, mark_of};

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const RECONNECT_DELAY: Duration = Duration::from_millis(300);

/// The writes of all clients, and the clock that orders them.
pub(super) struct Journal {
    started: Instant,
    writes: Mutex<Vec<Write>>,
}

impl Journal {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), writes: Mutex::default() }
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    pub(super) fn writes(&self) -> Vec<Write> {
        self.writes.lock().clone()
    }

    /// Whether a write that was sent after this time meets a condition.
    pub(super) fn any_since(&self, since_ms: u64, condition: impl Fn(&Write) -> bool) -> bool {
        self.writes.lock().iter().rev().take_while(|write| write.sent_ms > since_ms).any(condition)
    }

    fn begin(&self, node: u8) -> usize {
        let mut writes = self.writes.lock();
        writes.push(Write { node, sent_ms: self.now_ms(), acknowledged_ms: None, durable: false });
        writes.len() - 1
    }
}

/// At most one client for each node. Dropping the pool stops them.
#[derive(Default)]
pub(super) struct Pool {
    stop: Arc<AtomicBool>,
    threads: BTreeMap<u8, JoinHandle<()>>,
}

impl Pool {
    pub(super) fn add(&mut self, node: u8, bed: &Testbed) {
        let Testbed { cluster, workload, journal, .. } = bed;
        let (address, http) = (cluster.address(node), http_of(cluster, node));
        let client = Client {
            node,
            address,
            http,
            workload: *workload,
            journal: journal.clone(),
            pending: Vec::new(),
        };
        let stop = self.stop.clone();
        self.threads.entry(node).or_insert_with(|| bed.network().spawn_at(node, move || client.run(&stop)));
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in std::mem::take(&mut self.threads).into_values() {
            assert!(thread.join().is_ok() || std::thread::panicking(), "a client panicked");
        }
    }
}

struct Client {
    node: u8,
    address: Ipv4Addr,
    http: SocketAddr,
    workload: &'static dyn Workload,
    journal: Arc<Journal>,
    /// Undecided marks, oldest first.
    pending: Vec<Pending>,
}

struct Pending {
    mark: String,
    /// Marks of one series come from one primary, and become durable in order.
    series: usize,
    values: Vec<usize>,
}

impl Client {
    fn run(mut self, stop: &AtomicBool) {
        let (mut connection, mut mark, mut series) = (None, None, 0);
        while !stop.load(Ordering::Relaxed) {
            // A write is sent even without a mark: a minority takes over only for a waiting client.
            let Some(value) = self.write(&mut connection) else {
                (connection, mark) = (None, None);
                std::thread::sleep(RECONNECT_DELAY);
                continue;
            };
            let before: Option<String> = mark.take();
            mark = mark_of(SERVICE, self.http, before.as_deref());
            match (before.and(mark.clone()), self.pending.last_mut()) {
                (None, _) => series += 1,
                (Some(mark), Some(last)) if last.mark == mark => last.values.push(value),
                (Some(mark), _) => self.pending.push(Pending { mark, series, values: vec![value] }),
            }
            self.poll_marks();
            std::thread::sleep(WRITE_INTERVAL);
        }
    }

    /// Returns the value if it was acknowledged.
    fn write(&self, connection: &mut Option<Connection>) -> Option<usize> {
        let connection = match connection {
            Some(connection) => connection,
            None => connection.insert(self.workload.connect(self.address).ok()?),
        };
        let value = self.journal.begin(self.node);
        self.workload.write(connection, value).ok()?;
        self.journal.writes.lock()[value].acknowledged_ms = Some(self.journal.now_ms());
        Some(value)
    }

    fn poll_marks(&mut self) {
        let mut undecided_series = None;
        self.pending.retain(|Pending { mark, series, values }| {
            if undecided_series == Some(*series) {
                return true;
            }
            let reply = get_text(self.http, &format!("/services/{SERVICE}/marks/{mark}")).unwrap_or_default();
            match serde_json::from_str::<Value>(&reply).unwrap_or_default()["state"].as_str() {
                Some("durable") => {
                    let mut writes = self.journal.writes.lock();
                    values.iter().for_each(|value| writes[*value].durable = true);
                    false
                }
                Some("parted") => false,
                _ => {
                    undecided_series = Some(*series);
                    true
                }
            }
        });
    }
}
