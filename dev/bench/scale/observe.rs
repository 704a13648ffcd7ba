//! Observes running nodes: their processes' counters, and their events.

use std::fs;
use std::time::{Instant, UNIX_EPOCH};

use serde_json::Value;
use sustain_testkit::cluster::Cluster;

use crate::Outcome;

/// Runs `work`, and returns its time in milliseconds.
pub(crate) fn timed<T, E>(work: impl FnOnce() -> Result<T, E>) -> Result<f64, E> {
    let started = Instant::now();
    work().map(|_| started.elapsed().as_secs_f64() * 1e3)
}

/// The wall clock in milliseconds, as in events.
pub(crate) fn now_ms() -> f64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as f64
}

/// A process, as `/proc` describes it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Process(pub(crate) u64);

impl Process {
    pub(crate) fn of_node(cluster: &Cluster, node: usize) -> Outcome<Self> {
        Ok(Self(cluster.admin(node, "/v1/status")?["pid"].as_u64().ok_or("a status has no pid")?))
    }

    /// The numbers after `label` in the first line of a file that has it.
    fn numbers(self, file: &str, label: &str) -> Outcome<Vec<f64>> {
        let text = fs::read_to_string(format!("/proc/{}/{file}", self.0))?;
        let rest = text.lines().find_map(|line| Some(line.rsplit_once(label)?.1));
        let words = rest.ok_or_else(|| format!("no {label} in {file}"))?.split_ascii_whitespace();
        Ok(words.filter_map(|word| word.parse().ok()).collect())
    }

    fn number(self, file: &str, label: &str, position: usize) -> Outcome<f64> {
        Ok(*self.numbers(file, label)?.get(position).ok_or_else(|| format!("cannot parse {file}"))?)
    }

    /// User and system time. They follow the name, the state and ten numbers (proc_pid_stat(5)).
    pub(crate) fn cpu_seconds(self) -> Outcome<f64> {
        let ticks = self.number("stat", ")", 10)? + self.number("stat", ")", 11)?;
        Ok(ticks / rustix::param::clock_ticks_per_second() as f64)
    }

    pub(crate) fn resident_bytes(self) -> Outcome<f64> {
        Ok(self.number("status", "VmRSS:", 0)? * 1_024.0)
    }

    pub(crate) fn peak_resident_bytes(self) -> Outcome<f64> {
        Ok(self.number("status", "VmHWM:", 0)? * 1_024.0)
    }

    /// The bytes that it has sent to storage. The line of cancelled writes comes later.
    pub(crate) fn written_bytes(self) -> Outcome<f64> {
        self.number("io", "write_bytes:", 0)
    }

    /// The bytes that its network namespace has received, with all headers.
    pub(crate) fn received_bytes(self) -> Outcome<f64> {
        self.number("net/dev", "eth0:", 0)
    }
}

/// The events of a node during a window of time.
pub(crate) struct Events {
    begun_ms: f64,
    ended_ms: f64,
    list: Vec<Value>,
}

fn number(event: &Value, field: &str) -> f64 {
    event[field].as_f64().unwrap_or(f64::NAN)
}

impl Events {
    /// The events from a past time until now.
    pub(crate) fn since(cluster: &Cluster, node: usize, begun_ms: f64) -> Outcome<Self> {
        let (ended_ms, mut list) = (now_ms(), Vec::<Value>::new());
        while list.last().is_none_or(|last| number(last, "time_ms") < ended_ms) {
            let after = list.last().and_then(|last| last["number"].as_u64()).unwrap_or(0);
            match cluster.admin(node, &format!("/v1/events?after={after}&wait_ms=0"))? {
                Value::Array(more) if !more.is_empty() => list.extend(more),
                _ => break,
            }
        }
        if list.first().is_some_and(|first| first["number"] != 1 && number(first, "time_ms") > begun_ms) {
            return Err("the node has dropped events of the measured window".into());
        }
        list.retain(|event| (begun_ms..=ended_ms).contains(&number(event, "time_ms")));
        Ok(Self { begun_ms, ended_ms, list })
    }

    pub(crate) fn seconds(&self) -> f64 {
        (self.ended_ms - self.begun_ms) / 1e3
    }

    pub(crate) fn of<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.list.iter().filter(move |event| event["event"] == kind)
    }

    /// A field of each event of one kind.
    pub(crate) fn values(&self, kind: &str, field: &str) -> Vec<f64> {
        self.of(kind).map(|event| number(event, field)).collect()
    }

    /// For each snapshot, the seconds from its beginning until it or a later one was durable, or else until the end
    /// of the window.
    pub(crate) fn durability_lags(&self) -> Vec<f64> {
        let lag = |snapshot: &Value| {
            let durable =
                self.of("durable").find(|durable| number(durable, "seq") >= number(snapshot, "seq"));
            let until_ms = durable.map_or(self.ended_ms, |durable| number(durable, "time_ms"));
            (until_ms - number(snapshot, "time_ms")) / 1e3 + number(snapshot, "seconds")
        };
        self.of("snapshot").map(lag).collect()
    }

    /// The longest time in seconds in which nothing newer became durable.
    pub(crate) fn longest_gap(&self) -> f64 {
        let (mut newest, mut last_ms, mut longest_ms) = (0.0, self.begun_ms, 0.0_f64);
        for durable in self.of("durable") {
            if number(durable, "seq") > newest {
                longest_ms = longest_ms.max(number(durable, "time_ms") - last_ms);
                (newest, last_ms) = (number(durable, "seq"), number(durable, "time_ms"));
            }
        }
        longest_ms.max(self.ended_ms - last_ms) / 1e3
    }
}
