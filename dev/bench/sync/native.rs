//! PostgreSQL's own synchronous replication, between two copies of the guest under plain QEMU.
//!
//! Both run in the first site. To replicate across the link, the standby connects to a relay, which opens its own
//! connection to the primary from the second site.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use sustain_testkit::cluster::try_wait;
use sustain_testkit::process::{Process, output};
use sustain_testkit::report::{Report, percentile};

use crate::Outcome;
use crate::database::{Database, TIMEOUT};
use crate::options::Options;
use crate::places::{Place, Places};
use crate::speed::latencies;

const PRIMARY_PORT: u16 = 5432;
/// The standby also listens on this port inside its guest, where SQLite has port 5433.
const STANDBY_PORT: u16 = 5435;
const RELAY_PORT: u16 = 5434;
/// A guest's address for its host.
const HOST: &str = "10.0.2.2";
/// The machine of a created service.
const MACHINE: &str = "-nodefaults -display none -machine pc-q35-7.2,graphics=off -m 768M -serial stdio \
    -cpu qemu64,vendor=GenuineIntel,svm=off,popcnt=on,ssse3=on,sse4.1=on,sse4.2=on,aes=on,pclmulqdq=on \
    -device virtio-net-pci,netdev=net,romfile= -device virtio-blk-pci,drive=disk -device virtio-rng-pci \
    -device VGA,romfile=";

pub(crate) fn measure(options: &Options, places: &Places, report: &mut Report) -> Outcome<()> {
    let directory = tempfile::tempdir_in(&options.scratch)?;
    let host = places.host(Place::Sites, 0);
    let [primary, standby] = [PRIMARY_PORT, STANDBY_PORT]
        .map(|port| Database { host, server: (Ipv4Addr::LOCALHOST, port).into() });
    let _vms = [boot(options, primary, directory.path())?, boot(options, standby, directory.path())?];
    [primary, standby].into_iter().try_for_each(Database::initialize)?;
    primary.prepare_pgbench(options)?;
    let writes = |count| primary.warm_session()?.writes(options.pick(count, 30));
    let rates = || (0..options.pick(3, 1)).map(|_| primary.pgbench(options)).collect::<Outcome<Vec<_>>>();
    let baseline_ms = latencies(report, "unreplicated", &writes(300)?);
    let baseline_tps = report.rates("unreplicated_tps", &rates()?);

    start_standby(primary, standby)?;
    let values = writes(500)?;
    let added_ms = latencies(report, "sync", &values) - baseline_ms;
    report.figure("added_ms_median", added_ms);
    report.figure("added_ms_p99", percentile(&values, 99) - baseline_ms);
    let ratio = report.rates("sync_tps", &rates()?) / baseline_tps;
    report.figure("pgbench_ratio", ratio);

    relay(primary, standby, places)?;
    let (mut session, count) = (primary.warm_session()?, options.pick(200, 20));
    let before = places.sites.backbone().sent_bytes(0);
    let added_ms = latencies(report, "wan_sync", &session.writes(count)?) - baseline_ms;
    report.figure("wan_added_ms", added_ms);
    report.figure(
        "link_bytes_per_write",
        (places.sites.backbone().sent_bytes(0) - before) as f64 / count as f64,
    );
    Ok(())
}

fn boot(options: &Options, database: Database<'_>, directory: &Path) -> Outcome<Process> {
    let port = database.server.port();
    let disk = directory.join(format!("{port}.raw"));
    output(Command::new("cp").arg("--sparse=always").arg(&options.disk).arg(&disk))?;
    std::fs::File::open(&disk)?.sync_all()?;
    let mut qemu = database.host.command("setpriv");
    qemu.args(["--pdeathsig", "KILL", "--", "qemu-system-x86_64"]).args(MACHINE.split_whitespace());
    qemu.args(["-accel", sustain_testkit::accel::qemu_argument()]);
    qemu.args(["-netdev", &format!("user,id=net,ipv6=off,hostfwd=tcp::{port}-:5432")]);
    qemu.args(["-drive", &format!("id=disk,if=none,format=raw,file={}", disk.display())]);
    Ok(Process::start_logged(&mut qemu, &options.scratch.join("qemu.log"))?)
}

/// Runs a script in a guest as the user `postgres`, with `PGDATA` set to the standby's directory.
fn shell(guest: Database<'_>, script: &str) -> io::Result<()> {
    let script = format!("set -e; export PGDATA=$PWD/../standby; cd /usr/lib/postgresql/*/bin; {script}");
    guest.query(&format!("COPY (SELECT WHERE false) TO PROGRAM $script${script}$script$")).map(drop)
}

/// The command that points the standby at a port of its host.
fn follow(port: u16) -> String {
    let source = format!("host={HOST} port={port} sslmode=disable application_name={port}");
    format!("echo \"primary_conninfo = '{source}'\" > $PGDATA/postgresql.auto.conf")
}

fn wait_until_synchronous(primary: Database<'_>, port: u16) -> io::Result<()> {
    let query = "SELECT application_name FROM pg_stat_replication \
                 WHERE sync_state = 'sync' AND state = 'streaming' AND replay_lsn = pg_current_wal_flush_lsn()";
    let is_current = || (primary.query(query).ok()?.trim() == port.to_string()).then_some(());
    try_wait(TIMEOUT, "a synchronous standby", is_current)
}

/// Commits then wait until the standby has synced them, which is the default of `synchronous_commit`.
fn start_standby(primary: Database<'_>, standby: Database<'_>) -> io::Result<()> {
    let script = format!(
        "./pg_basebackup -h {HOST} -p {PRIMARY_PORT} -D $PGDATA --checkpoint fast --no-manifest; {}; \
         echo 'port = {STANDBY_PORT}' > $PGDATA/postgresql.conf; echo 'local all all peer' > $PGDATA/pg_hba.conf; \
         touch $PGDATA/standby.signal; ./pg_ctl start --log $PGDATA/log",
        follow(PRIMARY_PORT)
    );
    shell(standby, &script)?;
    primary.query("ALTER SYSTEM SET synchronous_standby_names = '*'")?;
    primary.query("SELECT pg_reload_conf()")?;
    wait_until_synchronous(primary, PRIMARY_PORT)
}

/// Sends replication across the link. The relay's threads end with the VMs.
fn relay(primary: Database<'_>, standby: Database<'_>, places: &Places) -> Outcome<()> {
    let listener = standby.host.run(|| TcpListener::bind((Ipv4Addr::LOCALHOST, RELAY_PORT)))?;
    listener.set_nonblocking(true)?;
    shell(standby, &format!("{}; ./pg_ctl reload", follow(RELAY_PORT)))?;
    let (near, _) = try_wait(Duration::from_secs(60), "the standby's connection", || listener.accept().ok())?;
    let server = SocketAddr::from((places.address(0), PRIMARY_PORT));
    let far = places.host(Place::Sites, 1).run(|| TcpStream::connect(server))?;
    for (mut from, mut to) in [(near.try_clone()?, far.try_clone()?), (far, near)] {
        to.set_nodelay(true)?;
        std::thread::spawn(move || io::copy(&mut from, &mut to));
    }
    Ok(wait_until_synchronous(primary, RELAY_PORT)?)
}
