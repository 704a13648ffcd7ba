//! Tests of the disk server process: invalid clients, kills, and standard NBD tools.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(clippy::print_stdout, reason = "skips and measurements, shown by --nocapture")]

mod bad_clients;
mod client;
mod eviction;
mod kills;
mod large;
mod layers;
mod repair;
mod support;
mod syncs;
mod tools;
