//! Two concurrent primaries, and the merge of their writes.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, planned_with};
use crate::held_clients;
use crate::support::{Bench, PROGRAM};

/// Starts four nodes with one of the example's programs as the merge helper.
fn start(programs: &Path, helper: &str) -> Cluster {
    let helper = programs.join(helper);
    let mut cluster = planned_with(PROGRAM.as_ref(), programs, &["--merge-helper", helper.to_str().unwrap()]);
    (0..4).for_each(|node| cluster.spawn(node));
    cluster
}

/// The address at which the service's process listens on a node.
pub(crate) fn process_address(cluster: &Cluster, node: usize) -> String {
    let log = std::fs::read_to_string(cluster.config(node).with_file_name("run/counter/start.log")).unwrap();
    // Disconnecting clients also leave lines in the log.
    let (_, rest) = log.lines().rev().find_map(|line| line.split_once(" at ")).unwrap();
    rest.split_once(',').unwrap().0.to_owned()
}

/// Increments the counter directly at the process, as clients on its side of a partition would.
fn count_at_process(cluster: &Cluster, node: usize) {
    held_clients::count(process_address(cluster, node).parse().unwrap()).unwrap();
}

/// A merge helper that blocks while a file exists, and that file.
pub(crate) fn held_merge(bench: &Bench, programs: &Path) -> (PathBuf, PathBuf) {
    let hold = bench.path("hold");
    std::fs::write(&hold, "").unwrap();
    let text = format!(
        "#!/bin/sh\nwhile [ -e '{}' ]; do sleep 0.05; done\nexec '{}' \"$@\"\n",
        hold.display(),
        programs.join("merge").display()
    );
    let helper = programs.join("held-merge");
    std::fs::write(&helper, text).unwrap();
    std::fs::set_permissions(&helper, PermissionsExt::from_mode(0o755)).unwrap();
    (helper, hold)
}

/// The IDs of all increments that the process on a node has recorded.
fn counts(cluster: &Cluster, node: usize) -> Vec<String> {
    let file = cluster.config(node).with_file_name("run/counter/state/counts");
    std::fs::read_to_string(file)
        .unwrap_or_default()
        .lines()
        .filter_map(|line| Some(line.split_once(' ')?.1.to_owned()))
        .collect()
}

/// Freezes the primary's daemon until a standby takes over, and writes to both. Returns the first primary's
/// increments.
pub(crate) fn split(cluster: &Cluster, first: usize) -> Vec<String> {
    cluster.signal(first, Signal::STOP);
    let other = (first + 1) % 4;
    for _ in 0..5 {
        cluster.wait("a write at the second primary", || cluster.ask(other as u8, "/count"));
    }
    (0..7).for_each(|_| count_at_process(cluster, first));
    counts(cluster, first)
}

/// Freezes the standbys, lets the primary write and take snapshots, and kills it. Returns its increments.
pub(crate) fn kill_after_isolated_writes(cluster: &mut Cluster, first: usize) -> Vec<String> {
    let others: Vec<usize> = (0..4).filter(|node| *node != first).collect();
    others.iter().for_each(|node| cluster.signal(*node, Signal::STOP));
    (0..7).for_each(|_| drop(cluster.ask(first as u8, "/count")));
    let alone = counts(cluster, first);
    let taken = || cluster.status(first)?["services"][0]["snapshots_taken"].as_u64();
    let before = cluster.wait("the primary's status", taken);
    cluster.wait("two more snapshots", || taken().filter(|taken| *taken >= before + 2));
    cluster.kill(first);
    others.iter().for_each(|node| cluster.signal(*node, Signal::CONT));
    alone
}

/// Waits until the primary has all of these increments, and asserts that none is duplicated.
pub(crate) fn wait_for_counts(cluster: &Cluster, primary: usize, expected: &[String]) {
    let all = cluster.wait("the writes of both primaries", || {
        let all = counts(cluster, primary);
        expected.iter().all(|count| all.contains(count)).then_some(all)
    });
    assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), all.len(), "duplicated writes: {all:?}");
}

fn role(cluster: &Cluster, node: usize) -> Option<String> {
    Some(cluster.status(node)?["services"][0]["role"].as_str()?.to_owned())
}

/// Regression: a service kept running while its daemon was frozen and a standby took over, and its writes were never
/// merged.
#[test]
fn two_primaries_are_merged_into_one() {
    let bench = Bench::new();
    let cluster = start(&example(&bench), "merge");
    let first = cluster.server(None);
    let (_, id) = count_durably(&cluster, first);
    let at_first = split(&cluster, first);
    let second = cluster.server(Some(first));
    let expected = [at_first, counts(&cluster, second)].concat();
    cluster.signal(first, Signal::CONT);
    wait_for_counts(&cluster, second, &expected);
    cluster
        .wait("the first primary to step down", || role(&cluster, first).filter(|role| role == "candidate"));
    assert_eq!(cluster.server(None), second);
    assert_eq!(cluster.wait("a response", || cluster.ask(first as u8, "/peek")).1, id);
    // The merge is not repeated.
    std::thread::sleep(std::time::Duration::from_secs(3));
    let log = cluster.log(second);
    assert_eq!(log.matches("merging another branch").count(), 1, "{log}");
    assert_eq!(log.matches("is merged and durable in snapshot").count(), 1, "{log}");
}

/// The primary fails while the helper runs. Its successor must repeat the merge from the same snapshots.
#[test]
fn an_interrupted_merge_is_repeated_by_the_next_primary() {
    let bench = Bench::new();
    let programs = example(&bench);
    let (_, hold) = held_merge(&bench, &programs);
    let mut cluster = start(&programs, "held-merge");
    let first = cluster.server(None);
    count_durably(&cluster, first);
    let at_first = split(&cluster, first);
    let second = cluster.server(Some(first));
    let expected = [at_first, counts(&cluster, second)].concat();
    cluster.wait_for_durability(second);
    cluster.signal(first, Signal::CONT);
    cluster.wait("the merge", || cluster.log(second).contains("merging another branch").then_some(()));
    cluster.kill(second);
    std::fs::remove_file(&hold).unwrap();
    let third = cluster.server(Some(second));
    wait_for_counts(&cluster, third, &expected);
}

/// Regression: a primary took its last snapshots in isolation and then failed. It returned as a standby, and those
/// snapshots were never merged.
#[test]
fn unreplicated_snapshots_are_merged_when_their_node_returns() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench), "merge");
    let first = cluster.server(None);
    count_durably(&cluster, first);
    let alone = kill_after_isolated_writes(&mut cluster, first);
    let second = cluster.server(Some(first));
    cluster.wait("a write at the second primary", || cluster.ask(second as u8, "/count"));
    let without = counts(&cluster, second);
    assert!(alone.iter().any(|count| !without.contains(count)), "the isolated writes were replicated");
    cluster.spawn(first as u8);
    wait_for_counts(&cluster, second, &[alone, without].concat());
}

/// A helper that ignores SINCE and exports the counts that the inventory lacks.
const INVENTORY_HELPER: &str = r#"#!/bin/sh
case $1:${SUSTAIN_INVENTORY:-} in
inventory:) cat counts ;;
export:available) echo discarded output; exit 90 ;;
export:stdin) grep -vxFf - counts || [ $? = 1 ] ;;
import:) cat >>counts ;;
*) exit 2 ;;
esac
"#;

/// Its import only appends, so a missing inventory would duplicate counts and the wrong one would lose some.
#[test]
fn a_helper_that_requests_an_inventory_gets_that_of_the_running_service() {
    let bench = Bench::new();
    let programs = example(&bench);
    let helper = programs.join("inventory-merge");
    std::fs::write(&helper, INVENTORY_HELPER).unwrap();
    std::fs::set_permissions(&helper, PermissionsExt::from_mode(0o755)).unwrap();
    let mut cluster = start(&programs, "inventory-merge");
    let first = cluster.server(None);
    count_durably(&cluster, first);
    let alone = kill_after_isolated_writes(&mut cluster, first);
    let second = cluster.server(Some(first));
    cluster.wait("a count at the new primary", || cluster.ask(second as u8, "/count"));
    cluster.spawn(first as u8);
    wait_for_counts(&cluster, second, &alone);
    assert!(!counts(&cluster, second).contains(&"output".to_owned()));
}
