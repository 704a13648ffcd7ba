//! Fuzz targets for every parser of input from a disk, a peer or a guest.
//!
//! `make fuzz` runs them under libFuzzer. This crate's tests run them, in seconds, on the committed corpus and
//! thousands of deterministic mutations of it.

mod mutate;
mod targets;

pub use mutate::Mutations;
pub use targets::{TARGETS, Target, swimmers};
