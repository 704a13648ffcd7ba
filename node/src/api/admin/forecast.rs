//! Collects what this node knows of the services, to judge the cluster as a command would leave it.

use std::collections::BTreeMap;

use sustain_failover::outlook::{Member, Need, Outlook, Vote, outlook, voter_count};
use sustain_proto::wire::{Call, Cursor, Reply};
use sustain_proto::{NodeId, ServiceName};
use tokio::task::JoinSet;

use super::report::ServiceReport;
use super::state::AdminState;
use crate::config::{ResolvedService, ServiceSpec};
use crate::definitions::{MemberState, State};
use crate::limits;
use crate::ops::logs;

/// One service and the members on which it depends.
pub(super) struct Forecast {
    pub(super) service: ServiceName,
    pub(super) primary: Option<NodeId>,
    /// Whether a primary has completed its takeover. A stale node claims the service too, each time that it tries.
    is_established: bool,
    /// The standby that is best placed to take over.
    pub(super) successor: Option<NodeId>,
    pub(super) needs_majority: bool,
    members: BTreeMap<NodeId, Member>,
}

impl Forecast {
    /// Describes a service from its settings alone, on the assumption that every member can run it.
    fn of(state: &AdminState, settings: &ResolvedService) -> Self {
        Self::new(state, settings.name.clone(), settings.needs_quorum())
    }

    fn new(state: &AdminState, service: ServiceName, needs_majority: bool) -> Self {
        let member = |is_reachable| Member { is_reachable, can_run: true, vote: Vote::NoVoter };
        let peers = state.cluster.peers().into_iter().map(|it| (it.peer.id, member(it.reachable)));
        Self {
            service,
            primary: None,
            is_established: false,
            successor: None,
            needs_majority,
            members: peers.chain([(state.cluster.node_id(), member(true))]).collect(),
        }
    }

    /// Describes all services, including those that this node only stores or votes for. `leaving` is the node that the
    /// command would remove.
    pub(super) async fn all(state: &AdminState, leaving: Option<NodeId>) -> Vec<Self> {
        let mut all = Vec::new();
        for entry in state.table.entries() {
            let mut forecast = Self::of(state, &entry.settings);
            if let Some(report) = ServiceReport::of(&entry.handle).await {
                forecast.add_report(state, &report);
                if entry.settings.durability.has_log() && report.status.log.is_none() {
                    forecast.assume_voters(state, leaving);
                }
            }
            all.push(forecast);
        }
        for definition in state.definitions.list() {
            if definition.state != State::Active || all.iter().any(|it| it.service == definition.name) {
                continue;
            }
            let Ok(spec) = ServiceSpec::parse(&definition.settings) else { continue };
            let settings = spec.resolve();
            let mut forecast = Self::of(state, &settings);
            forecast.ask_peers(state).await;
            if settings.durability.has_log() {
                forecast.assume_voters(state, leaving);
            }
            all.push(forecast);
        }
        // A voter knows a service in the other nodes' files only by its log, which may be left from a former one.
        for service in logs::services(&state.store).into_iter().filter(|name| !state.is_service(name)) {
            let mut forecast = Self::new(state, service, false);
            forecast.ask_peers(state).await;
            if forecast.needs_majority {
                forecast.assume_voters(state, leaving);
                all.push(forecast);
            }
        }
        all
    }

    /// Warns if these settings would stop or endanger a service, whether it runs, is deleted or does not exist yet.
    pub(super) async fn warning_for(state: &AdminState, settings: &ResolvedService) -> Option<String> {
        let mut forecast = Self::of(state, settings);
        let mut before = Outlook::Safe;
        if let Some(entry) = state.table.get(&settings.name) {
            let report = ServiceReport::of(&entry.handle).await?;
            let mut current = Self::of(state, &entry.settings);
            current.add_report(state, &report);
            before = current.now();
            forecast.members = current.members;
            if !settings.durability.has_log() {
                forecast.members.values_mut().for_each(|member| member.vote = Vote::NoVoter);
            }
        } else {
            forecast.plan_start(state, settings).await;
        }
        let after = forecast.now();
        // The commands have their own words for a cluster that is too small to protect the service at all.
        let is_too_small = forecast.members.len() < if settings.durability.has_log() { 3 } else { 2 };
        if !after.stops() && (after == before || is_too_small) {
            return None;
        }
        let remedy = if forecast.members.values().all(|member| member.is_reachable) {
            "`snapctl status --verbose` shows what each node lacks, and `snapctl invite` adds one"
        } else {
            "start the missing nodes, or `snapctl remove` those that are gone for good"
        };
        Some(format!("{}; {remedy}", after.warning(&settings.name)?))
    }

    /// Adapts the forecast to a service that no node runs yet, and that therefore needs an election.
    async fn plan_start(&mut self, state: &AdminState, settings: &ResolvedService) {
        for found in state.definitions.members(&self.service).await {
            if let Some(member) = self.members.get_mut(&found.node) {
                member.is_reachable = found.state != MemberState::Unreachable;
                member.can_run = found.has_secret;
            }
        }
        let reachable = self.members.values().filter(|member| member.is_reachable).count();
        self.needs_majority |= !settings.minority_takeover && 2 * reachable < self.members.len();
    }

    /// Asks the peers for the primary and the standbys of a service that this node does not run.
    async fn ask_peers(&mut self, state: &AdminState) {
        self.members.entry(state.cluster.node_id()).and_modify(|own| own.can_run = false);
        let mut calls = JoinSet::new();
        for status in state.cluster.peers().into_iter().filter(|it| it.reachable) {
            let cluster = state.cluster.clone();
            let service = self.service.clone();
            let peer = status.peer.id;
            let call = Call::View(Cursor::default());
            calls.spawn(async move {
                (peer, cluster.call(peer, service, call, limits::FORECAST_TIMEOUT / 2).await)
            });
        }
        let mut newest = None;
        for (peer, reply) in calls.join_all().await {
            let can_run = match reply {
                Ok(Reply::View(view)) => {
                    newest = newest.max(view.primary);
                    self.is_established |= view.lifecycle.is_primary;
                    self.needs_majority |= view.lifecycle.is_sync;
                    view.lifecycle.is_primary || view.readiness.obstacle.is_none()
                }
                Ok(Reply::NoService) => false,
                _ => continue,
            };
            self.members.entry(peer).and_modify(|member| member.can_run = can_run);
        }
        self.primary = newest.map(|term| term.node);
    }

    fn add_report(&mut self, state: &AdminState, report: &ServiceReport) {
        self.primary = report.status.server;
        self.is_established = report.status.power.is_some();
        self.needs_majority |= report.has_log();
        let standbys = report.status.standbys.iter();
        let ready: Vec<_> =
            standbys.filter(|it| it.obstacle.is_none() && Some(it.id) != self.primary).collect();
        let own = state.cluster.node_id();
        self.successor = ready.iter().max_by_key(|it| (it.hot, it.id == own)).map(|it| it.id);
        let peers = state.cluster.peers();
        for (id, member) in &mut self.members {
            member.can_run = self.primary == Some(*id) || ready.iter().any(|standby| standby.id == *id);
            let name =
                peers.iter().find(|it| it.peer.id == *id).map_or(&state.config.name, |it| &it.peer.name);
            let mut voters = report.status.log.iter().flat_map(|log| &log.voters);
            if let Some(voter) = voters.find(|voter| voter.name == *name) {
                member.vote = if voter.connected { Vote::Following } else { Vote::Behind };
            }
        }
    }

    /// Only the primary knows the voters. Another node assumes the worst set with which the service still runs: it has
    /// the leaving node, and nodes that were lost too recently to have been replaced.
    fn assume_voters(&mut self, state: &AdminState, leaving: Option<NodeId>) {
        let count = voter_count(self.members.len());
        let peers = state.cluster.peers().into_iter();
        let lost = peers.filter(|it| !it.reachable && it.for_ms < limits::VOTER_ASSUMED_MS);
        let reachable = self.members.iter().filter(|(_, member)| member.is_reachable);
        let mut reachable: Vec<NodeId> = reachable.map(|(id, _)| *id).collect();
        reachable.sort_by_key(|id| Some(*id) != leaving);
        for id in lost.map(|it| it.peer.id).take((count - 1) / 2).chain(reachable).take(count) {
            self.members.entry(id).and_modify(|member| member.vote = Vote::Following);
        }
    }

    /// Whether a primary is known to have the newest data. One without a majority may have been replaced.
    pub(super) fn has_current_primary(&self) -> bool {
        self.is_established && self.now() != Outlook::Stops(Need::MemberMajority)
    }

    /// The outlook with the current members.
    pub(super) fn now(&self) -> Outlook {
        outlook(self.needs_majority, &Vec::from_iter(self.members.values().copied()))
    }

    /// The outlook after the removal of a node.
    pub(super) fn without(&self, node: NodeId) -> Outlook {
        let remaining = self.members.iter().filter(|(id, _)| **id != node);
        let mut remaining: Vec<Member> = remaining.map(|(_, member)| *member).collect();
        let at_first = outlook(self.needs_majority, &remaining);
        if at_first.stops() {
            return at_first;
        }
        // A log that still commits replaces the voter that it has lost.
        if self.members.get(&node).is_some_and(|member| member.vote != Vote::NoVoter) {
            let spare = remaining.iter_mut().find(|it| it.is_reachable && it.vote == Vote::NoVoter);
            if let Some(spare) = spare {
                spare.vote = Vote::Following;
            }
        }
        outlook(self.needs_majority, &remaining)
    }

    /// The outlook while a node has joined but does not run yet.
    pub(super) fn with_newcomer(&self) -> Outlook {
        let newcomer = Member { is_reachable: false, can_run: false, vote: Vote::NoVoter };
        outlook(self.needs_majority, &Vec::from_iter(self.members.values().copied().chain([newcomer])))
    }
}
