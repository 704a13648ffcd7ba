//! `snapctl service stop`, `start` and `restart`.

use clap::Subcommand;
use sustain_node::operations::Failure;

use crate::output::Output;
use crate::target::Selection;

#[derive(Debug, Subcommand)]
pub(super) enum PowerCommand {}

pub(super) fn run(command: PowerCommand, _: &Selection, _: &Output) -> Result<u8, Failure> {
    match command {}
}
