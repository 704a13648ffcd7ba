//! The latency, traffic and throughput of the service.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use serde_json::Value;
use sustain_testkit::report::{Report, Target, median, percentile};

use crate::Outcome;
use crate::database::{TIMEOUT, WRITE_PAUSE};
use crate::options::Options;
use crate::places::{NODES, Place, ROUND_TRIP_MS};
use crate::service::{REDIS_PORT, Service};
use crate::traffic::Counters;

const ADDED_MS_MAX: f64 = 10.0;
const BYTES_PER_WRITE_MAX: f64 = 20_000.0;

/// Records the median and the 99th percentile of latencies, and returns the median.
pub(crate) fn latencies(report: &mut Report, name: &str, values: &[f64]) -> f64 {
    let median = report.samples(&format!("{name}_ms"), values);
    report.figure(&format!("{name}_ms_p99"), percentile(values, 99));
    median
}

pub(crate) fn judge_headline(report: &mut Report, name: &str, value: f64, target: Target) {
    report.judge(name, value, target);
    report.headline(name, value);
}

pub(crate) fn of_log(status: &Value, name: &str) -> f64 {
    status["log"][name].as_f64().unwrap_or(f64::NAN)
}

/// The median latency without replication, which is measured once.
fn unreplicated_ms(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<f64> {
    if let Some(known) = service.unreplicated_ms {
        return Ok(known);
    }
    service.unreplicated()?;
    let values = service.database()?.warm_session()?.writes(options.pick(300, 30))?;
    Ok(*service.unreplicated_ms.insert(latencies(report, "unreplicated", &values)))
}

/// Small writes in synchronous mode.
struct Writes {
    latencies_ms: Vec<f64>,
    /// What a standby's site received for each.
    link_bytes: f64,
    /// The status afterwards.
    status: Value,
}

fn synchronous_writes(service: &Service<'_>, count: usize, report: &mut Report) -> Outcome<Writes> {
    let mut session = service.database()?.warm_session()?;
    service.settle()?;
    let before = Counters::read(service)?;
    let latencies_ms = session.writes(count)?;
    let cost = Counters::read(service)?.since(&before);
    let status = service.status()?;
    let link_bytes = cost.standby(|node| node.received_bytes) / count as f64;
    cost.report_cpu_per_checkpoint(report);
    latencies(report, "sync", &latencies_ms);
    report.figure("checkpoints_per_write", cost.checkpoints / count as f64);
    report.figure("pause_ms", of_log(&status, "pause_ms"));
    report.figure("append_ms", of_log(&status, "sync_ms"));
    judge_headline(
        report,
        "bytes_per_write",
        cost.checkpoint_bytes / count as f64,
        Target::AtMost(BYTES_PER_WRITE_MAX),
    );
    Ok(Writes { latencies_ms, link_bytes, status })
}

/// The milliseconds that each of some increments takes in Redis, for a client that enters through a standby.
fn redis_writes(options: &Options, service: &Service<'_>) -> Outcome<Vec<f64>> {
    let standby = (service.primary()? + 1) % NODES;
    let server = (service.places.address(standby), REDIS_PORT);
    let mut stream = service.host(standby).run(move || TcpStream::connect(server))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let write = |_| {
        std::thread::sleep(WRITE_PAUSE);
        let sent = Instant::now();
        let mut reply = [0; 32];
        stream.write_all(b"INCR writes\r\n")?;
        if stream.read(&mut reply)? == 0 || reply[0] != b':' {
            return Err("Redis has not counted the write".into());
        }
        Ok(sent.elapsed().as_secs_f64() * 1e3)
    };
    (0..options.pick(300, 30)).map(write).collect()
}

pub(crate) fn latency(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    let baseline = unreplicated_ms(options, service, report)?;
    service.unreplicated()?;
    service.shell(
        "redis-server --protected-mode no --save '' --daemonize yes; until redis-cli ping; do sleep 1; done",
    )?;
    let redis_baseline = latencies(report, "redis_unreplicated", &redis_writes(options, service)?);
    service.synchronous(Place::Loopback)?;
    service.await_hot_standby()?;
    let redis_added = latencies(report, "redis_sync", &redis_writes(options, service)?) - redis_baseline;
    report.judge("redis_added_ms_median", redis_added, Target::AtMost(ADDED_MS_MAX));
    service.shell("redis-cli shutdown")?;
    let Writes { latencies_ms, status, .. } = synchronous_writes(service, options.pick(500, 30), report)?;
    let floor = of_log(&status, "pause_ms") + of_log(&status, "sync_ms");
    let added = median(&latencies_ms) - baseline;
    judge_headline(report, "added_ms_median", added, Target::AtMost(ADDED_MS_MAX));
    report.judge("added_to_pause_and_append", added / floor, Target::AtMost(2.0));
    judge_headline(report, "added_ms_p99", percentile(&latencies_ms, 99) - baseline, Target::AtMost(50.0));
    Ok(())
}

pub(crate) fn wan(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    let baseline = unreplicated_ms(options, service, report)?;
    service.synchronous(Place::Sites)?;
    let writes = synchronous_writes(service, options.pick(200, 20), report)?;
    report.judge("link_bytes_per_write", writes.link_bytes, Target::AtMost(BYTES_PER_WRITE_MAX));
    let target = Target::AtMost(f64::from(ROUND_TRIP_MS) + 40.0);
    judge_headline(report, "wan_added_ms", median(&writes.latencies_ms) - baseline, target);
    Ok(())
}

/// Alternates between the modes, so that a drift in the guest's speed affects both.
pub(crate) fn pgbench(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    service.unreplicated()?;
    service.database()?.prepare_pgbench(options)?;
    let mut unreplicated = Vec::new();
    let mut asynchronous = Vec::new();
    let mut synchronous = Vec::new();
    let mut costs = Vec::new();
    for _ in 0..options.pick(3, 1) {
        service.unreplicated()?;
        unreplicated.push(service.database()?.pgbench(options)?);
        service.set(&["--interval", "1s"])?;
        asynchronous.push(service.database()?.pgbench(options)?);
        service.synchronous(Place::Loopback)?;
        service.await_hot_standby()?;
        let before = Counters::read(service)?;
        synchronous.push(service.database()?.pgbench(options)?);
        costs.push(Counters::read(service)?.since(&before));
    }
    let baseline = report.rates("unreplicated_tps", &unreplicated);
    let async_ratio = report.rates("async_tps", &asynchronous) / baseline;
    report.judge("async_ratio", async_ratio, Target::AtLeast(0.9));
    let ratio = report.rates("sync_tps", &synchronous) / baseline;
    report.samples("checkpoints_per_run", &Vec::from_iter(costs.iter().map(|cost| cost.checkpoints)));
    let sizes = Vec::from_iter(costs.iter().map(|cost| cost.checkpoint_bytes / cost.checkpoints));
    report.samples("checkpoint_bytes", &sizes);
    if let Some(cost) = costs.last() {
        cost.report_cpu_per_checkpoint(report);
    }
    report.figure("pause_ms", of_log(&service.status()?, "pause_ms"));
    judge_headline(report, "pgbench_ratio", ratio, Target::AtLeast(0.7));
    Ok(())
}
