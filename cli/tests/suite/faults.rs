//! Fault injection, judged by what clients see. `dev/testkit/fault-testing.md` describes the faults and the rules.

#![expect(clippy::print_stdout, reason = "the timeline and the summary are the checker's output")]

mod branches;
mod clients;
pub(crate) mod disk;
pub(crate) mod handicap;
mod history;
mod logged_modes;
mod nemesis;
pub(crate) mod processes;
mod run;
mod schedule;
mod settings;
mod sites;
pub(crate) mod testbed;
mod verdict;
pub(crate) mod workload;

use schedule::{Clients, parse_kinds};
use settings::Settings;
use sustain_node::config::DurabilityMode;
use sustain_testkit::host::{Need, lacks};
use workload::{List, Postgres};

fn check(settings: &Settings) {
    if !lacks(Need::NetworkNamespaces) && !lacks(Need::Mounts) {
        run::check(&List, settings);
    }
}

fn short(seed: u64, nodes: u8, kinds: &str) -> Settings {
    let kinds = parse_kinds(kinds).unwrap();
    Settings { seed, nodes: vec![nodes], faults: kinds.len(), kinds, seconds: 3..=4, ..Settings::default() }
}

#[test]
fn a_side_without_clients_never_replaces_the_primary() {
    let settings = short(1, 3, "isolate:primary,deaf:standby");
    check(&Settings { clients: Some(Clients::PrimarySide), ..settings });
}

#[test]
fn full_disks_lose_no_durable_write() {
    check(&short(2, 4, "full-disk:primary,full-then-kill"));
}

#[test]
fn writes_on_both_sides_of_a_partition_are_reported_and_retained() {
    check(&Settings { clients: Some(Clients::Everywhere), ..short(3, 2, "isolate:standby") });
}

#[test]
#[ignore = "takes many minutes; make test-faults SLICE=command runs it"]
fn list_survives_the_nemesis() {
    run::check(&List, &Settings::from_environment());
}

#[test]
#[ignore = "takes many minutes and needs the database guest; make test-faults runs it"]
fn guest_db_survives_the_nemesis() {
    run::check(&Postgres::Forwarded, &Settings::from_environment());
}

#[test]
#[ignore = "takes many minutes and needs the database guest; make test-faults DURABILITY=sync runs it"]
fn guest_db_in_sync_mode_survives_the_nemesis() {
    logged_modes::check(DurabilityMode::Sync);
}

#[test]
#[ignore = "takes hours and needs the database guest; make test-faults DURABILITY=disk runs it"]
fn guest_db_in_disk_mode_survives_the_nemesis() {
    logged_modes::check(DurabilityMode::Disk);
}

#[test]
fn a_relayed_node_is_served_across_a_change_of_address() {
    if !lacks(Need::NetworkNamespaces) && !lacks(Need::Mounts) && !lacks(Need::Routers) {
        sites::check(&[sites::SHORT]);
    }
}

#[test]
#[ignore = "takes five minutes and measures delays; make test-sites runs it"]
fn wide_area_cluster_survives_the_nemesis() {
    sites::check(&sites::selected());
}
