//! Upgrades from a released `snapctl` to this build. `make test-upgrade` runs those that
//! `dev/scripts/releases` selects for each release.

pub(crate) mod synchronous;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, planned_with};
use crate::guest_disk_failover::{add_service, image, instants};
use crate::resource_limits::add_table;
use crate::support::{Bench, PROGRAM, noise, patch, run_of};

const NODES: usize = 4;

/// The pushed file has several chunks, and each push changes one.
const STATE_BYTES: usize = 600_000;

struct Upgrade {
    cluster: Cluster,
    bench: Bench,
    /// The counter's boot ID, which must never change.
    counter: String,
    /// The durable snapshots, each with its contents.
    pushed: Vec<(String, Vec<u8>)>,
    began: Instant,
}

impl Upgrade {
    /// Starts four released nodes with the counter service.
    fn start(old: &Path) -> Self {
        let bench = Bench::new();
        let mut cluster = planned_with(old, &example(&bench), &[]);
        (0..NODES).for_each(|node| cluster.spawn(node as u8));
        assert_eq!(cluster.server(None), 0, "the highest priority starts the service");
        let (_, counter) = count_durably(&cluster, 0);
        bench.write("state", &noise(1, STATE_BYTES));
        Self { cluster, bench, counter, pushed: Vec::new(), began: Instant::now() }
    }

    /// Stops a node gracefully and restarts it with `program`. Returns the primary in between.
    fn replace(&mut self, node: usize, program: &Path) -> usize {
        let primary = self.cluster.server(None);
        let counted = count_durably(&self.cluster, primary).0;
        self.cluster.signal(node, Signal::TERM);
        self.cluster.nodes[node].take().unwrap().wait().unwrap();
        let successor = self.cluster.server(Some(node));
        let now = self.cluster.wait("the service", || self.cluster.ask(successor as u8, "/peek"));
        assert!(now.0 >= counted && now.1 == self.counter, "{counted} was durable, but found {now:?}");
        self.cluster.programs[node] = program.to_owned();
        self.cluster.spawn(node as u8);
        successor
    }

    /// Checks that all nodes are connected, and that each has every durable snapshot and a new one from `node`.
    #[expect(clippy::print_stdout, reason = "progress of a long test, shown by --nocapture")]
    fn check(&mut self, node: usize, what: &str) {
        for each in 0..NODES {
            self.cluster.wait("all nodes to connect", || {
                let status = self.cluster.status(each)?;
                let peers = status["peers"].as_array()?;
                assert!(peers.iter().all(|peer| peer["shut_out"].is_null()), "{status}");
                let all = |peer: &serde_json::Value| peer["reachable"] == true && peer["obstacle"].is_null();
                (peers.len() == NODES - 1 && peers.iter().all(all)).then_some(())
            });
        }
        self.push(node);
        (0..NODES).for_each(|each| self.gather_all(each));
        let primary = self.cluster.server(None);
        self.cluster.wait_for_durability(primary);
        println!(
            "{:>6.1} s  {what}; node-{} is the primary",
            self.began.elapsed().as_secs_f64(),
            primary + 1
        );
    }

    /// Pushes the next version of the file at a node, and waits until it is durable.
    fn push(&mut self, node: usize) {
        if let Some((last, _)) = self.pushed.last() {
            self.cluster.wait("the last push", || self.holds(node, last));
        }
        let (path, number) = (self.bench.path("state"), self.pushed.len() as u64);
        patch(&path, number * 70_000, &noise(number + 2, 5_000));
        let region = format!("state={}", path.display());
        let push = ["push", "files", "--region", &region, "--wait", "durable"];
        let pushed = self.cluster.wait("a push", || self.cluster.at(node, &push));
        let snapshot = pushed["snapshot"].as_str().unwrap().to_owned();
        self.pushed.push((snapshot, fs::read(path).unwrap()));
    }

    fn holds(&self, node: usize, snapshot: &str) -> Option<()> {
        let log = self.cluster.at(node, &["log", "files"])?;
        log.as_array()?.iter().any(|found| found["id"] == snapshot).then_some(())
    }

    fn gather_all(&self, node: usize) {
        for (snapshot, bytes) in &self.pushed {
            self.cluster.wait("the copy", || self.holds(node, snapshot));
            let to = tempfile::tempdir_in(self.bench.folder.path()).unwrap();
            let out = to.path().join("out");
            let gather = ["gather", snapshot, "--to", out.to_str().unwrap()];
            self.cluster.wait("a gather", || self.cluster.at(node, &gather));
            assert!(fs::read(out.join("state")).unwrap() == *bytes, "{snapshot} at node-{}", node + 1);
        }
        let verified = self.cluster.wait("a check", || self.cluster.at(node, &["verify"]));
        assert_eq!(verified["bad"], serde_json::json!([]), "node-{}", node + 1);
    }
}

pub(crate) fn released_snapctl() -> PathBuf {
    let path = std::env::var_os("SUSTAIN_OLD_SNAPCTL");
    path.unwrap_or_else(|| panic!("SUSTAIN_OLD_SNAPCTL must name the released snapctl")).into()
}

#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn a_cluster_is_upgraded_node_by_node_and_one_node_is_downgraded() {
    let old = released_snapctl();
    let new = PathBuf::from(PROGRAM);
    let mut upgrade = Upgrade::start(&old);
    upgrade.check(0, "all are old");
    // Primaries go first, so an old node takes over from an old one, and then a new node from an old one.
    assert_eq!(upgrade.replace(0, &new), 1);
    upgrade.check(0, "node-1 is new");
    assert_eq!(upgrade.replace(1, &new), 0);
    upgrade.check(2, "node-2 is new");
    upgrade.replace(2, &new);
    upgrade.check(3, "node-3 is new");
    // A downgraded node takes over from a new primary.
    assert_eq!(upgrade.replace(0, &old), 1);
    upgrade.check(0, "node-1 is old again");
    assert_eq!(upgrade.replace(1, &new), 0);
    upgrade.check(1, "an old one has restored what a new one stored");
    upgrade.replace(0, &new);
    upgrade.replace(3, &new);
    upgrade.check(3, "all are new");
}

#[test]
#[ignore = "needs a released snapctl before 0.4; make test-upgrade runs it"]
fn one_node_that_is_upgraded_too_early_does_not_split_the_service() {
    let Upgrade { mut cluster, bench: _bench, counter, .. } = Upgrade::start(&released_snapctl());
    let refusal = |node, command| {
        cluster.try_at_with(run_of(PROGRAM.as_ref()), node, &[command]).unwrap_err().to_string()
    };
    assert!(refusal(0, "status").contains("stop all nodes"));
    assert!(refusal(0, "upgrade").contains("version"));

    cluster.wait("a snapshot at node-4", || cluster.at(3, &["log", "counter"])?.get(0).map(drop));
    cluster.kill(3);
    add_table(&cluster, 3, "[timing]\nlonely-ms = 5000");
    cluster.programs[3] = PROGRAM.into();
    cluster.spawn(3);
    cluster.wait("node-4 to wait for the others", || {
        assert_eq!(cluster.ask(3, "/count"), None, "node-4 has become a second primary");
        cluster.status(3).filter(|status| status.to_string().contains("service take-over"))
    });
    let (count, _) = cluster.wait("a count", || cluster.ask(0, "/count"));

    for node in 0..NODES {
        cluster.signal(node, Signal::TERM);
        cluster.nodes[node].take().unwrap().wait().unwrap();
    }
    cluster.programs.fill(PROGRAM.into());
    (0..NODES).for_each(|node| cluster.spawn(node as u8));
    assert_eq!(cluster.wait("the service", || cluster.ask(3, "/peek")), (count, counter));
}

/// Changes the interval of the service's snapshots in each node's file.
fn change_interval(cluster: &Cluster, from: &str, to: &str) {
    let line = |interval: &str| format!("interval = \"{interval}\"");
    for node in 0..cluster.nodes.len() {
        let text = fs::read_to_string(cluster.config(node)).unwrap();
        assert!(text.contains(&line(from)), "{text}");
        fs::write(cluster.config(node), text.replace(&line(from), &line(to))).unwrap();
    }
}

/// No old process is left when the new build starts, so the VM comes from the stores alone.
#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn guest_saved_by_the_release_resumes_with_its_memory_and_disk() {
    let (old, bench) = (released_snapctl(), Bench::new());
    let image = image(&bench);
    let mut cluster = Cluster::planned_with(&old, &std::env::temp_dir(), 3, &[]);
    add_service(&cluster, 3, &image);
    // Release cffee6f does not pace its snapshots. On a busy host it takes two a second faster than it replicates them,
    // and each makes the next slower, until none becomes durable.
    change_interval(&cluster, "500ms", "5s");
    (0..3).for_each(|node| cluster.spawn(node));
    let primary = cluster.server(None);
    let (_, boot) = cluster.wait("the guest's first response", || cluster.ask(2, "/peek"));
    cluster.wait("writing to start", || instants(&cluster, 2, "?run=1"));
    cluster.wait("writes to the disk", || instants(&cluster, 2, "").filter(|(memory, _)| *memory >= 50));
    let saved = cluster.wait("writing to stop", || instants(&cluster, 2, "?run=0").filter(|(a, b)| a == b));
    cluster.wait("a rebase", || cluster.log(primary).contains("is the base now").then_some(()));
    cluster.wait_for_durability(primary);
    (0..3).filter(|node| *node != primary).for_each(|node| cluster.kill(node));
    cluster.kill_with_vm(primary);
    fs::remove_file(&image).unwrap();

    change_interval(&cluster, "5s", "500ms");
    cluster.programs.fill(PROGRAM.into());
    (0..3).for_each(|node| cluster.spawn(node));
    // The second round restores a snapshot that the new build took on top of the release's base.
    let mut expected = saved.0;
    for round in ["the upgrade", "a failover"] {
        let (memory, disk) = cluster.wait(round, || instants(&cluster, 2, ""));
        assert!(
            memory >= expected && disk >= expected,
            "{expected} was durable before {round}: {memory}, {disk}"
        );
        assert_eq!(
            cluster.wait("the boot ID", || cluster.ask(2, "/peek")).1,
            boot,
            "{round} rebooted the guest"
        );
        // The guest checks the previous number on the disk before it writes the next one.
        cluster.wait("writing to start", || instants(&cluster, 2, "?run=1"));
        let has_advanced = |(now, _): &(u64, u64)| *now >= memory + 20;
        expected = cluster.wait("further writes", || instants(&cluster, 2, "").filter(has_advanced)).1;
        if round == "the upgrade" {
            let primary = cluster.server(None);
            cluster.wait_for_durability(primary);
            cluster.kill_with_vm(primary);
            cluster.spawn(primary as u8);
        }
    }
}
