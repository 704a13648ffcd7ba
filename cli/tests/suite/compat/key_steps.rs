//! A store that a release has left in the middle of a key change in steps.

use std::fs;

use rustix::fs::statvfs;
use serde_json::{Value, json};
use sustain_testkit::process::output;
use sustain_testkit::releases::{Release, unpack};

use crate::faults::disk::Disk;
use crate::support::{Bench, noise, run_of};
use crate::upgrade::released_snapctl;

/// The archive has the directory `store`, and the hash of its region in `hash`.
const RECORD: &str = "key-steps.tar.gz";

const PACK_BYTES: usize = 1 << 20;
const PACKS: usize = 3;

/// This suffices for a step, but not for a second copy.
const FREE_BYTES: u64 = 4_600 << 10;

fn key_count(keys: &Value) -> usize {
    keys[0]["keys"].as_array().unwrap().len()
}

#[test]
fn a_released_store_is_whole_in_the_middle_of_a_key_change_and_completes_it() {
    for release in Release::matching(|it| it.log >= 3) {
        let bench = Bench::new();
        unpack(&release.record(RECORD), &bench.path(""));
        let expected = fs::read_to_string(bench.path("hash")).unwrap();
        let assert_whole = |directory: &str, keys: usize| {
            assert_eq!(key_count(&bench.json(&["key", "list"])), keys, "{release:?}");
            let restored = fs::read(bench.gather("files@latest", directory).join("data")).unwrap();
            assert_eq!(blake3::hash(&restored).to_string(), expected, "{release:?}");
            assert_eq!(bench.json(&["verify"])["bad"], json!([]));
        };
        assert_whole("before", 2);
        bench.json(&["rebase", "files"]);
        assert_whole("after", 1);
    }
}

#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_half_a_key_change() {
    let bench = Bench::new();
    let disk = Disk::mount(bench.path("small"));
    let directory = disk.outside_path();
    let run = |line: String| {
        let mut command = run_of(&released_snapctl());
        command.args(["--json", "--store"]).arg(bench.path("small/store")).args(line.split(' '));
        serde_json::from_str::<Value>(&output(&mut disk.wrap(&command)).unwrap()).unwrap()
    };
    let mut data = vec![0; PACKS * PACK_BYTES];
    for pack in 0..PACKS {
        data[pack * PACK_BYTES..][..PACK_BYTES].copy_from_slice(&noise(pack as u64 + 1, PACK_BYTES));
        run(format!("push files --region data={}", bench.write("data", &data).display()));
    }
    run("rebase files".to_owned());
    // A node's store gets this file from its cluster.
    fs::write(directory.join("store/capability-key-steps"), "").unwrap();
    let usage = statvfs(&directory).unwrap();
    disk.resize((usage.f_blocks - usage.f_bfree) * usage.f_frsize + FREE_BYTES);
    run("key change files".to_owned());
    run("rebase files".to_owned());
    assert_eq!(key_count(&run("key list".to_owned())), 2, "the key change took a single rebase");
    fs::write(directory.join("hash"), blake3::hash(&data).to_string()).unwrap();
    Release::selected().pack(RECORD, &directory, &["store", "hash"]);
}
