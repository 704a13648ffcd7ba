//! Leads the checkpoint log of a synchronous service while this node is its primary (`docs/design/log.md`).

mod election;
mod link;
mod report;
mod voters;

use std::collections::BTreeMap;
use std::sync::Arc;

use sustain_gossip::internal::log_carriers;
use sustain_log::{Leader, Member, VoterStatus};
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, NodeId, Term, site_of};
use sustain_vmdriver::OutputHold;
use tokio::task::AbortHandle;

use self::election::{Campaign, Network, Purpose};
use self::voters::VoterHealth;
use super::Context;
use crate::limits;
use crate::logic::throttle::ThrottleCause;
use crate::logic::{Machine, Role};
use crate::replica::log::LogReplicas;
use crate::service::command::Command;
use crate::service::status::{LogStatus, LogVoter};
use crate::service::types::log_election::{Elected, NotElected, Origin};
use crate::service::types::{ProblemKind, SharedLog};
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
    /// The earliest time for a running primary's next campaign, and why its last one failed.
    retry: (u64, Option<String>),
    /// The last term in which this process has led the log.
    led: Option<Term>,
    links: BTreeMap<NodeId, Task>,
    /// The entries to replay, until the VM is prepared.
    tail: Option<(Term, Tail)>,
    /// The last released ticket, and the last time at which no output was waiting behind it.
    progress: (u64, u64),
    health: VoterHealth,
    /// The service is asynchronous now, but only the log has some acknowledged writes until a snapshot with at least
    /// this number is on another node.
    unsaved_seq: Option<u64>,
}

fn members(cx: &Context, machine: &Machine) -> Vec<Member> {
    let own = cx.cluster.node_id();
    let member = |node: NodeId| {
        let site = cx.sites.domains.get(&node).map(|label| site_of(label)).filter(|site| !site.is_empty());
        Member { node, site, is_reachable: node == own || machine.reaches(&node) }
    };
    cx.peers.iter().copied().chain([own]).map(member).collect()
}

impl LogLeader {
    pub(crate) fn new(shared: Arc<SharedLog>, replicas: LogReplicas) -> Self {
        let (links, retry) = (BTreeMap::new(), (0, None));
        Self {
            shared,
            replicas,
            campaign: None,
            retry,
            led: None,
            links,
            tail: None,
            progress: (0, 0),
            health: VoterHealth::default(),
            unsaved_seq: None,
        }
    }

    fn network(&self, cx: &Context) -> Network {
        Network { service: cx.service.clone(), cluster: cx.cluster.clone(), local: self.replicas.clone() }
    }

    fn campaign(&mut self, cx: &Context, machine: &Machine, term: Term, purpose: Purpose, is_forced: bool) {
        let (network, members) = (self.network(cx), members(cx, machine));
        let timeout = cx.request_timeout() + 4 * cx.cluster.round_trip();
        let campaign = Campaign { network, term, purpose, members, is_forced, timeout };
        let task = cx.spawn(async move { Some(Command::LogElection(term, Box::new(campaign.run().await))) });
        self.campaign = Some((term, Task(task)));
    }

    /// Begins the takeover that the machine has claimed, by finding out which state the log requires.
    pub(crate) fn recover(&mut self, cx: &Context, machine: &Machine, is_forced: bool) {
        let Some(leadership) = machine.state().reign() else { return };
        let Some((origin, id)) = leadership.origin.zip(leadership.parent) else { return };
        let (term, seq) = (origin.parent, origin.seq);
        let proposed = SnapshotSummary { id, term, origin: None, seq, durable: false, whole: true };
        self.campaign(cx, machine, leadership.term, Purpose::Restore(proposed), is_forced);
    }

    /// Makes a running primary begin a new log, if its own can commit nothing until an operator says so. Returns
    /// whether it does.
    pub(crate) fn force(&mut self, cx: &Context, machine: &Machine, term: Term) -> bool {
        let voters = self.shared.read(Leader::voters);
        let is_stuck =
            voters.is_none_or(|all| 2 * all.iter().filter(|voter| voter.is_lost).count() >= all.len());
        if is_stuck && self.shared.is_sync() {
            self.campaign(cx, machine, term, Purpose::Running { is_first_boot: false }, true);
        }
        is_stuck && self.shared.is_sync()
    }

    /// Ends the campaign for this term. Returns false if it had been abandoned.
    pub(crate) fn concludes(&mut self, term: Term) -> bool {
        self.campaign.take_if(|(of, _)| *of == term).is_some()
    }

    /// Takes the lead, unless the service is asynchronous now.
    pub(crate) fn elected(&mut self, cx: &Context, machine: &Machine, term: Term, elected: Elected) {
        let Elected { voters, last_index, origin, is_forced } = elected;
        let (now_ms, last_index) = (cx.now_ms(), last_index.max(self.shared.last_index()));
        let (leader, entries) = match origin {
            Origin::Running => (Leader::new(now_ms, term, voters, last_index), None),
            Origin::Snapshot(snapshot) => {
                let mut leader = Leader::new(now_ms, term, voters, last_index);
                leader.restart_at(Held { term: snapshot.term, seq: snapshot.seq });
                (leader, Some(Vec::new()))
            }
            Origin::Log { chain, from } => {
                let tail = chain.entries().filter(|entry| entry.position().index > from.position.index);
                let entries = tail.cloned().collect();
                if !self.shared.is_sync() {
                    self.unsaved_seq = Some(0);
                }
                (Leader::continuing(now_ms, term, voters, *chain), Some(entries))
            }
        };
        self.links.clear();
        let epoch = self.shared.lead(Some(leader).filter(|_| self.shared.is_sync()));
        self.tail = entries.map(|entries| (term, Tail { entries, epoch, is_optional: is_forced }));
        (self.led, self.retry.1) = (Some(term), None);
        self.connect(cx, machine);
    }

    /// Describes a failed campaign. A running primary tries again later.
    pub(crate) fn not_elected(&mut self, cx: &Context, why: &NotElected) -> Option<String> {
        let what = match why {
            NotElected::NoQuorum(why) => Some(report::no_quorum(cx, why)),
            NotElected::Fetch(why) => Some(format!("its log cannot be fetched: {why}")),
            NotElected::Superseded(_) | NotElected::Propose(_) => None,
        };
        self.retry = (cx.now_ms() + cx.timing.poll_ms, what.clone());
        what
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

    /// The service has become asynchronous on this primary. Snapshot `seq` is the first with all logged writes.
    pub(crate) const fn await_snapshot(&mut self, seq: u64) {
        self.unsaved_seq = Some(seq);
    }

    /// Snapshot `seq` of this primary is on another node, or there is no other node to wait for.
    pub(crate) fn snapshot_spread(&mut self, seq: u64) {
        self.unsaved_seq.take_if(|awaited| seq >= *awaited);
    }

    /// Whether a successor must replay the log, although the service is asynchronous.
    pub(crate) const fn has_unsaved_writes(&self) -> bool {
        self.unsaved_seq.is_some()
    }

    /// How many voters can be lost while a healthy majority remains.
    pub(crate) fn spare_voters(&self) -> usize {
        self.health.spare()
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
        self.health.update(cx.now_ms(), &self.shared.read(Leader::voters).unwrap_or_default(), disk_trouble);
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

    /// `own_trouble` is what is wrong with this node's disk.
    pub(crate) fn tick(&mut self, cx: &mut Context, machine: &Machine, own_trouble: Option<&str>) {
        if machine.live_primary(cx.now_ms()).is_some_and(|term| term.node != cx.cluster.node_id()) {
            self.unsaved_seq = None;
        }
        let leadership =
            machine.state().reign().filter(|_| self.shared.is_sync() && machine.role() == Role::Server);
        let Some(leadership) = leadership else {
            self.progress.1 = cx.now_ms();
            self.health = VoterHealth::default();
            cx.problems.clear(&[ProblemKind::Output, ProblemKind::Voter]);
            return self.connect(cx, machine);
        };
        let (term, has_leader) = (leadership.term, self.shared.read(|_| ()).is_some());
        if !has_leader && self.campaign.is_none() && cx.now_ms() >= self.retry.0 {
            let is_first_boot = leadership.origin.is_none() && self.led != Some(term);
            self.campaign(cx, machine, term, Purpose::Running { is_first_boot }, false);
        }
        self.connect(cx, machine);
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
        self.shared.tick(cx.now_ms(), &members);
        let voters = self.shared.read(Leader::voters).unwrap_or_default();
        let following = voters.iter().filter(|voter| voter.obstacle.is_none()).map(|voter| voter.node);
        self.shared.choose_route(log_carriers(&cx.cluster, following.collect()));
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
        let (now_ms, released) = (cx.now_ms(), self.shared.released());
        if released != self.progress.0 || !self.shared.holds_output() {
            self.progress = (released, now_ms);
        }
        let Some(voters) = self.shared.read(Leader::voters) else { return self.retry.1.clone() };
        let is_away = |voter: &&VoterStatus| {
            voter.is_lost || (voter.node != cx.cluster.node_id() && !machine.reaches(&voter.node))
        };
        let is_late = now_ms >= self.progress.1 + limits::OUTPUT_LATE_MS;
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
        let micros = |ms: Option<f64>| ms.map(|ms| (ms * 1e3).round() / 1e3);
        Some(LogStatus {
            last_index,
            committed_index,
            voters: voters.into_iter().map(voter).collect(),
            held_bytes: self.shared.held_bytes() as u64,
            backlog_bytes: self.shared.backlog().map(|it| it.checkpoint_bytes + it.snapshot_bytes),
            throttled_ms: meter.throttled_ms,
            checkpoints: meter.checkpoints,
            checkpoint_bytes: meter.checkpoint_bytes,
            pause_ms: micros(meter.pause_ms.median()),
            capture_ms: micros(meter.capture_ms.median()),
            sync_ms: micros(meter.sync_ms.median()),
        })
    }
}
