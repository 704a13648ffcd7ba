//! Shared types.

pub(crate) mod output_gate;
pub(crate) mod trouble;
