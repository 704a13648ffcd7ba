//! Our way: a cluster of daemons, whose events tell of each snapshot.

use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::Value;
use sustain_experiments::{
    Cluster, Common, Load, MailService, Plan, Relay, Sustained, bound, empty, wait_for_banner,
};

use crate::paper::{EVERYTHING, WARM_UP};
use crate::{Case, Options, Run, Snapshot};

/// The node on which the service begins.
const SERVER: usize = 0;
/// How long a snapshot may take to be durable.
const PATIENCE: Duration = Duration::from_secs(300);
/// With this much time between two snapshots they are compared as they come, by a process that stands back: a rebase
/// would drop them. More often would disturb what is measured; there are too few for a rebase then.
const TIME_TO_COMPARE: Duration = Duration::from_secs(10);
/// Most snapshots after which a rebase may come: more than a run has.
const NO_REBASE: usize = 256;
/// Longer than any run.
const NEVER: Duration = Duration::from_secs(86_400);
/// What the store calls memory, disk and devices.
const REGIONS: [&str; 3] = ["ram", "disk0", "device"];

/// What is known of the snapshots since the load began.
#[derive(Default)]
struct Watch {
    /// The last event that was seen.
    seen: u64,
    /// Id, number, and when each began, by the wall clock.
    taken: Vec<(String, u64, f64)>,
    snapshots: Vec<Snapshot>,
    /// Number of the newest durable one.
    durable: Option<u64>,
    is_rebased: bool,
    kept_kib: u64,
}

impl Watch {
    /// Hears what has happened.
    fn look(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        for event in cluster.events(SERVER, self.seen)? {
            self.seen = event["number"].as_u64().unwrap_or(self.seen);
            self.hear(&event).with_context(|| format!("a strange event: {event}"))?;
        }
        Ok(())
    }

    fn hear(&mut self, event: &Value) -> Option<()> {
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

    /// Forgets the snapshots before the load: one of them is the base.
    fn begin(&mut self) {
        *self = Self { seen: self.seen, ..Self::default() };
    }

    fn are_durable(&self, count: usize) -> bool {
        self.snapshots.len() >= count && self.snapshots.iter().take(count).all(|one| one.durable_ms.is_some())
    }

    /// Compares the snapshots that have not been with their bases.
    fn compare(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        if self.snapshots.iter().all(|snapshot| snapshot.changed_kib.is_some()) {
            return Ok(());
        }
        let log = cluster.get(SERVER, "log?service=mail")?;
        for ((id, ..), snapshot) in self.taken.iter().zip(&mut self.snapshots) {
            let listed = log.as_array().into_iter().flatten().find(|listed| listed["id"] == id.as_str());
            if let (None, Some(listed)) = (snapshot.changed_kib, listed) {
                // A base differs in nothing from itself.
                let base = listed["base"].as_str().unwrap_or(id);
                // A rebase may have dropped it meanwhile.
                snapshot.changed_kib =
                    cluster.ask(SERVER, &["diff", base, id]).ok().map(|told| changed_kib(&told));
            }
        }
        Ok(())
    }
}

fn changed_kib(told: &Value) -> [u64; 3] {
    let regions = told["regions"].as_array();
    REGIONS.map(|name| {
        let of_name = regions.into_iter().flatten().filter(|region| region["region"] == name);
        of_name.filter_map(|region| region["bytes_changed"].as_u64()).sum::<u64>() >> 10
    })
}

pub(crate) fn measure(options: &Options, case: &Case) -> anyhow::Result<Run> {
    let interval = case.interval.unwrap_or(NEVER);
    // One that falls into a short series would hide what the interval does.
    let rebase_after = if interval >= TIME_TO_COMPARE { options.rebase_after } else { NO_REBASE };
    let service = MailService { guest: options.common.guest(), interval, rebase_after, is_merged: false };
    let Common { snapctl, scratch, .. } = &options.common;
    let (nodes, sustained) = (options.nodes, Sustained::Mail(service));
    let mut cluster =
        Cluster::start(&Plan { snapctl, scratch, nodes, is_apart: false, sustained, empty: None })?;
    wait_for_banner(cluster.port(SERVER, 25))?;
    let relay = Relay::start(cluster.port(SERVER, 25))?;
    let mut run = Run::default();
    let mut watch = Watch::default();
    if case.interval.is_some() {
        cluster.wait("a first durable snapshot", PATIENCE, |cluster| {
            watch.look(cluster).ok()?;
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
    if case.counts_most {
        let _load = Load::start(bound("postal"), relay.address, EVERYTHING, &options.common.scratch)?;
        std::thread::sleep(WARM_UP);
        let began = Instant::now();
        std::thread::sleep(
            case.interval.unwrap_or(Duration::from_secs(1)) * case.intervals_for_most(options),
        );
        let accepted = relay.accepted.between(began, Instant::now());
        run.most_a_minute = Some(accepted as f64 / began.elapsed().as_secs_f64() * 60.0);
    }
    Ok(run)
}

/// Until enough snapshots are durable.
fn follow(
    options: &Options,
    cluster: &mut Cluster,
    watch: &mut Watch,
    interval: Duration,
) -> anyhow::Result<()> {
    let mut emptied = Instant::now();
    while !watch.are_durable(options.snapshots) {
        let before = watch.snapshots.len();
        cluster.wait("a further durable snapshot", interval + PATIENCE, |cluster| {
            watch.look(cluster).ok()?;
            (watch.snapshots.len() > before || watch.are_durable(before)).then_some(())
        })?;
        if interval >= TIME_TO_COMPARE {
            watch.compare(cluster)?;
        }
        if emptied.elapsed().as_secs() >= options.empty_every {
            emptied = Instant::now();
            empty(cluster.port(SERVER, 110))?;
        }
    }
    Ok(())
}
