//! Upgrades of a service in synchronous or disk mode, from a release that has that mode.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use sustain_proto::Manifest;
use sustain_proto::wire::WIRE_VERSION;
use sustain_testkit::http;
use sustain_testkit::releases::Release;

use super::released_snapctl;
use crate::cluster::Cluster;
use crate::counter::{SYNC, file_system_with, has_current_voters};
use crate::support::{PROGRAM, files_below};
use crate::upgrade_format::incomplete_upgrade;

pub(crate) const SERVICE: &str = "counter";
const NODES: usize = 3;
/// The witness of [`WrittenTail::on_a_witness`].
pub(crate) const WITNESS: usize = 2;
/// The newest log format of this build.
const LOG_FORMAT: u32 = 3;
const PORT: u16 = 8080;
/// A client waits through a failover, because an abandoned increment could hide a lost one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A change of the mode schedules a further snapshot, which no status announces. It has been taken when the newest
/// snapshot has this age.
const SETTLED_MS: u64 = 6_000;

/// The count and the boot ID.
type Reply = (u64, String);

/// Configures three nodes without starting them.
pub(crate) fn planned(program: &Path) -> Cluster {
    Cluster::planned_with(program, &std::env::temp_dir(), NODES as u8, &[])
}

/// Starts the nodes that do not run yet and the counter guest, and waits until it answers.
fn start(mut cluster: Cluster, options: &[&str]) -> Cluster {
    for node in 0..NODES {
        if cluster.nodes[node].is_none() {
            cluster.spawn(node as u8);
        }
    }
    cluster.create_guest(SERVICE, options);
    cluster.wait("the guest", || cluster.ask(0, "/peek"));
    cluster
}

fn service(cluster: &Cluster, node: usize) -> Option<Value> {
    cluster.admin(node, "/v1/status").ok()?["services"].get(0).cloned()
}

/// Waits until all nodes have what is committed, and each can take the service.
pub(crate) fn wait_for_voters(cluster: &Cluster) {
    for node in 0..NODES {
        cluster.wait("the node's role", || {
            matches!(service(cluster, node)?["role"].as_str()?, "server" | "candidate").then_some(())
        });
    }
    let at_primary = || service(cluster, cluster.find_primary(0..NODES)?);
    cluster.wait("current voters", || has_current_voters(NODES, at_primary).then_some(()));
}

fn entry(cluster: &Cluster, node: usize) -> SocketAddr {
    (cluster.address(node as u8), PORT).into()
}

fn request(entry: SocketAddr, path: &str) -> Option<Reply> {
    let value = http::get(entry, path, REQUEST_TIMEOUT).ok()?.json().ok()?;
    Some((value["count"].as_u64()?, value["boot_id"].as_str()?.to_owned()))
}

/// Increments the counter until the sender of `stop` is dropped. Each reply must continue the last one.
fn increment(
    entry: SocketAddr,
    mut last: Reply,
    may_boot: bool,
    done: &AtomicU64,
    stop: &Receiver<()>,
) -> Reply {
    let mut is_increment = true;
    while stop.try_recv() == Err(TryRecvError::Empty) {
        let reply = request(entry, if is_increment { "/count" } else { "/peek" });
        if let Some(reply) = &reply {
            let least = last.0 + u64::from(is_increment);
            assert!(
                reply.0 >= least && (may_boot || reply.1 == last.1),
                "{reply:?} follows the acknowledged {last:?}"
            );
            last.clone_from(reply);
            done.fetch_add(u64::from(is_increment), Ordering::Relaxed);
        }
        // After a failure the client only reads, because unanswered increments would hide a loss.
        is_increment = reply.is_some();
    }
    last
}

/// Whether the release under test has everything that `snapctl upgrade` enables in this build.
fn has_newest_formats() -> bool {
    Release::selected().wire == u32::from(WIRE_VERSION)
}

/// A cluster whose nodes are replaced while a client writes.
struct Mixed {
    cluster: Cluster,
    acknowledged: Reply,
    /// Whether a failover boots the guest, as it does in disk mode.
    may_boot: bool,
}

impl Mixed {
    /// Starts the service on released nodes, and fails it over to this build and back. Then upgrades all nodes.
    fn upgrade_nodes(options: &[&str]) -> Self {
        let old = released_snapctl();
        let new = Path::new(PROGRAM);
        let cluster = start(planned(&old), options);
        wait_for_voters(&cluster);
        let acknowledged = cluster.wait("the count", || cluster.ask(0, "/peek"));
        let may_boot = service(&cluster, 0).unwrap()["durability"] == "disk";
        let mut mixed = Self { cluster, acknowledged, may_boot };
        mixed.fail_over_to(new);
        if !has_newest_formats() {
            let report = incomplete_upgrade(&mixed.cluster, mixed.cluster.server(None));
            assert_eq!(
                report["log_format"],
                Release::selected().log,
                "a member cannot replay a newer log format"
            );
        }
        mixed.fail_over_to(&old);
        // The old primary is upgraded last, so it hands the service over to a new node.
        let primary = mixed.cluster.server(None);
        for node in [1, 2, 0].map(|step| (primary + step) % NODES) {
            if mixed.cluster.programs[node] == old {
                mixed.replace(node, new);
            }
        }
        mixed
    }

    /// Moves to the newest formats and kills the primary, which then returns with the release.
    fn upgrade_formats(mut self) {
        self.under_load(0, |cluster| {
            let report = cluster.try_at(cluster.server(None), &["upgrade", "--yes"]).unwrap();
            assert_eq!(report["log_format"], LOG_FORMAT);
        });
        // The successor replays a tail that may have both formats.
        let primary = self.cluster.server(None);
        let other = (primary + 1) % NODES;
        self.under_load(other, |cluster| {
            cluster.kill_with_vm(primary);
            cluster.server(Some(primary));
        });
        self.cluster.programs[primary] = released_snapctl();
        self.cluster.spawn(primary as u8);
        if has_newest_formats() {
            wait_for_voters(&self.cluster);
        } else {
            let is_refused = |status: &Value| status["peers"].to_string().contains("upgrade it first");
            self.cluster.wait("the refusal", || self.cluster.status(other).filter(is_refused));
        }
    }

    /// Makes a change while a client increments through a node that the change leaves running.
    fn under_load(&mut self, through: usize, change: impl FnOnce(&mut Cluster)) {
        let address = entry(&self.cluster, through);
        let last = self.acknowledged.clone();
        let may_boot = self.may_boot;
        let done = Arc::new(AtomicU64::new(0));
        let (running, stop) = mpsc::sync_channel(0);
        let client = std::thread::spawn({
            let done = done.clone();
            move || increment(address, last, may_boot, &done, &stop)
        });
        let expect_progress = |cluster: &Cluster| {
            let wanted = done.load(Ordering::Relaxed) + 5;
            cluster.wait("acknowledged increments", || {
                assert!(!client.is_finished(), "an acknowledged write was lost\n{}", cluster.logs());
                (done.load(Ordering::Relaxed) >= wanted).then_some(())
            });
        };
        expect_progress(&self.cluster);
        change(&mut self.cluster);
        expect_progress(&self.cluster);
        drop(running);
        self.acknowledged = client.join().unwrap();
    }

    /// Stops a node gracefully, and restarts it with `program`.
    fn replace(&mut self, node: usize, program: &Path) {
        self.under_load((node + 1) % NODES, |cluster| {
            cluster.signal(node, Signal::TERM);
            let status = cluster.nodes[node].take().unwrap().wait().unwrap();
            assert!(status.success(), "{status}\n{}", cluster.logs());
            cluster.programs[node] = program.to_owned();
            cluster.spawn(node as u8);
            wait_for_voters(cluster);
        });
    }

    /// Gives both standbys the program `standbys`, which differs from the primary's, so that each commit needs both
    /// programs. Then kills the primary, and restarts it as a standby.
    fn fail_over_to(&mut self, standbys: &Path) {
        let primary = self.cluster.server(None);
        assert_ne!(self.cluster.programs[primary], standbys);
        for node in 0..NODES {
            if node != primary && self.cluster.programs[node] != standbys {
                self.replace(node, standbys);
            }
        }
        assert_eq!(self.cluster.server(None), primary, "{}", self.cluster.logs());
        self.under_load((primary + 1) % NODES, |cluster| {
            cluster.kill_with_vm(primary);
            cluster.server(Some(primary));
        });
        self.cluster.spawn(primary as u8);
        wait_for_voters(&self.cluster);
    }
}

#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn guest_keeps_every_acknowledged_write_under_an_old_and_a_new_primary() {
    Mixed::upgrade_nodes(&SYNC).upgrade_formats();
}

#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn guest_in_disk_mode_keeps_every_synced_write_under_an_old_and_a_new_primary() {
    let image = file_system_with(&[("count", b"0")]);
    Mixed::upgrade_nodes(&["--durability", "disk", "--disk", image.path().to_str().unwrap()])
        .upgrade_formats();
}

/// A synchronous service whose last writes are in no snapshot.
pub(crate) struct WrittenTail {
    pub(crate) cluster: Cluster,
    /// The newest snapshot, as `snapctl log` describes it. It precedes the writes.
    pub(crate) snapshot: Value,
    /// An index that the primary had committed before the last write.
    pub(crate) earlier_index: u64,
    /// The reply to the last write.
    pub(crate) acknowledged: Reply,
}

fn newest(log: &Value) -> Value {
    log.as_array().unwrap().iter().max_by_key(|snapshot| snapshot["seq"].as_u64().unwrap()).unwrap().clone()
}

/// Makes the service synchronous, and returns its last snapshot once this many nodes have it. The log begins after the
/// boot, so the tail stays too small to start a snapshot.
fn begin_log(cluster: &Cluster, holders: usize) -> Value {
    let set = ["service", "set", SERVICE, "--durability", "sync", "--interval", "1h", "--yes"];
    cluster.try_at(0, &set).unwrap();
    cluster.wait("current voters", || has_current_voters(NODES, || service(cluster, 0)).then_some(()));
    // A reply leaves only after the commit of the snapshot at which the log begins.
    cluster.wait("a reply", || cluster.ask(0, "/peek"));
    settled_snapshot(cluster, holders)
}

/// Waits until the first node takes no further snapshot, and returns its last one once this many nodes have it.
pub(crate) fn settled_snapshot(cluster: &Cluster, holders: usize) -> Value {
    cluster.wait("the last snapshot on all nodes", || {
        let mut status = service(cluster, 0)?;
        if status["snapshot_age_ms"].as_u64()? < SETTLED_MS {
            return None;
        }
        let seq = status["running_seq"].take();
        let at = |node| cluster.at(node, &["log", SERVICE]).map(|log| newest(&log));
        (1..holders).all(|node| at(node).is_some_and(|found| found["seq"] == seq)).then(|| at(0))?
    })
}

impl WrittenTail {
    /// All of three nodes have the writes.
    pub(crate) fn new(program: &Path) -> Self {
        let cluster = start(planned(program), &[]);
        let snapshot = begin_log(&cluster, NODES);
        let written = Self::write(cluster, snapshot);
        wait_for_voters(&written.cluster);
        written
    }

    /// Only the primary and a witness have the writes, because the standby is down.
    pub(crate) fn on_a_witness(program: &Path) -> Self {
        let mut cluster = Cluster::planned_with(program, &std::env::temp_dir(), 2, &[]);
        (0..2).for_each(|node| cluster.spawn(node));
        cluster.join_node(0, &["--witness"]);
        cluster.programs.push(program.to_owned());
        let mut cluster = start(cluster, &[]);
        let snapshot = begin_log(&cluster, 2);
        cluster.kill(1);
        Self::write(cluster, snapshot)
    }

    fn write(cluster: Cluster, snapshot: Value) -> Self {
        let write = || request(entry(&cluster, 0), "/count").unwrap_or_else(|| panic!("{}", cluster.logs()));
        write();
        let earlier_index = service(&cluster, 0).unwrap()["log"]["committed_index"].as_u64().unwrap();
        let acknowledged = write();
        Self { cluster, snapshot, earlier_index, acknowledged }
    }

    /// Kills all nodes, restarts these with this build, and requires that the service continues from its last write.
    fn assert_resumes_on(mut self, nodes: &[u8]) {
        self.cut_the_power();
        let Self { mut cluster, acknowledged, .. } = self;
        cluster.programs.fill(PROGRAM.into());
        nodes.iter().for_each(|node| cluster.spawn(*node));
        let resumed = cluster.wait("the guest", || cluster.ask(1, "/peek"));
        assert_eq!(resumed, acknowledged, "{}", cluster.logs());
        let next = request(entry(&cluster, 1), "/count");
        assert_eq!(next, Some((acknowledged.0 + 1, acknowledged.1)), "{}", cluster.logs());
    }

    /// Kills all nodes, and checks that a successor will find no snapshot with the writes.
    pub(crate) fn cut_the_power(&mut self) {
        let had_standby = self.cluster.nodes[1].is_some();
        for node in 1..NODES {
            if self.cluster.nodes[node].is_some() {
                self.cluster.kill(node);
            }
        }
        self.cluster.kill_with_vm(0);
        if !had_standby {
            // Only the primary can have such a snapshot, and it stays down.
            return;
        }
        let manifests =
            |node| files_below(&self.cluster.config(node).with_file_name("store").join("manifests"));
        let seq = |path| Manifest::decode(&fs::read(path).unwrap()).unwrap().1.seq;
        let newest = (0..NODES).flat_map(manifests).map(seq).max();
        assert_eq!(newest, self.snapshot["seq"].as_u64(), "{}", self.cluster.logs());
    }
}

/// No old process is left when the new build starts, so the VM comes from the release's stores, definitions and logs.
#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn guest_saved_by_the_release_resumes_with_a_write_that_is_only_in_the_tail() {
    WrittenTail::new(&released_snapctl()).assert_resumes_on(&[0, 1, 2]);
}

#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn guest_saved_by_the_release_resumes_with_a_write_that_only_the_witness_has() {
    WrittenTail::on_a_witness(&released_snapctl()).assert_resumes_on(&[1, WITNESS as u8]);
}
