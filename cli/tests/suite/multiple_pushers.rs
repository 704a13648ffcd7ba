//! One service pushed at several nodes, including clusters whose nodes hold only fragments.

use std::process::Stdio;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::support::{Bench, noise, snapctl};

/// Pushes a file and waits until it is durable. Returns the snapshot's ID and sequence number.
fn push(cluster: &Cluster, bench: &Bench, node: usize, bytes: &[u8]) -> (String, u64) {
    let region = format!("state={}", bench.write("state", bytes).display());
    let command = ["push", "files", "--region", &region, "--wait", "durable"];
    let pushed = cluster.wait("a push", || cluster.at(node, &command));
    (pushed["snapshot"].as_str().unwrap().to_owned(), pushed["seq"].as_u64().unwrap())
}

/// Regression: the second node held only fragments and restarted at number 1, so `@latest` depended on the node IDs.
/// If it had gathered the newest snapshot first, its own replaced all older ones, which were then lost with the first
/// node.
#[test]
fn a_push_at_another_node_continues_and_keeps_the_history() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(11, &[]);
    let contents: Vec<Vec<u8>> = (0..4).map(|seed| noise(seed, 90_000)).collect();
    let mut pushed: Vec<_> = contents[..3].iter().map(|bytes| push(&cluster, &bench, 2, bytes)).collect();
    pushed.push(push(&cluster, &bench, 5, &contents[3]));
    assert_eq!(pushed.iter().map(|(_, seq)| *seq).collect::<Vec<_>>(), [1, 2, 3, 4]);
    // Regression: at a node that holds fragments and gathers the newest first, `@-1` resolved to any other complete
    // snapshot.
    for (name, bytes) in ["files@latest", "files@-1", "files@-2"].iter().zip(contents.iter().rev()) {
        let to = bench.path(&name.replace('@', ""));
        let to_text = to.display().to_string();
        cluster.wait("a gather", || cluster.at(8, &["gather", name, "--to", &to_text]));
        assert!(std::fs::read(to.join("state")).unwrap() == *bytes, "{name}");
    }
    // Every snapshot survives the loss of a node, including the one with the complete packs.
    let survives = |cluster: &Cluster| {
        let status = cluster.status(5)?;
        let levels = status["keeping"]["snapshots"].as_array()?.clone();
        (levels.len() == 4 && levels.iter().all(|one| one["survives"].as_u64() >= Some(1))).then_some(())
    };
    cluster.wait("all snapshots to be replicated for the new branch", || survives(&cluster));
    cluster.kill(2);
    let names = pushed.iter().map(|(id, _)| id.as_str()).chain(["files@latest"]);
    for (name, bytes) in names.zip(contents.iter().chain([&contents[3]])) {
        let to = bench.path(&format!("to-{}", &name[..8]));
        let to_text = to.display().to_string();
        // While the newest snapshot cannot be fetched, `@latest` writes an older one and exits with 3.
        cluster.wait("a gather", || cluster.at(7, &["gather", name, "--to", &to_text, "--force"]));
        assert!(std::fs::read(to.join("state")).unwrap() == *bytes, "{name}");
    }
}

/// Regression: a push or `gc` on one node looked for snapshots that a rebase on another had replaced. The push
/// restarted at number 1, and the rebase failed.
#[test]
fn history_continues_when_two_nodes_push_and_collect_in_turn() {
    let bench = Bench::new();
    let cluster = Cluster::start(4, &[]);
    let contents: Vec<Vec<u8>> = (0..6).map(|seed| noise(seed, 90_000)).collect();
    let mut seqs = Vec::new();
    let mut push = |node: usize| {
        let (_, seq) = push(&cluster, &bench, node, &contents[seqs.len()]);
        seqs.push(seq);
    };
    let upkeep =
        |node: usize, command: &[&str]| cluster.wait("a collection or rebase", || cluster.at(node, command));
    push(0);
    push(1);
    push(0);
    upkeep(0, &["gc", "files", "--keep-last", "2"]);
    push(0);
    upkeep(1, &["gc", "files", "--keep-last", "2"]);
    push(0);
    upkeep(1, &["rebase", "files"]);
    push(2);
    assert_eq!(seqs, [1, 2, 3, 4, 5, 6]);
    let out = bench.path("out");
    let to = out.display().to_string();
    cluster.wait("a gather", || cluster.at(3, &["gather", "files@latest", "--to", &to]));
    assert!(std::fs::read(out.join("state")).unwrap() == contents[5]);
}

/// Regression: the node completed a push that its caller had abandoned, but did not replicate it.
#[test]
fn a_snapshot_stored_by_an_aborted_push_is_replicated() {
    let bench = Bench::new();
    let cluster = Cluster::start(3, &[]);
    push(&cluster, &bench, 0, b"first");
    let region = format!("state={}", bench.write("state", &noise(1, 30_000_000)).display());
    for step in 0..5 {
        let mut push = snapctl();
        push.args(["push", "files", "--region", &region, "--config"]).arg(cluster.config(0));
        let mut push = push.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        std::thread::sleep(Duration::from_millis(40 * step));
        push.kill().unwrap();
        push.wait().unwrap();
    }
    cluster.wait("all stored snapshots to be durable", || {
        let log = cluster.at(0, &["log", "files"])?;
        log.as_array()?.iter().all(|one| one["durable"] == true).then_some(())
    });
}

/// Regression: replicas pruned only whole generations. If the base remained, they kept the collected snapshots and
/// sent them back.
#[test]
fn snapshots_collected_at_one_node_are_pruned_on_all() {
    let bench = Bench::new();
    let cluster = Cluster::start(4, &[]);
    for seed in 0..5 {
        push(&cluster, &bench, 0, &noise(seed, 90_000));
    }
    let numbers = |node: usize| {
        let log = cluster.at(node, &["log", "files"])?;
        Some(log.as_array()?.iter().map(|one| one["seq"].as_u64().unwrap()).collect::<Vec<u64>>())
    };
    for (node, keep) in [(1, 3), (2, 2), (1, 1)] {
        let keeps = keep.to_string();
        cluster.wait("a collection", || cluster.at(node, &["gc", "files", "--keep-last", &keeps]));
        let left: Vec<u64> = (6 - keep..=5).collect();
        let is_gone = || (0..4).all(|node| numbers(node).as_ref() == Some(&left)).then_some(());
        cluster.wait("the others to prune", is_gone);
    }
}

/// Regression: snapshots that the collection had rewritten reappeared after the rebase, under both their old and new
/// IDs.
#[test]
fn a_collection_followed_by_a_rebase_leaves_no_duplicates() {
    let bench = Bench::new();
    let cluster = Cluster::start(4, &[]);
    for seed in 0..6 {
        push(&cluster, &bench, 0, &noise(seed, 90_000));
    }
    cluster.wait("a collection", || cluster.at(0, &["gc", "files", "--keep-last", "3"]));
    cluster.wait("a rebase", || cluster.at(0, &["rebase", "files"]));
    let is_left = |node: usize| {
        let log = cluster.at(node, &["log", "files"])?;
        let seqs: Vec<_> = log.as_array()?.iter().map(|one| one["seq"].as_u64()).collect();
        Some(seqs == [Some(6)])
    };
    cluster
        .wait("a single remaining snapshot", || (0..4).all(|node| is_left(node) == Some(true)).then_some(()));
    assert_eq!(cluster.at(0, &["rebase", "files"]).unwrap()["dropped"], serde_json::json!([]));
}

/// Regression: only nodes that had held a snapshot under its old ID could resolve that ID.
#[test]
fn an_original_id_resolves_on_a_node_that_never_held_it() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(3, &[]);
    let contents: Vec<Vec<u8>> = (0..4).map(|seed| noise(seed, 90_000)).collect();
    let pushed: Vec<_> = contents.iter().map(|bytes| push(&cluster, &bench, 0, bytes).0).collect();
    cluster.wait("a collection", || cluster.at(0, &["gc", "files", "--keep-last", "3"]));
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.config(2).with_file_name("store")).unwrap();
    cluster.spawn(2);
    for (id, bytes) in pushed.iter().zip(&contents).skip(1) {
        let to = bench.path(&id[..8]);
        let to_text = to.display().to_string();
        cluster.wait("a gather", || cluster.at(2, &["gather", id, "--to", &to_text]));
        assert!(std::fs::read(to.join("state")).unwrap() == *bytes);
    }
}

/// Regression: a restarted node pushed on top of its stale history, so `@latest` resolved to an older snapshot.
#[test]
fn a_push_right_after_a_restart_continues_the_newest_history() {
    let bench = Bench::new();
    let mut cluster = Cluster::start(4, &[]);
    assert_eq!(push(&cluster, &bench, 0, &noise(1, 90_000)).1, 1);
    cluster.kill(3);
    assert_eq!(push(&cluster, &bench, 0, &noise(2, 90_000)).1, 2);
    assert_eq!(push(&cluster, &bench, 1, &noise(3, 90_000)).1, 3);
    cluster.spawn(3);
    assert_eq!(push(&cluster, &bench, 3, &noise(4, 90_000)).1, 4);
}
