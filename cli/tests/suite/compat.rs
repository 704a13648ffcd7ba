//! The interfaces of each released `snapctl` must remain: commands and flags, configuration keys, JSON fields, HTTP
//! routes, metric names and exit codes.
//!
//! Each test observes a binary and describes it as a set of lines. The files in `testdata/compat` hold the lines of
//! each release, and this build must produce all of them. `make record-compat` writes those files from a release's
//! own binary.

mod appliance;
mod archive;
mod created;
mod daemons;
mod definitions;
mod disk_mode;
mod files;
mod histories;
mod key_steps;
mod store;
mod surface;

use std::path::Path;

use sustain_testkit::releases::Release;

use crate::support::PROGRAM;
use crate::upgrade::released_snapctl;
use surface::Surface;

type Observer = fn(&Path) -> Surface;

const COMMANDS: (&str, Observer) = ("commands.txt", definitions::commands);
const CONFIG: (&str, Observer) = ("config.txt", definitions::config_keys);
const STORE: (&str, Observer) = ("store.txt", store::observe);
const DAEMONS: (&str, Observer) = ("daemons.txt", |program| daemons::observe(program, program));
const CREATED: (&str, Observer) = ("created.txt", created::observe);

fn check((name, observe): (&str, Observer)) {
    observe(PROGRAM.as_ref()).assert_includes(&Release::newest().record(name));
}

/// Keeps the lines that several runs have in common, because a few fields depend on timing.
fn record((name, observe): (&str, Observer)) {
    let path = Release::selected().new_record(name);
    let release = released_snapctl();
    let common = (0..3).map(|_| observe(&release)).reduce(Surface::intersection).unwrap();
    common.save(&path);
    observe(&release).assert_includes(&path);
}

#[test]
fn released_commands_and_flags_remain() {
    check(COMMANDS);
}

#[test]
fn released_configuration_keys_remain() {
    check(CONFIG);
}

#[test]
fn store_commands_keep_their_json_and_exit_codes() {
    check(STORE);
}

#[test]
fn daemons_keep_their_json_routes_metrics_and_exit_codes() {
    check(DAEMONS);
}

#[test]
fn guest_in_synchronous_mode_keeps_its_json_routes_metrics_and_exit_codes() {
    check(CREATED);
}

/// Covers the request bodies of the admin API, which the released client writes.
#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn the_released_client_works_after_an_upgrade_of_the_daemons() {
    let surface = daemons::observe(PROGRAM.as_ref(), &released_snapctl());
    surface.assert_includes(&Release::selected().record(DAEMONS.0));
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
