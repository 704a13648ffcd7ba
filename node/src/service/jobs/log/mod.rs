//! Leads the checkpoint log of a synchronous service while this node is its primary (`docs/design/log.md`).

mod report;
mod salvage;
mod voters;

use std::collections::BTreeMap;
use std::sync::Arc;

use sustain_failover::synchronous::{Campaign, Elected, NotElected};
use sustain_failover::throttle::ThrottleCause;
use sustain_failover::{Input, Machine};
use sustain_log::{Leader, Member, VoterStatus, WITNESS_SITE};
use sustain_proto::{NodeId, Term, site_of};
use sustain_vmdriver::OutputHold;
use tokio::task::AbortHandle;

use self::salvage::Salvage;
use self::voters::VoterHealth;
use super::Context;
use crate::limits;
use crate::replica::log::LogReplicas;
use crate::service::command::Command;
use crate::service::commit::{Network, SharedLog, link};
use crate::service::status::{LogStatus, LogVoter};
use crate::service::types::ProblemKind;
use crate::service::vm::Tail;

/// Dropping it aborts the task.
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(crate) struct LogLeader {
    shared: Arc<SharedLog>,
    replicas: LogReplicas,
    campaign: Option<(Term, Task)>,
    /// Why the last campaign failed.
    failure: Option<String>,
    links: BTreeMap<NodeId, Task>,
    /// The entries to replay, until the VM is prepared.
    tail: Option<(Term, Tail)>,
    /// The last released ticket.
    released: u64,
    /// The last time at which no output was waiting behind the last released ticket.
    progress_ms: u64,
    health: VoterHealth,
    salvage: Salvage,
}

fn members(cx: &Context, machine: &Machine) -> Vec<Member> {
    let own = cx.cluster.node_id();
    let member = |node: NodeId| {
        let site = if machine.is_witness(&node) {
            Some(WITNESS_SITE.to_owned())
        } else {
            cx.sites.domains.get(&node).map(|label| site_of(label)).filter(|site| !site.is_empty())
        };
        Member { node, site, is_reachable: node == own || machine.reaches(&node) }
    };
    cx.peers.iter().copied().chain([own]).map(member).collect()
}

impl LogLeader {
    pub(crate) fn new(shared: Arc<SharedLog>, replicas: LogReplicas) -> Self {
        Self {
            shared,
            replicas,
            campaign: None,
            failure: None,
            links: BTreeMap::new(),
            tail: None,
            released: 0,
            progress_ms: 0,
            health: VoterHealth::default(),
            salvage: Salvage::default(),
        }
    }

    fn network(&self, cx: &Context) -> Network {
        Network { service: cx.service.clone(), cluster: cx.cluster.clone(), local: self.replicas.clone() }
    }

    /// Runs a campaign in the background. Its outcome arrives in the driver's inbox.
    pub(crate) fn campaign(&mut self, cx: &Context, machine: &Machine, campaign: Campaign) {
        let term = campaign.term;
        let timeout = cx.request_timeout() + 4 * cx.cluster.round_trip();
        let outcome = self.network(cx).campaign(campaign, members(cx, machine), timeout);
        let task = cx.spawn(async move {
            Some(Command::Input(Input::LogElection { term, outcome: Box::new(outcome.await) }))
        });
        self.campaign = Some((term, Task(task)));
    }

    /// Takes the lead, unless the service is asynchronous now, and keeps the entries that the takeover replays.
    pub(crate) fn elected(&mut self, cx: &mut Context, machine: &Machine, elected: Elected) {
        let Campaign { term, is_forced, .. } = elected.campaign;
        if is_forced {
            cx.warn("an operator has accepted the loss of data: acknowledged writes may be missing");
        }
        cx.problems.clear(&[ProblemKind::Log]);
        self.campaign = None;
        self.failure = None;
        self.links.clear();
        let Network { service, local, .. } = self.network(cx);
        self.shared.own_packs.get_or_init(|| Box::new(move |pack| local.complete_pack(&service, pack)));
        let entries = elected.tail();
        let leader = elected.into_leader(cx.now_ms(), self.shared.last_index());
        let epoch = self.shared.lead(machine.is_logging().then_some(leader));
        self.tail = entries.map(|entries| (term, Tail { entries, epoch, is_optional: is_forced }));
        self.connect(cx, machine);
    }

    /// Reports why a campaign has failed.
    pub(crate) fn not_elected(&mut self, cx: &mut Context, why: &NotElected, is_takeover: bool) {
        self.campaign = None;
        self.failure = match why {
            NotElected::NoQuorum(why) => Some(report::no_quorum(cx, why)),
            NotElected::Stale(primary) => Some(report::stale(cx, *primary)),
            NotElected::Fetch(why) => Some(format!("its log cannot be fetched: {why}")),
            NotElected::Superseded(_) | NotElected::Propose(_) => None,
        };
        if is_takeover {
            cx.track(ProblemKind::Log, self.failure.as_ref().map(|what| format!("no primary: {what}")));
        }
    }

    /// The state of each voter. The list is empty unless this node leads the log.
    pub(crate) fn voters(&self) -> Vec<VoterStatus> {
        self.shared.read(Leader::voters).unwrap_or_default()
    }

    pub(crate) fn take_tail(&mut self, term: Term) -> Option<Tail> {
        self.tail.take().filter(|(of, _)| *of == term).map(|(_, tail)| tail)
    }

    /// Ends all work for a term that this node no longer leads.
    pub(crate) fn follow(&mut self, leading: Option<Term>) {
        self.campaign.take_if(|(term, _)| Some(*term) != leading);
        self.tail.take_if(|(term, _)| Some(*term) != leading);
        match self.shared.read(Leader::term) {
            Some(term) if Some(term) == leading => return,
            Some(_) => drop(self.shared.lead(None)),
            None => {}
        }
        self.links.clear();
    }

    /// Whether a member receives the log, and therefore needs complete snapshots.
    pub(crate) fn is_replica(&self, node: &NodeId) -> bool {
        self.shared.read(|leader| leader.replicas().any(|replica| replica == *node)).unwrap_or(false)
    }

    /// The greater term that a replica has promised.
    pub(crate) fn superseded(&self) -> Option<Term> {
        self.shared.read(Leader::superseded).flatten()
    }

    /// How many voters can be lost while a healthy majority remains.
    pub(crate) fn spare_voters(&self) -> usize {
        self.health.spare()
    }

    /// Whether a node is a voter that does not follow the log, or did not a moment ago.
    pub(crate) fn is_unwell(&self, node: &NodeId) -> bool {
        self.health.has_obstacle(node)
    }

    /// Why the guest on this node is slowed down, if it is.
    pub(crate) fn throttle(&self) -> Option<ThrottleCause> {
        self.shared.meter.lock().throttle
    }

    /// Updates the voters' health, and describes the reachable ones that are unwell. `own_trouble` is that of this
    /// node's disk.
    fn sick_voters(&mut self, cx: &Context, machine: &Machine, own_trouble: Option<&str>) -> Option<String> {
        let own = cx.cluster.node_id();
        let disk_trouble = |node: NodeId| {
            if node == own {
                return own_trouble.map(str::to_owned);
            }
            let readiness = &machine.last_view(&node)?.readiness;
            if readiness.is_full && machine.reaches(&node) { readiness.obstacle.clone() } else { None }
        };
        self.health.update(cx.now_ms(), &self.voters(), disk_trouble);
        // Until the first commit, the voters are expected to wait for a snapshot.
        if self.shared.read(Leader::committed).unwrap_or(0) == 0 {
            return None;
        }
        let reachable = self.health.lasting().filter(|(node, _)| *node == own || machine.reaches(node));
        let all: Vec<String> = reachable
            .map(|(node, what)| format!("the voter {} does not keep up: {what}", cx.names.of(&node)))
            .collect();
        (!all.is_empty()).then(|| super::host::printable(&all.join("; ")))
    }

    /// Keeps the links to the replicas, and reports what delays output. `own_trouble` describes this node's disk.
    pub(crate) fn tick(&mut self, cx: &mut Context, machine: &Machine, own_trouble: Option<&str>) {
        self.connect(cx, machine);
        self.salvage.tick(cx, machine, &self.replicas);
        if machine.has_primary(cx.now_ms()) {
            cx.problems.clear(&[ProblemKind::Log]);
        }
        if !machine.commits_output() {
            self.progress_ms = cx.now_ms();
            self.health = VoterHealth::default();
            cx.problems.clear(&[ProblemKind::Output, ProblemKind::Voter]);
            return;
        }
        let what = self.obstacle(cx, machine).map(|why| format!("output waits: {why}"));
        cx.track(ProblemKind::Output, what);
        let what = self.sick_voters(cx, machine, own_trouble);
        cx.track(ProblemKind::Voter, what);
    }

    /// Adapts the voters to the members, and keeps a link to each reachable replica.
    fn connect(&mut self, cx: &Context, machine: &Machine) {
        if self.shared.read(|_| ()).is_none() {
            return;
        }
        let members = members(cx, machine);
        let views = machine.views(cx.now_ms());
        let sick = views.filter(|(_, view)| view.readiness.is_full).map(|(node, _)| node).collect();
        self.shared.tick(cx.now_ms(), &members, sick);
        self.shared.set_sharers(self.replicas.sharers(&cx.service));
        let voters = self.voters();
        let following = voters.iter().filter(|voter| voter.obstacle.is_none()).map(|voter| voter.node);
        let carriers = following.filter(|node| !machine.is_witness(node)).collect();
        self.shared.choose_route(cx.cluster.log_carriers(carriers));
        let replicas: Vec<NodeId> =
            self.shared.read(|leader| leader.replicas().collect()).unwrap_or_default();
        self.links.retain(|node, _| replicas.contains(node));
        for node in replicas {
            if !members.iter().any(|member| member.node == node && member.is_reachable) {
                self.links.remove(&node);
                self.shared.link(node, "it is unreachable");
            } else if !self.links.contains_key(&node) {
                let link = self.shared.link(node, "it has not answered yet");
                let task = cx.tasks.spawn(link::run(self.network(cx), self.shared.clone(), link));
                self.links.insert(node, Task(task.abort_handle()));
            }
        }
    }

    /// Why output has waited for long, or would.
    fn obstacle(&mut self, cx: &Context, machine: &Machine) -> Option<String> {
        let now_ms = cx.now_ms();
        let released = self.shared.released();
        if released != self.released || !self.shared.has_held_output() {
            self.released = released;
            self.progress_ms = now_ms;
        }
        let Some(voters) = self.shared.read(Leader::voters) else { return self.failure.clone() };
        let is_away = |voter: &&VoterStatus| {
            voter.is_lost || (voter.node != cx.cluster.node_id() && !machine.reaches(&voter.node))
        };
        let is_late = now_ms >= self.progress_ms + limits::OUTPUT_LATE_MS;
        if !is_late && 2 * voters.iter().filter(is_away).count() < voters.len() {
            return None;
        }
        let failure = self.shared.meter.lock().failure.clone();
        let slow = || "the voters are slow to acknowledge checkpoints".to_owned();
        Some(report::too_few_voters(cx, &voters).or(failure).unwrap_or_else(slow))
    }

    pub(crate) fn status(&self, cx: &Context) -> Option<LogStatus> {
        let (last_index, committed_index, voters) =
            self.shared.read(|leader| (leader.last_index(), leader.committed(), leader.voters()))?;
        let voter = |voter: VoterStatus| LogVoter {
            name: cx.names.of(&voter.node),
            connected: voter.obstacle.is_none(),
            index: voter.index,
            obstacle: voter.obstacle.map(|what| super::host::printable(&what)),
        };
        let meter = self.shared.meter.lock().clone();
        let waits = self.shared.waits.lock().clone();
        let micros = |ms: Option<f64>| ms.map(|ms| (ms * 1e3).round() / 1e3);
        Some(LogStatus {
            last_index,
            committed_index,
            voters: voters.into_iter().map(voter).collect(),
            held_bytes: self.shared.held_bytes() as u64,
            backlog_bytes: self.shared.backlog().map(|it| it.checkpoint_bytes + it.snapshot_bytes),
            throttled_ms: meter.throttled_ms,
            guest_held_ms: crate::clock::millis(meter.held),
            output_waits: waits.count,
            output_wait_ms: waits.sum_ms,
            checkpoints: meter.checkpoints,
            checkpoint_bytes: meter.checkpoint_bytes,
            pause_ms: micros(meter.pause_ms.median()),
            capture_ms: micros(meter.capture_ms.median()),
            sync_ms: micros(meter.sync_ms.median()),
        })
    }
}
