//! Corrupt store files, and input files that change during a push. Each command returns the correct bytes or fails
//! with its exit code, and the store remains usable.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::{Bench, files_below, noise, pack_of, patch, wait_for_process};

/// A store with a base and a delta. Also returns their contents and their packs, base first.
fn two_snapshots() -> (Bench, [Vec<u8>; 2], [PathBuf; 2]) {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 300_000));
    let mut contents = Vec::new();
    let mut packs = Vec::new();
    for step in 0..2 {
        patch(&path, 70_000, &[step; 9]);
        let pushed = bench.push("s", &[("ram", &path)]);
        contents.push(fs::read(&path).unwrap());
        packs.push(pack_of(&bench, &pushed));
    }
    (bench, contents.try_into().unwrap(), packs.try_into().unwrap())
}

/// Runs a gather that must fail with `code` and write nothing. Returns its standard error.
fn gather_fails(bench: &Bench, snapshot: &str, code: i32) -> String {
    let out = bench.path("nothing");
    let output = bench.run(&["gather", snapshot, "--to", out.to_str().unwrap()]);
    let reported = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{reported}");
    assert!(!out.join("ram").exists() && !reported.contains("panicked"), "{reported}");
    assert!(reported.contains("\nhint: "), "{reported}");
    reported
}

/// Asserts that `verify` fails and names these files.
fn verify_names(bench: &Bench, bad: &[&PathBuf]) {
    let output = bench.run(&["verify"]);
    assert_eq!(output.status.code(), Some(13));
    let reported = String::from_utf8_lossy(&output.stdout).into_owned();
    for path in bad {
        // Match the file name only: the pack may have been quarantined.
        let name = path.file_name().unwrap().to_str().unwrap();
        assert!(reported.contains(name), "{} is not mentioned: {reported}", path.display());
    }
}

#[test]
fn swapped_packs_are_detected() {
    let (bench, _, [base, delta]) = two_snapshots();
    let (of_base, of_delta) = (fs::read(&base).unwrap(), fs::read(&delta).unwrap());
    fs::write(&base, of_delta).unwrap();
    fs::write(&delta, of_base).unwrap();
    gather_fails(&bench, "s@latest", 13);
    gather_fails(&bench, "s@-1", 13);
    verify_names(&bench, &[&base, &delta]);
}

#[test]
fn a_truncated_pack_is_detected_and_other_snapshots_stay_readable() {
    let (bench, [first, _], [_, delta]) = two_snapshots();
    let bytes = fs::read(&delta).unwrap();
    fs::write(&delta, &bytes[..bytes.len() / 2]).unwrap();
    gather_fails(&bench, "s@latest", 13);
    verify_names(&bench, &[&delta]);
    let first_id = bench.json(&["log", "s"])[0]["id"].as_str().unwrap().to_owned();
    assert!(fs::read(bench.gather(&first_id, "first").join("ram")).unwrap() == first);
}

#[test]
fn a_duplicate_pack_is_harmless() {
    let (bench, [_, second], [base, _]) = two_snapshots();
    let other = base.with_file_name(format!("{}.pack", "ab".repeat(32)));
    let elsewhere = bench.store().join("packs").join("zz");
    fs::create_dir(&elsewhere).unwrap();
    fs::copy(&base, &other).unwrap();
    fs::copy(&base, elsewhere.join(base.file_name().unwrap())).unwrap();
    assert!(fs::read(bench.gather("s@latest", "out").join("ram")).unwrap() == second);
    assert_eq!(bench.json(&["verify"])["bad"].as_array().unwrap().len(), 0);
}

#[test]
fn a_missing_base_manifest_is_reported() {
    let (bench, _, _) = two_snapshots();
    let id = bench.json(&["log", "s"])[0]["id"].as_str().unwrap().to_owned();
    let manifest = bench.store().join("manifests").join(format!("{id}.manifest"));
    fs::remove_file(&manifest).unwrap();
    gather_fails(&bench, "s@latest", 13);
    verify_names(&bench, &[&manifest]);
    // The same holds without the journal: the packs remain until the user forgets the lost snapshots.
    fs::remove_file(bench.store().join("journal")).unwrap();
    for _ in 0..2 {
        verify_names(&bench, &[&manifest]);
        assert_eq!(bench.run(&["gc"]).status.code(), Some(13));
    }
    assert_eq!(files_below(&bench.store().join("packs")).len(), 2);
    let would = bench.json(&["gc", "--forget-lost", "--dry-run"]);
    assert_eq!(would["forgotten"].as_array().unwrap().len(), 2);
    assert_eq!(bench.json(&["gc", "--forget-lost"])["forgotten"], would["forgotten"]);
    bench.json(&["gc"]);
    assert_eq!(files_below(&bench.store().join("packs")).len(), 0);
    let path = bench.write("other", &noise(7, 90_000));
    bench.push("s", &[("ram", &path)]);
    assert!(fs::read(bench.gather("s@latest", "out").join("ram")).unwrap() == fs::read(&path).unwrap());
}

/// Regression: the command exited with code 1 and gave no hint.
#[test]
fn a_directory_in_place_of_the_journal_is_reported_with_a_hint() {
    let (bench, [_, second], _) = two_snapshots();
    let index = bench.store().join("journal");
    fs::remove_file(&index).unwrap();
    fs::create_dir(&index).unwrap();
    let reported = gather_fails(&bench, "s@latest", 13);
    assert!(
        reported.contains("journal is damaged: it is a directory") && reported.contains("hint: move "),
        "{reported}"
    );
    fs::rename(&index, bench.path("moved")).unwrap();
    assert!(fs::read(bench.gather("s@latest", "out").join("ram")).unwrap() == second);
}

#[test]
fn a_damaged_key_must_be_restored_from_a_copy() {
    let (bench, _, _) = two_snapshots();
    patch(&bench.store().join("keys/s"), 40, b"!");
    let reported = gather_fails(&bench, "s@latest", 13);
    assert!(reported.contains("restore the key from a backup"), "{reported}");
    // Other services are unaffected.
    let path = bench.write("other", &noise(7, 90_000));
    bench.push("other", &[("ram", &path)]);
    assert!(fs::read(bench.gather("other@latest", "out").join("ram")).unwrap() == fs::read(&path).unwrap());
    verify_names(&bench, &[&bench.store().join("keys/s")]);
}

/// Regression: the hint claimed that these directories would be recreated.
#[test]
fn a_file_in_place_of_the_keys_or_packs_is_reported_as_irreplaceable() {
    for (name, remedy) in [
        ("keys", "from its `snapctl key export` backup: keys cannot be regenerated"),
        ("packs", "from a backup: it cannot be rebuilt"),
    ] {
        let (bench, [_, second], _) = two_snapshots();
        let (directory, moved) = (bench.store().join(name), bench.path("moved"));
        fs::rename(&directory, &moved).unwrap();
        fs::write(&directory, b"what?").unwrap();
        let reported = gather_fails(&bench, "s@latest", 13);
        assert!(reported.contains(remedy), "{reported}");
        fs::remove_file(&directory).unwrap();
        fs::rename(&moved, &directory).unwrap();
        assert!(fs::read(bench.gather("s@latest", "out").join("ram")).unwrap() == second);
    }
}

/// Regression: only the exit code reported the error.
#[test]
fn a_directory_that_is_not_a_store_is_refused_with_a_hint() {
    let bench = Bench::new();
    fs::create_dir(bench.store()).unwrap();
    fs::write(bench.store().join("letter"), b"dear").unwrap();
    let path = bench.write("ram", b"ram");
    let region = format!("ram={}", path.display());
    for arguments in [&["log", "s"][..], &["push", "s", "--region", &region]] {
        let output = bench.run(arguments);
        let reported = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{reported}");
        assert!(
            reported.contains("is not a store") && reported.contains("hint: name the directory of a store"),
            "{reported}"
        );
    }
}

/// Regression: the snapshot mixed two versions of the file, a state that had never existed.
#[test]
fn a_file_modified_during_a_push_is_refused() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 16 << 20));
    let file = fs::File::options().write(true).open(&path).unwrap();
    let region = format!("ram={}", path.display());
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut round = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                round += 1;
                file.write_all_at(&[round as u8; 5_000], (round * 77_777) % (15 << 20)).unwrap();
            }
        });
        let output = bench.run(&["push", "s", "--region", &region]);
        stop.store(true, Ordering::Relaxed);
        let reported = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{reported}");
        assert!(reported.contains("changed while it was read; nothing was stored"), "{reported}");
    });
    bench.push("s", &[("ram", &path)]);
    let out = bench.gather("s@latest", "out");
    assert!(fs::read(out.join("ram")).unwrap() == fs::read(&path).unwrap());
}

/// Regression: the error said only that a buffer could not be filled.
#[test]
fn a_file_truncated_during_a_push_is_refused_with_the_reason() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 24 << 20));
    bench.push("s", &[("ram", &bench.write("small", b"before"))]);
    let region = format!("ram={}", path.display());
    let bytes = fs::read(&path).unwrap();
    let resolved = fs::canonicalize(&path).unwrap();
    // Once the file is open, truncate it after increasing delays until one falls within the push.
    for delay_ms in (0..400).step_by(5).cycle().take(200) {
        fs::write(&path, &bytes).unwrap();
        let mut push = crate::support::snapctl();
        push.arg("--store").arg(bench.store()).args(["push", "s", "--region", &region]);
        let push =
            push.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::piped()).spawn().unwrap();
        wait_for_process(&push, |directory| {
            let Ok(open) = fs::read_dir(directory.join("fd")) else { return false };
            open.flatten().any(|entry| fs::read_link(entry.path()).is_ok_and(|file| file == resolved))
        });
        std::thread::sleep(std::time::Duration::from_millis(delay_ms));
        fs::File::options().write(true).open(&path).unwrap().set_len(1 << 20).unwrap();
        let output = push.wait_with_output().unwrap();
        let reported = String::from_utf8_lossy(&output.stderr).into_owned();
        if reported.contains("has become shorter while it was read") {
            assert_eq!(output.status.code(), Some(1));
            assert_eq!(bench.json(&["verify"])["bad"].as_array().unwrap().len(), 0);
            return;
        }
        // The truncation came after the whole file had been read.
        assert!(output.status.success() || reported.contains("changed while it was read"), "{output:?}");
    }
    panic!("no truncation fell within a push");
}
