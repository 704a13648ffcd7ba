//! `snapctl declare-lost`: abandons an unmerged branch.

use clap::Args;
use sustain_node::admin::DeclareLostCall;
use sustain_node::operations::Failure;
use sustain_node::{Loss, exit, routes};
use sustain_proto::ServiceName;

use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::snapshot_name;
use crate::target::Selection;

/// Abandon an unmerged branch permanently
///
/// After a partition or a crash, two primaries may have diverged. All nodes keep the other branch until it is merged
/// into the running service. If it cannot be merged, because the service has no merge helper or no node has the data,
/// this command drops its snapshots. Run it on the primary.
///
/// Example (find the ID with `snapctl log mail --graph`): snapctl declare-lost mail f4c16756af4e
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct DeclareLostArgs {
    /// Service name
    service: ServiceName,

    /// ID, ID prefix or pin of the last snapshot of the branch
    snapshot: String,
}

pub(crate) fn run(args: DeclareLostArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let DeclareLostArgs { service, snapshot } = args;
    let call = DeclareLostCall { service, snapshot: snapshot_name::absolute(selection, &snapshot)? };
    let loss = selection.client()?.post(routes::DECLARE_LOST, &call)?;
    output.result(&loss, |Loss { node, seq, .. }| {
        format!("abandoned {node}'s branch of {}, up to snapshot {seq}", call.service)
    })?;
    Ok(exit::SUCCESS)
}
