//! Checks for an hour, with packet loss and all cores busy, that a healthy primary is never considered failed.

#![expect(clippy::print_stdout, reason = "the progress and results of a long run")]

use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use sustain_testkit::host::{Need, lacks};

use crate::cluster::Cluster;
use crate::command_failover::{add_to, example};
use crate::support::{Bench, PROGRAM};

const NODES: u8 = 5;

/// The percentage of packets that each node drops.
const LOSS_PERCENT: u8 = 1;

/// The pause between two checks of the nodes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Log text that indicates a suspected peer or a change of role.
const ALARMS: [&str; 3] = ["reachable=false", " is unreachable", " → "];

/// Keeps a core busy until the given process exits. It has the lowest priority, also under autogroup scheduling.
const BUSY: &str = "echo 19 > /proc/self/autogroup 2> /dev/null
while kill -0 \"$0\" 2> /dev/null; do i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done; done";

struct BusyCores(Vec<Child>);

impl BusyCores {
    fn start() -> Self {
        let own = std::process::id().to_string();
        let busy =
            || Command::new("setsid").args(["nice", "-n", "19", "sh", "-c", BUSY, &own]).spawn().unwrap();
        Self((0..std::thread::available_parallelism().unwrap().get()).map(|_| busy()).collect())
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
    let _busy = BusyCores::start();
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
