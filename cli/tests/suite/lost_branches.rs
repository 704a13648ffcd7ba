//! Abandoning the branch of a failed primary: on an operator's request, or because no node has its data.

use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, planned, start};
use crate::merge::{kill_after_isolated_writes, split};
use crate::support::{Bench, noise, snapctl};

fn losses(cluster: &Cluster, node: usize) -> Vec<Value> {
    let status = cluster.status(node).unwrap();
    status["services"][0]["losses"].as_array().unwrap().clone()
}

fn declare(cluster: &Cluster, node: usize, snapshot: &str) -> (Option<i32>, String) {
    let mut command = snapctl();
    command.args(["declare-lost", "counter", snapshot, "--config"]).arg(cluster.config(node));
    let output = command.output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Regression: without a merge helper, every node kept the first primary's branch forever.
#[test]
fn an_unmergeable_branch_is_kept_until_it_is_declared_lost() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    let first = cluster.server(None);
    count_durably(&cluster, first);
    kill_after_isolated_writes(&mut cluster, first);
    let second = cluster.server(Some(first));
    // Without traffic of its own the second primary would adopt the branch of the first.
    cluster.wait("a count", || cluster.ask(second as u8, "/count"));
    cluster.spawn(first as u8);
    // Wait until the second primary, which resumed from an older snapshot, has the first one's very last.
    let lost = cluster.wait("the first primary's unreplicated snapshot", || {
        let log = cluster.at(second, &["log", "counter"])?;
        let all = log.as_array()?;
        let counter = |one: &Value| one["term"]["counter"].as_u64();
        let begun =
            all.iter().filter(|one| counter(one) == Some(2)).filter_map(|one| one["seq"].as_u64()).min()?;
        let mut alone =
            all.iter().filter(|one| counter(one) == Some(1) && one["seq"].as_u64() >= Some(begun));
        let last = alone.next_back()?;
        let own = cluster.at(first, &["log", "counter"])?;
        let newest = own.as_array()?.iter().rfind(|one| counter(one) == Some(1))?;
        last["id"].as_str().filter(|id| newest["id"] == *id).map(str::to_owned)
    });

    cluster.wait("the restarted node to learn of the primary", || {
        cluster.status(first)?["services"][0]["server"].as_str().map(drop)
    });
    let unmerged = |count: usize| {
        let known = || Some(cluster.status(second)?["services"][0]["unmerged"].as_array()?.len());
        cluster.wait("the expected number of unmerged branches", || known().filter(|found| *found == count));
    };
    unmerged(1);
    let (code, reported) = declare(&cluster, first, &lost);
    assert!(code == Some(11) && reported.contains("run the command there"), "{reported}");
    let (code, reported) = declare(&cluster, second, "ffff");
    assert_eq!(code, Some(10), "{reported}");
    let (code, reported) = declare(&cluster, second, &lost[..12]);
    assert!(code == Some(0) && reported.contains("abandoned node-1's branch"), "{reported}");
    unmerged(0);
    let recorded = losses(&cluster, second);
    assert!(recorded.len() == 1 && recorded[0]["snapshot"] == lost.as_str(), "{recorded:?}");
    let (code, reported) = declare(&cluster, second, &lost);
    assert!(code == Some(11) || code == Some(10), "a second declaration must fail: {reported}");
    // No node retains the snapshot any longer, so later generations drop it.
    for node in [second, (first + 2) % 4] {
        cluster.wait("the lost snapshot to be pruned", || {
            let log = cluster.at(node, &["log", "counter"])?;
            log.as_array()?.iter().all(|one| one["id"] != lost.as_str()).then_some(())
        });
    }
}

/// Regression: the primary stopped as soon as it learned of the other, and lost the writes since its last snapshot.
#[test]
fn a_yielding_primary_stores_its_final_state_even_without_a_merge_helper() {
    let bench = Bench::new();
    let cluster = start(&example(&bench));
    let first = cluster.server(None);
    count_durably(&cluster, first);
    let counts = split(&cluster, first);
    cluster.signal(first, Signal::CONT);
    let next = (first + 1) % 4;
    cluster.wait("the first primary's final state", || {
        let log = cluster.at(next, &["log", "counter"])?;
        let own = log.as_array()?.iter().filter(|one| one["term"]["counter"] == 1);
        let newest = own.max_by_key(|one| one["seq"].as_u64())?["id"].as_str()?.to_owned();
        let out = bench.path(&newest);
        cluster.at(next, &["gather", &newest, "--to", out.to_str()?])?;
        let files = std::fs::read_dir(out).ok()?.flatten().filter_map(|file| std::fs::read(file.path()).ok());
        let state = files.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).collect::<String>();
        counts.iter().all(|count| state.contains(count)).then_some(())
    });
}

/// The primary announces a snapshot and fails before any other node has its data.
#[test]
fn an_unavailable_snapshot_is_declared_lost_after_the_configured_time() {
    let bench = Bench::new();
    let mut cluster = planned(&example(&bench));
    for node in 0..4 {
        let path = cluster.config(node);
        let config = std::fs::read_to_string(&path).unwrap();
        let config = config.replace("driver = \"command\"", "driver = \"command\"\nlost-after = \"4s\"");
        std::fs::write(&path, format!("{config}\n[share]\nupload = \"256KiB\"\n")).unwrap();
        cluster.spawn(node as u8);
    }
    let primary = cluster.server(None);
    let (counted, id) = count_durably(&cluster, primary);
    let state = cluster.config(primary).with_file_name("run/counter/state");
    std::fs::write(state.join("large"), noise(7, 8 << 20)).unwrap();
    let taken = || cluster.status(primary)?["services"][0]["running_seq"].as_u64();
    let before = cluster.wait("the primary's status", taken);
    cluster.wait("two more snapshots", || taken().filter(|seq| *seq >= before + 2));
    cluster.kill(primary);
    let next = cluster.server(Some(primary));
    let (restored, same) = cluster.wait("a response", || cluster.ask((primary as u8 + 1) % 4, "/peek"));
    assert!(same == id && restored >= counted);
    let recorded =
        cluster.wait("the loss", || Some(losses(&cluster, next)).filter(|losses| !losses.is_empty()));
    let why = recorded[0]["why"].as_str().unwrap();
    assert!(why.contains("could rebuild it for 4s"), "{why}");
}
