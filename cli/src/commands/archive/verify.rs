//! `snapctl archive verify`: reads the archive back.

use std::path::PathBuf;

use clap::Args;
use sustain_archive::{ArchiveError, Bucket, Series, Verified, verify};
use sustain_node::operations::Failure;
use sustain_node::{ArchiveCall, exit, routes};
use sustain_proto::human::counted;
use sustain_store::Progress;

use super::access::{Access, Listing, read_all};
use super::upload::upload;
use crate::output::Output;
use crate::progress::Bar;
use crate::target::Selection;
use crate::text;

/// The names in one request for a repair, which must fit into the admin API's limit.
const REPAIR_BATCH_MAX: usize = 200;

/// Download the whole archive, and check that every snapshot is complete and intact
///
/// With a location, the command needs no node and no recovery file. It exits with 13 if it finds damage, and with 10
/// if the archive has no snapshot.
#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    /// `s3://BUCKET/PREFIX`, or a folder [default: this node's archive]
    location: Option<PathBuf>,

    #[command(flatten)]
    access: Access,

    /// Replace the damaged objects that this node still has, and verify again
    #[arg(long, conflicts_with_all = ["location", "endpoint"])]
    repair: bool,
}

pub(super) fn run(args: &VerifyArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let bucket = args.access.open(args.location.as_deref(), selection)?;
    let mut report = read_back(&bucket, output)?;
    if args.repair && report.damaged_objects.is_empty() {
        // Only an upload clears the archive's own record of damage that is gone.
        if read_all(&bucket)?.series.iter().any(|series| !series.condition.damaged.is_empty()) {
            upload(&ArchiveCall::default(), selection, output)?;
        }
    } else if args.repair {
        let names: Vec<String> = report.damaged_objects.into_keys().collect();
        output.message(&format!("repairing {}", counted(names.len() as u64, "object", "objects")));
        for batch in names.chunks(REPAIR_BATCH_MAX) {
            upload(&ArchiveCall { damaged: batch.to_vec(), is_claim: false }, selection, output)?;
        }
        report = read_back(&bucket, output)?;
    }
    if report.snapshots == 0 {
        return Err(Failure::new(exit::NOT_FOUND, "the archive has no snapshot")
            .with_hint("`snapctl status` shows the progress of the first upload"));
    }
    if args.location.is_none()
        && !args.access.names_server()
        && let Err(failure) = selection.client()?.post(routes::SET_ARCHIVE_DAMAGE, &report.damaged_services)
    {
        output.message(&format!("warning: the node's status will not show this result: {}", failure.error));
    }
    output.result(&report, describe)?;
    if report.damaged_objects.is_empty() {
        return Ok(exit::SUCCESS);
    }
    output.message(if args.repair {
        "hint: this node no longer has those objects; try another node, or give each of those snapshots up with \
         `snapctl archive prune --snapshot ID`, and repeat this command"
    } else {
        "hint: on a node, `snapctl archive verify --repair` replaces the objects that it still has"
    });
    Ok(exit::CORRUPT)
}

fn read_back(bucket: &Bucket, output: &Output) -> Result<Verified, Failure> {
    let Listing { series: all, unreadable } = read_all(bucket)?;
    if let Some((_, failure)) = unreadable.into_iter().next() {
        return Err(failure);
    }
    let bar = Bar::new("verifying", output.is_json());
    bar.total(all.iter().map(Series::bytes).fold(0, u64::saturating_add));
    let mut report = Verified::default();
    let outcome = all.iter().try_for_each(|series| verify(series, &bar, &mut report));
    bar.finish();
    match outcome {
        Ok(()) => Ok(report),
        Err(ArchiveError::Cancelled) => Err(Failure::new(exit::INTERRUPTED, "interrupted")),
        Err(error) => Err(error.into()),
    }
}

fn describe(report: &Verified) -> String {
    let mut lines = Vec::new();
    for (object, fault) in &report.damaged_objects {
        lines.push(format!("{object} {fault}"));
    }
    for snapshot in &report.damaged_snapshots {
        lines.push(format!("snapshot {} cannot be recovered", snapshot.short()));
    }
    let verdict = if lines.is_empty() { "no damage" } else { "the archive is DAMAGED" };
    let snapshots = counted(report.snapshots as u64, "snapshot", "snapshots");
    lines.push(format!("checked {snapshots} and {}: {verdict}", text::bytes(report.bytes)));
    lines.join("\n")
}
