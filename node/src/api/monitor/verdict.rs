//! Logic: answers "is this service safe right now?" from one node's observations, in plain words.

use serde::{Deserialize, Serialize};
use sustain_failover::Obstacle;
use sustain_failover::pacing::{PaceCause, Stretch};
use sustain_proto::ServiceName;
use sustain_proto::wire::PowerState;

use super::concern::{Concern, Finding, Impact, findings};
use super::sample::{Quorum, Sample};
use super::service_concerns;
use crate::clock::duration;
use crate::service::service_health::{Primary, StandbyHealth};
use crate::service::{ConditionBits, Flag, ProblemKind};

/// How long a service may be without any primary before it counts as down: many rounds of an election.
const ELECTION_MS: u64 = 15_000;

/// The state of a service, in rising order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Safety {
    /// It is powered off, and its data is protected.
    Stopped,
    /// It serves clients and is protected.
    Safe,
    /// It is booting, an operator's command is in progress, or this node has just started.
    Starting,
    /// It is protected, but lacks writes that another branch has.
    Conflict,
    /// It has a primary, but less protection than its tolerance asks for, or part of its application does not work.
    AtRisk,
    /// Another node is taking over.
    FailingOver,
    /// This node's task for the service does not respond.
    Unknown,
    /// It does not serve this node's clients.
    Down,
}

impl Safety {
    pub(crate) const ALL: [Self; 8] = [
        Self::Stopped,
        Self::Safe,
        Self::Starting,
        Self::Conflict,
        Self::AtRisk,
        Self::FailingOver,
        Self::Unknown,
        Self::Down,
    ];

    /// The name in JSON and in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Safe => "safe",
            Self::Starting => "starting",
            Self::Conflict => "conflict",
            Self::AtRisk => "at-risk",
            Self::FailingOver => "failing-over",
            Self::Unknown => "unknown",
            Self::Down => "down",
        }
    }

    /// Whether the service has the protection that its tolerance asks for.
    pub(crate) const fn is_protected(self) -> bool {
        matches!(self, Self::Stopped | Self::Safe | Self::Conflict)
    }
}

/// One node's assessment of a service. It contains no paths, secrets or guest output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The service.
    pub service: ServiceName,
    /// Its state.
    pub safety: Safety,
    /// The state in a few words, such as `mail is safe`.
    pub headline: String,
    /// The consequences, in a sentence or two.
    pub summary: String,
    /// How many nodes, the primary included, can be lost at once before the service or its durable data is.
    pub survives: u32,
    /// Whether this node can pass a client to the service now.
    pub is_serving: bool,
    /// The causes of the state, followed by other things that need attention.
    pub findings: Vec<Finding>,
}

/// A verdict, and the concerns from which it follows.
#[derive(Debug)]
pub(crate) struct Assessment {
    pub(crate) verdict: Verdict,
    pub(super) concerns: Vec<Concern>,
}

impl Assessment {
    fn new(service: &ServiceName, safety: Safety, state: &str, summary: String) -> Self {
        let verdict = Verdict {
            service: service.clone(),
            safety,
            headline: format!("{service} {state}"),
            summary,
            survives: 0,
            is_serving: false,
            findings: Vec::new(),
        };
        Self { verdict, concerns: Vec::new() }
    }

    fn because(mut self, concern: Concern) -> Self {
        self.concerns.push(concern);
        self
    }

    /// The lines with which the service fails `snapctl status --check`.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        self.concerns
            .iter()
            .filter_map(Concern::problem)
            .map(|what| format!("{}: {what}", self.verdict.service))
    }
}

/// Assesses a service. It has no health if its task did not answer.
pub(crate) fn assess(service: &ServiceName, service_health: Option<&Sample>) -> Assessment {
    let Assessment { mut verdict, mut concerns } = service_health.map_or_else(|| unknown(service), judge);
    if concerns.is_empty() && !verdict.safety.is_protected() {
        // A start or a failover has no cause to remove, but the check must not pass before it has ended.
        concerns.push(Concern::only_detail(&verdict.summary));
    }
    if let Some(service_health) = service_health {
        concerns.extend(service_concerns::conflicts(service_health));
        concerns.extend(service_concerns::notes(service_health));
    }
    verdict.findings = findings(&concerns);
    Assessment { verdict, concerns }
}

fn judge(service_health: &Sample) -> Assessment {
    match &service_health.primary {
        _ if service_health.needs_majority && !has_majority(service_health) => {
            without_majority(service_health)
        }
        _ if service_health.local.has(ProblemKind::Log) => refused_by_log(service_health),
        None => without_primary(service_health),
        Some(primary) if !primary.is_established => taking_over(service_health, primary),
        Some(primary) => {
            interruption(service_health, primary).unwrap_or_else(|| protection(service_health, primary))
        }
    }
}

fn unknown(service: &ServiceName) -> Assessment {
    let summary = "This node's task for the service does not respond.".to_owned();
    Assessment::new(service, Safety::Unknown, "is in an unknown state", summary).because(Concern::new(
        Impact::Outage,
        "This node is overloaded or hung.",
        "Check another node, and this node's log.",
    ))
}

fn has_majority(service_health: &Sample) -> bool {
    2 * service_health.reachable > service_health.members
}

/// A node in a minority cannot know what the other nodes do.
fn without_majority(service_health: &Sample) -> Assessment {
    let (reachable, members) = (service_health.reachable, service_health.members);
    if is_new_here(service_health) {
        return waiting_at_start(service_health);
    }
    let mut summary = format!("This node reaches {reachable} of {members} nodes, itself included.");
    if service_health.has_log() {
        summary += " Replies wait, and resume by themselves when a majority is back.";
    }
    if !service_health.has_log() || 2 * reachable < members {
        summary += " If the others are up, the service may be running there.";
    }
    let verdict =
        Assessment::new(&service_health.service, Safety::Down, "is down, as seen from this node", summary);
    if service_health.awaits_operator && !service_health.has_log() {
        let what = "This node does not take over by itself, because that could create a second primary.";
        let next = "Restore the network or start the other nodes. If you are sure that they are down:";
        let command = format!("snapctl service take-over {}", service_health.service);
        return verdict.because(Concern::new(Impact::Outage, what, next).command(command));
    }
    let what = match (service_health.needs_majority, &service_health.last_primary) {
        _ if service_health.is_disk_only => "A service in disk mode needs a majority of the nodes.",
        _ if service_health.has_log() => "A synchronous service needs a majority of the nodes.",
        (true, _) => "The service's type needs a majority of the nodes.",
        (false, Some(_)) => "A minority takes over only when a client is waiting, or after a delay.",
        (false, None) => "This node waits for the others, which may have newer data.",
    };
    let next = "Restore the network or start the other nodes. Remove those that are gone for good.";
    verdict.because(Concern::new(Impact::Outage, what, next).command("snapctl status"))
}

fn without_last_primary(service_health: &Sample) -> Assessment {
    let summary = "No node takes over, because acknowledged writes might be missing.".to_owned();
    let what = "The last primary still ran the service when the others shut down, and has not returned.";
    let next = "Start it. If it is gone for good, continue without its last writes:";
    let command = format!("snapctl service take-over {}", service_health.service);
    Assessment::new(&service_health.service, Safety::Down, "is down", summary)
        .because(Concern::new(Impact::Outage, what, next).command(command))
}

/// Takeovers keep beginning, but none can succeed.
fn refused_by_log(service_health: &Sample) -> Assessment {
    let summary = "No node takes over, because acknowledged writes might be missing.".to_owned();
    let what = "The reachable nodes lack a majority of its voters, or its newest data.";
    let next =
        "Start the missing nodes. If they are gone for good, check the data's age and accept the loss:";
    let command = format!("snapctl service take-over {} --accept-data-loss", service_health.service);
    Assessment::new(&service_health.service, Safety::Down, "is down", summary)
        .because(Concern::new(Impact::Outage, what, next).command(command))
}

fn is_new_here(service_health: &Sample) -> bool {
    service_health.last_primary.is_none() && service_health.unserved_ms < ELECTION_MS
}

fn waiting_at_start(service_health: &Sample) -> Assessment {
    let summary = "This node is looking for the service's primary.".to_owned();
    Assessment::new(&service_health.service, Safety::Starting, "is starting", summary)
}

fn without_primary(service_health: &Sample) -> Assessment {
    let silence = duration(service_health.unserved_ms);
    let what = match (service_health.obstacle, &service_health.last_primary) {
        _ if is_new_here(service_health) => return waiting_at_start(service_health),
        (Some(Obstacle::TooFewAnswer { .. }), _)
            if service_health.awaits_operator || !has_majority(service_health) =>
        {
            return without_majority(service_health);
        }
        (Some(Obstacle::TooFewAnswer { .. }), _) => "Too few nodes take part in the election.",
        (Some(Obstacle::PrimaryAway(_)), _) => return without_last_primary(service_health),
        (Some(Obstacle::NothingToRestore), _) => {
            "No reachable node has a usable snapshot. Start the nodes that are down, and run `snapctl verify` on the \
             others. A new service waits for the node that should boot it."
        }
        (Some(Obstacle::NobodyStands), _) => "No reachable node can run the service now.",
        (None, Some(last)) if service_health.unserved_ms < ELECTION_MS => {
            let summary =
                format!("{last} stopped serving {silence} ago. The nodes are electing a new primary.");
            return Assessment::new(&service_health.service, Safety::FailingOver, "is failing over", summary);
        }
        (None, _) => "This node hears no primary, and no takeover has succeeded.",
    };
    let summary = format!("It has had no primary for {silence}, as far as this node knows.");
    let next = "Start the missing nodes, and see why the others cannot take over.";
    Assessment::new(&service_health.service, Safety::Down, "is down", summary)
        .because(Concern::new(Impact::Outage, what, next).command("snapctl status"))
}

fn taking_over(service_health: &Sample, Primary { name, .. }: &Primary) -> Assessment {
    let Some(last) = &service_health.last_primary else {
        return Assessment::new(
            &service_health.service,
            Safety::Starting,
            "is starting",
            format!("{name} is starting it."),
        );
    };
    let silence = duration(service_health.unserved_ms);
    let source = if service_health.has_log() { "a snapshot and its log" } else { "a snapshot" };
    let summary =
        format!("{last} stopped serving {silence} ago. {name} is restoring the service from {source}.");
    Assessment::new(&service_health.service, Safety::FailingOver, "is failing over", summary)
}

/// The verdict on a service that has a primary but answers no client.
fn interruption(service_health: &Sample, primary: &Primary) -> Option<Assessment> {
    let Primary { name, power, conditions, .. } = primary;
    let service = &service_health.service;
    if !matches!(power, PowerState::Running | PowerState::Stopped) {
        let summary = format!("{name} is carrying out an operator's command, or rebooting a dead guest.");
        return Some(Assessment::new(service, Safety::Starting, &format!("is {}", power.as_str()), summary));
    }
    let outage = service_concerns::outage(service_health, primary)?;
    if conditions.has(ProblemKind::Unhealthy) && service_health.replication.running_seq == 0 {
        let summary = format!("It is booting on {name}, and has not passed a probe yet.");
        return Some(Assessment::new(service, Safety::Starting, "is starting", summary));
    }
    let summary =
        format!("Its primary {name} serves no clients.") + &throttle(*conditions).unwrap_or_default();
    Some(Assessment::new(service, Safety::Down, "is down", summary).because(outage))
}

fn throttle(conditions: ConditionBits) -> Option<String> {
    Some(format!(" The guest is slowed down, because {}.", conditions.throttle()?.explanation()))
}

/// A loss must leave a replica of the durable snapshot, a node that can run it and, for some types, a majority.
fn survives(service_health: &Sample, conditions: ConditionBits) -> u32 {
    let Some((_, level)) = service_health.replication.durable.filter(|_| !service_health.awaits_commit())
    else {
        return 0;
    };
    let ready = service_health
        .standbys
        .iter()
        .filter(|(.., standby_health)| *standby_health == StandbyHealth::Ready)
        .count();
    let needed = if service_health.needs_majority { service_health.members / 2 + 1 } else { 1 };
    let spare = ready.min(service_health.reachable.saturating_sub(needed));
    let spare = spare.min(service_health.quorum.map_or(Some(usize::MAX), Quorum::spare).unwrap_or(0));
    let own_copy = u32::from(!conditions.has(Flag::Incomplete));
    level
        .saturating_add(own_copy)
        .min(u32::try_from(spare).unwrap_or(u32::MAX))
        .min(service_health.losses_max)
}

fn protection(service_health: &Sample, primary: &Primary) -> Assessment {
    let Primary { name, power, conditions, .. } = primary;
    let is_off = *power == PowerState::Stopped;
    let survives = survives(service_health, *conditions);
    let risks = service_concerns::risks(service_health, name, *conditions);
    let is_first = service_health.replication.durable.is_none() && risks.is_empty();
    let mut concerns =
        if is_off { Vec::new() } else { service_concerns::application(service_health, primary) };
    concerns.extend(risks.iter().cloned());
    let conflicts = service_concerns::conflicts(service_health).map(|concern| concern.impact);
    let worst = concerns.iter().map(|concern| concern.impact).chain(conflicts).max();
    let (safety, state) = match worst {
        Some(Impact::Outage) => (Safety::Down, "is down"),
        _ if is_off && (is_first || !risks.is_empty()) => {
            (Safety::AtRisk, "is stopped, and its data is at risk")
        }
        _ if is_first => (Safety::AtRisk, "is running, but not protected yet"),
        Some(Impact::Risk | Impact::Limit) => (Safety::AtRisk, "is at risk"),
        Some(Impact::Impairment) => (Safety::AtRisk, "is not healthy"),
        Some(Impact::Conflict) => (Safety::Conflict, "needs your decision"),
        Some(Impact::Pending) => (Safety::Starting, "is starting"),
        _ if is_off => (Safety::Stopped, "is stopped"),
        _ => (Safety::Safe, "is safe"),
    };
    let runs = if is_off { "It is powered off".to_owned() } else { format!("It runs on {name}") };
    let summary = match survives {
        _ if safety == Safety::Down => format!("Its VM runs on {name}, but its application does not."),
        _ if is_first => format!("{runs}. No snapshot from {name} is durable yet."),
        0 if conditions.has(Flag::Incomplete) => {
            format!("{runs}, and may not survive the loss of a node.")
        }
        0 if service_health.awaits_commit() => format!("{runs}, and its mode does not protect it yet."),
        0 if service_health.has_log() && service_health.reachable > 1 => {
            format!("{runs}, and the loss of a single node can stall it.")
        }
        0 => format!("{runs}, and is not protected against the loss of {name}."),
        _ if !risks.is_empty() => format!("{runs}, with less protection than it should have."),
        _ if needs_operator(service_health, survives) => {
            format!(
                "{runs} and survives {}, but if fewer than half of the nodes remain, they wait for \
                 `snapctl service take-over`.",
                losses(survives)
            )
        }
        _ => format!("{runs} and survives {}.", losses(survives)),
    };
    let summary = summary
        + &site(service_health).filter(|_| service_health.replication.durable.is_some()).unwrap_or_default();
    let summary = summary + &exposure(service_health).filter(|_| survives > 0 && !is_off).unwrap_or_default();
    let summary = summary + &pace(service_health, name).filter(|_| !is_off).unwrap_or_default();
    let summary = summary + &throttle(*conditions).unwrap_or_default();
    let mut verdict = Assessment::new(&service_health.service, safety, state, summary).verdict;
    verdict.survives = survives;
    verdict.is_serving = !is_off && safety != Safety::Down;
    Assessment { verdict, concerns }
}

/// Whether the nodes that are left after these losses wait for `snapctl service take-over`.
fn needs_operator(service_health: &Sample, losses: u32) -> bool {
    service_health.minority_needs_operator
        && 2 * service_health.reachable.saturating_sub(losses as usize) < service_health.members
}

/// Words a number of nodes, the primary included, as the object of "survives".
#[must_use]
pub fn losses(count: u32) -> String {
    if count == 1 {
        "the loss of any one node".to_owned()
    } else {
        format!("the loss of any {count} nodes at once")
    }
}

/// The sentence on the loss of the primary's site.
fn site(service_health: &Sample) -> Option<String> {
    let site = service_health.site.as_ref()?;
    let survives = if site.durable_survives { "survives" } else { "is not known to survive" };
    Some(match site.is_only_site {
        true => format!(" It does not survive the loss of the site {}, where all nodes are.", site.domain),
        // A majority of the voters may be within the site.
        false if service_health.has_log() => {
            format!(" Its newest durable snapshot {survives} the loss of the site {}.", site.domain)
        }
        false => format!(" Its durable data {survives} the loss of the site {}.", site.domain),
    })
}

/// The sentence on the work that a failover loses.
fn exposure(service_health: &Sample) -> Option<String> {
    if service_health.is_disk_only {
        return Some(" A failover would boot it, and keep what it had synced to its disk.".to_owned());
    }
    if service_health.has_log() {
        return Some(" A failover would lose no acknowledged write.".to_owned());
    }
    let lag_ms = service_health
        .replication
        .lag_ms
        .max(service_health.replication.peak_lag_ms)?
        .max(service_health.interval_ms);
    let loaded = service_health.stretch.filter(|stretch| stretch.cause != PaceCause::Idle);
    let lag_ms = lag_ms.max(loaded.map_or(0, |stretch| stretch.interval_ms));
    let is_idle = service_health.stretch.is_some() && loaded.is_none();
    let what = if is_idle { "its clients' writes" } else { "its work" };
    Some(format!(" A failover would lose up to {} of {what}.", duration(lag_ms)))
}

/// The sentence on snapshots that are further apart than the interval.
fn pace(service_health: &Sample, primary: &str) -> Option<String> {
    let Stretch { cause, interval_ms } = service_health.stretch?;
    let (actual, wanted) = (duration(interval_ms), duration(service_health.interval_ms));
    let limit = match cause {
        PaceCause::Idle => {
            return Some(format!(
                " It is idle, so snapshots are up to {actual} apart until a client or a job needs one."
            ));
        }
        // The cause is reported for a while after the pace has recovered.
        _ if actual == wanted || interval_ms < service_health.interval_ms => return None,
        PaceCause::Cpu => format!("the processors of {primary}"),
        PaceCause::Disk => format!("the disk of {primary}"),
        PaceCause::Replication => "replication".to_owned(),
    };
    Some(format!(" Snapshots are {actual} apart instead of {wanted}, because {limit} cannot keep up."))
}
