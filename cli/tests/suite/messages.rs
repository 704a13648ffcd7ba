//! Diagnostics for mistaken input and damaged stores.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Bench, flip, noise, pack_of, patch, snapctl, wait_for_process};
use crate::usage::fails;

/// The exit code, standard output and standard error of a command without `--json`.
fn run(bench: &Bench, arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = snapctl().arg("--store").arg(bench.store()).args(arguments).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

fn region(name: &str, path: &Path) -> String {
    format!("{name}={}", path.display())
}

/// Regression: `log` listed nothing if all snapshots were damaged, and `verify` named neither the snapshots nor the
/// quarantined pack's path.
#[test]
fn damaged_snapshots_are_listed_with_the_cause_and_the_path() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 300_000));
    let first = bench.push("mail", &[("ram", &path)]);
    patch(&path, 0, b"changed");
    let second = bench.push("mail", &[("ram", &path)]);
    let pack = pack_of(&bench, &first);
    flip(&pack);
    let (code, verified, _) = run(&bench, &["verify"]);
    assert_eq!(code, Some(13), "{verified}");
    let aside = bench.store().join("aside").join(pack.file_name().unwrap());
    assert!(verified.contains(&format!("bad: {}", aside.display())), "{verified}");
    for (number, pushed) in [(1, &first), (2, &second)] {
        let short = &pushed["snapshot"].as_str().unwrap()[..12];
        assert!(verified.contains(&format!("mail number {number}, snapshot {short}")), "{verified}");
    }
    let (code, listed, warned) = run(&bench, &["log", "mail"]);
    assert_eq!(code, Some(13), "{listed}{warned}");
    assert_eq!(listed.matches("problem: pack ").count(), 2, "{listed}");
    assert!(listed.contains("(quarantined): its hash"), "{listed}");
    assert!(warned.contains("2 snapshots of mail cannot be read"), "{warned}");
    let (code, _, error) = run(&bench, &["gc", "mail"]);
    assert!(code == Some(13) && error.contains("no snapshot of mail can be read completely"), "{error}");
    let output = bench.run(&["log", "mail"]);
    let listed: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((listed[1]["id"] == second["snapshot"], listed[1]["problem"].is_string()), (true, true));
}

#[test]
fn the_error_for_an_unknown_name_lists_the_known_ones() {
    let bench = Bench::new();
    let path = bench.write("ram", b"x");
    bench.push("mail", &[("ram", &path)]);
    bench.push("web", &[("ram", &path)]);
    let (code, _, error) = run(&bench, &["verify", "nope"]);
    assert_eq!(code, Some(10), "{error}");
    assert!(error.contains("no service and no snapshot nope here"), "{error}");
    assert!(error.contains("hint: the store has snapshots of: mail, web"), "{error}");
    for (arguments, expected, hint) in [
        (&["log", "nope"][..], 10, "mail, web"),
        (&["gather", "nope@latest", "--to", "/nonexistent"], 10, "mail, web"),
        (&["gather", "mail", "--to", "/nonexistent"], 2, "mail@latest"),
        (&["cat", "mail@-5", "ram"], 10, "`snapctl log mail`"),
        (&["cat", "mail@latest", "disk0"], 10, "hint"),
        (&["rebase", "nope"], 10, "mail, web"),
        (&["gc", "nope"], 10, "mail, web"),
        (&["key", "forget", "mail"], 2, "`snapctl rebase SERVICE`"),
    ] {
        let (code, _, error) = run(&bench, arguments);
        assert_eq!(code, Some(expected), "{arguments:?}: {error}");
        assert!(error.contains(hint), "{arguments:?}: {error}");
    }
}

#[test]
fn a_missing_change_list_and_a_file_given_as_a_directory_are_refused_with_a_hint() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 100_000));
    bench.push("s", &[("ram", &path)]);
    let (store, ram) = (bench.store(), region("ram", &path));
    let store = store.to_str().unwrap();
    let list = region("ram", &bench.path("absent"));
    let push = ["--store", store, "push", "s", "--region", &ram, "--changed", &list];
    let error = fails(&push, 1);
    assert!(error.contains("hint: a list is a file"), "{error}");
    let error = fails(&["--store", path.to_str().unwrap(), "log", "s"], 2);
    assert!(
        error.contains("is not a store: it is not a directory") && error.contains("hint: name the directory"),
        "{error}"
    );
    let error = fails(&["--store", store, "gather", "s@latest", "--to", path.to_str().unwrap()], 2);
    assert!(error.contains("is not a directory") && error.contains("hint: name a directory"), "{error}");
    assert_eq!(fs::read(&path).unwrap(), noise(1, 100_000));
}

/// Regression: an omitted disk was dropped without a warning, and a file in /proc became an empty region.
#[test]
fn a_push_warns_of_an_omitted_region_and_refuses_a_file_that_only_seems_empty() {
    let bench = Bench::new();
    let (ram, disk) = (bench.write("ram", b"ram"), bench.write("disk", b"disk"));
    bench.push("s", &[("ram", &ram), ("disk0", &disk)]);
    let (code, _, warned) = run(&bench, &["push", "s", "--region", &region("ram", &ram)]);
    assert_eq!(code, Some(0), "{warned}");
    assert!(warned.contains("warning: the previous snapshot has a region disk0"), "{warned}");
    let pushed = bench.push("s", &[("disk0", &disk)]);
    assert_eq!(pushed["regions_left_out"], serde_json::json!(["ram"]));

    let (code, _, error) = run(&bench, &["push", "s", "--region", "x=/proc/meminfo"]);
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains("size is given as 0") && error.contains("hint: copy its contents"), "{error}");
    let empty = bench.push("s", &[("x", &bench.write("empty", b""))]);
    assert_eq!(empty["bytes_in"], 0);
}

/// The number of bytes that a process has read.
fn bytes_read(process: &Path) -> u64 {
    let counters = fs::read_to_string(process.join("io")).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

/// The signal is sent when the push has read the first few MiB of a GiB.
#[test]
fn an_interrupted_push_is_reported_and_stores_nothing() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 64 << 20));
    let mut push = snapctl();
    push.arg("--store").arg(bench.store()).args(["push", "s"]);
    for number in 0..16 {
        push.args(["--region", &region(&format!("ram{number}"), &path)]);
    }
    let process = push.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    wait_for_process(&process, |directory| bytes_read(directory) > 4 << 20);
    kill_process(Pid::from_child(&process), Signal::INT).unwrap();
    let output = process.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(130), "{error}");
    assert!(error.contains("interrupted; nothing was stored"), "{error}");
    assert_eq!(bench.run(&["log", "s"]).status.code(), Some(10), "nothing must be stored");
}
