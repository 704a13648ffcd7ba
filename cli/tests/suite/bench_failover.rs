//! How long a VM's service is unavailable after its primary is killed, and which acknowledged writes a client loses.

use std::fs;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use sustain_failover::Role;
use sustain_node::events::{Happening, NodeEvent};
use sustain_testkit::accel;
use sustain_testkit::host::{Need, lacks};

use crate::cluster::{Cluster, events_at};
use crate::cold_standby;
use crate::resource_limits::{add_table, share};
use crate::support::guest;
use crate::timeline::now_ms;

/// Kills with default settings, unless `SUSTAIN_FAILOVER_KILLS` gives a number. The two variants get half as many.
const KILLS: u32 = 20;

/// A guest that boots loses everything, so the phase of these kills does not matter.
const KEEPALIVED_KILLS: u32 = 3;

/// The default snapshot interval.
const INTERVAL: Duration = Duration::from_secs(1);

/// The client's pause between two writes. With the time of a request, it is the resolution of the measured loss.
const WRITE_PAUSE: Duration = Duration::from_millis(10);

/// The phases of one failover, in milliseconds.
#[derive(Debug, Clone, Copy)]
struct Failover {
    detect: u64,
    gather: u64,
    restore: u64,
    total: u64,
    /// Time from the acknowledgement of the oldest lost write to the kill.
    lost: u64,
    /// The number of acknowledged writes that were lost.
    writes: u64,
}

/// When a node first assumed `role` at or after the time `after`.
fn became(events: &[NodeEvent], role: Role, after: u64) -> u64 {
    let is = |event: &&NodeEvent| {
        event.time_ms >= after && matches!(event.what, Happening::Role { to, .. } if to == role)
    };
    events.iter().find(is).unwrap_or_else(|| panic!("never {role:?}: {events:#?}")).time_ms
}

/// Increments the counter until `phase` after a snapshot has become durable. Returns each acknowledged value with its
/// time. No request is in flight afterwards, so none can reach the next primary and hide a loss.
fn write_until(cluster: &Cluster, primary: usize, asked: u8, phase: Duration) -> Vec<(u64, u64)> {
    let write = || cluster.ask(asked, "/count").map(|(count, _)| (count, now_ms()));
    let mut acknowledged = vec![cluster.wait("a first write", write)];
    std::thread::scope(|scope| {
        let timer = scope.spawn(|| {
            cluster.wait_for_durability(primary);
            std::thread::sleep(phase);
        });
        while !timer.is_finished() {
            acknowledged.extend(write());
            std::thread::sleep(WRITE_PAUSE);
        }
    });
    acknowledged
}

/// Kills the primary under a writing client, and reads the counter back from the next primary.
fn fail_over(cluster: &mut Cluster, primary: usize, asked: u8, phase: Duration) -> Failover {
    // Looked up first, so that nothing comes between the last write and the kill.
    let qemu = cluster.wait("the VM", || cluster.status(primary)?["services"][0]["vm_pid"].as_i64());
    let acknowledged = write_until(cluster, primary, asked, phase);
    let killed = now_ms();
    cluster.kill(primary);
    let _ = kill_process(Pid::from_raw(qemu.try_into().unwrap()).unwrap(), Signal::KILL);
    let (restored, _) = cluster.wait("a response", || cluster.ask(asked, "/peek"));
    let answered = now_ms();
    let next = cluster.server(Some(primary));
    let events = events_at(&cluster.admin_socket(next), 0).unwrap();
    let gathering = became(&events, Role::Gathering, killed);
    let (restoring, serving) =
        (became(&events, Role::Restoring, killed), became(&events, Role::Server, killed));
    assert!(restored >= acknowledged[0].0, "a durable write was lost\n{}", cluster.logs());
    let lost: Vec<_> = acknowledged.iter().filter(|(count, _)| *count > restored).collect();
    Failover {
        detect: gathering - killed,
        gather: restoring - gathering,
        restore: serving - restoring,
        total: answered - killed,
        lost: lost.first().map_or(0, |(_, time_ms)| killed - time_ms),
        writes: lost.len() as u64,
    }
}

/// Deletes a node's store and restarts the node with a quota that admits no replicas.
fn empty(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    fs::remove_dir_all(cluster.config(node).with_file_name("store")).unwrap();
    if !fs::read_to_string(cluster.config(node)).unwrap().contains("[share]") {
        share(cluster, node, "storage = \"64B\"");
    }
    cluster.spawn(node as u8);
    cluster.wait("the empty node", || {
        let status = cluster.status(node)?;
        let peers = status["peers"].as_array()?;
        let follows = status["services"][0]["server"].is_string();
        (follows && peers.iter().all(|peer| peer["reachable"] == true)).then_some(())
    });
}

/// Kills the primary repeatedly. The standby with the highest priority takes over, with a full store or, if
/// `is_cold`, an empty one.
fn measure_failovers(kills: u32, is_cold: bool, profile: &str) -> Vec<Failover> {
    let guest = guest();
    let snapctl = std::env::var("SUSTAIN_BENCH_SNAPCTL").unwrap();
    let options = ["--guest", guest.to_str().unwrap(), "--memory", "256MiB"];
    let mut cluster = Cluster::planned_with(snapctl.as_ref(), &std::env::temp_dir(), 5, &options);
    for node in 0..5 {
        add_table(&cluster, node, &format!("[timing]\nprofile = {profile:?}"));
        cluster.spawn(node as u8);
    }
    cluster.wait("the guest's first response", || cluster.ask(4, "/count"));
    let mut failovers = Vec::new();
    for kill in 0..kills {
        // One random moment in each equal part of the interval, so that few kills cover all of it.
        let phase = INTERVAL.mul_f64((f64::from(kill) + rand::random::<f64>()) / f64::from(kills));
        let primary = cluster.server(None);
        let next = usize::from(primary == 0);
        if is_cold {
            empty(&mut cluster, next);
        }
        failovers.push(fail_over(&mut cluster, primary, 4, phase));
        assert_eq!(cluster.server(Some(primary)), next);
        if kill + 1 == kills {
            break;
        }
        cluster.spawn(primary as u8);
        cluster.wait("the restarted node", || {
            let status = cluster.status(primary)?;
            let is_complete =
                status["keeping"]["missing_parts"] == 0 && status["services"][0]["server"].is_string();
            is_complete.then_some(())
        });
    }
    let has_kvm = (0..5).any(|node| cluster.log(node).contains("accel=\"kvm\""));
    assert_eq!(has_kvm, accel::is_kvm(), "the nodes have chosen another accelerator than the benchmark");
    failovers
}

fn median(values: impl Iterator<Item = u64>) -> u64 {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values[values.len() / 2]
}

#[test]
#[ignore = "a benchmark; make bench-failover runs it"]
#[expect(clippy::print_stdout, reason = "the benchmark's results")]
fn guest_failover_times() {
    let kills = std::env::var("SUSTAIN_FAILOVER_KILLS").map_or(KILLS, |text| text.parse().unwrap());
    assert!(kills > 0, "SUSTAIN_FAILOVER_KILLS must be at least 1");
    let of = |failovers: &[Failover], value: fn(&Failover) -> u64| median(failovers.iter().map(value));
    let worst =
        |failovers: &[Failover], value: fn(&Failover) -> u64| failovers.iter().map(value).max().unwrap();
    let columns: [fn(&Failover) -> u64; 6] =
        [|it| it.detect, |it| it.gather, |it| it.restore, |it| it.total, |it| it.lost, |it| it.writes];
    let row = |name: &str, cells: [u64; 6]| {
        println!("{name:>12}{}", cells.map(|cell| format!("{cell:>8}")).concat())
    };
    println!("          ms  detect  gather restore   total    lost  writes");
    let mut measured = Vec::new();
    let accel = accel::qemu_argument();
    let half = kills.div_ceil(2);
    for (name, kills, is_cold, profile) in
        [("warm", kills, false, "usual"), ("cold", half, true, "usual"), ("fast", half, false, "fast")]
    {
        let failovers = measure_failovers(kills, is_cold, profile);
        failovers.iter().for_each(|failover| row(name, columns.map(|value| value(failover))));
        row(&format!("{name} median"), columns.map(|value| of(&failovers, value)));
        row(&format!("{name} worst"), columns.map(|value| worst(&failovers, value)));
        measured.push(failovers);
    }
    let cold_boots = if lacks(Need::NetworkNamespaces) {
        Vec::new()
    } else {
        cold_standby::measure_failovers(kills.min(KEEPALIVED_KILLS) as usize, &guest(), accel).unwrap()
    };
    for total in &cold_boots {
        println!("  keepalived{total:>32}     all     all");
    }
    let result = json!({
        "detect_ms": of(&measured[0], |failover| failover.detect),
        "warm_ms": of(&measured[0], |failover| failover.total),
        "cold_ms": of(&measured[1], |failover| failover.total),
        "coldboot_ms": (!cold_boots.is_empty()).then(|| median(cold_boots.into_iter())),
        "detect_fast_ms": of(&measured[2], |failover| failover.detect),
        "fast_ms": of(&measured[2], |failover| failover.total),
        "lost_ms": of(&measured[0], |failover| failover.lost),
        "lost_max_ms": worst(&measured[0], |failover| failover.lost),
        "lost_writes": of(&measured[0], |failover| failover.writes),
        "lost_writes_max": worst(&measured[0], |failover| failover.writes),
        "kills": kills,
    });
    println!("{result}");
}
