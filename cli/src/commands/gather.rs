//! `snapctl gather`: restores a snapshot's regions as files.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::Value;
use sustain_node::admin::{GatherCall, GatherProgress};
use sustain_node::exit;
use sustain_node::operations::{self, Failure};
use sustain_node::routes::{self, CallerView, GatherOptions, GatherQuery};
use sustain_store::Progress;

use crate::client::Client;
use crate::exit_codes::EXIT_CODES;
use crate::install::is_root_at_installed_node;
use crate::output::{Output, to_value};
use crate::progress::Bar;
use crate::target::{Selection, Target};
use crate::{snapshot_name, text};

/// Restore the regions of a snapshot as files in a directory
///
/// Every chunk is verified. Either all files are written, identical to what was pushed, or none is. A node first
/// fetches missing data from all nodes that have it, in parallel; fetched data is kept if the command is interrupted.
/// If the newest known snapshot is unavailable, SERVICE@latest selects the newest complete one, and the command
/// reports which snapshots it skipped and why, and exits with 3.
///
/// Example: snapctl --store ./states gather mail@latest --to ./restored
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct GatherArgs {
    #[arg(help = snapshot_name::HELP)]
    snapshot: String,

    /// Write one file per region to this directory, creating it if necessary
    #[arg(long, value_name = "DIR")]
    to: PathBuf,

    /// Replace existing files
    ///
    /// A block device with a region's name, or a link to one, is overwritten in place after the complete snapshot is
    /// verified.
    #[arg(long)]
    force: bool,

    /// With --json, also print progress: one object per line, the result last
    #[arg(long)]
    events: bool,
}

pub(crate) fn run(args: GatherArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let to = std::path::absolute(&args.to)
        .map_err(|error| Failure::new(exit::USAGE, format!("{}: {error}", args.to.display())))?;
    if args.events && !output.is_json() {
        return Err(Failure::new(exit::USAGE, "--events requires --json")
            .with_hint("on a terminal, a bar shows the progress"));
    }
    let name = snapshot_name::absolute(selection, &args.snapshot)?;
    let target = selection.target(false)?;
    let bar =
        if args.events { Bar::with_events("write", output) } else { Bar::new("gather", output.is_json()) };
    let value = match target {
        Target::Store(store) => {
            let gathered = operations::with_snapshot(&store, &name, |snapshot| {
                operations::gather(&store, snapshot, &to, args.force, &bar)
            });
            gathered.and_then(|gathered| to_value(&gathered))
        }
        Target::Daemon(client) => {
            let call = GatherCall { snapshot: name, to, force: args.force, watch: None };
            // A request is JSON, which cannot hold a path that is not UTF-8.
            if is_root_at_installed_node(&selection.load_config()?.1) || call.to.to_str().is_none() {
                fetch_and_write_here(&client, selection, call, &bar)
            } else {
                let identities = CallerView::of([&call.to]).identities;
                gather_on_daemon(&client, &GatherOptions { identities, fetch_only: false }, call, &bar)
            }
        }
    };
    bar.finish();
    let value = value?;
    let mut code = exit::SUCCESS;
    for skipped in value["passed_over"].as_array().into_iter().flatten() {
        code = exit::PARTIAL;
        output.message(&describe_skipped(skipped));
    }
    if let Some(bytes) = value["bytes_lost"].as_u64().filter(|bytes| *bytes > 0) {
        code = exit::PARTIAL;
        output.message(&format!("warning: {}", sustain_proto::describe_markers(bytes)));
    }
    output.result(&value, describe)?;
    Ok(code)
}

/// Lets the daemon fetch the snapshot, and writes it from its store, for a directory that the daemon cannot use.
fn fetch_and_write_here(
    client: &Client,
    selection: &Selection,
    call: GatherCall,
    bar: &Bar,
) -> Result<Value, Failure> {
    let fetch = GatherCall { to: PathBuf::new(), ..call.clone() };
    let options = GatherOptions { identities: None, fetch_only: true };
    let mut value = gather_on_daemon(client, &options, fetch, bar)?;
    let store = selection.readable_store()?;
    bar.show("write", 0, 0);
    let written =
        operations::with_snapshot(&store, value["snapshot"].as_str().unwrap_or_default(), |snapshot| {
            operations::gather(&store, snapshot, &call.to, call.force, bar)
        })?;
    value["bytes_out"] = written.bytes_out.into();
    value["seconds"] = (value["seconds"].as_f64().unwrap_or(0.0) + written.seconds).into();
    Ok(value)
}

/// Asks the daemon to gather, and shows its progress.
fn gather_on_daemon(
    client: &Client,
    options: &GatherOptions,
    call: GatherCall,
    bar: &Bar,
) -> Result<Value, Failure> {
    let watch = rand::random();
    let call = GatherCall { watch: Some(watch), ..call };
    client.post_with_progress(
        routes::GATHER.query(options).untyped(),
        &call,
        routes::GATHER_PROGRESS.query(&GatherQuery { watch }),
        |progress: Option<GatherProgress>| {
            if bar.cancelled() {
                let outcome = if call.force && has_device(&call.to) {
                    "block devices in the directory may be partly overwritten"
                } else {
                    "nothing was written"
                };
                return Err(Failure::new(exit::INTERRUPTED, format!("interrupted; {outcome}"))
                    .with_hint("data fetched from other nodes is kept: run the command again to resume"));
            }
            if let Some(GatherProgress { doing: phase, bytes, bytes_total }) = progress {
                bar.show(&phase, bytes, bytes_total);
            }
            Ok(())
        },
    )
}

fn has_device(directory: &Path) -> bool {
    let mut entries = directory.read_dir().into_iter().flatten().flatten();
    entries.any(|entry| entry.path().metadata().is_ok_and(|found| found.file_type().is_block_device()))
}

fn describe_skipped(skipped: &Value) -> String {
    let number = skipped["seq"].as_u64().map_or(String::new(), |seq| format!(" (number {seq})"));
    format!(
        "warning: skipped the newer snapshot {}{number}: {}",
        skipped["snapshot"].as_str().unwrap_or("?"),
        skipped["reason"].as_str().unwrap_or("?"),
    )
}

fn describe(value: &Value) -> String {
    let fetched = match value["bytes_fetched"].as_u64() {
        None | Some(0) => String::new(),
        Some(bytes) => format!(", {} fetched from other nodes", text::bytes(bytes)),
    };
    format!(
        "snapshot {}: {} restored, every chunk verified{fetched}, {}",
        value["snapshot"].as_str().unwrap_or("?"),
        text::bytes(value["bytes_out"].as_u64().unwrap_or(0)),
        text::seconds(value["seconds"].as_f64().unwrap_or(0.0)),
    )
}
