//! What a client sees in each mode: the latency of its writes, and its wait and its losses in a failover.

use std::thread::sleep;
use std::time::{Duration, Instant};

use sustain_testkit::accel;

use crate::cluster::Cluster;
use crate::counter::load::request;
use crate::counter::{Counter, TIMEOUT, file_system_with};

const KILLS: usize = 5;
const REQUESTS: usize = 300;
const REQUEST_PAUSE: Duration = Duration::from_millis(10);

/// Formats the median and the worst of some times in milliseconds.
fn median_and_worst(mut times: Vec<Duration>) -> String {
    times.sort();
    let ms = |time: &Duration| time.as_secs_f64() * 1e3;
    format!("{:.1} ({:.1})", ms(&times[times.len() / 2]), ms(&times[times.len() - 1]))
}

/// Starts three nodes with the counter, which syncs each count to its disk before it answers.
fn start(mode: &str) -> Counter {
    let snapctl = std::env::var("SUSTAIN_BENCH_SNAPCTL").unwrap();
    let mut cluster = Cluster::planned_with(snapctl.as_ref(), &std::env::temp_dir(), 3, &[]);
    (0..3).for_each(|node| cluster.spawn(node));
    let image = file_system_with(&[("count", b"0")]);
    let disk = format!("--disk={}", image.path().display());
    let counter = Counter::create(cluster, TIMEOUT, &["--durability", mode, "--accel", accel::name(), &disk]);
    counter.wait_until_safe();
    counter
}

fn latencies(counter: &Counter) -> Vec<Duration> {
    let entry = counter.entry(counter.primary());
    let mut times = Vec::new();
    for _ in 0..REQUESTS {
        let began = Instant::now();
        request(entry, "/count", TIMEOUT).unwrap();
        times.push(began.elapsed());
        sleep(REQUEST_PAUSE);
    }
    times
}

/// Kills the primary and its QEMU under a client of a standby. Returns the client's wait and its lost writes.
fn fail_over(counter: &mut Counter) -> (Duration, usize) {
    let primary = counter.primary();
    let load = counter.load(&counter.standbys()[..1]);
    // The kill must fall at a random moment between two snapshots.
    sleep(Duration::from_secs(2) + Duration::from_secs(5).mul_f64(rand::random()));
    let before = Instant::now();
    counter.kill_with_vm(primary);
    let killed = Instant::now();
    counter.until("a write after the kill", || load.first_answer(killed));
    let outcome = (load.longest_gap(before), load.lost().len());
    drop(load);
    counter.restart(primary);
    counter.wait_until_safe();
    outcome
}

#[test]
#[ignore = "a benchmark; make bench-modes runs it"]
#[expect(clippy::print_stdout, reason = "the benchmark's results")]
fn guest_fails_over_in_each_mode() {
    println!("The accelerator is {}. Times are in ms: median (worst).", accel::name());
    println!("{:<6}{:>16}{:>8}{:>20}{:>14}", "mode", "write", "pause", "wait in a failover", "lost writes");
    for mode in ["sync", "disk", "async"] {
        let mut counter = start(mode);
        let write = median_and_worst(latencies(&counter));
        let service = counter.service(counter.primary());
        let pause = if mode == "sync" { &service["log"]["pause_ms"] } else { &service["pause_ms_median"] };
        let pause = pause.as_f64().map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1}"));
        let mut waits = Vec::new();
        let mut lost = 0;
        for _ in 0..KILLS {
            let (wait, writes) = fail_over(&mut counter);
            waits.push(wait);
            lost = lost.max(writes);
        }
        println!(
            "{mode:<6}{write:>16}{pause:>8}{:>20}{:>14}",
            median_and_worst(waits),
            format!("at most {lost}")
        );
        assert!(mode == "async" || lost == 0, "acknowledged writes were lost\n{}", counter.logs());
    }
}
