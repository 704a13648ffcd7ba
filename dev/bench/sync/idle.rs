//! What a synchronous service without clients costs in a day, with default settings.

use std::thread::sleep;
use std::time::Duration;

use sustain_testkit::report::{Report, Target};

use crate::Outcome;
use crate::observe::{Events, Process, now_ms};
use crate::options::Options;
use crate::places::{NODES, Place};
use crate::service::Service;
use crate::traffic::{Counters, NodeCounters};

const DAY_SECONDS: f64 = 86_400.0;
/// An idle service takes a snapshot this often.
const SNAPSHOT_SECONDS: f64 = 600.0;
/// A service counts as idle a minute after its last client.
const CALM: Duration = Duration::from_secs(65);

/// Runs a web server in a container, with a health check at Docker's default interval of 30 s.
const START_CONTAINER: &str = "systemctl start docker
    mkdir -p /tmp/image; cd /tmp/image; cp /bin/busybox .; mkdir -p bin; ln -sf /busybox bin/sh; echo up > index.html
    tar -c . | docker import - web
    docker run --detach --name web --health-cmd '/busybox wget -q -O - 127.0.0.1' web /busybox httpd -f";

/// Returns the GB that a standby receives in a day.
fn measure(options: &Options, service: &Service<'_>, target: Target, report: &mut Report) -> Outcome<f64> {
    let primary = service.primary()?;
    service.save()?;
    sleep(CALM);
    let begun_ms = now_ms();
    let before = Counters::read(service)?;
    sleep(Duration::from_secs(options.pick(120, 60)));
    let cost = Counters::read(service)?.since(&before);
    let events = Events::since(&service.cluster, primary.into(), begun_ms)?;
    let resident_mb =
        |node: u8| Outcome::Ok(Process::of_node(&service.cluster, node.into())?.resident_bytes()? / 1e6);
    report.judge("primary_resident_mb", resident_mb(primary)?, Target::AtMost(150.0));
    report.figure(
        "standby_resident_mb",
        resident_mb((primary + 1) % NODES)?.max(resident_mb((primary + 2) % NODES)?),
    );
    // The window is shorter than the time between snapshots, so it bears its share of the next one.
    let before = Counters::read(service)?;
    service.save()?;
    let snapshot = Counters::read(service)?.since(&before);
    let per_day = |counter: fn(&NodeCounters) -> f64| {
        (cost.standby(counter) / events.seconds() + snapshot.standby(counter) / SNAPSHOT_SECONDS)
            * DAY_SECONDS
            / 1e9
    };
    report.figure("snapshots", events.of("snapshot").count() as f64);
    report.figure("checkpoints", cost.checkpoints);
    report.figure("checkpoint_gb_day", cost.checkpoint_bytes / events.seconds() * DAY_SECONDS / 1e9);
    report.figure("snapshot_received_mb", snapshot.standby(|node| node.received_bytes) / 1e6);
    report.figure("snapshot_written_mb", snapshot.standby(|node| node.written_bytes) / 1e6);
    report.figure("primary_cpu_percent", cost.nodes[0].cpu_seconds / events.seconds() * 100.0);
    report.judge("written_gb_day", per_day(|node| node.written_bytes), target);
    let received = per_day(|node| node.received_bytes);
    report.judge("received_gb_day", received, target);
    Ok(received)
}

pub(crate) fn database(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    service.synchronous(Place::Sites)?;
    let received = measure(options, service, Target::AtMost(1.0), report)?;
    report.headline("idle_gb_day", received);
    Ok(())
}

pub(crate) fn docker(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    service.unreplicated()?;
    service.shell(START_CONTAINER)?;
    service.synchronous(Place::Loopback)?;
    service.synchronous(Place::Sites)?;
    measure(options, service, Target::AtMost(2.0), report)?;
    service.unreplicated()?;
    service.shell(
        "docker inspect web | grep '\"healthy\"'; docker kill web; systemctl stop docker containerd",
    )?;
    Ok(())
}
