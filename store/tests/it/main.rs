//! Tests of the store's public interface, in one binary so that they link only once.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stderr)]

mod changes;
mod common;
mod corruption;
mod crash;
mod crashing_property;
mod double_faults;
mod durability;
mod encryption;
mod expected;
mod format;
mod fragments;
mod fragments_crash;
mod fragments_damaged;
mod fragments_dropped;
mod fragments_world;
mod full_disk;
mod index_memory;
mod key_faults;
mod key_rotation;
mod memory;
mod pack_lists;
mod partial;
mod partition;
mod power_cut;
mod processes;
mod processes_exiting;
mod processes_killed;
mod property;
mod push_cache;
mod rebase;
mod receive_groups;
mod replica_keys;
mod replicas;
mod replication;
mod retention;
mod round_trip;
mod scrubbing;
mod several_packs;
mod simulated_disk;
mod space;
mod stray_files;
mod threads;
mod world;
