//! Logic: the latest sample of each service, with its history, its events and the notifications that are due.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sustain_proto::wire::PowerState;
use sustain_proto::{NodeId, ServiceName};

use super::alarm::{Alarm, Alarms, Isolation};
use super::concern::{Finding, Impact, listed};
use super::cost::CostMeter;
use super::history::{History, Point};
use super::restore_points::RestorePoints;
use super::sample::Sample;
use super::timeline::{Entry, Timeline};
use super::traffic::{Traffic, TrafficMeter};
use super::transfers::Transfer;
use super::verdict::{Assessment, Safety, Verdict, assess, losses};
use crate::clock::duration;
use crate::events::{Notice, NoticeKind};
use crate::service::application::Docker;
use crate::service::service_health::{StandbyHealth, Takeover};

/// How long a service's last sample stands in for a missing one.
pub(crate) const STALE_MS: u64 = 5_000;

/// The time of a sample.
#[derive(Debug, Clone, Copy)]
pub(super) struct Now {
    pub(super) monotonic_ms: u64,
    pub(super) wall_ms: u64,
}

/// The facts that the `notify` program receives.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Notification {
    pub(crate) event: Alarm,
    pub(crate) time_ms: u64,
    /// One paragraph for a person.
    pub(crate) message: String,
    /// Whether this node speaks for all that it reaches.
    pub(crate) is_reporter: bool,
    pub(crate) primary: Option<String>,
    pub(crate) previous_primary: Option<String>,
    pub(crate) outage_ms: Option<u64>,
    /// None if the event concerns the node.
    #[serde(flatten)]
    pub(crate) verdict: Option<Verdict>,
}

/// Another member of the cluster.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) is_reachable: bool,
    /// Whether it lacks the cluster's secret, and so runs no service.
    pub(super) is_restricted: bool,
}

/// An unplanned change of a service's primary, as one node saw it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// When the service resumed, in milliseconds since 1970.
    pub time_ms: u64,
    /// The name of the node on which the service failed.
    pub from: String,
    /// The name of the node on which it resumed, which may be the same node.
    pub to: String,
    /// The time from the last sign of the old primary until the service resumed.
    pub outage_ms: u64,
}

/// What is known of one service.
#[derive(Debug)]
pub(crate) struct Tracked {
    /// None if the service's task has not answered recently.
    pub(crate) service_health: Option<Sample>,
    pub(crate) verdict: Verdict,
    pub(crate) history: History,
    pub(crate) last_failover: Option<Failover>,
    /// The meter exists only while this node is the primary.
    meter: Option<TrafficMeter>,
    pub(super) costs: CostMeter,
    answered_ms: u64,
    takeover: Option<Takeover>,
    /// The name of the last established primary.
    last_primary: Option<String>,
    alarms: Alarms,
    is_archive_stale: bool,
    has_had_containers: bool,
    /// Whether the guest is booting, receives its application, or has no durable snapshot yet.
    is_starting: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Board {
    pub(crate) services: BTreeMap<ServiceName, Tracked>,
    pub(crate) timeline: Timeline,
    /// What needs attention on this node and its peers, whatever the service.
    pub(crate) findings: Vec<Finding>,
    /// The services and pushed files that this node stores and does not run.
    pub(crate) stored: Vec<ServiceName>,
    pub(crate) transfers: Vec<Transfer>,
    pub(crate) restore_points: RestorePoints,
    pub(crate) usage: Option<std::sync::Arc<crate::hosting::usage::Usage>>,
    isolation: Isolation,
}

impl Board {
    /// Counts a snapshot that this node has taken.
    pub(super) fn add_snapshot(&mut self, service: &ServiceName, bytes: u64) {
        if let Some(meter) = self.services.get_mut(service).and_then(|tracked| tracked.meter.as_mut()) {
            meter.add_snapshot(bytes);
        }
    }

    /// Adds the latest samples to the measurements of cost. `sent_bytes` counts all that this node has sent.
    pub(super) fn measure_costs(&mut self, now: Now, sent_bytes: u64) {
        for tracked in self.services.values_mut() {
            tracked.costs.advance(
                now.monotonic_ms,
                sent_bytes,
                tracked.service_health.as_ref().and_then(|it| it.log),
                tracked.is_starting,
            );
        }
    }

    /// Records a notice of this node, and returns the notification that it deserves.
    pub(super) fn add_notice(&mut self, now: Now, own: NodeId, notice: &Notice) -> Option<Notification> {
        self.timeline.add_notice(notice);
        if notice.kind != NoticeKind::Reboot {
            return None;
        }
        Some(Notification {
            message: format!("{}: {}.", notice.service, notice.what),
            // No other node has the notice.
            is_reporter: true,
            ..self.services.get(&notice.service)?.notification(now, own, Alarm::Reboot)
        })
    }

    /// Takes the descriptions of all stale archives, and returns a notification for each that was not stale before.
    pub(super) fn update_archives(
        &mut self,
        now: Now,
        own: NodeId,
        stale: &BTreeMap<ServiceName, String>,
    ) -> Vec<Notification> {
        let mut due = Vec::new();
        for (service, tracked) in &mut self.services {
            let was_stale = std::mem::replace(&mut tracked.is_archive_stale, stale.contains_key(service));
            let Some(what) = stale.get(service) else { continue };
            if !was_stale {
                due.push(Notification {
                    message: format!("{service}: {what}."),
                    // The other nodes may have other archives, or none.
                    is_reporter: true,
                    ..tracked.notification(now, own, Alarm::ArchiveStale)
                });
            }
        }
        due
    }

    /// Takes the other members, and returns the notification if a node without services has lost or regained all
    /// nodes that can run them. Any other node reports its services instead.
    pub(super) fn update_members(&mut self, now: Now, own: &str, members: &[Member]) -> Option<Notification> {
        let hosts: Vec<&Member> = members.iter().filter(|member| !member.is_restricted).collect();
        let reachable: Vec<&str> =
            hosts.iter().filter(|it| it.is_reachable).map(|it| it.name.as_str()).collect();
        let is_alone = self.services.is_empty() && !hosts.is_empty() && reachable.is_empty();
        let event = self.isolation.update(now.monotonic_ms, is_alone)?;
        let message = if is_alone {
            let names = listed(&hosts.iter().map(|it| it.name.as_str()).collect::<Vec<_>>())?;
            format!(
                "{own} cannot reach {names}. Unless only its own network has failed, all services are down."
            )
        } else {
            format!("{own} reaches {} again.", listed(&reachable)?)
        };
        let mut restricted = members.iter().filter(|member| member.is_restricted && member.is_reachable);
        Some(Notification {
            event,
            time_ms: now.wall_ms,
            message,
            is_reporter: restricted.all(|member| own < member.name.as_str()),
            primary: None,
            previous_primary: None,
            outage_ms: None,
            verdict: None,
        })
    }

    /// Takes a sample of every service, which is none if its task did not answer, and forgets all other services.
    pub(super) fn update(
        &mut self,
        now: Now,
        own: NodeId,
        samples: BTreeMap<ServiceName, Option<Sample>>,
    ) -> Vec<Notification> {
        self.services.retain(|service, _| samples.contains_key(service));
        let mut due = Vec::new();
        for (service, service_health) in samples {
            let tracked = self.services.entry(service).or_insert_with_key(|service| Tracked {
                service_health: None,
                verdict: assess(service, None).verdict,
                history: History::default(),
                last_failover: None,
                meter: None,
                costs: CostMeter::default(),
                answered_ms: now.monotonic_ms,
                takeover: None,
                last_primary: None,
                alarms: Alarms::default(),
                is_archive_stale: false,
                has_had_containers: false,
                is_starting: true,
            });
            if service_health.is_some() {
                tracked.answered_ms = now.monotonic_ms;
            } else if now.monotonic_ms.saturating_sub(tracked.answered_ms) < STALE_MS {
                continue;
            }
            due.extend(tracked.update(now, own, service_health, &mut self.timeline));
        }
        due
    }
}

impl Tracked {
    pub(crate) fn traffic(&self) -> Option<Traffic> {
        self.meter.as_ref().map(TrafficMeter::traffic)
    }

    pub(crate) fn is_powered_off(&self) -> bool {
        let primary = self.service_health.as_ref().and_then(|service_health| service_health.primary.as_ref());
        primary.is_some_and(|primary| matches!(primary.power, PowerState::Stopping | PowerState::Stopped))
    }

    fn update(
        &mut self,
        now: Now,
        own: NodeId,
        service_health: Option<Sample>,
        timeline: &mut Timeline,
    ) -> Vec<Notification> {
        let Assessment { verdict, concerns } = assess(&self.verdict.service, service_health.as_ref());
        self.history.record(now.monotonic_ms, self.point(service_health.as_ref(), verdict.safety));
        let before = std::mem::replace(&mut self.verdict, verdict);
        self.service_health = service_health;
        self.measure_traffic(now.monotonic_ms, own);
        let mut due = Vec::from_iter(self.note_takeover(now, own, timeline));
        if (&before.headline, before.survives) != (&self.verdict.headline, self.verdict.survives) {
            let Verdict { safety, headline, summary, survives, findings, .. } = &self.verdict;
            let text = match (safety, findings.first()) {
                (Safety::Safe | Safety::Stopped, _) => format!("It survives {}.", losses(*survives)),
                (Safety::AtRisk, _) if *survives == 0 => summary.clone(),
                (Safety::AtRisk | Safety::Down | Safety::Conflict, Some(cause)) => cause.what.clone(),
                _ => summary.clone(),
            };
            timeline.add(Entry { time_ms: now.wall_ms, state: Some((*safety, headline.clone())), text });
        }
        let conflicts =
            self.service_health.as_ref().map_or(0, |service_health| service_health.conflicts.len());
        let awaits_application = self.awaits_application();
        if awaits_application {
            self.alarms.postpone();
        }
        self.is_starting = awaits_application
            || self.verdict.safety == Safety::Starting
            || concerns.iter().any(|concern| concern.impact == Impact::Pending)
            || self.service_health.as_ref().is_none_or(|sample| sample.replication.durable.is_none());
        let alarms = self.alarms.update(now.monotonic_ms, self.verdict.safety, conflicts, &concerns);
        due.extend(alarms.into_iter().map(|alarm| self.notification(now, own, alarm)));
        due
    }

    /// Whether the service is being created, and its data is still being uploaded. An appliance that tells its age also
    /// lists the containers that it misses.
    fn awaits_application(&mut self) -> bool {
        let docker = self.service_health.as_ref().and_then(|sample| sample.docker.as_ref());
        let Some(Docker::Lists { containers, appliance_built_ms: Some(_) }) = docker else { return false };
        self.has_had_containers |= !containers.is_empty();
        !self.has_had_containers
    }

    /// The measurement begins after the service's first snapshot, which holds its whole disk.
    fn measure_traffic(&mut self, now_ms: u64, own: NodeId) {
        let Some(sample) = &self.service_health else { return };
        let Some(primary) = &sample.primary else { return };
        if primary.term.node != own {
            self.meter = None;
        } else if sample.replication.running_seq > 0 {
            let meter = self.meter.get_or_insert_with(|| TrafficMeter::start(now_ms));
            meter.advance(now_ms, sample.log.map(|log| log.checkpoint_bytes));
        }
    }

    /// The lag peaks between two samples, just before a snapshot becomes durable.
    fn point(&self, service_health: Option<&Sample>, safety: Safety) -> Point {
        let (before, now) = (
            self.service_health.as_ref().map(|old| old.replication),
            service_health.map(|new| new.replication),
        );
        let (before, now) = (before.unwrap_or_default(), now.unwrap_or_default());
        let peak_ms = now.peak_lag_ms.filter(|_| now.durable != before.durable);
        let pause_us = service_health
            .and_then(|service_health| service_health.pause_us)
            .filter(|_| now.running_seq != before.running_seq);
        Point { lag_ms: now.lag_ms.max(peak_ms), pause_us, safety }
    }

    /// Records a change of the primary since the last sample, and returns the notification if it was a failover.
    fn note_takeover(&mut self, now: Now, own: NodeId, timeline: &mut Timeline) -> Option<Notification> {
        let service_health = self.service_health.as_ref()?;
        let to = service_health.last_primary.clone()?;
        let from = self.last_primary.replace(to.clone());
        let takeover =
            service_health.takeover.filter(|takeover| self.takeover.replace(*takeover) != Some(*takeover))?;
        let (from, outage) = (from.unwrap_or_else(|| takeover.from.short()), duration(takeover.outage_ms));
        let text = match (takeover.is_planned, takeover.from == takeover.to.node) {
            (true, true) => format!("continues on {to} from another snapshot"),
            (true, false) => format!("moved from {from} to {to}"),
            (false, true) => format!("failed on {to} and was restored there after {outage}"),
            (false, false) => format!("failed over from {from} to {to} after {outage}"),
        };
        let service = &service_health.service;
        let message = format!("{service} {text}.");
        timeline.add(Entry { time_ms: now.wall_ms, state: None, text: message.clone() });
        if takeover.is_planned {
            return None;
        }
        self.last_failover =
            Some(Failover { time_ms: now.wall_ms, from: from.clone(), to, outage_ms: takeover.outage_ms });
        Some(Notification {
            message,
            previous_primary: Some(from),
            outage_ms: Some(takeover.outage_ms),
            ..self.notification(now, own, Alarm::Failover)
        })
    }

    fn notification(&self, now: Now, own: NodeId, event: Alarm) -> Notification {
        let Verdict { headline, summary, findings, .. } = &self.verdict;
        let causes: String = findings.iter().map(|finding| format!(" {}", finding.what)).collect();
        let primary = self.service_health.as_ref().and_then(|service_health| service_health.primary.as_ref());
        let standbys = self.service_health.iter().flat_map(|service_health| &service_health.standbys);
        let first = standbys
            .filter(|(.., it)| !matches!(it, StandbyHealth::Unreachable | StandbyHealth::SwitchedOff))
            .map(|(id, ..)| *id)
            .next();
        Notification {
            event,
            time_ms: now.wall_ms,
            message: format!("{headline}. {summary}{causes}"),
            is_reporter: primary.map(|primary| primary.term.node).or(first).is_none_or(|node| node == own),
            primary: primary.map(|primary| primary.name.clone()),
            previous_primary: None,
            outage_ms: None,
            verdict: Some(self.verdict.clone()),
        }
    }
}
