//! `snapctl service`: manages services, in the cluster or in node configurations.

mod add;
mod application;
mod as_command;
mod boot_files;
mod changed;
mod check;
mod clients;
mod clone;
mod cloud_config;
mod cpu;
mod create;
mod definition;
mod delete;
mod details;
mod durability;
mod explain;
mod forecast;
mod forward;
mod host;
mod hostnames;
mod large_disk;
mod ls;
mod new_application;
mod next_revision;
mod options;
mod outdated;
mod power;
mod probe;
mod proposal;
mod restored;
mod rm;
mod seed;
mod set;
mod update;

pub(crate) use as_command::as_command;
pub(crate) use clients::{address_warning, hidden_warning};
pub(crate) use ls::{definition_notes, views};
pub(crate) use proposal::edit_failure;
pub(crate) use restored::restore_forwards;

use clap::{Args, Subcommand};
use sustain_node::operations::Failure;

use crate::commands::files::checkout;
use crate::output::Output;
use crate::target::Selection;

/// Create, change, control and delete services
///
/// A service is a Compose file, disk image or kernel that runs as a virtual machine, or a directory of your own
/// programs that run anything else. `create`, `set`, `update` and `delete` are given to any one running node, and take
/// effect on all.
///
/// `add` and `rm` instead edit the `[[services]]` of configuration files. Every node then needs the same service in its
/// file: repeat --config to update the nodes on this machine, and run the same command on the others.
#[derive(Debug, Args)]
pub(crate) struct ServiceArgs {
    #[command(subcommand)]
    command: ServiceCommand,
}

#[derive(Debug, Subcommand)]
enum ServiceCommand {
    Create(Box<create::CreateArgs>),
    Set(Box<set::SetArgs>),
    Update(Box<update::UpdateArgs>),
    Outdated(outdated::OutdatedArgs),
    Checkout(checkout::CheckoutArgs),
    Clone(clone::CloneArgs),
    Delete(delete::DeleteArgs),
    Undelete(delete::UndeleteArgs),
    Add(add::AddArgs),
    Rm(rm::RmArgs),
    Ls(ls::LsArgs),
    Check(check::CheckArgs),
    #[command(flatten)]
    Power(power::PowerCommand),
}

pub(crate) fn run(args: ServiceArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    match args.command {
        ServiceCommand::Create(args) => create::run(*args, selection, output),
        ServiceCommand::Set(args) => set::run(*args, selection, output),
        ServiceCommand::Update(args) => update::run(&args, selection, output),
        ServiceCommand::Outdated(args) => outdated::run(&args, selection, output),
        ServiceCommand::Checkout(args) => checkout::run(&args, selection, output),
        ServiceCommand::Clone(args) => clone::run(&args, selection, output),
        ServiceCommand::Delete(args) => delete::delete(args, selection, output),
        ServiceCommand::Undelete(args) => delete::undelete(args, selection, output),
        ServiceCommand::Add(args) => add::run(args, selection, output),
        ServiceCommand::Rm(args) => rm::run(args, selection, output),
        ServiceCommand::Ls(args) => ls::run(args, selection, output),
        ServiceCommand::Power(command) => power::run(command, selection, output),
        ServiceCommand::Check(args) => check::run(args, selection, output),
    }
}
