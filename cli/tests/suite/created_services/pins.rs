//! The pins of a service, which every node with its key holds.

use serde_json::{Value, json};

use super::{cluster, count, expect, peek};
use crate::cluster::Cluster;
use crate::command_failover::{example, planned};
use crate::guest_disk_remote::open_store;
use crate::support::Bench;

/// With these options, only a pin keeps a snapshot for long.
const FORGETFUL: [&str; 8] =
    ["--rebase-after", "3", "--keep-last", "0", "--keep-hourly", "0", "--keep-daily", "0"];

fn pin(cluster: &Cluster, node: usize, name: &str) -> Value {
    cluster.try_at(node, &["pin", "counter@latest", "--name", name]).unwrap()
}

/// Waits until a node has exactly these pins, with their snapshots.
fn wait_for_pins(cluster: &Cluster, node: usize, expected: &[&Value]) {
    cluster.wait(&format!("{expected:?} on node-{}", node + 1), || {
        let pins = cluster.admin(node, "/v1/pins").ok()?;
        let found = pins.as_array()?.iter().map(|it| (&it["name"], &it["seq"], it["snapshot"].is_string()));
        found.eq(expected.iter().map(|it| (&it["name"], &it["seq"], true))).then_some(())
    });
}

/// Keeps the service busy until a rebase has dropped the snapshot with this number from a node.
fn wait_until_dropped(cluster: &Cluster, node: u8, seq: u64) {
    cluster.wait("a rebase", || {
        cluster.ask(node, "/count");
        let log = cluster.admin(node.into(), "/v1/log?service=counter").ok()?;
        let stored: Vec<u64> = log.as_array()?.iter().filter_map(|it| it["seq"].as_u64()).collect();
        (!stored.contains(&seq) && stored.iter().any(|it| *it > seq)).then_some(())
    });
}

#[test]
fn pins_reach_absent_and_new_nodes_and_outlive_the_node_that_set_them() {
    let bench = Bench::new();
    let mut cluster = cluster(3, 3);
    (0..3).for_each(|node| cluster.wait_for_peers(node));
    cluster.create_example(0, "counter", &example(&bench), &FORGETFUL);
    assert_eq!(pin(&cluster, 1, "good")["held_by"], json!(["node-1", "node-2", "node-3"]));

    cluster.kill(2);
    cluster.wait_for_peers(0);
    expect(&cluster, 0, "unpin good", 0, "unpinned");
    let state = count(&cluster, 0);
    let good = pin(&cluster, 0, "good");
    assert_eq!(good["warnings"], json!(["node-3 does not answer, and follows when it returns"]));
    wait_until_dropped(&cluster, 0, good["seq"].as_u64().unwrap() + 1);

    let joined = cluster.join_node(1, &[]);
    cluster.allow(joined.into(), &["command-driver"]);
    cluster.spawn(joined);
    cluster.spawn(2);
    cluster.wait_for_peers(1);
    cluster.kill_with_vm(0);
    (1..4).for_each(|node| wait_for_pins(&cluster, node, &[&good]));
    let file = cluster.directory().join("good.raw");
    let export =
        cluster.try_at(3, &["export", "counter@good", "--region", "state", "--to", file.to_str().unwrap()]);
    assert_eq!(export.unwrap()["seq"], good["seq"]);
    count(&cluster, joined);
    let rolled_back = cluster.try_at(3, &["rollback", "counter", "--to", "good", "--yes"]).unwrap();
    assert_eq!(peek(&cluster, 2), state);
    expect(&cluster, 3, "unpin good", 0, "unpinned");
    expect(&cluster, 2, &format!("unpin {}", rolled_back["pinned"].as_str().unwrap()), 0, "unpinned");
    (1..4).for_each(|node| wait_for_pins(&cluster, node, &[]));
}

#[test]
fn a_pin_that_only_one_store_has_is_discovered_and_fetched() {
    let bench = Bench::new();
    let mut cluster = cluster(2, 2);
    cluster.create_example(0, "counter", &example(&bench), &FORGETFUL);
    let state = count(&cluster, 0);
    cluster.wait_for_durability(0);
    cluster.kill(1);
    let store = open_store(&cluster, 1, &cluster.config(1).with_file_name("store"));
    let old = json!(store.pin(store.resolve("counter@latest").unwrap(), &"old".parse().unwrap()).unwrap());
    drop(store);
    let joined = cluster.join_node(0, &[]);
    cluster.allow(joined.into(), &["command-driver"]);
    cluster.spawn(joined);
    wait_until_dropped(&cluster, 0, old["seq"].as_u64().unwrap());

    cluster.spawn(1);
    (0..3).for_each(|node| wait_for_pins(&cluster, node, &[&old]));
    cluster.kill(1);
    cluster.wait_for_peers(0);
    expect(&cluster, 2, "rollback counter --to old --yes", 0, "to undo this");
    assert_eq!(peek(&cluster, 0), state);
    assert_eq!(cluster.status(0).unwrap()["services"][0]["conflicts"], json!([]));
}

#[test]
fn a_pin_whose_file_one_node_loses_is_not_removed_from_the_others() {
    let bench = Bench::new();
    let cluster = cluster(2, 2);
    cluster.create_example(0, "counter", &example(&bench), &[]);
    let good = pin(&cluster, 0, "good");
    wait_for_pins(&cluster, 1, &[&good]);
    std::fs::remove_dir_all(cluster.config(1).with_file_name("store").join("pins")).unwrap();
    assert_eq!(cluster.admin(1, "/v1/pins").unwrap()[0]["name"], "good");
    (0..2).for_each(|node| wait_for_pins(&cluster, node, &[&good]));
}

#[test]
fn a_pin_that_is_removed_while_its_service_is_deleted_stays_removed() {
    let bench = Bench::new();
    let cluster = cluster(2, 2);
    cluster.create_example(0, "counter", &example(&bench), &[]);
    let kept = pin(&cluster, 0, "kept");
    let removed = pin(&cluster, 0, "removed");
    wait_for_pins(&cluster, 1, &[&kept, &removed]);
    cluster.try_at(0, &["service", "delete", "counter", "--yes"]).unwrap();
    cluster.wait("the service to stop", || (cluster.status(0)?["services"] == json!([])).then_some(()));
    expect(&cluster, 0, "unpin removed", 0, "unpinned");
    cluster.try_at(0, &["service", "undelete", "counter"]).unwrap();
    [1, 0].into_iter().for_each(|node| wait_for_pins(&cluster, node, &[&kept]));
}

#[test]
fn the_record_of_an_earlier_removal_does_not_release_a_pin_that_was_set_again() {
    let bench = Bench::new();
    let mut cluster = cluster(2, 2);
    cluster.create_example(0, "counter", &example(&bench), &[]);
    let good = pin(&cluster, 0, "good");
    wait_for_pins(&cluster, 1, &[&good]);
    expect(&cluster, 0, "unpin good", 0, "unpinned");
    wait_for_pins(&cluster, 1, &[]);
    cluster.try_at(0, &["pin", good["snapshot"].as_str().unwrap(), "--name", "good"]).unwrap();
    wait_for_pins(&cluster, 1, &[&good]);
    cluster.kill(1);
    std::fs::remove_file(cluster.config(1).with_file_name("store").join("pins/good")).unwrap();
    cluster.spawn(1);
    [1, 0].into_iter().for_each(|node| wait_for_pins(&cluster, node, &[&good]));
}

/// Regression: such a pin stayed on its node, and was lost with it.
#[test]
fn the_pins_of_a_service_in_configuration_files_are_shared_too() {
    let bench = Bench::new();
    let mut cluster = planned(&example(&bench));
    (0..4).for_each(|node| cluster.spawn(node));
    cluster.server(None);
    let pinned = cluster.wait("a pin", || cluster.at(1, &["pin", "counter@latest"]));
    let has_pin =
        |node| cluster.admin(node, "/v1/pins").unwrap().to_string().contains(&pinned["name"].to_string());
    cluster.wait("the pin on another node", || has_pin(2).then_some(()));
    cluster.try_at(2, &["unpin", pinned["name"].as_str().unwrap()]).unwrap();
    cluster.wait("its removal", || (!has_pin(1)).then_some(()));
}
