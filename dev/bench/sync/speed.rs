//! The latency, traffic and throughput of the service.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use serde_json::Value;
use sustain_testkit::report::{Report, Target, median, percentile};

use crate::Outcome;
use crate::database::TIMEOUT;
use crate::options::Options;
use crate::places::{NODES, Place, ROUND_TRIP_MS, UPLINK_MEGABITS};
use crate::service::Service;

const REMOTE_REPLICAS: f64 = (NODES - 1) as f64;
const BYTES_PER_WRITE_MAX: f64 = 20_000.0;

/// Records the median and the 99th percentile of latencies, and returns the median.
pub(crate) fn latencies(report: &mut Report, name: &str, values: &[f64]) -> f64 {
    let median = report.samples(&format!("{name}_ms"), values);
    report.figure(&format!("{name}_ms_p99"), percentile(values, 99));
    median
}

fn judge_headline(report: &mut Report, name: &str, value: f64, target: Target) {
    report.judge(name, value, target);
    report.headline(name, value);
}

fn of_log(status: &Value, name: &str) -> f64 {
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
    /// What the primary's site sent for each, to each replica.
    link_bytes: f64,
    /// The status afterwards.
    status: Value,
}

fn synchronous_writes(service: &Service<'_>, count: usize, report: &mut Report) -> Outcome<Writes> {
    let (mut session, primary) = (service.database()?.warm_session()?, service.primary()?);
    service.settle()?;
    let sent_bytes = || service.places.sites.backbone().sent_bytes(primary) as f64;
    let (before, sent_before) = (service.status()?, sent_bytes());
    let latencies_ms = session.writes(count)?;
    let (status, link_bytes) =
        (service.status()?, (sent_bytes() - sent_before) / count as f64 / REMOTE_REPLICAS);
    let per_write = |name| (of_log(&status, name) - of_log(&before, name)) / count as f64;
    latencies(report, "sync", &latencies_ms);
    report.figure("checkpoints_per_write", per_write("checkpoints"));
    report.figure("pause_ms", of_log(&status, "pause_ms"));
    report.figure("append_ms", of_log(&status, "sync_ms"));
    judge_headline(
        report,
        "bytes_per_write",
        per_write("checkpoint_bytes"),
        Target::AtMost(BYTES_PER_WRITE_MAX),
    );
    Ok(Writes { latencies_ms, link_bytes, status })
}

pub(crate) fn latency(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    let baseline = unreplicated_ms(options, service, report)?;
    service.synchronous(Place::Loopback)?;
    let Writes { latencies_ms, status, .. } = synchronous_writes(service, options.pick(500, 30), report)?;
    let floor = of_log(&status, "pause_ms") + of_log(&status, "sync_ms");
    let added = median(&latencies_ms) - baseline;
    judge_headline(report, "added_ms_median", added, Target::AtMost(15.0));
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
    let (mut unreplicated, mut synchronous, mut checkpoints) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..options.pick(3, 1) {
        service.unreplicated()?;
        unreplicated.push(service.database()?.pgbench(options)?);
        service.synchronous(Place::Loopback)?;
        let before = service.status()?;
        synchronous.push(service.database()?.pgbench(options)?);
        let after = service.status()?;
        checkpoints
            .push(["checkpoints", "checkpoint_bytes"].map(|it| of_log(&after, it) - of_log(&before, it)));
    }
    let baseline = report.rates("unreplicated_tps", &unreplicated);
    let ratio = report.rates("sync_tps", &synchronous) / baseline;
    report.samples("checkpoints_per_run", &Vec::from_iter(checkpoints.iter().map(|[count, _]| *count)));
    report
        .samples("checkpoint_bytes", &Vec::from_iter(checkpoints.iter().map(|[count, bytes]| bytes / count)));
    report.figure("pause_ms", of_log(&service.status()?, "pause_ms"));
    judge_headline(report, "pgbench_ratio", ratio, Target::AtLeast(0.7));
    Ok(())
}

/// A client in another site downloads random data, which shares the primary's uplink with the log.
pub(crate) fn download(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    let bytes: u64 = options.pick(4 << 20, 1 << 20);
    service.shell(&format!(
        "head -c {bytes} /dev/urandom > /var/www/html/noise; chmod 644 /var/www/html/noise; sync"
    ))?;
    service.synchronous(Place::Sites)?;
    let (mut megabits, mut costs) = (Vec::new(), Vec::new());
    for _ in 0..options.pick(3, 1) {
        service.settle()?;
        let primary = service.primary()?;
        let counters = || -> Outcome<[f64; 3]> {
            let (status, sent) = (service.status()?, service.places.sites.backbone().sent_bytes(primary));
            Ok([of_log(&status, "checkpoints"), of_log(&status, "checkpoint_bytes"), sent as f64])
        };
        let (before, web, started) = (counters()?, service.web(primary), Instant::now());
        let received = service.host((primary + 1) % NODES).run(move || {
            let mut stream = TcpStream::connect(web)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(b"GET /noise HTTP/1.0\r\n\r\n")?;
            io::copy(&mut stream.take(bytes), &mut io::sink())
        })?;
        if received < bytes {
            return Err(format!("the download ended after {received} bytes").into());
        }
        megabits.push(bytes as f64 * 8.0 / 1e6 / started.elapsed().as_secs_f64());
        costs.push((before, counters()?));
    }
    let names = [("checkpoints", 1), ("checkpoint_bytes_per_byte", bytes), ("link_bytes_per_byte", bytes)];
    for (index, (name, unit)) in names.into_iter().enumerate() {
        let growth = costs.iter().map(|(before, after)| (after[index] - before[index]) / unit as f64);
        report.samples(name, &Vec::from_iter(growth));
    }
    let share = f64::from(UPLINK_MEGABITS) / (1.0 + REMOTE_REPLICAS);
    let ratio = report.rates("megabits_per_second", &megabits) / share;
    judge_headline(report, "download_ratio", ratio, Target::AtLeast(0.7));
    Ok(())
}
