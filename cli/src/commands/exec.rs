//! `snapctl exec`.

use clap::Args;
use sustain_node::operations::Failure;

use crate::output::Output;
use crate::target::Selection;

/// Not available yet
#[derive(Debug, Args)]
pub(crate) struct ExecArgs {}

pub(crate) fn run(_: ExecArgs, _: &Selection, _: &Output) -> Result<u8, Failure> {
    Err(Failure::new(2, "this command is not available yet"))
}
