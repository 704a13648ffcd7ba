//! Helpers shared by the tests, benchmarks and experiments.
//!
//! This crate depends on no product crate, because their tests depend on it.

#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

pub mod accel;
pub mod backbone;
pub mod cluster;
mod created;
pub mod disk_guest;
pub mod example;
pub mod host;
pub mod http;
pub mod mail;
pub mod network;
pub mod outside;
mod plain;
pub mod process;
pub mod random;
pub mod releases;
pub mod report;
pub mod s3_proxy;
pub mod seaweed;
pub mod sites;
pub mod timed;
pub mod tun;
