//! `snapctl` as a user sees it: one test binary, one module a subject.
//!
//! Tests whose names begin with `guest_` start virtual machines.

#![expect(clippy::unwrap_used, reason = "a test's helpers fail by panicking, too")]

mod addresses;
mod bad_input;
mod bench_failover;
mod branches;
mod caller_paths;
mod changed_lists;
mod cluster;
mod cold_standby;
mod command_failover;
mod concurrency;
mod copies;
mod daemons;
mod devices;
mod drills;
mod faults;
mod files;
mod gathering;
mod guest_channel;
mod guest_demo;
mod guest_disk_failover;
mod guest_disk_neighbours;
mod guest_endings;
mod guest_failover;
mod guest_mail;
mod handing_over;
mod held_clients;
mod inspecting;
mod keys;
mod kills;
mod losses;
mod mail_clients;
mod marks;
mod membership;
mod merging;
mod messages;
mod mounting;
mod names;
mod network_faults;
mod ownership;
mod planning;
mod probes;
mod problems;
mod recovery;
mod scrubbing;
mod service;
mod service_refusals;
mod several_pushers;
mod sharing;
mod small_disk;
mod soak_alarms;
mod support;
mod telling;
mod types;
mod upgrade;
mod upkeep;
mod usage;
mod zones;

/// A file that nobody lists is a test that never runs.
#[test]
fn every_file_of_the_suite_is_a_module_of_it() {
    let suite = std::path::Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/suite"));
    let main = suite.join("main.rs");
    for file in support::files_below(suite).into_iter().filter(|file| *file != main) {
        let folder = file.parent().unwrap();
        let parent = if folder == suite { main.clone() } else { folder.with_extension("rs") };
        let declaration = format!("mod {};", file.file_stem().unwrap().to_str().unwrap());
        let is_listed = std::fs::read_to_string(&parent).is_ok_and(|text| text.contains(&declaration));
        assert!(is_listed, "{} is not listed in {}", file.display(), parent.display());
    }
}
