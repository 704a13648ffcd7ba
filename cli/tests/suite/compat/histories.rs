//! An archive that a released cluster and its rehearsal have both written to.

use std::fs;
use std::process::Command;

use sustain_testkit::process::output;
use sustain_testkit::releases::{Release, unpack};

use crate::archive::burn_down;
use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::definitions::{count_up_to, create};
use crate::recovery::{export, recover_with};
use crate::support::{Bench, files_below};
use crate::upgrade::released_snapctl;

/// The record has the archive, its recovery file, and a directory `expected` with the last state of each cluster by its
/// snapshot's ID. The file `real` has the ID of the real cluster. `claimed` is the archive after the rehearsal's claim.
const HISTORIES: &str = "histories.tar.gz";

/// Recovers the archive into the only node of a planned cluster, which is not started.
fn recover(mut cluster: Cluster, bench: &Bench, archive: &str, options: &[&str]) -> Cluster {
    burn_down(&mut cluster);
    let (code, printed) = recover_with(&cluster, 0, &bench.path("recovery"), &bench.path(archive), options);
    assert_eq!(code, Some(0), "{printed}");
    cluster
}

/// The state of a snapshot of the counter.
fn gather(cluster: &Cluster, snapshot: &str) -> Vec<u8> {
    let to = tempfile::tempdir().unwrap();
    cluster.wait("a gather", || cluster.at(0, &["gather", snapshot, "--to", to.path().to_str().unwrap()]));
    fs::read(&files_below(to.path())[0]).unwrap()
}

#[test]
fn a_released_archive_with_a_rehearsal_recovers_either_history() {
    for release in Release::matching(|it| it.histories >= 1) {
        let bench = Bench::new();
        unpack(&release.record(HISTORIES), &bench.path(""));
        let real = fs::read_to_string(bench.path("real")).unwrap();
        let snapshots = files_below(&bench.path("expected"));
        assert_eq!(snapshots.len(), 2);
        for expected in snapshots {
            let id = expected.file_name().unwrap().to_str().unwrap();
            let choice = format!("--snapshot=counter@{id}");
            let choices: &[(&str, &[&str])] =
                if id == real { &[("archive", &[])] } else { &[("archive", &[&choice]), ("claimed", &[])] };
            for (archive, options) in choices {
                let mut cluster = recover(Cluster::planned(1, &[]), &bench, archive, options);
                cluster.spawn(0);
                let state = gather(&cluster, "counter@latest");
                assert!(state == fs::read(&expected).unwrap(), "{id} in {archive} of {release:?}");
            }
        }
    }
}

#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_two_histories() {
    let bench = Bench::new();
    let folder = bench.path("archive");
    let planned = || Cluster::planned_with(&released_snapctl(), &std::env::temp_dir(), 1, &[]);
    let start = |cluster: &mut Cluster| {
        cluster.allow(0, &["command-driver"]);
        cluster.spawn(0);
        cluster.wait("the archive", || cluster.at(0, &["archive", "set", folder.to_str().unwrap()]));
    };
    let upload = |cluster: &Cluster| {
        count_up_to(cluster, 0, 0);
        let uploaded = cluster.try_at(0, &["archive", "run"]).unwrap();
        let id = uploaded["uploaded"][0]["latest"].as_str().unwrap().to_owned();
        let state = gather(cluster, &id);
        (id, state)
    };
    let mut home = planned();
    export(&home, &bench.path("recovery"));
    start(&mut home);
    create(&home, 0, &example(&bench));
    upload(&home);
    let mut rehearsal = recover(planned(), &bench, "archive", &[]);
    start(&mut rehearsal);
    upload(&rehearsal);
    // The real cluster shows that it is alive by uploading after the rehearsal has begun.
    upload(&home);
    let real = upload(&home);
    count_up_to(&rehearsal, 0, 0);
    let rehearsed = upload(&rehearsal);
    assert!(real.1 != rehearsed.1);
    home.kill(0);
    let unclaimed = bench.path("unclaimed");
    output(Command::new("cp").arg("-a").arg(&folder).arg(&unclaimed)).unwrap();
    rehearsal.try_at(0, &["archive", "claim", "--yes"]).unwrap();
    rehearsal.kill(0);
    fs::rename(&folder, bench.path("claimed")).unwrap();
    fs::rename(unclaimed, &folder).unwrap();

    bench.write("real", real.0.as_bytes());
    fs::create_dir(bench.path("expected")).unwrap();
    for (id, state) in [real, rehearsed] {
        bench.write(&format!("expected/{id}"), &state);
    }
    Release::selected().pack(
        HISTORIES,
        &bench.path(""),
        &["archive", "claimed", "recovery", "expected", "real"],
    );
}
