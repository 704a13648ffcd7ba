//! Tests of the public API: formats, limits, invalid input, names, ancestry and the grid.
//!
//! All files form one binary, so that the crate is linked once.

#![allow(clippy::unwrap_used, reason = "a test may panic, its helpers too")]

mod calls;
mod format_2;
mod frames;
#[path = "../../../testdata/frozen/mod.rs"]
mod frozen;
mod golden;
mod golden_calls;
mod grid;
mod ids;
mod limits;
mod lineage;
mod names;
mod rejection;
mod round_trip;
mod strategies;
