//! Files that a released `snapctl` has written: a store of format 2, and the checkpoint logs of a voter and a witness.
//!
//! This module records them and checks the store. `node/tests/released_log.rs` completes and checks the logs' records.

use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use serde_json::{Value, json};
use sustain_testkit::process::output;
use sustain_testkit::releases::{Release, unpack};

use crate::support::{Bench, noise, patch, run_of};
use crate::upgrade::released_snapctl;
use crate::upgrade::synchronous::{SERVICE, WITNESS, WrittenTail};

/// The archive has the directory `store`, and a directory `expected/ID` with the regions of each snapshot.
const STORE_ARCHIVE: &str = "store.tar.gz";
const REGIONS: [&str; 2] = ["noise", "sparse"];

#[test]
fn released_stores_of_format_2_restore_their_exact_bytes() {
    for release in Release::matching(|it| it.store >= 2) {
        let bench = Bench::new();
        unpack(&release.record(STORE_ARCHIVE), &bench.path(""));
        assert_eq!(bench.json(&["upgrade", "--dry-run"])["format"], release.store, "{release:?}");
        assert_eq!(bench.json(&["pins"])[0]["name"], "kept", "{release:?}");
        assert_restores(&bench);

        // This build continues the store, and the released snapshots stay intact.
        let next = bench.write("next", &noise(9, 100_000));
        bench.push("files", &[("noise", &next)]);
        let restored = bench.gather("files@latest", "continued").join("noise");
        assert!(fs::read(restored).unwrap() == fs::read(next).unwrap(), "{release:?}");
        assert_restores(&bench);
    }
}

fn assert_restores(bench: &Bench) {
    let snapshots: Vec<_> = fs::read_dir(bench.path("expected")).unwrap().map(Result::unwrap).collect();
    assert_eq!(snapshots.len(), 3);
    for expected in snapshots {
        let id = expected.file_name().into_string().unwrap();
        let restored = bench.gather(&id, "out");
        for region in REGIONS {
            let bytes = fs::read(expected.path().join(region)).unwrap();
            assert!(fs::read(restored.join(region)).unwrap() == bytes, "{region} of {id}");
        }
    }
    assert_eq!(bench.json(&["verify"])["bad"], json!([]));
}

/// The store has a rebased snapshot, a pinned one, and one that follows them.
#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_a_store() {
    let release = Release::selected();
    let bench = Bench::new();
    let run = |line: &str| {
        let mut command = run_of(&released_snapctl());
        command.current_dir(bench.path("")).args(["--json", "--store", "store"]).args(line.split(' '));
        serde_json::from_str::<Value>(&output(&mut command).unwrap()).unwrap()
    };
    bench.write("noise", &noise(1, 140_001));
    bench.write("sparse", &vec![0; 3 << 20]);
    for round in 0..4 {
        patch(&bench.path("noise"), round * 40_000, &noise(round + 2, 3_000));
        patch(&bench.path("sparse"), round * 900_000, "compressible text ".repeat(500).as_bytes());
        let pushed = run("push files --region noise=noise --region sparse=sparse");
        if round == 0 {
            continue;
        }
        let expected = bench.path("expected").join(pushed["snapshot"].as_str().unwrap());
        fs::create_dir_all(&expected).unwrap();
        for region in REGIONS {
            fs::copy(bench.path(region), expected.join(region)).unwrap();
        }
        if round == 1 {
            run("rebase files");
        } else if round == 2 {
            run("pin files@latest --name kept");
        }
    }
    assert_eq!(run("upgrade --dry-run")["format"], release.store);
    release.pack(STORE_ARCHIVE, &bench.path(""), &["store", "expected"]);
}

/// Leaves a voter's log, its key and the whole snapshot that its tail continues in `released-log` under cargo's
/// temporary directory.
#[test]
#[ignore = "prepares a record for testdata/compat; make record-compat runs it"]
fn record_a_log() {
    let to = Path::new(env!("CARGO_TARGET_TMPDIR")).join("released-log");
    if to.exists() {
        fs::remove_dir_all(&to).unwrap();
    }
    fs::create_dir_all(&to).unwrap();
    let written = WrittenTail::new(&released_snapctl());
    let cluster = &written.cluster;
    let snapshot = written.snapshot["id"].as_str().unwrap();
    cluster.try_at(0, &["key", "export", SERVICE, "--to", to.join("secret").to_str().unwrap()]).unwrap();
    cluster.try_at(0, &["gather", snapshot, "--to", to.join("snapshot").to_str().unwrap()]).unwrap();
    save_log(written, 1, &to);
}

#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_a_witness() {
    let directory = tempfile::tempdir().unwrap();
    save_log(WrittenTail::on_a_witness(&released_snapctl()), WITNESS, directory.path());
    Release::selected().pack("witness.tar.gz", directory.path(), &["facts.json", "counter.log"]);
}

/// The identity by which a replica knows the directory of its log, which is the time of that directory's creation.
pub(super) fn place_of(logs: &Path) -> u64 {
    let created = logs.metadata().unwrap().created().unwrap().duration_since(UNIX_EPOCH).unwrap();
    created.as_nanos().try_into().unwrap()
}

/// Kills the nodes, and saves the log of one of them with the facts that the release has reported.
fn save_log(mut written: WrittenTail, node: usize, to: &Path) {
    let committed = written.cluster.status(0).unwrap()["services"][0]["log"]["committed_index"].take();
    let logs = written.cluster.config(node).with_file_name("store").join("logs");
    written.cut_the_power();

    fs::copy(logs.join(format!("{SERVICE}.log")), to.join("counter.log")).unwrap();
    let (count, boot) = &written.acknowledged;
    let facts = json!({
        "place": place_of(&logs),
        "term": written.snapshot["term"],
        "seq": written.snapshot["seq"],
        "earlier_index": written.earlier_index,
        "committed_index": committed,
        "reply": format!(r#"{{"count":{count},"boot_id":"{boot}""#),
    });
    fs::write(to.join("facts.json"), facts.to_string()).unwrap();
}
