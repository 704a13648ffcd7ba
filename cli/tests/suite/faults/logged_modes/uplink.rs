//! The scenario `uplink`: a large guest behind slow uplinks, with bulk work and maintenance in place of faults.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use rand::Rng;
use rustix::process::Signal;
use serde::Deserialize;

use super::nemesis::{Fault, HANDOVER, Place, UNNOTICED};
use super::trial::{Inject, Trial};
use crate::faults::settings::Settings;
use crate::faults::testbed::{SERVICE, Testbed, ensure, json_output, name, retry};
use crate::faults::workload::Postgres;
use crate::support::run_of;

/// The rate of every node's uplink, unless a fault lowers it.
pub(super) const MEGABITS: u32 = 20;

/// The least share of the uplink that bulk work must use, in percent.
const USED_MIN: u64 = 80;

/// The work during which the primary slows the whole guest down in synchronous mode.
const THROTTLING_WORK: [&str; 3] = ["bulk-write", "memory-churn", "upload"];

/// The bound on gaps during that work. An emulated guest that is slowed down can need seconds for one request.
const THROTTLED_GAP_MAX: Duration = Duration::from_secs(5);

/// The bound on the mean time for which the primary holds output during that work: twice the throttle's window.
const HELD_MS_MAX: u64 = 500;

/// The time allowed for sending the whole guest.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);

/// The port on the last node to which the guest connects, and the guest's port that takes an upload.
const ORIGIN_PORT: u16 = 9000;
const UPLOAD_PORT: u16 = 7000;

const fn work(name: &'static str, gap_max: Duration, inject: Inject) -> Fault {
    Fault { name, place: Place::Uplink, gap_max, inject }
}

pub(super) const FAULTS: [Fault; 10] = [
    work("bulk-read", UNNOTICED, |trial, nodes| bulk_read(trial, nodes[0])),
    work("bulk-write", UNNOTICED, |trial, nodes| bulk_write(trial, nodes[0])),
    work("memory-churn", UNNOTICED, |trial, nodes| {
        let script = "dd if=/dev/urandom of=/dev/null bs=8M count=6 iflag=fullblock";
        fill_uplink(trial, nodes[0], MEGABITS, 48, |trial| trial.bed.shell(nodes[0], script).map(drop))
    }),
    work("upload", UNNOTICED, |trial, nodes| {
        fill_uplink(trial, nodes[0], 10, 12, |trial| upload(trial, nodes[1]))
    }),
    work("index-build", UNNOTICED, |trial, [primary, ..]| {
        let sql = "CREATE TABLE big AS SELECT md5(n::text) AS sum FROM generate_series(1, 40000) n; \
                   CREATE INDEX ON big (sum); DROP TABLE big;";
        let mut psql = trial.bed.network().command(primary, "psql".as_ref());
        psql.args(["-h", &trial.bed.cluster.address(primary).to_string(), "-U", "postgres", "-c", sql]);
        sustain_testkit::process::output(&mut psql).map(drop).map_err(|error| error.to_string())
    }),
    work("key-change", UNNOTICED, |trial, [primary, ..]| {
        trial.bed.snapctl(primary, &["key", "change", SERVICE])?;
        retry(COPY_TIMEOUT, "the old key to be unused", || {
            trial.observe(2);
            let outcome = trial.bed.snapctl(primary, &["key", "forget", SERVICE])?;
            ensure(outcome["forgotten"][0].is_string(), || outcome.to_string())
        })
    }),
    work("rebase", UNNOTICED, |trial, [primary, ..]| {
        let log = trial.bed.logs.join(format!("{}.log", name(primary)));
        let rebases = || std::fs::read_to_string(&log).unwrap().matches("is the base now").count();
        let before = rebases();
        trial.bed.snapctl(primary, &["service", "set", SERVICE, "--rebase-after", "2"])?;
        trial.bed.wait("a rebase", || ensure(rebases() > before, String::new))?;
        trial.bed.snapctl(primary, &["service", "set", SERVICE, "--rebase-after", "200"]).map(drop)
    }),
    work("new-voter", UNNOTICED, |trial, [_, first, _]| {
        trial.kill(&[first]);
        trial.bed.disks[usize::from(first)].remove("store/logs");
        trial.observe(5);
        Ok(())
    }),
    work("sigterm", HANDOVER, |trial, [primary, first, second]| {
        stop(trial, primary);
        trial.expect_service(&[first, second])
    }),
    // An upgrade restarts each node, as its package does, and then runs `snapctl upgrade`.
    work("upgrade:standbys", UNNOTICED, |trial, [primary, first, second]| {
        for node in [first, second] {
            stop(trial, node);
            trial.bed.start_node(node);
            let check = || trial.bed.snapctl(node, &["status", "--check"]);
            trial.bed.wait("`status --check` to pass", check)?;
        }
        trial.bed.snapctl(primary, &["upgrade", "--yes"]).map(drop)
    }),
];

/// Widens the bound on gaps if synchronous mode slows the guest down during this fault.
pub(super) fn allow_for_throttling(fault: &mut Fault) {
    if THROTTLING_WORK.contains(&fault.name) {
        fault.gap_max = THROTTLED_GAP_MAX;
    }
}

/// Creates a guest of 4 GiB with outbound access, and requires that its first connection does not wait for its image.
pub(super) fn testbed(settings: &Settings, logs: &Path) -> Result<Testbed, String> {
    let mut bed = Testbed::without_service(&Postgres::Forwarded, settings, logs);
    bed.note("scenario uplink");
    for node in bed.nodes() {
        bed.cluster.allow(node.into(), &["outbound", "outbound-lan"]);
        bed.network().limit_upload(node, MEGABITS);
    }
    bed.start_nodes();
    bed.cluster.wait_for_peers(0);
    let mut create = run_of(&bed.cluster.programs[0]);
    create.args(["--json", "service", "create", SERVICE, "--memory", "4G", "--outbound", "--timeout", "10m"]);
    create.args(["--forward", &UPLOAD_PORT.to_string(), "--config"]).arg(bed.cluster.config(0));
    create.args(["--durability", settings.durability()]);
    bed.workload.define(&mut create, &bed.cluster.directory().join("service"));
    let origin = bed.network().at(2, || TcpListener::bind(("0.0.0.0", ORIGIN_PORT)).unwrap());
    std::thread::scope(|scope| {
        let created = scope.spawn(move || json_output(&mut create));
        retry(COPY_TIMEOUT, "the guest's network", || bed.shell(0, "ip route | grep default"))?;
        let connect = format!("timeout 5 bash -c ': < /dev/tcp/{}/{ORIGIN_PORT}'", bed.cluster.address(2));
        bed.shell(0, &connect).map_err(|error| format!("the guest's first connection: {error}"))?;
        bed.note("  the guest's first connection has succeeded");
        created.join().unwrap().map_err(|error| format!("`service create`: {error}"))
    })?;
    drop(origin);
    Ok(bed)
}

/// Stops a node with SIGTERM.
fn stop(trial: &mut Trial, node: u8) {
    trial.set_away(&[node]);
    trial.bed.cluster.signal(node.into(), Signal::TERM);
    trial.bed.cluster.nodes[usize::from(node)].take().unwrap().wait().unwrap();
    trial.bed.note(&format!("  stopped {}", name(node)));
}

/// The commits for which output has waited on a primary, and the sum of those waits.
#[derive(Deserialize)]
struct Holds {
    output_waits: u64,
    output_wait_ms: u64,
}

impl Holds {
    fn read(trial: &Trial, primary: u8) -> Result<Self, String> {
        Self::deserialize(&trial.status(primary)?["log"])
            .map_err(|error| format!("the log's status: {error}"))
    }

    /// Requires that output has waited only briefly since this reading. The guest's speed has no part in that time.
    fn judge_since(&self, trial: &Trial, primary: u8) -> Result<(), String> {
        let now = Self::read(trial, primary)?;
        let waits = now.output_waits.saturating_sub(self.output_waits);
        let wait_ms = now.output_wait_ms.saturating_sub(self.output_wait_ms);
        let mean_ms = wait_ms.checked_div(waits).ok_or("no output has waited for a commit")?;
        trial.bed.note(&format!("  output was held for {mean_ms} ms on average"));
        ensure(mean_ms <= HELD_MS_MAX, || {
            format!("output was held for {mean_ms} ms; the bound is {HELD_MS_MAX}")
        })
    }
}

/// Runs work that makes `mib` of new data faster than the primary's uplink carries it. A standby's status must say why
/// the guest waits, and from then on the link must be well used until it has carried that much. Starting the program
/// and writing its data back take the emulated guest seconds, in which it has nothing new to send.
fn fill_uplink(
    trial: &mut Trial,
    primary: u8,
    megabits: u32,
    mib: u64,
    work: impl FnOnce(&Trial) -> Result<(), String> + Send,
) -> Result<(), String> {
    let network = trial.bed.network();
    network.limit_upload(primary, megabits);
    let reading = || (Instant::now(), network.uploaded_bytes(primary));
    let percent_since = |(began, bytes): (Instant, u64)| {
        800 * (network.uploaded_bytes(primary) - bytes)
            / (u64::from(megabits) * began.elapsed().as_micros() as u64)
    };
    let holds = Holds::read(trial, primary)?;
    let start = reading();
    let used = std::thread::scope(|scope| {
        let worker = scope.spawn(|| work(trial));
        let pause = || std::thread::sleep(Duration::from_millis(300));
        while !trial.status((primary + 1) % 3)?["throttle"].is_string() {
            if worker.is_finished() {
                worker.join().unwrap()?;
                return Err("the status never said that the guest is throttled".into());
            }
            pause();
        }
        let throttled = reading();
        while !worker.is_finished() && network.uploaded_bytes(primary) < throttled.1 + (mib << 20) {
            pause();
        }
        let used = percent_since(throttled);
        worker.join().unwrap().map(|()| used)
    })?;
    let overall = percent_since(start);
    trial.bed.note(&format!(
        "  the data used {used} % of {megabits} Mbit/s; the whole work took {:.0?} and used {overall} %",
        start.0.elapsed()
    ));
    trial.uplink_used = Some(used);
    if !trial.bed.is_disk_mode() {
        holds.judge_since(trial, primary)?;
    }
    ensure(used >= USED_MIN, || format!("the work used only {used} % of the uplink"))
}

/// Writes more than a voter's log holds, behind the long queue of a home router, in which checkpoints displace other
/// replication. The write-back has nothing new to send, so it is left to the sync at the end.
fn bulk_write(trial: &mut Trial, primary: u8) -> Result<(), String> {
    let queue = format!("qdisc change dev eth0 root tbf rate {MEGABITS}mbit burst 32kb latency 1s");
    let script = "period=/proc/sys/vm/dirty_writeback_centisecs; echo 0 > $period; \
                  dd if=/dev/urandom of=/var/tmp/bulk bs=1M count=100 conv=fsync; \
                  rm /var/tmp/bulk; echo 500 > $period";
    fill_uplink(trial, primary, MEGABITS, 100, |trial| {
        let mut tc = trial.bed.network().command(primary, "tc".as_ref());
        sustain_testkit::process::output(tc.args(queue.split(' '))).map_err(|error| error.to_string())?;
        trial.bed.shell(primary, script).map(drop)
    })
}

/// Reads the kernel and its initramfs, which are compressed and which nothing else reads. Checkpoints name those blocks
/// instead of sending them, so the read must be faster than the link. Clients are judged while snapshots carry them.
fn bulk_read(trial: &mut Trial, primary: u8) -> Result<(), String> {
    trial.bed.network().limit_upload(primary, 10);
    let began = Instant::now();
    let script = "for file in /vmlinuz /initrd.img; do dd if=$file of=/dev/null bs=1M count=12; done";
    trial.bed.shell(primary, script)?;
    let megabits = 8 * (24 << 20) / began.elapsed().as_micros();
    trial.bed.note(&format!("  the guest has read at {megabits} Mbit/s"));
    trial.observe(15);
    ensure(megabits >= 10, || format!("the guest has read at only {megabits} Mbit/s"))
}

/// Sends random bytes through a node to a program in the guest, which keeps them in memory.
fn upload(trial: &Trial, node: u8) -> Result<(), String> {
    let mut bytes = vec![0; 12 << 20];
    rand::rng().fill_bytes(&mut bytes);
    let server = format!(
        "perl -MIO::Socket::INET -e '$c = IO::Socket::INET->new(LocalPort => {UPLOAD_PORT}, Listen => 1, \
         ReuseAddr => 1)->accept; print $c \"!\"; print $c read($c, $all, {})'",
        bytes.len()
    );
    let address = (trial.bed.cluster.address(node), UPLOAD_PORT);
    let connect = || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(COPY_TIMEOUT))?;
        stream.read_exact(&mut [0]).map(|()| stream)
    };
    std::thread::scope(|scope| {
        let served = scope.spawn(|| trial.bed.shell(node, &server));
        let connect = || trial.bed.network().at(node, connect).map_err(|error| error.to_string());
        let mut stream = trial.bed.wait("the upload's server", connect)?;
        let mut answer = String::new();
        let sent = stream.write_all(&bytes).and_then(|()| stream.read_to_string(&mut answer));
        ensure(answer == bytes.len().to_string(), || format!("the upload ended with {answer:?}: {sent:?}"))?;
        served.join().unwrap().map(drop)
    })
}
