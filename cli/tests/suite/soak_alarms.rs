//! Checks that a healthy primary is never considered failed, with packet loss and with all cores busy.

#![expect(clippy::print_stdout, reason = "the progress and results of a long run")]

use std::fs::File;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use sustain_testkit::host::{Need, lacks};

use crate::cluster::Cluster;
use crate::command_failover::{add_to, example};
use crate::counter::{Counter, SYNC, TIMEOUT};
use crate::package::number_in_unit;
use crate::support::{Bench, PROGRAM};

const NODES: u8 = 5;

/// The percentage of packets that each node drops.
const LOSS_PERCENT: u8 = 1;

/// The pause between two checks of the nodes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Log text that indicates a suspected peer or a change of role.
const ALARMS: [&str; 3] = ["reachable=false", " is unreachable", " → "];

/// Keeps a core busy until the given process exits.
const BUSY: &str =
    "while kill -0 \"$0\" 2> /dev/null; do i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done; done";

struct BusyCores(Vec<Child>);

impl BusyCores {
    fn start(per_core: usize, command: impl Fn() -> Command) -> Self {
        let count = per_core * std::thread::available_parallelism().unwrap().get();
        Self((0..count).map(|_| command().arg(std::process::id().to_string()).spawn().unwrap()).collect())
    }

    /// One loop on each core, with the lowest priority, also under autogroup scheduling.
    fn gently() -> Self {
        let script = format!("echo 19 > /proc/self/autogroup 2> /dev/null\n{BUSY}");
        Self::start(1, || {
            let mut command = Command::new("setsid");
            command.args(["nice", "-n", "19", "sh", "-c", &script]);
            command
        })
    }

    fn heavily() -> Self {
        Self::start(100, || {
            let mut command = Command::new("sh");
            command.args(["-c", BUSY]);
            command
        })
    }
}

impl Drop for BusyCores {
    fn drop(&mut self) {
        for process in &mut self.0 {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// The lines of each node's log.
fn lines(cluster: &Cluster) -> Vec<Vec<String>> {
    let of = |node| cluster.log(node).lines().map(str::to_owned).collect();
    (0..NODES.into()).map(of).collect()
}

/// The false alarms that the nodes have logged after `since`, or that their status shows now.
fn alarms(cluster: &Cluster, since: &[Vec<String>]) -> Vec<String> {
    let mut alarms = Vec::new();
    for (node, lines) in lines(cluster).into_iter().enumerate() {
        let new = lines.into_iter().skip(since[node].len());
        let seen = new.filter(|line| ALARMS.iter().any(|alarm| line.contains(alarm)));
        alarms.extend(seen.map(|line| format!("node-{}: {line}", node + 1)));
        let status = cluster.status(node).unwrap();
        let is_missed = |peer: &&serde_json::Value| peer["health"] != "alive" || peer["reachable"] != true;
        let missed = status["peers"].as_array().unwrap().iter().filter(is_missed);
        alarms.extend(missed.map(|peer| format!("node-{} misses {}: {peer}", node + 1, peer["name"])));
    }
    alarms
}

/// Starts five nodes, and waits until all are connected and know the primary.
fn start(bench: &Bench) -> std::io::Result<Cluster> {
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), NODES)?;
    add_to(&cluster, PROGRAM.as_ref(), &example(bench), &[]);
    (0..NODES).for_each(|node| cluster.spawn(node));
    let primary = cluster.server(None);
    cluster.wait_for_durability(primary);
    cluster.wait("all peers", || {
        let is_healthy = |node| {
            let status = cluster.status(node)?;
            let is_reachable =
                |peer: &serde_json::Value| peer["health"] == "alive" && peer["reachable"] == true;
            (status["services"][0]["server"].is_string()
                && status["peers"].as_array()?.iter().all(is_reachable))
            .then_some(())
        };
        (0..NODES.into()).all(|node| is_healthy(node).is_some()).then_some(())
    });
    Ok(cluster)
}

/// `SUSTAIN_ALARMS_MINUTES` sets the duration.
#[test]
#[ignore = "takes an hour; make soak-alarms runs it"]
fn no_false_alarms_under_packet_loss_and_cpu_load() {
    let minutes = std::env::var("SUSTAIN_ALARMS_MINUTES").map_or(60, |text| text.parse().unwrap());
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let bench = Bench::new();
    let mut cluster = start(&bench).unwrap();
    let primary = cluster.server(None);
    cluster.network_mut().set_loss(LOSS_PERCENT);
    let _busy = BusyCores::gently();
    let (before, started) = (lines(&cluster), Instant::now());
    let mut seen = Vec::new();
    for minute in 1..=minutes {
        while started.elapsed() < Duration::from_secs(60 * minute) {
            std::thread::sleep(POLL_INTERVAL);
            let found = alarms(&cluster, &before);
            let new: Vec<String> = found.into_iter().filter(|alarm| !seen.contains(alarm)).collect();
            new.iter().for_each(|alarm| println!("false alarm after {:.0?}: {alarm}", started.elapsed()));
            seen.extend(new);
        }
        let lost = cluster.network().lost_packets();
        println!("{minute} of {minutes} minutes, {lost} packets lost, {} false alarms", seen.len());
    }
    let lost = cluster.network().lost_packets();
    assert!(lost > 0, "no packet was dropped, so the test proves nothing");
    assert!(seen.is_empty(), "{}", seen.join("\n"));

    // A detector that never fires would have passed too, so check that a real failure is detected.
    let killed = Instant::now();
    cluster.signal(primary, Signal::KILL);
    cluster.server(Some(primary));
    let next_ms = killed.elapsed().as_millis();
    println!(r#"{{"minutes":{minutes},"packets_lost":{lost},"alarms":0,"next_server_ms":{next_ms}}}"#);
}

/// The nodes have only the unit's nice value, as on a host whose systemd lacks the controller for processor time.
/// `SUSTAIN_ALARMS_NICE` replaces that value.
#[test]
#[ignore = "takes the whole machine; make soak-alarms runs it"]
fn guest_stays_on_its_primary_under_heavy_load_at_the_priority_of_the_unit() {
    let nice = std::env::var("SUSTAIN_ALARMS_NICE").unwrap_or_else(|_| number_in_unit("Nice").to_string());
    let mut cluster = Cluster::planned(3, &[]);
    for node in 0..3 {
        let mut command = Command::new("nice");
        command.args(["-n", &nice, PROGRAM]);
        let log = File::create(cluster.config(node.into()).with_file_name("log")).unwrap();
        cluster.try_spawn_with(node, command, log).unwrap();
    }
    let counter = Counter::create(cluster, TIMEOUT, &SYNC);
    counter.wait_until_safe();
    let term = counter.service(0)["term"].take();
    let load = counter.load(&[1, 2]);
    let busy = BusyCores::heavily();
    std::thread::sleep(Duration::from_secs(120));
    drop(busy);
    counter.expect_service(&load, &[1, 2]);
    assert_eq!(counter.service(0)["term"], term, "{}", counter.logs());
}
