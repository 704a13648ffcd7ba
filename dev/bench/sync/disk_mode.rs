//! What disk mode costs inside a guest. `make bench-native` measures its disk at the host's speed.

use std::time::{Duration, Instant};

use sustain_testkit::cluster::try_wait;
use sustain_testkit::process::output;
use sustain_testkit::report::{Report, Target};

use crate::Outcome;
use crate::database::{TIMEOUT, WRITE_PAUSE};
use crate::options::Options;
use crate::places::{NODES, Place};
use crate::service::{Mode, REDIS_PORT, Service};
use crate::traffic::Counters;

/// A statement with four commits, each of which syncs PostgreSQL's log.
const FOUR_SYNCS: &str =
    "DO $$ BEGIN FOR value IN 1..4 LOOP INSERT INTO writes VALUES (value); COMMIT; END LOOP; END $$";
const READ: &str = "SELECT abalance FROM pgbench_accounts WHERE aid = 1";
/// A statement that builds a hash table and stores nothing.
const COMPUTATION: &str =
    "SELECT count(*) FROM (SELECT md5(n::text) FROM generate_series(1, 10000) n GROUP BY 1) sums";
const WINDOW: Duration = Duration::from_secs(4);

/// The rates of the workloads in one mode, with a value for each run.
#[derive(Default)]
struct Rates {
    reads: Vec<f64>,
    computations: Vec<f64>,
    transactions: Vec<f64>,
}

impl Rates {
    fn add_run(&mut self, options: &Options, service: &Service<'_>) -> Outcome<()> {
        self.transactions.push(service.database()?.pgbench(options)?);
        self.computations.push(rate_of(service, COMPUTATION)?);
        self.reads.push(rate_of(service, READ)?);
        Ok(())
    }
}

/// How many times a second one client can run a statement.
fn rate_of(service: &Service<'_>, statement: &str) -> Outcome<f64> {
    let mut session = service.database()?.connect()?;
    session.execute(statement)?;
    let started = Instant::now();
    let mut count = 0.0;
    while started.elapsed() < WINDOW {
        session.execute(statement)?;
        count += 1.0;
    }
    Ok(count / started.elapsed().as_secs_f64())
}

/// Waits until the node has set or lifted the guest's limit on unwritten data, which is the last step of a switch.
/// Before that, the log may still carry memory.
fn await_cache_limit(service: &Service<'_>, is_limited: bool) -> Outcome<()> {
    let comparison = if is_limited { "-gt" } else { "-eq" };
    let script = format!("sleep 2; [ $(cat /proc/sys/vm/dirty_bytes) {comparison} 0 ]");
    try_wait(TIMEOUT, "the end of the switch", || service.shell(&script).ok())?;
    service.settle()
}

/// Alternates between disk mode and no replication, so that a drift in the guest's speed affects both.
pub(crate) fn speed(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    service.unreplicated()?;
    service.database()?.prepare_pgbench(options)?;
    let mut plain = Rates::default();
    let mut disk = Rates::default();
    for _ in 0..options.pick(3, 1) {
        service.unreplicated()?;
        await_cache_limit(service, false)?;
        plain.add_run(options, service)?;
        service.logged(Mode::Disk, Place::Loopback)?;
        await_cache_limit(service, true)?;
        disk.add_run(options, service)?;
    }
    for (name, plain, disk, target) in [
        ("reads", &plain.reads, &disk.reads, 0.95),
        ("computations", &plain.computations, &disk.computations, 0.95),
        ("pgbench", &plain.transactions, &disk.transactions, 0.9),
    ] {
        let baseline = report.rates(&format!("unreplicated_{name}"), plain);
        let ratio = report.rates(name, disk) / baseline;
        report.judge(&format!("{name}_ratio"), ratio, Target::AtLeast(target));
    }
    Ok(())
}

/// The milliseconds that each of some requests with four syncs takes.
fn four_syncs_ms(options: &Options, service: &Service<'_>) -> Outcome<Vec<f64>> {
    let mut session = try_wait(TIMEOUT, "PostgreSQL", || service.database().ok()?.warm_session().ok())?;
    session.execute(FOUR_SYNCS)?;
    let request = |_| {
        std::thread::sleep(WRITE_PAUSE);
        let sent = Instant::now();
        session.execute(FOUR_SYNCS)?;
        Ok(sent.elapsed().as_secs_f64() * 1e3)
    };
    (0..options.pick(150, 20)).map(request).collect()
}

/// Measures latency and traffic with each node in its own site.
pub(crate) fn wan(options: &Options, service: &mut Service<'_>, report: &mut Report) -> Outcome<()> {
    service.unreplicated()?;
    let baseline = report.samples("unreplicated_four_syncs_ms", &four_syncs_ms(options, service)?);
    // In synchronous mode, the guest reaches the sites without a boot.
    service.synchronous(Place::Sites)?;
    service.logged(Mode::Disk, Place::Sites)?;
    service.save()?;
    let added = report.samples("four_syncs_ms", &four_syncs_ms(options, service)?) - baseline;
    report.judge("added_ms", added, Target::AtMost(60.0));
    download_with_tls(options, service, report)
}

/// A client in one standby's site downloads a file, and the other standby's traffic counts.
fn download_with_tls(options: &Options, service: &Service<'_>, report: &mut Report) -> Outcome<()> {
    let bytes: u32 = options.pick(24, 8) << 20;
    service.shell(&format!(
        "cd /run; truncate -s {bytes} download
         openssl req -x509 -newkey ed25519 -nodes -subj /CN=bench -keyout server.key -out server.pem
         systemd-run --same-dir openssl s_server -accept {REDIS_PORT} -naccept 1 -key server.key -WWW
         until grep -q ':{REDIS_PORT:04X} .* 0A ' /proc/net/tcp /proc/net/tcp6; do sleep 1; done; sync"
    ))?;
    let primary = service.primary()?;
    let mut curl = service.host((primary + 1) % NODES).command("curl");
    curl.args(["--silent", "--show-error", "--insecure", "--noproxy", "*", "--output", "/dev/null"]);
    curl.args(["--write-out", "%{size_download}"]);
    curl.arg(format!("https://{}:{REDIS_PORT}/download", service.places.address(primary)));
    let before = Counters::read(service)?;
    let received = output(&mut curl)?;
    if received.trim() != bytes.to_string() {
        return Err(format!("the download ended after {received} bytes").into());
    }
    let cost = Counters::read(service)?.since(&before);
    report.judge("tls_amplification", cost.nodes[2].received_bytes / f64::from(bytes), Target::AtMost(0.01));
    Ok(())
}
