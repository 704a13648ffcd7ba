//! Pushes with a change list: they store the same snapshot with less work, and invalid lists are refused.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::support::{Bench, noise, patch};

const CHUNK: u64 = 65_536;

/// Pushes `ram` with a change list. `more` is appended to the command.
fn push_changes(bench: &Bench, ram: &Path, list: &str, more: &[&str]) -> std::process::Output {
    let list = bench.write("ram.changed", list.as_bytes());
    let (ram, list) = (format!("ram={}", ram.display()), format!("ram={}", list.display()));
    let mut arguments = vec!["push", "s", "--region", &ram, "--changed", &list];
    arguments.extend_from_slice(more);
    bench.run(&arguments)
}

fn pushed(output: &std::process::Output) -> Value {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn refused(output: &std::process::Output, why: &str) {
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(2) && reported.contains(why) && reported.contains("hint: "),
        "{reported}"
    );
}

#[test]
fn a_push_with_a_change_list_stores_the_same_as_a_full_push() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(1, 1 << 20));
    let device = bench.write("device", b"one");
    bench.push("s", &[("ram", &ram), ("device", &device)]);
    patch(&ram, 3 * CHUNK + 5, &noise(2, 9));
    patch(&ram, 7 * CHUNK, &vec![0; CHUNK as usize]);
    patch(&ram, (1 << 20) - 1, b"!");
    // A region without a list is read in full.
    fs::write(&device, b"two").unwrap();
    let list = format!("{} 9\n{} {CHUNK}\n\n{} 1\n", 3 * CHUNK + 5, 7 * CHUNK, (1 << 20) - 1);
    let more = format!("device={}", device.display());
    let listed = pushed(&push_changes(&bench, &ram, &list, &["--region", &more, "--since", "s@latest"]));
    assert_eq!((&listed["chunks_changed"], &listed["chunks_new"]), (&4.into(), &3.into()));
    let out = bench.gather("s@latest", "out");
    assert!(fs::read(out.join("ram")).unwrap() == fs::read(&ram).unwrap());
    assert_eq!(fs::read(out.join("device")).unwrap(), b"two");
    // A full push finds nothing that the list omitted.
    assert_eq!(bench.push("s", &[("ram", &ram), ("device", &device)])["chunks_changed"], 0);
    // An empty list means that nothing changed.
    let none = pushed(&push_changes(&bench, &ram, "", &["--region", &more]));
    assert_eq!(none["chunks_changed"], 0);
}

/// Unlisted ranges are not read. They keep the previous snapshot's contents until a list includes them.
#[test]
fn unlisted_ranges_keep_their_previous_contents() {
    let bench = Bench::new();
    let before = noise(1, 1 << 20);
    let ram = bench.write("ram", &before);
    bench.push("s", &[("ram", &ram)]);
    patch(&ram, CHUNK, b"told");
    patch(&ram, 5 * CHUNK, b"kept back");
    let list = format!("{CHUNK} 4");
    assert_eq!(pushed(&push_changes(&bench, &ram, &list, &[]))["chunks_changed"], 1);
    let mut expected = fs::read(&ram).unwrap();
    let hidden = 5 * CHUNK as usize..6 * CHUNK as usize;
    expected[hidden.clone()].copy_from_slice(&before[hidden]);
    assert!(fs::read(bench.gather("s@latest", "out").join("ram")).unwrap() == expected);
    // Listing unchanged ranges costs only the time to read them.
    assert_eq!(pushed(&push_changes(&bench, &ram, "0 1048576", &[]))["chunks_new"], 1);
    assert!(fs::read(bench.gather("s@latest", "out2").join("ram")).unwrap() == fs::read(&ram).unwrap());
}

#[test]
fn invalid_or_stale_lists_are_refused_and_store_nothing() {
    let bench = Bench::new();
    let ram = bench.write("ram", &noise(1, 200_000));
    let first = push_changes(&bench, &ram, "0 1", &[]);
    refused(&first, "without a list of changes");
    let older = bench.push("s", &[("ram", &ram)])["snapshot"].as_str().unwrap().to_owned();
    bench.push("s", &[("ram", &ram)]);
    refused(
        &push_changes(&bench, &ram, "0 1", &["--since", &older]),
        "refer to a snapshot other than the newest",
    );
    refused(&push_changes(&bench, &ram, "0 1\nram", &[]), "line 2 is not an offset and a length");
    refused(&push_changes(&bench, &ram, "199999 2", &[]), "line 1 reaches beyond the region's 200000 bytes");
    let other = format!("disk0={}", ram.display());
    refused(&push_changes(&bench, &ram, "", &["--changed", &other]), "not a region of this push");
    let twice = format!("ram={}", ram.display());
    let reported = push_changes(&bench, &ram, "", &["--changed", &twice]);
    assert!(String::from_utf8_lossy(&reported.stderr).contains("--changed names ram twice"));
    // The region's size differs from that in the previous snapshot.
    patch(&ram, 200_000, b"longer");
    refused(&push_changes(&bench, &ram, "200000 6", &[]), "without a list of changes");
    let missing = bench.run(&["push", "s", "--region", &twice, "--changed", "ram=/nonexistent"]);
    assert_eq!(missing.status.code(), Some(1));
    assert_eq!(bench.json(&["log", "s"]).as_array().unwrap().len(), 2);
}
