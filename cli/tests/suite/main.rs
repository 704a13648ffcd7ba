//! End-to-end tests of `snapctl`, with one module per subject.
//!
//! Tests whose names begin with `guest_` start virtual machines.

#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod access;
mod archive;
mod bad_input;
mod bench_failover;
mod bench_modes;
mod branches;
mod caller_paths;
mod change_lists;
mod cluster;
mod cluster_settings;
mod cold_standby;
mod command_failover;
mod common_cpu;
mod compat;
mod compose;
mod concurrency;
mod confinement;
mod connections;
mod copies;
mod counter;
mod created_services;
mod daemons;
mod definitions;
mod devices;
mod disk_files;
mod disk_mode;
mod dns_hook;
mod dns_resolver;
mod dns_server;
mod drills;
mod fake_vm;
mod faults;
mod files;
mod floating_address;
mod gather;
mod guest_channel;
mod guest_crashes;
mod guest_demo;
mod guest_disk_failover;
mod guest_disk_remote;
mod guest_disk_rollback;
mod guest_failover;
mod guest_mail;
mod guest_outbound;
mod handover;
mod health;
mod held_clients;
mod hosts;
mod household;
mod idle_marks;
mod inspect;
mod install;
mod keys;
mod kills;
mod kvm;
mod layouts;
mod lifecycle;
mod lost_branches;
mod mail_clients;
mod marks;
mod membership;
mod merge;
mod messages;
mod mount;
mod multiple_pushers;
mod network_faults;
mod ownership;
mod pacing;
mod package;
mod plan;
mod probes;
mod problems;
mod public_entry;
mod qemu_versions;
mod recovery;
mod resource_limits;
mod restore;
mod retention;
mod scrub;
mod seeds;
mod service;
mod service_refusals;
mod service_types;
mod shared_address;
mod site_durability;
mod small_disk;
mod snapshot_names;
mod soak_alarms;
mod status_page;
mod stock_images;
mod support;
mod synchronous;
mod timeline;
mod trees;
mod tutorial;
mod typed_input;
mod updates;
mod upgrade;
mod upgrade_format;
mod usage;
mod voters;

/// The tests in an undeclared file would never run.
#[test]
fn every_file_of_the_suite_is_declared() {
    let suite = std::path::Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/suite"));
    let main = suite.join("main.rs");
    for file in support::files_below(suite).into_iter().filter(|file| *file != main) {
        let directory = file.parent().unwrap();
        let parent = if directory == suite { main.clone() } else { directory.with_extension("rs") };
        let declaration = format!("mod {};", file.file_stem().unwrap().to_str().unwrap());
        let is_listed = std::fs::read_to_string(&parent).is_ok_and(|text| text.contains(&declaration));
        assert!(is_listed, "{} is not listed in {}", file.display(), parent.display());
    }
}
