//! The procedures in docs/operations/archive.md, with a folder. `make test-archive` runs the tests with an S3 server.

mod benchmark;
mod damage;
mod frozen;
mod histories;
mod hung_share;
mod keys;
mod locked;
mod s3;
mod salvage;

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::Value;

use crate::cluster::{Cluster, get_text};
use crate::command_failover::example;
use crate::definitions::{self, STORAGE_ONLY, count_up_to, create};
use crate::keys::change_key;
use crate::recovery::{export, recover_with};
use crate::support::{Bench, files_below, flip, snapctl};

/// Runs `snapctl` at a node, and returns the exit code and all output.
fn attempt(cluster: &Cluster, node: usize, arguments: &[&str]) -> (i32, String) {
    let output = snapctl().args(arguments).arg("--config").arg(cluster.config(node)).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
    )
}

/// Runs a subcommand of `snapctl archive` that must succeed.
fn archive(cluster: &Cluster, node: usize, arguments: &[&str]) -> Value {
    let outcome = cluster.try_at(node, &[&["archive"], arguments].concat());
    outcome.unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()))
}

/// Kills all nodes, and deletes everything that they had.
pub(crate) fn burn_down(cluster: &mut Cluster) {
    for node in 0..cluster.nodes.len() {
        if cluster.nodes[node].is_some() {
            cluster.kill(node);
        }
    }
    for node in 0..cluster.nodes.len() {
        let home = cluster.config(node).parent().unwrap().to_owned();
        cluster.wait("the removal of a node", || {
            (!home.exists() || fs::remove_dir_all(&home).is_ok()).then_some(())
        });
    }
}

/// The recovery file is older than the service, and the key of the older snapshot has been forgotten.
#[test]
fn the_archive_follows_a_failover_and_alone_brings_back_any_of_its_snapshots() {
    let bench = Bench::new();
    let mut cluster = definitions::planned();
    let file = bench.path("recovery");
    let folder = bench.path("off site");
    export(&cluster, &file);
    export(&Cluster::planned(1, &[]), &bench.path("foreign"));
    (0..3).for_each(|node| cluster.spawn(node));
    let boot = create(&cluster, 0, &example(&bench));
    let set = ["archive", "set", folder.to_str().unwrap(), "--keep-last", "900"];
    assert_eq!(attempt(&cluster, STORAGE_ONLY, &set).0, 14);
    archive(&cluster, 0, &set[1..]);
    let early = count_up_to(&cluster, 0, 1);
    let first = archive(&cluster, 0, &["run"])["uploaded"][0]["latest"].take();
    change_key(&cluster, 0, &[], STORAGE_ONLY);
    cluster.wait("the old key to go", || {
        cluster.at(0, &["key", "forget", "counter"])?["forgotten"].get(0).cloned()
    });
    archive(&cluster, 1, &[&set[1..], &["--every", "1s"]].concat());
    count_up_to(&cluster, 0, 1);
    cluster.kill(0);
    let late = count_up_to(&cluster, 1, 1);
    let counted_ms = sustain_node::clock::wall_ms();
    cluster.wait("a scheduled upload", || {
        let asked_ms = sustain_node::clock::wall_ms();
        let age_ms = cluster.admin(1, "/v1/archive").ok()?["services"][0]["age_ms"].as_u64()?;
        (asked_ms - age_ms > counted_ms).then_some(())
    });
    burn_down(&mut cluster);

    let home = cluster.config(0).parent().unwrap().to_owned();
    let refused = |file, options: &[&str], code, cause| {
        let (found, output) = recover_with(&cluster, 0, &bench.path(file), &folder, options);
        assert!(found == Some(code) && output.contains(cause) && !home.exists(), "{output}");
    };
    refused("foreign", &[], 14, "the key of snapshot");
    refused("recovery", &["--snapshot", "counter@2001-01-01"], 10, "no snapshot");
    for kind in ["packs", "manifests", "definitions"] {
        let mut objects = files_below(&folder);
        objects.retain(|it| it.iter().any(|part| part == kind) && it.extension().unwrap() != "new");
        objects.iter().for_each(|object| flip(object));
        refused("recovery", &[], 13, kind);
        objects.iter().for_each(|object| flip(object));
    }
    let older = ["--snapshot", &first.as_str().unwrap()[..12]];
    for (options, count) in [(&[][..], late), (&older, early), (&["--snapshot", "counter@1ms ago"], late)] {
        let (code, output) = recover_with(&cluster, 0, &file, &folder, options);
        assert_eq!(code, Some(0), "{output}");
        cluster.allow(0, &["command-driver"]);
        cluster.spawn(0);
        assert_eq!(cluster.wait("a response", || cluster.ask(0, "/peek")), (count, boot.clone()));
        burn_down(&mut cluster);
    }
}

#[test]
fn an_absent_disk_is_reported_everywhere_and_a_purge_leaves_the_archive_intact() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned(1, &[]);
    let folder = bench.path("usb");
    let http = (cluster.address(0), 7499).into();
    let notify = format!("notify = ['/bin/sh', '-c', 'cat >> {}']", bench.path("events").display());
    let config = fs::read_to_string(cluster.config(0)).unwrap();
    let config: Vec<&str> = config.lines().filter(|line| !line.starts_with("http =")).collect();
    fs::write(cluster.config(0), format!("http = '{http}'\n{notify}\n{}", config.join("\n"))).unwrap();
    cluster.allow(0, &["command-driver"]);
    export(&cluster, &bench.path("recovery"));
    cluster.spawn(0);
    create(&cluster, 0, &example(&bench));
    assert_eq!(attempt(&cluster, 0, &["archive", "run"]).0, 10);
    assert_eq!(attempt(&cluster, 0, &["archive", "set", "s3:backups"]).0, 2);
    archive(&cluster, 0, &["set", folder.to_str().unwrap(), "--every", "1s", "--stale-after", "3s"]);
    let settings = cluster.config(0).with_file_name("node.archive");
    assert_eq!(settings.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    archive(&cluster, 0, &["run"]);
    let expect_staleness = |cluster: &Cluster, value| {
        let line = format!("sustain_archive_stale{{service=\"counter\"}} {value}");
        let metrics = cluster.wait(&line, || get_text(http, "/metrics").filter(|it| it.contains(&line)));
        assert!(metrics.contains("sustain_archive_age_seconds{service=\"counter\"}"), "{metrics}");
    };
    expect_staleness(&cluster, 0);

    cluster.kill(0);
    fs::rename(&folder, bench.path("unplugged")).unwrap();
    fs::create_dir(&folder).unwrap();
    cluster.spawn(0);
    expect_staleness(&cluster, 1);
    cluster.wait("a notification", || fs::read_to_string(bench.path("events")).ok()?.find("archive-stale"));
    assert_eq!(attempt(&cluster, 0, &["archive", "run"]).0, 10);
    std::os::unix::fs::symlink(&folder, bench.path("link")).unwrap();
    for spelling in ["usb", "usb/", "link", "usb/../usb/."] {
        assert_eq!(attempt(&cluster, 0, &["archive", "set", bench.path(spelling).to_str().unwrap()]).0, 10);
    }
    let (code, status) = attempt(&cluster, 0, &["status", "--check"]);
    assert!(
        code == 1 && status.contains("counter: its archive is") && status.contains("no archive at"),
        "{status}"
    );
    // The rename fails if the node has written into the empty mount point.
    fs::rename(bench.path("unplugged"), &folder).unwrap();
    expect_staleness(&cluster, 0);

    cluster.try_at(0, &["service", "delete", "counter", "--purge", "--yes"]).unwrap();
    cluster.wait("the deletion", || attempt(&cluster, 0, &["archive", "ls"]).1.find("counter (deleted)"));
    archive(&cluster, 0, &["off"]);
    assert!(!settings.exists() && cluster.status(0).unwrap().get("archive").is_none());
    burn_down(&mut cluster);
    for (options, code) in [(&[][..], 10), (&["--snapshot", "counter@latest"], 0)] {
        let (found, output) = recover_with(&cluster, 0, &bench.path("recovery"), &folder, options);
        assert_eq!(found, Some(code), "{output}");
    }
}
