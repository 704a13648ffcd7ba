//! `snapctl service`: manages the services in node configurations.

mod add;
mod as_command;
mod check;
mod definition;
mod explain;
mod host;
mod ls;
mod power;
mod proposal;
mod rm;

pub(crate) use as_command::as_command;
pub(crate) use explain::CLIENT_ADDRESS_WARNING;
pub(crate) use proposal::edit_failure;

use clap::{Args, Subcommand};
use sustain_node::operations::Failure;

use crate::output::Output;
use crate::target::Selection;

/// Add, remove, list and check services
///
/// A service is a disk image or kernel that runs as a virtual machine, or a directory of your own programs that run
/// anything else. Every node needs the same service in its configuration. Repeat --config to update the nodes on this
/// machine, and run the same command on the others.
#[derive(Debug, Args)]
pub(crate) struct ServiceArgs {
    #[command(subcommand)]
    command: ServiceCommand,
}

#[derive(Debug, Subcommand)]
enum ServiceCommand {
    Add(add::AddArgs),
    Rm(rm::RmArgs),
    Ls(ls::LsArgs),
    Check(check::CheckArgs),
    #[command(flatten)]
    Power(power::PowerCommand),
}

pub(crate) fn run(args: ServiceArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    match args.command {
        ServiceCommand::Add(args) => add::run(args, selection, output),
        ServiceCommand::Rm(args) => rm::run(args, selection, output),
        ServiceCommand::Ls(args) => ls::run(args, selection, output),
        ServiceCommand::Power(command) => power::run(command, selection, output),
        ServiceCommand::Check(args) => check::run(args, selection, output),
    }
}
