//! `snapctl archive ls`: lists the archived snapshots.

use std::path::PathBuf;

use clap::Args;
use jiff::tz::TimeZone;
use sustain_archive::internal::{Archived, Series};
use sustain_node::internal::exit;
use sustain_node::operations::Failure;

use super::access::{Access, read_all, warn_of_unreadable};
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// List the archived snapshots of each service, oldest first
///
/// With a location, the command needs no node and no recovery file. With --json, it prints an array.
#[derive(Debug, Args)]
pub(super) struct LsArgs {
    /// `s3://BUCKET/PREFIX`, or a folder [default: this node's archive]
    location: Option<PathBuf>,

    #[command(flatten)]
    access: Access,
}

pub(super) fn run(args: &LsArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let bucket = args.access.open(args.location.as_deref(), selection)?;
    let all = read_all(&bucket)?;
    warn_of_unreadable(&all, output);
    let snapshots: Vec<Archived> = all.iter().flat_map(Series::snapshots).collect();
    output.result(&snapshots, |_| {
        let paragraphs: Vec<String> = all.iter().map(describe).collect();
        if paragraphs.is_empty() { "the archive is empty".to_owned() } else { paragraphs.join("\n") }
    })?;
    Ok(exit::SUCCESS)
}

fn describe(series: &Series<'_>) -> String {
    let zone = TimeZone::system();
    let mut rows = Vec::new();
    for archived in series.snapshots() {
        let mut names: Vec<&str> = archived.pins.iter().map(|pin| pin.as_str()).collect();
        if series.latest() == Some(archived.snapshot) {
            names.push("latest");
        }
        rows.push(vec![
            String::new(),
            text::date(&zone, archived.time_ms),
            archived.snapshot.short(),
            names.join(", "),
        ]);
    }
    let state = if series.summary.is_some_and(|summary| summary.is_deleted) { " (deleted)" } else { "" };
    let list = if rows.is_empty() { "  no complete snapshot".to_owned() } else { text::table(&rows) };
    format!(
        "{}{state}: {} in {}/\n{}\n",
        series.name.service,
        text::bytes(series.bytes()),
        series.name,
        list.trim_end()
    )
}
