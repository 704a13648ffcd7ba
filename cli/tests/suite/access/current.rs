//! The latest snapshot of a running service has what its guest has written, or the command exits with 3.

use std::fs;
use std::process::Output;

use serde_json::Value;

use super::{at, text};
use crate::counter::{Counter, SERVICE};
use crate::fake_vm;
use crate::layouts::started;

const LATEST: &str = "counter@latest";

fn tell(counter: &Counter, request: &str) {
    counter.until("the guest's answer", || {
        fake_vm::ask(counter.entry(0), request).ok().filter(|answer| answer == "ok")
    });
}

#[track_caller]
fn run(counter: &Counter, node: usize, arguments: &[&str], code: i32) -> Output {
    let output = at(counter, node, arguments).current_dir(counter.directory()).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", text(&output.stderr));
    output
}

fn export(counter: &Counter, node: usize, snapshot: &str, code: i32) -> Vec<u8> {
    run(counter, node, &["export", snapshot, "--yes", "--to", "disk.raw"], code);
    fs::read(counter.directory().join("disk.raw")).unwrap()
}

/// Regression: only disk mode made the guest sync, and a result without its cache had the exit code 0.
fn cached_writes_are_included_or_reported(mode: &str) {
    let mut counter = Counter::on_fake_vm(started(fake_vm::planned(3)), &["--durability", mode]);
    counter.wait_until_safe();
    let primary = counter.primary();
    let standby = counter.standbys()[0];

    tell(&counter, "cache 1 0");
    assert_eq!(export(&counter, primary, SERVICE, 0)[fake_vm::offset_of(1)], 1);
    tell(&counter, "cache 3 0");
    run(&counter, standby, &["pin", LATEST, "--name", "whole"], 0);
    assert_eq!(export(&counter, standby, "whole", 0)[fake_vm::offset_of(3)], 1);
    tell(&counter, "cache 5 0");
    assert_eq!(run(&counter, standby, &["cat", LATEST, "disk0"], 0).stdout[fake_vm::offset_of(5)], 1);

    // An agent that runs no programs can still freeze the file systems.
    tell(&counter, "block programs");
    tell(&counter, "cache 7 0");
    assert_eq!(export(&counter, standby, SERVICE, 0)[fake_vm::offset_of(7)], 1);

    tell(&counter, "block everything");
    for arguments in [
        &["export", SERVICE, "--yes", "--to", "disk.raw"][..],
        &["cat", LATEST, "disk0"],
        &["diff", "whole", LATEST],
    ] {
        let said = text(&run(&counter, standby, arguments, 3).stderr);
        assert!(said.contains("could not be told to sync"), "{said}");
    }
    let pinned = run(&counter, primary, &["pin", LATEST, "--name", "partial", "--json"], 3);
    assert_eq!(serde_json::from_slice::<Value>(&pinned.stdout).unwrap()["current"], false);
    export(&counter, primary, "partial", 0);

    // A guest that is off has no cache, but the store of a stopped node may be old.
    counter.run(&["service", "stop", SERVICE, "--yes"]);
    export(&counter, standby, SERVICE, 0);
    counter.kill(standby);
    export(&counter, standby, SERVICE, 3);
    export(&counter, standby, "whole", 0);
}

#[test]
fn cached_writes_in_sync_mode() {
    cached_writes_are_included_or_reported("sync");
}

#[test]
fn cached_writes_in_disk_mode() {
    cached_writes_are_included_or_reported("disk");
}

#[test]
fn cached_writes_in_async_mode() {
    cached_writes_are_included_or_reported("async");
}
