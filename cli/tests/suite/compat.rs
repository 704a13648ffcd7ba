//! The interfaces of each released `snapctl` must remain: commands and flags, configuration keys, JSON fields, HTTP
//! routes, metric names and exit codes.
//!
//! Each test observes a binary and describes it as a set of lines. The files in `testdata/compat` hold the lines of
//! each release, and this build must produce all of them. `make record-compat` writes those files from a release's
//! own binary. `make test-api` checks the Rust API.

mod created;
mod daemons;
mod definitions;
mod files;
mod store;
mod surface;

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::PROGRAM;
use crate::upgrade::released_snapctl;
use surface::Surface;

/// The releases, oldest first, by the first eight digits of their commits.
const RELEASES: &[&str] = &["cffee6f2", "0ad108b5"];
/// The releases that have store format 2, created services and synchronous mode.
const FORMAT_2_RELEASES: &[&str] = RELEASES.split_at(1).1;

type Observer = fn(&Path) -> Surface;

const COMMANDS: (&str, Observer) = ("commands.txt", definitions::commands);
const CONFIG: (&str, Observer) = ("config.txt", definitions::config_keys);
const STORE: (&str, Observer) = ("store.txt", store::observe);
const DAEMONS: (&str, Observer) = ("daemons.txt", |program| daemons::observe(program, program));
const CREATED: (&str, Observer) = ("created.txt", created::observe);

/// The directory of a release's records. Those of the first release are at the top.
fn records(release: &str) -> PathBuf {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testdata/compat");
    if release == RELEASES[0] { top } else { top.join(release) }
}

/// The directory of the records that belong to [`released_snapctl`].
fn released_records() -> PathBuf {
    let release = std::env::var("SUSTAIN_OLD_RELEASE");
    records(&release.unwrap_or_else(|_| panic!("SUSTAIN_OLD_RELEASE must name the release")))
}

/// The path of a record that is about to be written. An existing record is never replaced.
fn new_record(name: &str) -> PathBuf {
    let directory = released_records();
    fs::create_dir_all(&directory).unwrap();
    let path = directory.join(name);
    assert!(!path.exists(), "{} exists, and the records of a release do not change", path.display());
    path
}

fn check((name, observe): (&str, Observer), releases: &[&str]) {
    let surface = observe(PROGRAM.as_ref());
    releases.iter().for_each(|release| surface.assert_includes(&records(release).join(name)));
}

/// Keeps the lines that several runs have in common, because a few fields depend on timing.
fn record((name, observe): (&str, Observer)) {
    let path = new_record(name);
    let release = released_snapctl();
    let common = (0..3).map(|_| observe(&release)).reduce(Surface::intersection).unwrap();
    common.save(&path);
    observe(&release).assert_includes(&path);
}

#[test]
fn released_commands_and_flags_remain() {
    check(COMMANDS, RELEASES);
}

#[test]
fn released_configuration_keys_remain() {
    check(CONFIG, RELEASES);
}

#[test]
fn store_commands_keep_their_json_and_exit_codes() {
    check(STORE, RELEASES);
}

#[test]
fn daemons_keep_their_json_routes_metrics_and_exit_codes() {
    check(DAEMONS, RELEASES);
}

#[test]
fn guest_in_synchronous_mode_keeps_its_json_routes_metrics_and_exit_codes() {
    check(CREATED, FORMAT_2_RELEASES);
}

/// Covers the request bodies of the admin API, which the released client writes.
#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn the_released_client_works_after_an_upgrade_of_the_daemons() {
    let surface = daemons::observe(PROGRAM.as_ref(), &released_snapctl());
    surface.assert_includes(&released_records().join(DAEMONS.0));
}

#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_the_release() {
    [COMMANDS, CONFIG, STORE, DAEMONS].into_iter().for_each(record);
}

#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_a_created_service() {
    record(CREATED);
}
