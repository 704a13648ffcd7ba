//! `snapctl archive prune`: applies the recorded retention, or removes what an operator names.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use jiff::tz::TimeZone;
use serde::Serialize;
use sustain_archive::{ArchiveError, Archived, Policies, Prune, Series};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::NodeId;
use sustain_proto::human::{counted, quoted};
use sustain_store::limits::PREFIX_DIGITS_MIN;

use super::access::{Access, own_nodes, read_all, warn_of_damage};
use super::unwanted::{check_kept, find_abandoned, find_snapshot};
use crate::confirm::Confirm;
use crate::output::Output;
use crate::target::Selection;
use crate::text;

/// Remove the snapshots that the archive's retention does not keep
///
/// Nodes do this after each upload, unless their access key may not delete. With a location, the command needs no node
/// and no recovery file. It exits with 3 if some service could not be pruned, and with 11 if a node is uploading all
/// of them.
///
/// Nothing is removed while a snapshot that would stay is incomplete, except damaged snapshots that you name. With
/// --forget, --snapshot or --directory, the command first downloads and checks the latest snapshot that stays.
///
/// Example: snapctl archive prune s3://backups/home --endpoint https://s3.example.org --credentials pruner.txt
#[derive(Debug, Args)]
pub(super) struct PruneArgs {
    /// `s3://BUCKET/PREFIX`, or a folder [default: this node's archive]
    location: Option<PathBuf>,

    #[command(flatten)]
    access: Access,

    /// Instead, remove the history of a former cluster or of a rehearsal, as `snapctl archive ls` names it
    #[arg(long, value_name = "HISTORY")]
    forget: Option<String>,

    /// Instead, remove the snapshot with this ID, even if it is pinned
    #[arg(long, value_name = "ID", conflicts_with = "forget")]
    snapshot: Option<String>,

    /// Instead, remove all snapshots of a purged or replaced service, by the directory that `snapctl archive ls` shows
    #[arg(long, value_name = "NAME", conflicts_with_all = ["forget", "snapshot"])]
    directory: Option<String>,

    /// Only list the snapshots that would be removed
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Serialize)]
struct Report {
    dry_run: bool,
    pruned: Vec<Archived>,
}

pub(super) fn run(args: &PruneArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let bucket = args.access.open(args.location.as_deref(), selection)?;
    let listing = read_all(&bucket)?;
    warn_of_damage(&listing, output);
    let policies = Policies::read(&bucket)?;
    let (prune, mut affected) = choose(args, &listing.series, selection)?;
    affected.retain(|series| is_affected(series, prune, &policies, output));
    let selected: Vec<Archived> =
        affected.iter().flat_map(|series| prune.select(series, &policies)).collect();
    if args.dry_run {
        output.result(&Report { dry_run: true, pruned: selected }, describe)?;
        return Ok(exit::SUCCESS);
    }
    if !matches!(prune, Prune::Expired) {
        output.message(&table(&selected));
        args.confirm.ask(&consequence(prune, selected.len()), output)?;
        check_kept(prune, &affected, &listing.series, output)?;
        // The answer and the download may have taken long.
        choose(args, &listing.series, selection)?;
    }
    let holder = NodeId::from_bytes(rand::random());
    let mut pruned = Vec::new();
    let mut codes = Vec::new();
    for series in &affected {
        match prune.run(&bucket, &series.name, holder, &selected) {
            Ok(removed) => pruned.extend(removed),
            Err(error @ ArchiveError::Undeletable { .. }) => return Err(error.into()),
            Err(error) => {
                let failure = Failure::from(error);
                codes.push(failure.exit_code);
                output.report(&Failure {
                    error: format!("{}: {}", series.name.service, failure.error),
                    ..failure
                });
            }
        }
    }
    output.result(&Report { dry_run: false, pruned }, describe)?;
    Ok(match codes.first() {
        None if listing.unreadable.is_empty() => exit::SUCCESS,
        Some(code) if codes.len() == affected.len() => *code,
        _ => exit::PARTIAL,
    })
}

fn consequence(prune: Prune, snapshots: usize) -> String {
    let count = counted(snapshots as u64, "snapshot", "snapshots");
    match prune {
        Prune::Snapshot(id) => format!("snapshot {} will be deleted from the archive for good", id.short()),
        Prune::Deleted | Prune::Replaced => format!("{count} will be deleted for good"),
        Prune::Expired | Prune::Forget(_) => format!("{count} of that history will be deleted for good"),
    }
}

/// Returns the prune that the options ask for, and the series to which it may apply.
fn choose<'a>(
    args: &PruneArgs,
    all: &'a [Series<'a>],
    selection: &Selection,
) -> Result<(Prune, Vec<&'a Series<'a>>), Failure> {
    if let Some(prefix) = &args.snapshot {
        let (series, id) = find_snapshot(all, prefix)?;
        return Ok((Prune::Snapshot(id), vec![series]));
    }
    if let Some(name) = &args.directory {
        let (series, prune) = find_abandoned(all, name, selection)?;
        return Ok((prune, vec![series]));
    }
    let Some(prefix) = &args.forget else { return Ok((Prune::Expired, all.iter().collect())) };
    let node = find_history(all, prefix)?;
    let own = own_nodes(selection.config_if_any()?.as_ref());
    if all.iter().any(|series| series.histories.of_author(node).is_some_and(|it| it.is_of(&own))) {
        let what = format!("{} is the history of this cluster", node.short());
        return Err(Failure::new(exit::USAGE, what).with_hint(
            "to end a rehearsal, stop the copy, run `snapctl archive run` here, and forget the other one",
        ));
    }
    Ok((Prune::Forget(node), all.iter().collect()))
}

/// Whether a prune applies to a series. Says why if it does not although the operator may expect it.
fn is_affected(series: &Series<'_>, prune: Prune, policies: &Policies, output: &Output) -> bool {
    let service = &series.name.service;
    let histories = &series.histories;
    let obstacle = match prune {
        Prune::Expired if histories.all().iter().all(|history| policies.of(&history.members).is_none()) => {
            "the archive does not record its retention; `snapctl archive set --keep-daily N` on a node does that"
        }
        Prune::Expired | Prune::Snapshot(_) | Prune::Deleted | Prune::Replaced => return true,
        Prune::Forget(node) if histories.of_author(node) == histories.owner() => {
            "that history is the one that `snapctl recover` returns"
        }
        Prune::Forget(node) => return authors(series).contains(&node),
    };
    output.message(&format!("note: {service} is not pruned, because {obstacle}"));
    false
}

/// The nodes that have taken or uploaded the snapshots of a series.
fn authors(series: &Series<'_>) -> BTreeSet<NodeId> {
    let members = series.histories.all().iter().flat_map(|history| history.members.iter().copied());
    members.chain(series.snapshots().iter().map(|archived| archived.node)).collect()
}

/// Finds the node whose ID begins with the name of a history.
fn find_history(all: &[Series<'_>], prefix: &str) -> Result<NodeId, Failure> {
    let mut nodes: BTreeSet<NodeId> = all.iter().flat_map(authors).collect();
    nodes.retain(|node| node.to_string().starts_with(&prefix.to_ascii_lowercase()));
    match nodes.first() {
        Some(node) if nodes.len() == 1 && prefix.len() >= PREFIX_DIGITS_MIN => Ok(*node),
        _ => Err(Failure::new(exit::NOT_FOUND, format!("{} names no single history", quoted(prefix)))
            .with_hint("`snapctl archive ls` shows the history of each snapshot, if a service has several")),
    }
}

/// Lists snapshots with their services and dates.
pub(super) fn table(snapshots: &[Archived]) -> String {
    let zone = TimeZone::system();
    let row = |it: &Archived| {
        let pins: Vec<&str> = it.pins.iter().map(|pin| pin.as_str()).collect();
        vec![
            String::new(),
            it.service.to_string(),
            text::date(&zone, it.time_ms),
            it.snapshot.short(),
            pins.join(", "),
        ]
    };
    text::table(&snapshots.iter().map(row).collect::<Vec<_>>()).trim_end().to_owned()
}

fn describe(report: &Report) -> String {
    let verb = if report.dry_run { "would remove" } else { "removed" };
    let count = counted(report.pruned.len() as u64, "snapshot", "snapshots");
    format!("{verb} {count}\n{}", table(&report.pruned)).trim_end().to_owned()
}
