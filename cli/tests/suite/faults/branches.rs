//! The operator's part: collects conflict reports, reads the retained branches, and resolves.

use std::collections::BTreeSet;

use serde_json::Value;

use super::history::Report;
use super::testbed::{SERVICE, Testbed, ensure, name};
use crate::cluster::get_text;
use crate::marks::http_of;

pub(super) fn reports(bed: &Testbed) -> Result<Vec<Report>, String> {
    let report = |node| {
        let status = bed.status(node)?;
        let conflicts = status["conflicts"].as_array().map_or(0, Vec::len);
        let alerts = conflicts > 0
            && !status["problem"].is_null()
            && conflict_metric(bed, node) == Some(conflicts)
            && bed.snapctl(node, &["status", "--check"]).is_err();
        Ok(Report { conflicts, alerts })
    };
    bed.nodes().into_iter().map(report).collect()
}

fn conflict_metric(bed: &Testbed, node: u8) -> Option<usize> {
    let metrics = bed.network().at(node, || get_text(http_of(&bed.cluster, node), "/metrics"))?;
    let line = metrics.lines().find(|line| line.starts_with("sustain_service_conflicts"))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Resolves all conflicts in favour of the running branch.
pub(super) fn keep_running(bed: &Testbed, node: u8, running: &[usize]) -> Result<(), String> {
    let durable = bed.wait("a durable snapshot", || id(&bed.status(node)?["durable"]))?;
    resolve(bed, node, &durable)?;
    ensure(includes(&bed.read(node)?, running), || "keeping the running branch lost writes".into())
}

/// Switches to each retained branch and adds its values to `retained`, then returns to the running branch.
pub(super) fn read_retained(
    bed: &Testbed,
    node: u8,
    running: &[usize],
    retained: &mut Vec<Vec<usize>>,
) -> Result<(), String> {
    let conflicts = bed.wait("the retained snapshots", || snapshots(&bed.status(node)?["conflicts"]))?;
    let mut pinned = snapshots(&resolve(bed, node, &conflicts[0])?["pinned"])?;
    retained.push(bed.read(node)?);
    // The branch that was running is the one pin that was not listed as a conflict. Visit it last.
    pinned.sort_by_key(|snapshot| !conflicts.contains(snapshot));
    for snapshot in &pinned {
        resolve(bed, node, snapshot)?;
        retained.push(bed.read(node)?);
    }
    ensure(includes(&retained.pop().unwrap(), running), || "switching branches and back lost writes".into())
}

/// Frees the branches that have been inspected.
pub(super) fn unpin(bed: &Testbed) -> Result<(), String> {
    for node in bed.nodes() {
        for pin in bed.snapctl(node, &["pins"])?.as_array().unwrap() {
            bed.snapctl(node, &["unpin", pin["name"].as_str().unwrap()])?;
        }
    }
    Ok(())
}

fn resolve(bed: &Testbed, node: u8, snapshot: &str) -> Result<Value, String> {
    bed.note(&format!("  resolving at {}: keep {snapshot:.12}", name(node)));
    bed.snapctl(node, &["resolve", SERVICE, "--keep", snapshot])
}

fn snapshots(list: &Value) -> Result<Vec<String>, String> {
    let entries = list.as_array().filter(|entries| !entries.is_empty()).ok_or("no snapshot is listed")?;
    entries.iter().map(|entry| id(&entry["snapshot"])).collect()
}

fn id(value: &Value) -> Result<String, String> {
    value.as_str().map(str::to_owned).ok_or_else(|| format!("the snapshot id is {value}"))
}

fn includes(values: &[usize], expected: &[usize]) -> bool {
    BTreeSet::from_iter(values).is_superset(&BTreeSet::from_iter(expected))
}
