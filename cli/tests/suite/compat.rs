//! The interfaces of the released `snapctl` must remain: commands and flags, configuration keys, JSON fields, HTTP
//! routes, metric names and exit codes.
//!
//! Each test observes a binary and describes it as a set of lines. The files in `testdata/compat` hold the lines of
//! the release, and this build must produce all of them. `make record-compat` writes those files from the release's
//! own binary. `make test-api` checks the Rust API.

mod daemons;
mod definitions;
mod store;
mod surface;

use std::path::Path;

use crate::support::PROGRAM;
use crate::upgrade::released_snapctl;
use surface::Surface;

type Observer = fn(&Path) -> Surface;

const COMMANDS: (&str, Observer) = ("commands", definitions::commands);
const CONFIG: (&str, Observer) = ("config", definitions::config_keys);
const STORE: (&str, Observer) = ("store", store::observe);
const DAEMONS: (&str, Observer) = ("daemons", |program| daemons::observe(program, program));

fn check((name, observe): (&str, Observer)) {
    observe(PROGRAM.as_ref()).assert_includes_release(name);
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

/// Covers the request bodies of the admin API, which the released client writes.
#[test]
#[ignore = "needs the released snapctl; make test-upgrade runs it"]
fn the_released_client_works_after_an_upgrade_of_the_daemons() {
    daemons::observe(PROGRAM.as_ref(), &released_snapctl()).assert_includes_release(DAEMONS.0);
}

/// Keeps the lines that several runs have in common, because a few fields depend on timing.
#[test]
#[ignore = "rewrites testdata/compat; make record-compat runs it"]
fn record_the_release() {
    let release = released_snapctl();
    for (name, observe) in [COMMANDS, CONFIG, STORE, DAEMONS] {
        let common = (0..3).map(|_| observe(&release)).reduce(Surface::intersection).unwrap();
        common.save(name);
        observe(&release).assert_includes_release(name);
    }
}
