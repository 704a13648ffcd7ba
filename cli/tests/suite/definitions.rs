//! Service definitions in a cluster: purges, nodes that were offline, and storage-only nodes.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::resource_limits::add_table;
use crate::support::{Bench, files_below, snapctl};

/// The node of [`planned`] that has no secret.
pub(crate) const STORAGE_ONLY: usize = 2;

/// Configures three nodes, of which the last only stores data.
pub(crate) fn planned() -> Cluster {
    let cluster = Cluster::planned(3, &[]);
    (0..3).for_each(|node| cluster.allow(node, &["command-driver"]));
    let config = cluster.config(STORAGE_ONLY);
    let text = fs::read_to_string(&config).unwrap();
    let kept: Vec<&str> = text.lines().filter(|line| !line.starts_with("secret-file")).collect();
    fs::write(&config, kept.join("\n")).unwrap();
    fs::remove_file(config.with_file_name("cluster.secret")).unwrap();
    cluster
}

/// Creates the example service `counter`, and returns its boot ID.
pub(crate) fn create(cluster: &Cluster, node: u8, programs: &Path) -> String {
    cluster.create_example(node.into(), "counter", programs, &["--no-wait"]);
    cluster.wait("the first response", || cluster.ask(node, "/count")).1
}

/// Increments the counter, and waits until `holder` has a snapshot that includes that. Returns the count.
pub(crate) fn count_up_to(cluster: &Cluster, primary: u8, holder: usize) -> u64 {
    // An increment that times out during a failover would still be counted later.
    cluster.wait("a response", || cluster.ask(primary, "/peek"));
    let (count, _) = cluster.wait("a count", || cluster.ask(primary, "/count"));
    let running = || cluster.admin(primary.into(), "/v1/status").ok()?["services"][0]["running_seq"].as_u64();
    // The next snapshot may have started already.
    let wanted = cluster.wait("a snapshot", running) + 2;
    cluster.wait("a replica", || {
        let log = cluster.admin(holder, "/v1/log?service=counter").ok()?;
        log.as_array()?.iter().any(|snapshot| snapshot["seq"].as_u64() >= Some(wanted)).then_some(())
    });
    count
}

/// The keys of `counter` on a node.
pub(crate) fn keys(cluster: &Cluster, node: usize) -> Option<Vec<Value>> {
    let all = cluster.admin(node, "/v1/keys").ok()?;
    let own = all.as_array()?.iter().find(|keys| keys["service"] == "counter");
    Some(own.and_then(|own| own["keys"].as_array().cloned()).unwrap_or_default())
}

/// The files of a node that hold data of services.
fn data(cluster: &Cluster, node: usize) -> BTreeSet<PathBuf> {
    let is_data = |file: &PathBuf| {
        let within = |name: &str| file.iter().any(|part| part == name);
        ["packs", "manifests", "pins", "incoming", "keeping"].into_iter().any(within)
            && !file.ends_with("claim")
    };
    files_below(&cluster.config(node).with_file_name("store")).into_iter().filter(is_data).collect()
}

#[test]
fn a_purge_frees_every_node_and_one_that_missed_it_joins_the_next_service_of_the_name() {
    let bench = Bench::new();
    let (programs, mut cluster) = (example(&bench), planned());
    (0..3).for_each(|node| cluster.spawn(node));
    let old = create(&cluster, 1, &programs);
    for node in [0, STORAGE_ONLY] {
        count_up_to(&cluster, 1, node);
    }
    cluster.wait("a pin", || {
        let log = cluster.at(STORAGE_ONLY, &["log", "counter"])?;
        cluster.at(STORAGE_ONLY, &["pin", log.as_array()?.last()?["id"].as_str()?])
    });
    let purge = ["service", "delete", "counter", "--purge", "--yes"];
    let refused = snapctl()
        .args(purge)
        .args(["--force", "--config"])
        .arg(cluster.config(STORAGE_ONLY))
        .output()
        .unwrap();
    assert_eq!(refused.status.code(), Some(14), "{}", String::from_utf8_lossy(&refused.stderr));

    // The primary misses the purge, and keeps its catalogs and its greater snapshot numbers.
    cluster.kill(1);
    let missed = data(&cluster, 1);
    assert!(missed.len() >= 3, "{missed:?}");
    cluster.wait("a majority", || cluster.at(0, &purge));
    for node in [0, STORAGE_ONLY] {
        cluster.wait("the purge", || data(&cluster, node).is_empty().then_some(()));
    }
    let new = create(&cluster, 0, &programs);
    assert_ne!(new, old);

    cluster.spawn(1);
    cluster.wait("the old data to go", || missed.iter().all(|file| !file.exists()).then_some(()));
    let counted = count_up_to(&cluster, 0, 1);
    for node in 0..3 {
        assert_eq!(keys(&cluster, node).unwrap().len(), 1, "node {node} has snapshots under another key");
    }
    cluster.kill(0);
    let (count, id) = cluster.wait("a response after the failover", || cluster.ask(1, "/peek"));
    assert!(id == new && count >= counted, "{id} counts {count}, but {new} had {counted}");

    // This primary takes snapshots until the purge stops it. None of them may come back after a restart.
    cluster.wait("a majority", || cluster.at(1, &purge));
    cluster.wait("the purge", || data(&cluster, 1).is_empty().then_some(()));
    cluster.kill(1);
    cluster.spawn(1);
    assert_eq!(cluster.wait("the node", || keys(&cluster, 1)).iter().find(|key| key["snapshots"] != 0), None);
    cluster.try_at(1, &["verify"]).unwrap();
    assert_eq!(data(&cluster, 1), BTreeSet::new());
}

#[test]
fn two_creations_of_one_name_are_reported_and_both_keep_their_data() {
    let bench = Bench::new();
    let (programs, mut cluster) = (example(&bench), Cluster::planned(2, &[]));
    let mut ids = Vec::new();
    for node in 0..2 {
        cluster.allow(node.into(), &["command-driver"]);
        add_table(&cluster, node.into(), "[timing]\nlonely-ms = 1000");
        cluster.spawn(node);
        ids.push(create(&cluster, node, &programs));
        count_up_to(&cluster, node, node.into());
        if node == 0 {
            cluster.kill(0);
        }
    }
    cluster.spawn(0);
    for node in 0..2 {
        cluster.wait("a report", || {
            cluster.admin(node, "/v1/status").ok()?.to_string().contains("at the same time").then_some(())
        });
        let is_kept = |key: &&Value| key["here"] == true && key["snapshots"].as_u64() > Some(0);
        cluster.wait("both keys", || {
            (keys(&cluster, node)?.iter().filter(|key| key["here"] == true).count() == 2).then_some(())
        });
        assert!(keys(&cluster, node).unwrap().iter().any(|key| is_kept(&key)));
    }
    let served = cluster.wait("one service", || {
        let (one, other) = (cluster.ask(0, "/peek")?.1, cluster.ask(1, "/peek")?.1);
        (one == other).then_some(one)
    });
    assert!(ids.contains(&served));
    cluster.wait("a conflict", || {
        let status = cluster.admin(0, "/v1/status").ok()?;
        (!status["services"][0]["unmerged"].as_array()?.is_empty()).then_some(())
    });
}
