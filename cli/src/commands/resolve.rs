//! `snapctl resolve`: chooses the branch from which a service continues.

use std::time::{Duration, Instant};

use clap::Args;
use sustain_node::admin::{ResolveCall, Resolved};
use sustain_node::operations::Failure;
use sustain_node::{NodeReport, ServiceReport, exit, routes};
use sustain_proto::ServiceName;

use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::snapshot_name;
use crate::target::Selection;

/// Interval between status queries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Settle a conflict or rollback by choosing the branch that continues
///
/// If the snapshot belongs to the running branch, the service keeps running. Otherwise it is restored from the newest
/// snapshot of the chosen branch, and connections that this snapshot cannot continue are reset. Nothing is deleted:
/// every node pins the other branches, and resolving to a pinned snapshot switches back. Run it at any node; `snapctl
/// status` names the snapshots.
///
/// Example: snapctl resolve shop --keep 9e1976efc0ce
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ResolveArgs {
    /// Service name
    service: ServiceName,

    /// ID, ID prefix or pin of a snapshot on the branch to continue
    #[arg(long, value_name = "SNAPSHOT")]
    keep: String,

    /// Proceed without a majority of the nodes, and without snapshots that are unavailable
    #[arg(long)]
    force: bool,

    /// Wait this long for the restored service, in seconds or with a unit
    #[arg(long, value_name = "TIME", default_value = "120", value_parser = crate::sizes::timeout)]
    timeout: Duration,
}

pub(crate) fn run(args: ResolveArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let keep = snapshot_name::absolute(selection, &args.keep)?;
    let client = selection.client()?;
    let resolved = client.post(routes::RESOLVE, &ResolveCall::new(args.service, keep, args.force))?;
    let started = Instant::now();
    while !is_in_effect(&client.status()?, &resolved) {
        if started.elapsed() >= args.timeout {
            let message =
                format!("the branch is chosen, but {} is not running from it yet", resolved.service);
            return Err(Failure::new(exit::PARTIAL, message).with_hint("`snapctl status` shows the progress"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    output.result(&resolved, describe)?;
    Ok(exit::SUCCESS)
}

/// Whether this node reports no conflict, and the restored VM has taken a snapshot.
fn is_in_effect(node: &NodeReport, resolved: &Resolved) -> bool {
    let Some(ServiceReport { status, .. }) = node.service(&resolved.service) else { return false };
    let has_saved = |seq: u64| status.term >= Some(resolved.term) && status.running_seq > Some(seq);
    status.conflicts.is_empty() && resolved.restored_seq.is_none_or(has_saved)
}

fn describe(resolved: &Resolved) -> String {
    let Resolved { service, kept, .. } = resolved;
    let mut text = match resolved.restored_seq {
        Some(seq) => format!("{service} continues from snapshot {seq} ({})\n", kept.short()),
        None => format!("{service} keeps running: {} belongs to the running branch\n", kept.short()),
    };
    for pin in &resolved.pinned {
        text.push_str(&format!(
            "another branch is pinned as {} (snapshot {})\n",
            pin.name,
            pin.snapshot.short()
        ));
    }
    text
}
