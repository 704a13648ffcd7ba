//! Tests of transfers between replica stores, acknowledgement, and restarts.

mod catalog_log;
mod complete_packs;
mod cost;
mod crashes;
mod fragments;
mod purge;
mod restart;
mod room;
mod thinning;
mod world;

#[path = "../../../../../store/tests/it/power_cut.rs"]
#[allow(dead_code)]
mod power_cut;
#[path = "../../../../../store/tests/it/simulated_disk/mod.rs"]
#[allow(dead_code, unused_imports)]
mod simulated_disk;
