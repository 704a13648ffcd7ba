//! Measures sustain, from the events of a cluster of daemons.

use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::Value;
use sustain_experiments::{
    Cluster, Common, Layout, Load, MailService, Plan, Relay, Workload, bound, empty, wait_for_banner,
};

use crate::paper::{SATURATING_LOAD, WARM_UP};
use crate::{Case, Options, Run, Snapshot};

/// The node on which the service starts.
const PRIMARY: usize = 0;
/// The time allowed for a snapshot to become durable.
const TIMEOUT: Duration = Duration::from_secs(300);
/// At this interval or longer, an idle-priority process diffs the snapshots as they appear, before a rebase drops
/// them. At shorter intervals that would disturb the measurement, so those runs have no rebase.
const TIME_TO_COMPARE: Duration = Duration::from_secs(10);
/// The largest allowed `rebase-after`, which no run reaches.
const NO_REBASE: usize = 256;
/// Longer than any run.
const NEVER: Duration = Duration::from_secs(86_400);
/// The regions for memory, disk and devices.
const REGIONS: [&str; 3] = ["ram", "disk0", "device"];

/// The snapshots since the load started.
#[derive(Default)]
struct Watch {
    /// The number of the last event seen.
    seen: u64,
    /// Each snapshot's ID, sequence number and wall-clock start time.
    taken: Vec<(String, u64, f64)>,
    snapshots: Vec<Snapshot>,
    /// The sequence number of the newest durable snapshot.
    durable: Option<u64>,
    is_rebased: bool,
    kept_kib: u64,
}

impl Watch {
    /// Processes new events.
    fn poll(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        for event in cluster.events(PRIMARY, self.seen)? {
            self.seen = event["number"].as_u64().unwrap_or(self.seen);
            self.record(&event).with_context(|| format!("unexpected event: {event}"))?;
        }
        Ok(())
    }

    fn record(&mut self, event: &Value) -> Option<()> {
        let time_ms = event["time_ms"].as_f64()?;
        match event["event"].as_str()? {
            "snapshot" => {
                let taken_ms = event["seconds"].as_f64()? * 1e3;
                let new_kib = event["bytes_new"].as_u64()? >> 10;
                self.kept_kib += new_kib;
                self.taken.push((
                    event["snapshot"].as_str()?.to_owned(),
                    event["seq"].as_u64()?,
                    time_ms - taken_ms,
                ));
                self.snapshots.push(Snapshot {
                    pause_ms: event["pause_ms"].as_f64()?,
                    taken_ms,
                    durable_ms: None,
                    changed_kib: None,
                    new_kib,
                    kept_kib: self.kept_kib,
                    is_after_rebase: std::mem::take(&mut self.is_rebased),
                });
            }
            "durable" => {
                let seq = event["seq"].as_u64()?;
                self.durable = Some(seq);
                for ((_, number, began_ms), snapshot) in self.taken.iter().zip(&mut self.snapshots) {
                    if *number <= seq && snapshot.durable_ms.is_none() {
                        snapshot.durable_ms = Some(time_ms - began_ms);
                    }
                }
            }
            "rebased" => (self.is_rebased, self.kept_kib) = (true, 0),
            _ => {}
        }
        Some(())
    }

    /// Discards the snapshots from before the load. One of them is the base.
    fn begin(&mut self) {
        *self = Self { seen: self.seen, ..Self::default() };
    }

    fn are_durable(&self, count: usize) -> bool {
        self.snapshots.len() >= count && self.snapshots.iter().take(count).all(|one| one.durable_ms.is_some())
    }

    /// Diffs each new snapshot against its base.
    fn compare(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        if self.snapshots.iter().all(|snapshot| snapshot.changed_kib.is_some()) {
            return Ok(());
        }
        let log = cluster.admin(PRIMARY, "/v1/log?service=mail")?;
        for ((id, ..), snapshot) in self.taken.iter().zip(&mut self.snapshots) {
            let listed = log.as_array().into_iter().flatten().find(|listed| listed["id"] == id.as_str());
            if let (None, Some(listed)) = (snapshot.changed_kib, listed) {
                // A base is compared with itself.
                let base = listed["base"].as_str().unwrap_or(id);
                // A rebase may have dropped it meanwhile.
                snapshot.changed_kib =
                    cluster.try_at_idle(PRIMARY, &["diff", base, id]).ok().map(|diff| changed_kib(&diff));
            }
        }
        Ok(())
    }
}

fn changed_kib(diff: &Value) -> [u64; 3] {
    let regions = diff["regions"].as_array();
    REGIONS.map(|name| {
        let of_name = regions.into_iter().flatten().filter(|region| region["region"] == name);
        of_name.filter_map(|region| region["bytes_changed"].as_u64()).sum::<u64>() >> 10
    })
}

pub(crate) fn measure(options: &Options, case: &Case) -> anyhow::Result<Run> {
    let interval = case.interval.unwrap_or(NEVER);
    // A rebase within a short series would mask the effect of the interval.
    let rebase_after = if interval >= TIME_TO_COMPARE { options.rebase_after } else { NO_REBASE };
    let service = MailService { guest: options.common.guest(), interval, rebase_after, is_merged: false };
    let Common { snapctl, scratch, .. } = &options.common;
    let (nodes, workload) = (options.nodes, Workload::Mail(service));
    let mut cluster =
        Cluster::start(&Plan { snapctl, scratch, nodes, layout: Layout::Loopback, workload, empty: None })?;
    wait_for_banner(cluster.port(PRIMARY, 25))?;
    let relay = Relay::start(cluster.port(PRIMARY, 25))?;
    let mut run = Run::default();
    let mut watch = Watch::default();
    if case.interval.is_some() {
        cluster.wait_for("a first durable snapshot", TIMEOUT, |cluster| {
            watch.poll(cluster).ok()?;
            watch.durable
        })?;
        watch.begin();
        let load = (case.load > 0)
            .then(|| Load::start(bound("postal"), relay.address, case.load, &options.common.scratch))
            .transpose()?;
        let began = Instant::now();
        follow(options, &mut cluster, &mut watch, interval)?;
        let accepted = relay.accepted.between(began, Instant::now());
        run.accepted_a_minute = accepted as f64 / began.elapsed().as_secs_f64() * 60.0;
        drop(load);
        watch.compare(&cluster)?;
        watch.snapshots.truncate(options.snapshots);
        run.snapshots = watch.snapshots;
    }
    if case.measures_peak {
        let _load = Load::start(bound("postal"), relay.address, SATURATING_LOAD, &options.common.scratch)?;
        std::thread::sleep(WARM_UP);
        let began = Instant::now();
        std::thread::sleep(case.interval.unwrap_or(Duration::from_secs(1)) * case.peak_intervals(options));
        let accepted = relay.accepted.between(began, Instant::now());
        run.most_a_minute = Some(accepted as f64 / began.elapsed().as_secs_f64() * 60.0);
    }
    Ok(run)
}

/// Follows the events until enough snapshots are durable.
fn follow(
    options: &Options,
    cluster: &mut Cluster,
    watch: &mut Watch,
    interval: Duration,
) -> anyhow::Result<()> {
    let mut emptied = Instant::now();
    while !watch.are_durable(options.snapshots) {
        let before = watch.snapshots.len();
        cluster.wait_for("a further durable snapshot", interval + TIMEOUT, |cluster| {
            watch.poll(cluster).ok()?;
            (watch.snapshots.len() > before || watch.are_durable(before)).then_some(())
        })?;
        if interval >= TIME_TO_COMPARE {
            watch.compare(cluster)?;
        }
        if emptied.elapsed().as_secs() >= options.empty_every {
            emptied = Instant::now();
            empty(cluster.port(PRIMARY, 110))?;
        }
    }
    Ok(())
}
