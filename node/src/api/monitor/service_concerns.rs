//! Logic: the causes of a verdict and the next steps. The texts are fixed, because the daemon's own messages may quote
//! paths and guest output.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use sustain_proto::human::counted;

use super::sample::{Quorum, Sample};
use super::verdict::duration;
use crate::clock::millis;
use crate::limits;
use crate::service::vitals::{Condition, ConditionSet, Fitness};
use crate::service::{Conflict, ConflictKind};

/// The most names in one sentence, and the most conflicts in one verdict.
const LISTED_MAX: usize = 5;

/// Something that needs attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Finding {
    /// What is the case.
    pub what: String,
    /// What to do about it.
    pub next: String,
    /// A command that helps with that.
    pub command: Option<String>,
}

impl Finding {
    pub(crate) fn new(what: impl Into<String>, next: impl Into<String>) -> Self {
        Self { what: what.into(), next: next.into(), command: None }
    }

    pub(crate) fn command(self, command: impl Into<String>) -> Self {
        Self { command: Some(command.into()), ..self }
    }
}

/// Joins names for a sentence; none if there are none.
pub(crate) fn listed(names: &[&str]) -> Option<String> {
    match names.split_last()? {
        (only, []) => Some((*only).to_owned()),
        (last, others) if names.len() <= LISTED_MAX => Some(format!("{} and {last}", others.join(", "))),
        _ => Some(format!("{} and {} more", names[..LISTED_MAX].join(", "), names.len() - LISTED_MAX)),
    }
}

fn standbys(vitals: &Sample, wanted: Fitness) -> Vec<&str> {
    let matching = vitals.standbys.iter().filter(|(.., fitness)| *fitness == wanted);
    matching.map(|(_, name, _)| name.as_str()).collect()
}

/// Why the service has less protection than its tolerance asks for; empty if it has all of it, or is about to.
pub(super) fn risks(vitals: &Sample, primary: &str, conditions: ConditionSet) -> Vec<Finding> {
    let mut all = Vec::from_iter(replication(vitals, primary, conditions));
    if vitals.reachable > 1 && standbys(vitals, Fitness::Ready).is_empty() {
        let next = "See what each node lacks.";
        all.push(Finding::new("No standby could take over.", next).command("snapctl status"));
    } else if vitals.needs_majority && vitals.members > 1 && vitals.reachable <= vitals.members / 2 + 1 {
        let what = format!(
            "The loss of one more node would leave no majority, which {} needs.",
            vitals.majority_rule()
        );
        all.push(Finding::new(what, "Bring the missing nodes back, or add a node."));
    } else if vitals.members > 1 && vitals.quorum.map(Quorum::spare).is_some_and(|spare| spare < Some(1)) {
        let what = "The loss of one more voter would leave its log without a majority.";
        let advice = "See on the primary which voters do not follow the log.";
        all.push(Finding::new(what, advice).command("snapctl status --verbose"));
    }
    let is_so = |condition| conditions.has(condition) || vitals.local.has(condition);
    // Only one primary of a synchronous service can commit its output.
    if is_so(Condition::Rival) && !vitals.is_sync() {
        let next = "Restore the network between them. Until then their data diverges.";
        all.push(Finding::new("Two primaries serve clients and cannot reach each other.", next));
    }
    let failures = [
        (Condition::MergeFailed, "Another branch cannot be merged, so the running service lacks its writes."),
        (
            Condition::NewProbeFails,
            "The service has never passed its new probe, so its failure would go unnoticed.",
        ),
    ];
    for (condition, what) in failures {
        if conditions.has(condition) {
            all.push(Finding::new(what, "See the cause.").command("snapctl status"));
        }
    }
    if is_so(Condition::Duplicate) {
        let next = "Stop one of them.";
        all.push(Finding::new("Two machines use the same node key.", next).command("snapctl status"));
    }
    all
}

/// The primary reaches no node outside its site.
fn cut_off(vitals: &Sample, site: &str) -> Finding {
    let what = format!(
        "New snapshots cannot become durable: that takes a node outside the site {site}, and none is reachable."
    );
    let next = "Bring one back, or remove those that are gone for good. To accept copies within one site";
    if vitals.is_created {
        let command = format!("snapctl service set {} --site-durability=false", vitals.service);
        Finding::new(what, format!("{next}:")).command(command)
    } else {
        let edit = "set `site-durability = false` for the service in each node's configuration file";
        Finding::new(what, format!("{next}, {edit}, and restart the nodes."))
    }
}

/// The first reason why new work does not reach enough other nodes.
fn replication(vitals: &Sample, primary: &str, conditions: ConditionSet) -> Option<Finding> {
    let needed = u64::from(vitals.tolerance) + 1;
    let others = vitals.reachable_stores as u64;
    let needs = counted(needed, "other node", "other nodes");
    let interval = Duration::from_millis(vitals.interval_ms);
    let late = interval.saturating_mul(limits::DURABLE_LATE_INTERVALS).max(limits::DURABLE_LATE_MIN);
    let level = vitals.replication.durable.map(|(_, level)| level);
    if vitals.is_sync() && vitals.members == 1 {
        Some(
            Finding::new("Only this node's disk protects its writes.", "Add nodes.")
                .command("snapctl invite"),
        )
    } else if (vitals.stores as u64) < needed {
        let mut has = counted(vitals.stores as u64 + 1, "node", "nodes");
        if vitals.members > vitals.stores + 1 {
            has += " that can store it, the primary included";
        }
        let what =
            format!("No snapshot can become durable: that takes {needs}, and the cluster has only {has}.");
        Some(Finding::new(what, "Add a node.").command("snapctl invite"))
    } else if others == 0 && vitals.reachable > 1 && vitals.is_sync() {
        let what = format!(
            "Only {primary} and the witness are left, so one more loss stops the service. New writes may be only on \
             the disk of {primary}."
        );
        Some(Finding::new(what, "Bring the missing nodes back, or add a node.").command("snapctl invite"))
    } else if others < needed {
        let reachable =
            if others == 0 { "none is".to_owned() } else { format!("only {}", counted(others, "is", "are")) };
        let what =
            format!("New snapshots cannot become durable: that takes {needs}, and {reachable} reachable.");
        Some(Finding::new(what, "Bring the missing nodes back, or add a node.").command("snapctl invite"))
    } else if let Some(site) = vitals.site.as_ref().filter(|site| site.is_cut_off) {
        Some(cut_off(vitals, &site.domain))
    } else if conditions.has(Condition::Loading) {
        let what =
            format!("{primary} is still fetching the restored disk, and takes no snapshot until it has it.");
        Some(Finding::new(what, "Keep the other nodes running."))
    } else if conditions.has(Condition::NoSnapshots) {
        let effect =
            if vitals.is_sync() { "its log cannot be truncated" } else { "new work exists only there" };
        let what = format!("{primary} is not taking snapshots, so {effect}.");
        Some(Finding::new(what, "Check that node's free space and load.").command("snapctl status"))
    } else if vitals.replication.waiting_ms > millis(late) {
        let site = vitals.site.as_ref().filter(|site| site.is_required);
        let site = site.map(|site| format!(", and to leave the site {}", site.domain)).unwrap_or_default();
        let what = format!(
            "A snapshot has waited {} to reach {needs}{site}.",
            duration(vitals.replication.waiting_ms)
        );
        Some(
            Finding::new(what, "Check the network and the other nodes' free space.")
                .command("snapctl doctor"),
        )
    } else if level.is_some_and(|level| level < vitals.tolerance) {
        let what = format!("The newest durable snapshot is no longer on {needs}.");
        Some(Finding::new(what, "Bring the missing nodes back, or add a node.").command("snapctl status"))
    } else if level == Some(0) && conditions.has(Condition::Incomplete) {
        let what = format!("{primary} is still fetching the restored disk, which only one other node has.");
        Some(Finding::new(what, "Keep the other nodes running."))
    } else {
        None
    }
}

pub(super) fn conflicts(vitals: &Sample) -> impl Iterator<Item = Finding> {
    vitals.conflicts.iter().rev().take(LISTED_MAX).map(|Conflict { kind, node, seq, .. }| {
        let what = match kind {
            ConflictKind::Conflict => "served on another branch",
            ConflictKind::Rollback => "had saved before an older snapshot was restored",
        };
        let what = format!("The running service lacks what {node} {what}, up to snapshot {seq}.");
        Finding::new(what, "Choose the branch that continues, from those that the status command lists:")
            .command(format!("snapctl resolve {} --keep SNAPSHOT", vitals.service))
    })
}

/// What needs attention, whatever the verdict.
pub(super) fn notes(vitals: &Sample) -> Vec<Finding> {
    let mut all = Vec::new();
    let lost = standbys(vitals, Fitness::Unreachable);
    if let Some(names) = listed(&lost).filter(|_| vitals.last_primary.is_some()) {
        let is = if lost.len() == 1 { "is" } else { "are" };
        let next = "Check power and network. If a node is gone for good:";
        all.push(Finding::new(format!("{names} {is} unreachable."), next).command("snapctl remove NODE"));
    }
    let status = |what: String| Finding::new(what, "See the cause.").command("snapctl status");
    all.extend(
        listed(&standbys(vitals, Fitness::Unfit)).map(|names| status(format!("{names} cannot take over."))),
    );
    let primary = vitals.primary.as_ref().map(|primary| primary.conditions).unwrap_or_default();
    let is_only_local = !primary.has(Condition::Unhealthy) && vitals.replication.running_seq > 0;
    let notes = [
        (primary.has(Condition::RebaseFailed), "A rebase failed, so old snapshots are not dropped."),
        (vitals.local.has(Condition::Misconfigured), "This node cannot apply all of the service's settings."),
        (vitals.local.has(Condition::DrillFailed), "The last drill on this node failed."),
        (vitals.local.has(Condition::CopyFailed), "This node should run a copy of the service and does not."),
        (vitals.local.has(Condition::Unhealthy) && is_only_local, "The last probe from this node failed."),
    ];
    all.extend(notes.into_iter().filter(|(is_so, _)| *is_so).map(|(_, what)| status(what.to_owned())));
    all
}
