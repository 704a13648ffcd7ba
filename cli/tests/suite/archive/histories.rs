//! Several clusters and branches on one archive: rehearsals, recoveries and partitions.

use std::collections::BTreeSet;
use std::fs;

use serde_json::{Value, json};

use super::{archive, attempt, burn_down};
use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::definitions::{count_up_to, create};
use crate::layouts::in_namespaces;
use crate::recovery::{export, recover_with};
use crate::support::{Bench, files_below, flip, snapctl};

/// A cluster with the service `counter`, its recovery file, and a folder for an archive.
pub(super) struct Home {
    pub(super) cluster: Cluster,
    pub(super) bench: Bench,
    pub(super) folder: String,
}

impl Home {
    pub(super) fn start(mut cluster: Cluster) -> Self {
        let bench = Bench::new();
        export(&cluster, &bench.path("recovery"));
        for node in 0..cluster.nodes.len() {
            cluster.allow(node, &["command-driver"]);
            cluster.spawn(node as u8);
        }
        let folder = bench.path("archive").to_str().unwrap().to_owned();
        Self { cluster, bench, folder }
    }

    pub(super) fn with_counter(nodes: u8) -> Self {
        let home = Self::start(Cluster::planned(nodes, &[]));
        create(&home.cluster, 0, &example(&home.bench));
        home
    }

    /// Recovers into the first node of a new cluster, which is not started.
    pub(super) fn try_recover(&self, options: &[&str]) -> (Cluster, Option<i32>, String) {
        let mut cluster = Cluster::planned(1, &[]);
        burn_down(&mut cluster);
        let (code, output) =
            recover_with(&cluster, 0, &self.bench.path("recovery"), self.folder.as_ref(), options);
        (cluster, code, output)
    }

    /// Starts a recovered cluster, and returns it with its count and the output of `recover`.
    fn recover(&self) -> (Cluster, u64, String) {
        let (mut cluster, code, output) = self.try_recover(&[]);
        assert_eq!(code, Some(0), "{output}");
        let count = start_recovered(&mut cluster);
        (cluster, count, output)
    }

    pub(super) fn snapshots(&self) -> BTreeSet<String> {
        let listed = archive(&self.cluster, 0, &["ls", &self.folder]);
        listed.as_array().unwrap().iter().map(|it| it["snapshot"].as_str().unwrap().to_owned()).collect()
    }
}

pub(super) fn start_recovered(cluster: &mut Cluster) -> u64 {
    cluster.allow(0, &["command-driver"]);
    cluster.spawn(0);
    cluster.wait("a response", || cluster.ask(0, "/peek")).0
}

/// Increments the counter, archives that, and returns the count.
pub(super) fn count_and_upload(cluster: &Cluster) -> u64 {
    let count = count_up_to(cluster, 0, 0);
    archive(cluster, 0, &["run"]);
    count
}

fn report(cluster: &Cluster, node: usize) -> Value {
    cluster.admin(node, "/v1/archive").unwrap()["services"][0].take()
}

#[test]
fn a_recovered_cluster_inherits_the_retention_and_deletes_none_of_the_history() {
    let mut home = Home::with_counter(1);
    archive(&home.cluster, 0, &["set", &home.folder, "--keep-last", "90", "--keep-daily", "365"]);
    let original = (0..5).map(|_| count_and_upload(&home.cluster)).max().unwrap();
    burn_down(&mut home.cluster);
    let history = home.snapshots();

    let (mut next, ..) = home.recover();
    let set = archive(&next, 0, &["set", &home.folder]);
    assert_eq!([&set["keep_last"], &set["keep_daily"]], [90, 365]);
    count_and_upload(&next);
    count_and_upload(&next);
    let before = home.snapshots();
    let lower = ["set", "--keep-last=1", "--keep-hourly=0", "--keep-daily=0"];
    let expiring = archive(&next, 0, &[&lower[..], &["--dry-run"]].concat())["expiring"].take();
    assert_eq!(archive(&next, 0, &["set"])["keep_last"], 90);
    assert_eq!(attempt(&next, 0, &[&["archive"], &lower[..]].concat()).0, 2, "nobody has agreed");
    assert_eq!(archive(&next, 0, &["set"])["keep_last"], 90);
    let (_, said) = attempt(&next, 0, &[&["archive"], &lower[..], &["--yes"]].concat());
    let count = count_and_upload(&next);
    let after = home.snapshots();
    assert_ne!(expiring, json!([]));
    for snapshot in expiring.as_array().unwrap().iter().map(|it| it["snapshot"].as_str().unwrap()) {
        assert!(
            before.contains(snapshot) && !after.contains(snapshot) && said.contains(&snapshot[..12]),
            "{said}"
        );
    }
    assert!(after.is_superset(&history) && after.len() == history.len() + 1);
    let archived = report(&next, 0);
    assert!(archived["rival"].is_null() && archived["is_stale"] == false, "{archived}");
    burn_down(&mut next);

    // The archive would be the same if this cluster had been a rehearsal, and the original had been lost after it.
    let (_, code, listed) = home.try_recover(&[]);
    assert_eq!(code, Some(2), "{listed}");
    for name in ["counter", "counter@latest", "counter@-0"] {
        assert_eq!(home.try_recover(&["--snapshot", name]).1, Some(2), "{name}");
    }
    let recover = |cluster: &str| {
        let line = listed.lines().find(|line| line.contains(cluster)).unwrap();
        let (mut chosen, code, output) = home.try_recover(&Vec::from_iter(line.split_whitespace().take(2)));
        assert_eq!(code, Some(0), "{output}");
        start_recovered(&mut chosen)
    };
    assert_eq!(recover("a recovered cluster or a rehearsal"), count);
    assert_eq!(recover("an earlier cluster"), original);
}

#[test]
fn a_rehearsal_keeps_its_own_history_until_an_operator_decides() {
    let home = Home::with_counter(1);
    archive(&home.cluster, 0, &["set", &home.folder, "--every", "4s"]);
    count_and_upload(&home.cluster);
    let (copy, ..) = home.recover();
    archive(&copy, 0, &["set", &home.folder, "--every", "1s"]);
    count_and_upload(&copy);
    for (cluster, is_owner) in [(&home.cluster, false), (&copy, true)] {
        cluster.wait("the other cluster", || {
            (report(cluster, 0)["rival"]["is_owner"] == is_owner).then_some(())
        });
        let (code, status) = attempt(cluster, 0, &["status", "--check"]);
        assert!(code == 1 && status.contains("counter: another cluster"), "{status}");
    }
    count_and_upload(&home.cluster);
    let real = count_and_upload(&home.cluster);
    let rehearsed = count_and_upload(&copy);
    let (_, count, output) = home.recover();
    assert!(count == real && output.contains("has another history"), "{count}: {output}");

    archive(&copy, 0, &["claim", "--yes"]);
    archive(&home.cluster, 0, &["run"]);
    assert_eq!(report(&home.cluster, 0)["is_stale"], true);
    assert_eq!(home.recover().1, rehearsed);

    let rival = report(&home.cluster, 0)["rival"]["node"].take();
    archive(&copy, 0, &["off"]);
    let forget = ["prune", "--forget", &rival.as_str().unwrap()[..12], "--yes"];
    assert_eq!(archive(&home.cluster, 0, &forget)["pruned"], json!([]), "the owner's history stays");
    let own = home.cluster.admin(0, "/v1/status").unwrap()["id"].take();
    let refusal = home.cluster.try_at(0, &["archive", "prune", "--forget", own.as_str().unwrap(), "--yes"]);
    assert!(refusal.unwrap_err().to_string().contains("is the history of this cluster"));
    archive(&home.cluster, 0, &["claim", "--yes"]);
    assert_ne!(
        home.cluster.wait("the lease", || home.cluster.at(0, &[&["archive"], &forget[..]].concat()))["pruned"],
        json!([])
    );
    archive(&home.cluster, 0, &["run"]);
    let archived = report(&home.cluster, 0);
    assert!(archived["rival"].is_null() && archived["is_stale"] == false, "{archived}");
    archive(&home.cluster, 0, &["verify"]);
    assert_eq!(home.recover().1, real);
}

#[test]
fn an_operator_removes_a_pinned_snapshot_and_a_deleted_service_but_nothing_current() {
    let home = Home::with_counter(1);
    let prune =
        |option: &str, name: &str| attempt(&home.cluster, 0, &["archive", "prune", option, name, "--yes"]).0;
    archive(&home.cluster, 0, &["set", &home.folder]);
    count_up_to(&home.cluster, 0, 0);
    home.cluster.try_at(0, &["pin", "counter@latest", "--name", "kept"]).unwrap();
    count_and_upload(&home.cluster);
    let count = count_and_upload(&home.cluster);
    let listed = archive(&home.cluster, 0, &["ls"]);
    let listed = listed.as_array().unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let pinned = text(&listed.iter().find(|it| it["pins"] == json!(["kept"])).unwrap()["snapshot"]);
    let directory = text(&listed[0]["directory"]);
    let mut expected = home.snapshots();
    assert_eq!(prune("--snapshot", &text(&listed.last().unwrap()["snapshot"])), 2);
    assert_eq!(prune("--directory", &directory), 2);
    assert_eq!(prune("--snapshot", &pinned[..12]), 0);
    assert!(expected.remove(&pinned) && home.snapshots() == expected);
    archive(&home.cluster, 0, &["verify"]);
    assert_eq!(home.recover().1, count);

    let record = home.bench.path("archive").join(&directory).join("histories");
    home.cluster.try_at(0, &["service", "delete", "counter", "--yes"]).unwrap();
    home.cluster.wait("the deletion", || {
        attempt(&home.cluster, 0, &["archive", "run"]);
        attempt(&home.cluster, 0, &["archive", "ls"]).1.contains("(deleted)").then_some(())
    });
    let intact = fs::read(&record).unwrap();
    fs::write(&record, "damaged").unwrap();
    assert_eq!(prune("--directory", &directory), 13);
    fs::write(&record, intact).unwrap();
    assert_eq!(prune("--directory", &directory), 2, "it can still be undeleted");
    let mut elsewhere = snapctl();
    elsewhere.args(["archive", "prune", &home.folder, "--directory", &directory, "--yes"]);
    assert_eq!(elsewhere.output().unwrap().status.code(), Some(2), "a machine that is no node must wait");
    home.cluster.try_at(0, &["service", "undelete", "counter"]).unwrap();
    assert_eq!(prune("--directory", &directory), 2, "the archive does not know of the undeletion yet");
    // An increment that times out while the service starts would be delivered later.
    home.cluster.wait("a response", || home.cluster.ask(0, "/peek"));
    let count = count_and_upload(&home.cluster);
    assert_eq!(home.recover().1, count);

    home.cluster.try_at(0, &["service", "delete", "counter", "--purge", "--yes"]).unwrap();
    home.cluster.wait("the removal", || {
        attempt(&home.cluster, 0, &["archive", "run"]);
        (prune("--directory", &directory) == 0).then_some(())
    });
    attempt(&home.cluster, 0, &["archive", "run"]);
    assert_eq!(files_below(&home.bench.path("archive").join(&directory)).len(), 0);
}

#[test]
fn the_archive_follows_the_majority_while_the_former_primary_still_serves() {
    in_namespaces(|| {
        let mut home = Home::start(Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap());
        home.cluster.network().enter(1);
        create(&home.cluster, 0, &example(&home.bench));
        archive(&home.cluster, 0, &["set", &home.folder, "--every", "1s"]);
        archive(&home.cluster, 1, &["set", &home.folder, "--every", "1h"]);
        count_up_to(&home.cluster, 0, 1);
        home.cluster.network_mut().partition(&[&[0], &[1, 2]]);
        let primary = home.cluster.server(Some(0)) as u8;
        let count = count_up_to(&home.cluster, primary, 1);
        archive(&home.cluster, 1, &["run"]);
        home.cluster
            .wait("a refusal", || report(&home.cluster, 0)["error"].as_str()?.find("a later primary"));
        burn_down(&mut home.cluster);
        assert_eq!(home.recover().1, count);
    });
}

#[test]
fn a_recreated_service_is_recovered_although_a_cut_off_node_still_archives_the_former_one() {
    in_namespaces(|| {
        let mut home = Home::start(Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap());
        home.cluster.network().enter(1);
        let programs = example(&home.bench);
        create(&home.cluster, 0, &programs);
        archive(&home.cluster, 0, &["set", &home.folder, "--every", "1s"]);
        count_and_upload(&home.cluster);
        home.cluster.network_mut().partition(&[&[0], &[1, 2]]);
        home.cluster.server(Some(0));
        home.cluster
            .wait("the purge", || home.cluster.at(1, &["service", "delete", "counter", "--purge", "--yes"]));
        let create = [
            "service",
            "create",
            "counter",
            "--forward",
            "8080:80",
            "--client-addresses=hidden",
            "--command-dir",
            programs.to_str().unwrap(),
        ];
        home.cluster.wait("the new service", || home.cluster.at(1, &create));
        count_up_to(&home.cluster, 1, 1);
        count_up_to(&home.cluster, 1, 1);
        let count = count_up_to(&home.cluster, 1, 1);
        archive(&home.cluster, 1, &["set", &home.folder]);
        archive(&home.cluster, 1, &["run"]);
        home.cluster.wait("a stale archive", || (report(&home.cluster, 0)["is_stale"] == true).then_some(()));
        assert_eq!(report(&home.cluster, 1)["is_stale"], false);
        burn_down(&mut home.cluster);
        assert_eq!(home.recover().1, count);
    });
}

#[test]
fn a_service_that_a_recovery_has_left_out_can_be_added() {
    let mut home = Home::with_counter(1);
    let region = format!("state={}", home.bench.write("state", b"first").display());
    home.cluster.try_at(0, &["push", "files", "--region", &region]).unwrap();
    archive(&home.cluster, 0, &["set", &home.folder]);
    let count = count_and_upload(&home.cluster);
    burn_down(&mut home.cluster);
    let (mut next, code, output) = home.try_recover(&["--snapshot", "files"]);
    assert_eq!(code, Some(0), "{output}");
    let (code, output) = recover_with(
        &next,
        0,
        &home.bench.path("recovery"),
        home.folder.as_ref(),
        &["--snapshot", "counter"],
    );
    assert!(code == Some(0) && output.contains("command-driver"), "{output}");
    assert_eq!(start_recovered(&mut next), count);
}

/// The pinned snapshot is three terms older than the latest, so the recovered node cannot see its ancestry.
#[test]
fn pins_return_and_are_not_taken_for_branches() {
    let mut home = Home::with_counter(1);
    archive(&home.cluster, 0, &["set", &home.folder]);
    let pinned = count_up_to(&home.cluster, 0, 0);
    home.cluster.try_at(0, &["pin", "counter@latest", "--name", "before"]).unwrap();
    archive(&home.cluster, 0, &["run"]);
    for _ in 0..3 {
        home.cluster.kill(0);
        home.cluster.spawn(0);
        count_up_to(&home.cluster, 0, 0);
    }
    let latest = count_and_upload(&home.cluster);
    burn_down(&mut home.cluster);

    let (next, count, _) = home.recover();
    assert_eq!(count, latest);
    assert_eq!(next.try_at(0, &["pins"]).unwrap()[0]["name"], "before");
    count_up_to(&next, 0, 0);
    let service = next.status(0).unwrap()["services"][0].take();
    assert_eq!([&service["unmerged"], &service["conflicts"]], [&json!([]); 2]);
    next.try_at(0, &["rollback", "counter", "--to", "before", "--yes"]).unwrap();
    assert_eq!(next.wait("a response", || next.ask(0, "/peek")).0, pinned);
}

#[test]
fn a_drill_restores_from_the_archive_without_writing_to_it() {
    let home = Home::start(Cluster::planned(1, &[]));
    home.cluster.create_example(0, "counter", &example(&home.bench), &["--probe", "http:/peek"]);
    assert_eq!(attempt(&home.cluster, 0, &["drill", "counter", "--archive"]).0, 10);
    archive(&home.cluster, 0, &["set", &home.folder]);
    let count = count_and_upload(&home.cluster);
    let contents = || -> BTreeSet<_> {
        files_below(home.folder.as_ref()).into_iter().map(|file| (fs::read(&file).unwrap(), file)).collect()
    };
    let before = contents();
    let drilled = home.cluster.try_at(0, &["drill", "counter", "--archive"]).unwrap();
    assert!(
        drilled["answer_ms"].is_u64() && home.snapshots().contains(drilled["snapshot"].as_str().unwrap())
    );
    assert!(contents() == before && !home.cluster.config(0).with_file_name("run/archive.drill").exists());
    assert_eq!(home.cluster.wait("a response", || home.cluster.ask(0, "/peek")).0, count);
    assert!(attempt(&home.cluster, 0, &["status"]).1.contains("counter: a drill last passed"));

    let mut packs = files_below(home.folder.as_ref());
    packs.retain(|file| file.extension().is_some_and(|it| it == "pack"));
    packs.iter().for_each(|pack| flip(pack));
    archive(&home.cluster, 0, &["set", "--drill-every", "1s"]);
    let drills = || home.cluster.admin(0, "/v1/archive").unwrap()["drills"]["counter"].take();
    home.cluster.wait("a failed drill", || drills()["failure"].as_str()?.find("does not match its hash"));
    let (code, status) = attempt(&home.cluster, 0, &["status", "--check"]);
    assert!(
        code == 1 && status.contains("a drill last passed") && status.contains("archive has failed"),
        "{status}"
    );
    packs.iter().for_each(|pack| flip(pack));
    home.cluster.wait("a passed drill", || drills()["failure"].is_null().then_some(()));
}

#[test]
fn the_directory_of_a_former_key_goes_only_while_its_replacement_is_intact() {
    let mut cluster = Cluster::start(1, &[]);
    let bench = Bench::new();
    let folder = bench.path("archive");
    let file = bench.path("file");
    let push = |cluster: &Cluster, contents: &str| {
        fs::write(&file, contents).unwrap();
        cluster.try_at(0, &["push", "files", "--region", &format!("data={}", file.display())]).unwrap();
        archive(cluster, 0, &["run"]);
        let listed = archive(cluster, 0, &["ls"]);
        listed.as_array().unwrap().iter().max_by_key(|it| it["time_ms"].as_u64()).unwrap()["directory"]
            .clone()
    };
    cluster.wait("the node", || cluster.status(0));
    export(&cluster, &bench.path("recovery"));
    archive(&cluster, 0, &["set", folder.to_str().unwrap()]);
    let old = push(&cluster, "old");
    cluster.try_at(0, &["key", "change"]).unwrap();
    cluster.kill(0);
    cluster.spawn(0);
    cluster.wait("the node", || cluster.status(0));
    let new = push(&cluster, "new");
    assert_ne!(old, new);
    let location = folder.to_str().unwrap();
    let prune = |directory: &Value| {
        attempt(
            &cluster,
            0,
            &["archive", "prune", location, "--directory", directory.as_str().unwrap(), "--yes"],
        )
        .0
    };
    assert_eq!(prune(&old), 2, "the recovery file lacks the new secret");
    export(&cluster, &bench.path("new recovery"));
    archive(&cluster, 0, &["run"]);
    archive(&cluster, 0, &["off"]);
    assert_eq!(prune(&new), 2);
    let packs = folder.join(new.as_str().unwrap()).join("packs");
    fs::rename(&packs, bench.path("packs")).unwrap();
    assert_eq!(prune(&old), 2);
    fs::rename(bench.path("packs"), &packs).unwrap();
    let largest = files_below(&packs).into_iter().max_by_key(|it| it.metadata().unwrap().len()).unwrap();
    flip(&largest);
    assert_eq!(prune(&old), 13);
    flip(&largest);
    cluster.wait("the lease", || (prune(&old) == 0).then_some(()));
    archive(&cluster, 0, &["verify", location]);
}
