//! `snapctl log`: lists the snapshots of a service.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use serde_json::Value;
use sustain_node::operations::Failure;
use sustain_node::{exit, log, routes};
use sustain_proto::ServiceName;
use sustain_proto::human::counted;
use sustain_store::Store;

use crate::exit_codes::EXIT_CODES;
use crate::graph::{Vertex, draw};
use crate::output::{Output, to_value};
use crate::target::{Selection, Target};
use crate::text;

/// List the snapshots of a service, oldest first
///
/// Snapshots that are partly or entirely unreadable are listed with the reason; if all are, the command exits with
/// 13. A snapshot is durable when enough other nodes have it or a descendant of it. For pushed files, other nodes learn
/// this a few seconds after the one that stored them. Until then they show `?`, or null with --json.
///
/// Example: snapctl --store ./states log mail
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct LogArgs {
    /// Service name
    service: ServiceName,

    /// Draw takeovers, branches and merges as a graph
    #[arg(long)]
    graph: bool,
}

pub(crate) fn run(args: LogArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let mut names = BTreeMap::new();
    let value: Value = match selection.target(false)? {
        Target::Store(store) => {
            let listed = log::log(&store, &args.service)?;
            warn_about_bad_manifests(&store, output);
            to_value(&listed)?
        }
        Target::Daemon(client) => {
            if args.graph {
                let status = client.status()?;
                let peers = status.peers.into_iter().map(|peer| (peer.view.id.to_string(), peer.view.name));
                names = peers.chain([(status.id.to_string(), status.name)]).collect();
            }
            client.get(routes::LOG.of(&args.service).untyped())?
        }
    };
    output.result(&value, |value| if args.graph { graph(value, &names) } else { describe(value) })?;
    Ok(report_unreadable(&args.service, &value, output))
}

/// Warns about unreadable manifests, which may belong to any service.
fn warn_about_bad_manifests(store: &Store, output: &Output) {
    let bad = store.opened().bad.iter();
    for bad in bad.filter(|bad| bad.path.extension().is_some_and(|end| end == "manifest")) {
        let (path, reason) = (bad.path.display(), &bad.reason);
        output
            .message(&format!("warning: {path}: {reason}; it may belong to this service and is not listed"));
    }
}

/// Reports unreadable snapshots after the listing, and returns the exit code.
fn report_unreadable(service: &ServiceName, value: &Value, output: &Output) -> u8 {
    let all = value.as_array().map_or(0, Vec::len);
    let bad =
        value.as_array().into_iter().flatten().filter(|snapshot| snapshot["problem"].is_string()).count();
    let why = "cannot be read completely: files are missing or damaged";
    if bad > 0 && bad == all {
        let what = counted(bad as u64, "snapshot", "snapshots");
        let failure = Failure::new(exit::CORRUPT, format!("{what} of {service} {why}"));
        output.report(&failure.with_hint("`snapctl verify` names every damaged file"));
        return exit::CORRUPT;
    }
    if bad > 0 {
        output.message(&format!("warning: {bad} of {all} snapshots {why}"));
    }
    exit::SUCCESS
}

fn describe(value: &Value) -> String {
    let header = ["snapshot", "number", "kind", "term", "parents", "size", "stored", "durable", "age"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    let now_ms = sustain_node::clock::wall_ms();
    let snapshots = || value.as_array().into_iter().flatten();
    rows.extend(snapshots().map(|snapshot| row(snapshot, now_ms)));
    let problems = std::iter::once(None).chain(snapshots().map(|snapshot| snapshot["problem"].as_str()));
    let mut text = String::new();
    for (line, problem) in text::table(&rows).lines().zip(problems) {
        text.push_str(&format!("{line}\n"));
        if let Some(problem) = problem {
            text.push_str(&format!("  problem: {problem}\n"));
        }
    }
    text
}

/// Draws the snapshots as a graph. `names` maps node IDs to names.
fn graph(value: &Value, names: &BTreeMap<String, String>) -> String {
    let all: Vec<&Value> = value.as_array().into_iter().flatten().collect();
    let now_ms = sustain_node::clock::wall_ms();
    let vertices: Vec<Vertex> = all.iter().map(|snapshot| vertex(snapshot, &all)).collect();
    let cells = |(line, at): (String, Option<usize>)| {
        let mut cells = vec![line];
        if let Some(snapshot) = at.and_then(|at| all.get(at)) {
            let term = &snapshot["term"];
            let node = term["node"].as_str().unwrap_or("?");
            let name = names.get(node).cloned().unwrap_or_else(|| node.chars().take(12).collect());
            let row = row(snapshot, now_ms);
            let [id, seq, .., durable, age] = &row[..] else { return cells };
            let leader = format!("{name}, term {}", term["counter"]);
            cells.extend([seq.clone(), id.clone(), leader, durable.clone(), age.clone()]);
        }
        cells
    };
    let header = ["", "number", "snapshot", "taken by", "durable", "age"].map(str::to_owned).to_vec();
    text::table(&std::iter::once(header).chain(draw(&vertices).into_iter().map(cells)).collect::<Vec<_>>())
}

fn vertex(snapshot: &Value, all: &[&Value]) -> Vertex {
    let seq = |value: &Value| value["seq"].as_u64().unwrap_or(0);
    let parents = || snapshot["parents"].as_array().into_iter().flatten().skip(1);
    let is_last =
        |one: &Value| !all.iter().any(|other| other["term"] == one["term"] && seq(other) > seq(one));
    let is_merged = |other: &Value| {
        // If the merging snapshot was dropped, `merged_by` names a later one.
        let is_recorded = other["merged_by"] == snapshot["id"] && is_last(other);
        is_recorded || parents().any(|parent| *parent == other["id"])
    };
    let merged: BTreeSet<String> =
        all.iter().filter(|other| is_merged(other)).map(|other| other["term"].to_string()).collect();
    let origin = &snapshot["origin"];
    Vertex {
        term: snapshot["term"].to_string(),
        seq: seq(snapshot),
        origin: origin.is_object().then(|| (origin["parent"].to_string(), seq(origin))),
        merged: merged.into_iter().collect(),
    }
}

fn row(snapshot: &Value, now_ms: u64) -> Vec<String> {
    let number = |key: &str| snapshot[key].as_u64().unwrap_or(0);
    let short = |id: &Value| id.as_str().unwrap_or("?").chars().take(12).collect::<String>();
    let parents: Vec<String> = snapshot["parents"].as_array().into_iter().flatten().map(short).collect();
    let kind = match &snapshot["base"] {
        Value::String(base) => format!("delta of {}", base.chars().take(12).collect::<String>()),
        _ => "base".to_owned(),
    };
    vec![
        short(&snapshot["id"]),
        number("seq").to_string(),
        kind,
        format!("{}.{}", snapshot["term"]["counter"], short(&snapshot["term"]["node"])),
        if parents.is_empty() { "-".to_owned() } else { parents.join("+") },
        text::bytes(number("bytes")),
        text::bytes(number("bytes_new")),
        match snapshot["durable"].as_bool() {
            Some(true) => "yes",
            Some(false) => "no",
            None => "?",
        }
        .to_owned(),
        text::millis(now_ms.saturating_sub(number("time_ms"))),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Regression: after a rebase dropped the merging snapshot, the merged branch was drawn as a dead end.
    #[test]
    fn merged_branch_joins_a_later_snapshot_if_the_merge_was_dropped() {
        let one = |id: &str, term: &str, seq: u64, merged_by: Option<&str>| {
            let origin = (term == "b").then(|| json!({ "parent": "a", "seq": 1 }));
            json!({ "id": id, "term": term, "seq": seq, "origin": origin, "merged_by": merged_by })
        };
        let list = [
            one("a1", "a", 1, None),
            one("a2", "a", 2, Some("b9")),
            one("a3", "a", 3, Some("b9")),
            one("b9", "b", 9, None),
        ];
        let all: Vec<&Value> = list.iter().collect();
        let merged: Vec<Vec<String>> = all.iter().map(|snapshot| vertex(snapshot, &all).merged).collect();
        assert_eq!(merged, [vec![], vec![], vec![], vec!["\"a\"".to_owned()]]);
    }
}
