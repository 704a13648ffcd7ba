//! `snapctl archive ls`: lists the archived snapshots.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use jiff::tz::TimeZone;
use serde::Serialize;
use sustain_archive::{Archived, Policies, Series};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::NodeId;

use super::access::{Access, own_nodes, read_all, warn_of_damage};
use super::set::kept;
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
    let listing = read_all(&bucket)?;
    warn_of_damage(&listing, output);
    let policies = Policies::read(&bucket)?;
    let own = own_nodes(selection.config_if_any().unwrap_or_default().as_ref());
    let mut entries = Vec::new();
    for series in &listing.series {
        for archived in series.snapshots() {
            let history = history_of(series, &archived);
            entries.push(Entry { is_latest: series.latest() == Some(archived.snapshot), history, archived });
        }
    }
    output.result(&entries, |_| {
        let paragraphs: Vec<String> = listing.series.iter().map(|it| describe(it, &policies, &own)).collect();
        if paragraphs.is_empty() { "the archive is empty".to_owned() } else { paragraphs.join("\n") }
    })?;
    Ok(if listing.unreadable.is_empty() { exit::SUCCESS } else { exit::PARTIAL })
}

#[derive(Serialize)]
struct Entry {
    #[serde(flatten)]
    archived: Archived,
    /// The node that names the snapshot's history.
    history: NodeId,
    /// Whether `recover` chooses it.
    is_latest: bool,
}

/// A history is named after its last uploader, and a snapshot outside any history after the node that took it.
fn history_of(series: &Series<'_>, archived: &Archived) -> NodeId {
    series.histories.of_author(archived.node).map_or(archived.node, |history| history.head.node)
}

fn describe(series: &Series<'_>, policies: &Policies, own: &BTreeSet<NodeId>) -> String {
    let zone = TimeZone::system();
    let snapshots = series.snapshots();
    let owner = series.histories.owner();
    let is_recorded = owner.is_some_and(|owner| owner.head.branch.is_some());
    let has_others = series.histories.all().len() > 1
        || (is_recorded && snapshots.iter().any(|it| series.histories.of_author(it.node).is_none()));
    let mut rows = Vec::new();
    for archived in &snapshots {
        let mut names: Vec<&str> = archived.pins.iter().map(|pin| pin.as_str()).collect();
        if series.latest() == Some(archived.snapshot) {
            names.push("latest");
        }
        let mut row = vec![String::new(), text::date(&zone, archived.time_ms), archived.snapshot.short()];
        if has_others {
            let is_own = series.histories.of_author(archived.node).is_some_and(|history| history.is_of(own));
            let whose = if is_own { " (this cluster)" } else { "" };
            row.push(format!("history {}{whose}", history_of(series, archived).short()));
        }
        row.push(names.join(", "));
        rows.push(row);
    }
    let state = if series.head().is_some_and(|head| head.is_deleted) { " (deleted)" } else { "" };
    let list = if rows.is_empty() { "  no complete snapshot".to_owned() } else { text::table(&rows) };
    let keep = owner.and_then(|owner| policies.of(&owner.members));
    let retention =
        keep.map_or_else(|| "no retention is recorded".to_owned(), |it| format!("keeps {}", kept(it)));
    let size = text::bytes(series.bytes());
    format!("{}{state}: {size} in {}/; {retention}\n{}\n", series.name.service, series.name, list.trim_end())
}
