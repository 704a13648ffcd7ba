//! The secrets of a removed node.

use std::fs;
use std::path::PathBuf;

use super::{run, stderr, wait_until_healthy};
use crate::cluster::Cluster;
use crate::command_failover::{add_to, example};
use crate::support::{Bench, PROGRAM};

const REMOVED: i32 = 15;

fn file(cluster: &Cluster, node: usize, name: &str) -> PathBuf {
    cluster.config(node).with_file_name(name)
}

fn wait_for_exit(cluster: &mut Cluster, node: usize) {
    let mut process = cluster.nodes[node].take().unwrap();
    let ended = cluster.wait("the node to exit", || process.try_wait().unwrap());
    assert_eq!(ended.code(), Some(REMOVED), "{}", cluster.log(node));
}

fn start_removed(cluster: &Cluster, node: usize) {
    let output = run(&["node", "--config", cluster.config(node).to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(REMOVED), "{}", stderr(&output));
}

#[test]
fn a_removed_node_erases_its_secrets_at_once_or_when_it_returns() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(3, &[]);
    add_to(&cluster, PROGRAM.as_ref(), &example(&bench), &[]);
    // The first two nodes share a secret of the service. The third has one that no other node has.
    for (node, source) in [(0, 0), (2, 2), (1, 0)] {
        if node == source {
            cluster.try_at(node, &["key", "change", "counter"]).unwrap();
        } else {
            fs::copy(file(&cluster, source, "counter.secret"), file(&cluster, node, "counter.secret"))
                .unwrap();
            let text = fs::read_to_string(cluster.config(node)).unwrap();
            let text = text.replace("[[services]]", "[[services]]\nsecret-file = 'counter.secret'");
            fs::write(cluster.config(node), text).unwrap();
        }
    }
    (0..3).for_each(|node| cluster.spawn(node));
    wait_until_healthy(&cluster, &[0, 1, 2]);
    fs::write(file(&cluster, 1, "node.archive"), "credentials").unwrap();
    cluster.kill(2);
    for name in ["node-2", "node-3"] {
        cluster.try_at(0, &["remove", name, "--yes", "--force"]).unwrap();
    }
    wait_for_exit(&mut cluster, 1);
    for name in ["cluster.secret", "counter.secret", "node.archive"] {
        assert!(!file(&cluster, 1, name).exists(), "{name}: {}", cluster.log(1));
    }
    start_removed(&cluster, 1);

    cluster.spawn(2);
    wait_for_exit(&mut cluster, 2);
    assert!(!file(&cluster, 2, "cluster.secret").exists(), "{}", cluster.log(2));
    assert!(file(&cluster, 2, "counter.secret").exists(), "the only copy of a secret is gone");
    assert!(file(&cluster, 2, "store").exists() && file(&cluster, 0, "cluster.secret").exists());
}

#[test]
fn a_removed_node_keeps_the_secret_until_a_holder_of_it_answers() {
    let mut cluster = Cluster::start(2, &[]);
    let witness = cluster.join_node(0, &["--witness"]);
    cluster.spawn(witness);
    (0..3).for_each(|node| cluster.wait_for_peers(node));
    cluster.kill(1);
    cluster.try_at(0, &["remove", "node-2", "--yes", "--force"]).unwrap();
    cluster.wait("the removal at the witness", || cluster.status(2)?["removed"].get(0).map(drop));
    cluster.kill(0);

    // Only the witness is there to tell it.
    cluster.spawn(1);
    wait_for_exit(&mut cluster, 1);
    assert!(file(&cluster, 1, "cluster.secret").exists(), "{}", cluster.log(1));
    cluster.spawn(0);
    cluster.wait_for_peers(0);
    start_removed(&cluster, 1);
    assert!(!file(&cluster, 1, "cluster.secret").exists());
}

#[test]
fn a_removed_node_keeps_a_secret_file_that_a_member_uses_too() {
    let mut cluster = Cluster::planned(3, &[]);
    let shared = file(&cluster, 1, "cluster.secret");
    let text = fs::read_to_string(cluster.config(2)).unwrap();
    fs::write(cluster.config(2), text.replace("\"cluster.secret\"", &format!("'{}'", shared.display())))
        .unwrap();
    (0..3).for_each(|node| cluster.spawn(node));
    wait_until_healthy(&cluster, &[0, 1, 2]);
    cluster.try_at(0, &["remove", "node-3", "--yes"]).unwrap();
    wait_for_exit(&mut cluster, 2);
    assert!(shared.exists(), "{}", cluster.log(2));
}
