//! Logic: derives the concerns of a service from its sample.

use std::time::Duration;

use sustain_proto::human::{Size, counted};
use sustain_proto::wire::PowerState;

use super::concern::{Concern, Impact, LISTED_MAX, listed};
use super::sample::{Quorum, Sample};
use crate::clock::duration;
use crate::clock::millis;
use crate::limits;
use crate::replica::scrub::LostData;
use crate::service::application::{Container, Docker};
use crate::service::service_health::{Primary, StandbyHealth};
use crate::service::{ConditionBits, Conflict, ConflictKind, Flag, Life, ProblemKind};

fn risk(what: impl Into<String>, next: impl Into<String>) -> Concern {
    Concern::new(Impact::Risk, what, next)
}

/// Why a service that has an established primary answers no client.
pub(super) fn outage(
    service_health: &Sample,
    Primary { name, power, conditions, .. }: &Primary,
) -> Option<Concern> {
    let down = |what: &str, next: &str| Concern::new(Impact::Outage, what, next).command("snapctl status");
    let has_snapshot = service_health.replication.running_seq > 0;
    Some(if conditions.has(ProblemKind::Power) {
        down(&format!("{name} could not power the VM on."), "Remove the cause, and start the service.")
    } else if *power == PowerState::Stopped {
        return None;
    } else if conditions.has(ProblemKind::Stalled) && conditions.has(Flag::Incomplete) {
        let what = format!("The guest is paused, and {name} still lacks part of the restored disk.");
        down(&what, "Bring back a node that has it, and check the network and the free space.")
    } else if conditions.has(ProblemKind::Stalled) {
        let what = format!("The guest is paused because its disk cannot be read or written on {name}.");
        down(&what, "Check that node's disk and free space.").command("snapctl doctor")
    } else if service_health.quorum.is_some_and(|quorum| quorum.spare().is_none()) && has_snapshot {
        let what = "Its output waits, because no majority of its voters follows the log.";
        down(what, "See which voters are missing, and bring them back.")
    } else if conditions.has(ProblemKind::Output) && has_snapshot {
        down(
            &format!("Its output waits, because {name} commits no checkpoints."),
            "See the reason on that node.",
        )
    } else if conditions.has(ProblemKind::Admission) && conditions.has(ProblemKind::Snapshot) {
        let what = format!(
            "Its clients wait, because {name} cannot store the snapshots that would keep their writes."
        );
        down(&what, "Free some space on that node, or repair its disk.").command("snapctl doctor")
    } else if conditions.has(ProblemKind::Admission) || service_health.local.has(ProblemKind::Admission) {
        let what = "The service's type admits no client until there is only one primary and one branch.";
        down(what, "If this lasts, see what it waits for.")
    } else if conditions.has(ProblemKind::LanLink) {
        let next = "Check the cable and the switch. The guest moves as soon as a standby has a link.";
        down(&format!("{name} has no link to the guest's LAN."), next)
    } else if conditions.has(ProblemKind::Unhealthy) {
        let next = "Wait if the guest is booting, and otherwise see the cause on that node. \
                    `snapctl service restart SERVICE --force` reboots it, and loses what it has not synced.";
        down(&format!("It fails its probe on {name}, or has panicked."), next)
    } else {
        return None;
    })
}

/// The concern about a guest that has not come up.
fn lifeless(service_health: &Sample, life: Life) -> Option<Concern> {
    match life {
        Life::Up => None,
        Life::Booting => {
            Some(Concern::new(Impact::Pending, "The guest is booting.", "This should end by itself."))
        }
        Life::Silent => {
            let what = "The guest has not come up: it has neither configured its network card nor started its agent.";
            let concern = Concern::new(Impact::Impairment, what, "See what it has printed:");
            Some(concern.command(format!("snapctl console {}", service_health.service)))
        }
    }
}

/// The concern about data without a good copy. The names of files are not for every reader.
fn loss(lost: &LostData) -> Concern {
    let what = format!("No node can read {} of its disk.", Size(lost.bytes));
    let next = "Bring back any node or archive that may have a good copy. Otherwise, replace the files that \
                `snapctl status` names, and accept the loss:";
    let pins: Vec<String> = lost.pins.iter().map(|pin| format!("snapctl unpin {pin}")).collect();
    Concern::new(Impact::Impairment, what, next).command(pins.join(" && "))
}

/// What does not work in a guest that is powered on.
pub(super) fn application(service_health: &Sample, primary: &Primary) -> Vec<Concern> {
    let Primary { name, conditions, life, lacks_space, .. } = primary;
    let mut all = Vec::from_iter(lifeless(service_health, *life));
    if *lacks_space {
        let what = "The guest can hardly write, because the nodes have too little space to save more.";
        let next = "Free space on the nodes. Or stop the uploads, and delete data with `snapctl exec`, followed by \
                    `sync` and `fstrim`. Retained snapshots keep deleted data, unless `snapctl service set` lowers \
                    `--keep-hourly`, `--keep-daily` and any longer rule. Then:";
        all.push(
            Concern::new(Impact::Impairment, what, next)
                .command(format!("snapctl gc {}", service_health.service)),
        );
    }
    all.extend(service_health.lost.as_ref().map(loss));
    if conditions.has(ProblemKind::Probe) {
        let what = format!("It fails its probe on {name}, but it still answers, or it has a new probe.");
        all.push(Concern::see_status(Impact::Impairment, what));
    }
    if service_health.local.has(ProblemKind::Hook) {
        let what = format!("Its hook fails on {name}, so its clients may not find it.");
        all.push(Concern::see_status(Impact::Impairment, what));
    }
    let service = &service_health.service;
    if service_health.is_unsynced {
        let what = "Its answers wait, because the guest has not synced its files.";
        let next = "This ends when the other nodes have its writes. If it lasts, read the guest's messages:";
        all.push(
            Concern::new(Impact::Impairment, what, next).command(format!("snapctl console {service} --log")),
        );
    }
    for volume in service_health.absent_shares.iter().take(LISTED_MAX) {
        all.push(Concern::new(
            Impact::Impairment,
            format!("The server of the volume {volume} does not answer."),
            "Start that server, and check that the primary may reach it. The containers wait for it.",
        ));
    }
    all.extend(containers(service_health));
    all
}

/// What does not work in the guest's Docker.
fn containers(service_health: &Sample) -> Vec<Concern> {
    let service = &service_health.service;
    let docker = |impact, what| {
        let command = format!("snapctl exec {service} -- tail /run/docker.log");
        Concern::new(impact, what, "If this lasts, read its log:").command(command)
    };
    let pending = |what: &str| Concern::new(Impact::Pending, what, "This should end by itself.");
    let mut all = Vec::new();
    match &service_health.docker {
        None => {}
        Some(Docker::Unasked) => all.push(pending("This node does not know its containers yet.")),
        Some(Docker::Unreachable | Docker::Slow) => {
            all.push(docker(Impact::Impairment, "Docker does not answer."))
        }
        Some(Docker::Absent) => all.push(docker(Impact::Outage, "Docker does not run.")),
        Some(Docker::Unaddressed) => all.push(Concern::new(
            Impact::Outage,
            "The guest has no address on the LAN.",
            "Check the DHCP server.",
        )),
        Some(report @ Docker::Lists { .. }) => {
            let containers = report.containers().unwrap_or_default();
            for container in report.failing().take(LISTED_MAX) {
                let what = format!("The container {}.", container.describe());
                let command = format!("snapctl logs {service} {}", container.name);
                all.push(Concern::new(Impact::Impairment, what, "Read its log:").command(command));
            }
            if let Some(container) = containers.iter().find(|container| container.is_starting()) {
                all.push(pending(&format!("The container {}.", container.describe())));
            }
            if !containers.iter().any(Container::is_running) {
                let next = "Unless the service is being created or has just booted, start them:";
                let project = containers.iter().find_map(|container| container.name.split_once('/'));
                let option = project.map(|(project, _)| format!(" -p {project}")).unwrap_or_default();
                let command = format!("snapctl exec {service} -- compose{option} up --detach");
                all.push(Concern::new(Impact::Outage, "No container runs.", next).command(command));
            }
        }
    }
    all
}

fn standbys(service_health: &Sample, wanted: StandbyHealth) -> Vec<&str> {
    let matching = service_health.standbys.iter().filter(|(.., standby_health)| *standby_health == wanted);
    matching.map(|(_, name, _)| name.as_str()).collect()
}

/// Why the service has less protection than its tolerance asks for; empty if it has all of it, or is about to.
pub(super) fn risks(service_health: &Sample, primary: &str, conditions: ConditionBits) -> Vec<Concern> {
    let mut all = Vec::from_iter(replication(service_health, primary, conditions));
    let has_snapshot = service_health.replication.durable.is_some();
    if service_health.awaits_commit() && has_snapshot {
        let what = format!(
            "The voters do not have the state of {primary} yet, so a failover may lose acknowledged writes."
        );
        all.push(risk(what, "Keep the nodes running. This ends when a snapshot has reached a majority."));
    }
    let lacks_standby =
        service_health.reachable > 1 && standbys(service_health, StandbyHealth::Ready).is_empty();
    if lacks_standby && !standbys(service_health, StandbyHealth::Unproven).is_empty() {
        // A standby needs a snapshot for its proof, and the verdict says so if there is none.
        if has_snapshot {
            all.push(risk(
                "No standby has shown yet that it can restore the service.",
                "This should end by itself.",
            ));
        }
    } else if lacks_standby {
        let impact = if service_health.standbys.is_empty() { Impact::Limit } else { Impact::Risk };
        let next = "See what each node lacks.";
        all.push(Concern::new(impact, "No standby could take over.", next).command("snapctl status"));
    } else if service_health.needs_majority
        && service_health.members > 1
        && service_health.reachable <= service_health.members / 2 + 1
    {
        let what = format!(
            "The loss of one more node would leave no majority, which {} needs.",
            service_health.majority_rule()
        );
        let impact = if service_health.members == 2 { Impact::Limit } else { Impact::Risk };
        all.push(Concern::new(impact, what, "Bring the missing nodes back, or add a node."));
    } else if service_health.members > 1
        && service_health.quorum.map(Quorum::spare).is_some_and(|spare| spare < Some(1))
    {
        let what = "The loss of one more voter would leave its log without a majority.";
        let advice = "See on the primary which voters do not follow the log.";
        all.push(risk(what, advice).command("snapctl status --verbose"));
    } else if service_health.minority_needs_operator
        && service_health.reachable > 1
        && 2 * (service_health.reachable - 1) < service_health.members
    {
        let what = format!(
            "After the loss of {primary}, the remaining nodes would wait for `snapctl service take-over`."
        );
        all.push(risk(what, "Bring the missing nodes back, or add a node."));
    }
    if service_health.losses_max == 0 {
        let what = format!("The other nodes lack the memory to take over all services of {primary}.");
        all.push(risk(what, "Move, shrink or stop a service, or add memory.").command("snapctl doctor"));
    }
    if service_health.is_async_unasked {
        all.push(async_unasked(service_health));
    }
    let is_so =
        |problem_kind: ProblemKind| conditions.has(problem_kind) || service_health.local.has(problem_kind);
    // Only one primary of a synchronous service can commit its output.
    if is_so(ProblemKind::Rival) && !service_health.has_log() {
        let next = "Restore the network between them. Until then their data diverges.";
        all.push(risk("Two primaries serve clients and cannot reach each other.", next));
    }
    if is_so(ProblemKind::Merge) {
        let what = "Another branch cannot be merged, so the running service lacks its writes.";
        all.push(Concern::see_status(Impact::Risk, what));
    }
    if is_so(ProblemKind::Duplicate) {
        let next = "Stop one of them.";
        all.push(risk("Two machines use the same node key.", next).command("snapctl status"));
    }
    all
}

/// The service has kept the mode that an earlier release chose for it, or that a removed setting required.
fn async_unasked(service_health: &Sample) -> Concern {
    let what =
        "It is asynchronous although nobody has asked for that, so a failure loses acknowledged writes.";
    if service_health.is_created {
        let command = format!("snapctl service set {} --durability sync", service_health.service);
        risk(what, "Confirm that with `--durability async`, or change it:").command(command)
    } else {
        let next = "Set `durability` to \"sync\", or to \"async\" to confirm it, for the service in each node's \
                    configuration file, and restart the nodes.";
        risk(what, next)
    }
}

/// The primary reaches no node outside its site.
fn cut_off(service_health: &Sample, site: &str) -> Concern {
    let what = format!(
        "New snapshots cannot become durable: that takes a node outside the site {site}, and none is reachable."
    );
    let next = "Bring one back, or remove those that are gone for good. To accept copies within one site";
    if service_health.is_created {
        let command = format!("snapctl service set {} --site-durability=false", service_health.service);
        risk(what, format!("{next}:")).command(command)
    } else {
        let edit = "set `site-durability = false` for the service in each node's configuration file";
        risk(what, format!("{next}, {edit}, and restart the nodes."))
    }
}

/// The first reason why new work does not reach enough other nodes.
fn replication(service_health: &Sample, primary: &str, conditions: ConditionBits) -> Option<Concern> {
    let needed = u64::from(service_health.tolerance) + 1;
    let others = service_health.reachable_stores as u64;
    let needs = counted(needed, "other node", "other nodes");
    let interval = Duration::from_millis(service_health.interval_ms);
    let late = interval.saturating_mul(limits::DURABLE_LATE_INTERVALS).max(limits::DURABLE_LATE_MIN);
    let level = service_health.replication.durable.map(|(_, level)| level);
    if service_health.has_log() && service_health.members == 1 {
        Some(
            Concern::new(Impact::Limit, "Only this node's disk protects its writes.", "Add nodes.")
                .command("snapctl invite"),
        )
    } else if (service_health.stores as u64) < needed {
        let mut has = counted(service_health.stores as u64 + 1, "node", "nodes");
        if service_health.members > service_health.stores + 1 {
            has += " that can store it, the primary included";
        }
        let what =
            format!("No snapshot can become durable: that takes {needs}, and the cluster has only {has}.");
        let impact = if service_health.members == 1 { Impact::Limit } else { Impact::Risk };
        Some(Concern::new(impact, what, "Add a node.").command("snapctl invite"))
    } else if others == 0 && service_health.reachable > 1 && service_health.has_log() {
        let what = format!(
            "Only {primary} and the witness are left, so one more loss stops the service. New writes may be only on \
             the disk of {primary}."
        );
        Some(risk(what, "Bring the missing nodes back, or add a node.").command("snapctl invite"))
    } else if others < needed {
        let reachable =
            if others == 0 { "none is".to_owned() } else { format!("only {}", counted(others, "is", "are")) };
        let what =
            format!("New snapshots cannot become durable: that takes {needs}, and {reachable} reachable.");
        Some(risk(what, "Bring the missing nodes back, or add a node.").command("snapctl invite"))
    } else if let Some(site) = service_health.site.as_ref().filter(|site| site.is_cut_off) {
        Some(cut_off(service_health, &site.domain))
    } else if conditions.has(Flag::Loading) {
        let what =
            format!("{primary} is still fetching the restored disk, and takes no snapshot until it has it.");
        Some(risk(what, "Keep the other nodes running."))
    } else if conditions.has(ProblemKind::Snapshot) {
        let effect = if service_health.has_log() {
            "its log cannot be truncated"
        } else {
            "new work exists only there"
        };
        let what = format!("{primary} is not taking snapshots, so {effect}.");
        Some(risk(what, "Check that node's free space and load.").command("snapctl status"))
    } else if service_health.replication.waiting_ms > millis(late) {
        let site = service_health.site.as_ref().filter(|site| site.is_required);
        let site = site.map(|site| format!(", and to leave the site {}", site.domain)).unwrap_or_default();
        let what = format!(
            "A snapshot has waited {} to reach {needs}{site}.",
            duration(service_health.replication.waiting_ms)
        );
        Some(risk(what, "Check the network and the other nodes' free space.").command("snapctl doctor"))
    } else if level.is_some_and(|level| level < service_health.tolerance) {
        let what = format!("The newest durable snapshot is no longer on {needs}.");
        Some(risk(what, "Bring the missing nodes back, or add a node.").command("snapctl status"))
    } else if level == Some(0) && conditions.has(Flag::Incomplete) {
        let what = format!("{primary} is still fetching the restored disk, which only one other node has.");
        Some(risk(what, "Keep the other nodes running."))
    } else {
        None
    }
}

pub(super) fn conflicts(service_health: &Sample) -> impl Iterator<Item = Concern> {
    service_health.conflicts.iter().rev().take(LISTED_MAX).map(|Conflict { kind, node, seq, .. }| {
        let what = match kind {
            ConflictKind::Conflict => "served on another branch",
            ConflictKind::Rollback => "had saved before an older snapshot was restored",
        };
        let what = format!("The running service lacks what {node} {what}, up to snapshot {seq}.");
        Concern::new(
            Impact::Conflict,
            what,
            "Choose the branch that continues, from those that the status command lists:",
        )
        .command(format!("snapctl resolve {} --keep SNAPSHOT", service_health.service))
    })
}

/// What needs attention, whatever the verdict.
pub(super) fn notes(service_health: &Sample) -> Vec<Concern> {
    let mut all = Vec::new();
    let lost = standbys(service_health, StandbyHealth::Unreachable);
    if let Some(names) = listed(&lost).filter(|_| service_health.last_primary.is_some()) {
        let is = if lost.len() == 1 { "is" } else { "are" };
        let next = "Check power and network. If a node is gone for good:";
        // The node's own concerns fail the check for each of them.
        let concern = Concern::new(Impact::Remark, format!("{names} {is} unreachable."), next);
        all.push(concern.command("snapctl remove NODE"));
    }
    if let Some(names) = listed(&standbys(service_health, StandbyHealth::SwitchedOff)) {
        let what = format!("{names} cannot be reached after being drained.");
        all.push(
            Concern::new(Impact::Remark, what, "After the maintenance, switch it on, and then:")
                .command("snapctl undrain NODE"),
        );
    }
    if service_health.is_nearly_full {
        let concern =
            Concern::new(Impact::Remark, "The guest's disk is nearly full.", "Delete data, or enlarge it:");
        all.push(concern.command(format!("snapctl service set {} --disk-size SIZE", service_health.service)));
    }
    let fault = |what: &str| Concern::see_status(Impact::Fault, what);
    if let Some(names) = listed(&standbys(service_health, StandbyHealth::Unfit)) {
        all.push(fault(&format!("{names} cannot take over.")));
    }
    let is_served = service_health.primary.as_ref().is_some_and(|primary| primary.is_established);
    let unproven = listed(&standbys(service_health, StandbyHealth::Unproven));
    if let Some(names) = unproven.filter(|_| is_served && service_health.replication.durable.is_some()) {
        let what = format!("The service has yet to be loaded on {names}, as a proof for a takeover.");
        all.push(Concern::new(Impact::Fault, what, "This ends when a current snapshot has arrived there."));
    }
    let primary = service_health.primary.as_ref().map(|primary| primary.conditions).unwrap_or_default();
    if primary.has(ProblemKind::Rebase) {
        all.push(fault("A rebase failed, so old snapshots are not dropped."));
    }
    for why in &service_health.unapplied {
        all.push(fault("This node cannot apply all of the service's settings.").detail(why));
    }
    let passes_there = !primary.has(ProblemKind::Unhealthy)
        && !primary.has(ProblemKind::Probe)
        && service_health.replication.running_seq > 0;
    for (problem_kind, why) in service_health.local.iter() {
        all.push(match problem_kind {
            ProblemKind::Drill => fault("The last drill on this node failed.").detail(why),
            ProblemKind::Copy => {
                fault("This node should run a copy of the service and does not.").detail(why)
            }
            ProblemKind::StandbyHook => fault("The service's hook fails on this node.").detail(why),
            ProblemKind::Voter => fault("A voter does not keep up with the log.").detail(why),
            ProblemKind::Unhealthy if passes_there => {
                fault("The last probe from this node failed.").detail(why)
            }
            // Each of these has a concern of its own, with the same details.
            ProblemKind::Containers | ProblemKind::Duplicate => continue,
            _ => Concern::only_detail(why),
        });
    }
    all
}
