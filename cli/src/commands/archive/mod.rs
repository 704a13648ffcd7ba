//! `snapctl archive`: keeps copies of snapshots in a bucket or a folder.

pub(super) mod access;
pub(super) mod choice;
mod ls;
mod prune;
mod set;
pub(super) mod source;
mod unwanted;
pub(super) mod upload;
mod verify;

use clap::{Args, Subcommand};
use sustain_node::ArchiveCall;
use sustain_node::operations::Failure;

use crate::confirm::Confirm;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Keep encrypted copies of snapshots in S3-compatible storage or a folder
///
/// The archive and the recovery file are enough to bring all services back with `snapctl recover`, after every node is
/// lost. `snapctl status` shows the archive's age.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ArchiveArgs {
    #[command(subcommand)]
    command: ArchiveCommand,
}

#[derive(Debug, Subcommand)]
enum ArchiveCommand {
    Set(set::SetArgs),
    /// Upload the services' snapshots now, and apply the retention
    ///
    /// The node waits for a new snapshot of each service, uploads the newest, and verifies a share of the older packs.
    /// It continues if this command is interrupted. The exit code is 3 if only some services were uploaded or a
    /// snapshot lacks recent writes, and 13 if the archive has damage that the node cannot repair.
    Run,
    Ls(ls::LsArgs),
    Verify(verify::VerifyArgs),
    Prune(prune::PruneArgs),
    /// Make this cluster the one whose snapshots `snapctl recover` returns
    ///
    /// Use this when `snapctl status` says that another cluster owns the archive, and this one is the real one. The
    /// node uploads all its services. The other cluster's snapshots stay.
    Claim(Confirm),
    /// Stop archiving on this node, and forget the credentials
    ///
    /// The archive itself stays as it is.
    Off,
}

pub(crate) fn run(args: ArchiveArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    match args.command {
        ArchiveCommand::Set(args) => set::run(&args, selection, output),
        ArchiveCommand::Run => upload::run(&ArchiveCall::default(), selection, output),
        ArchiveCommand::Ls(args) => ls::run(&args, selection, output),
        ArchiveCommand::Verify(args) => verify::run(&args, selection, output),
        ArchiveCommand::Prune(args) => prune::run(&args, selection, output),
        ArchiveCommand::Claim(confirm) => {
            let consequence =
                "`snapctl recover` will return this cluster's state of its services, and no other";
            confirm.ask(consequence, output)?;
            upload::run(&ArchiveCall { is_claim: true, ..ArchiveCall::default() }, selection, output)
        }
        ArchiveCommand::Off => set::off(selection, output),
    }
}
