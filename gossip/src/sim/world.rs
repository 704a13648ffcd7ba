//! Logic: the simulated cluster and its event queue.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use rand::SeedableRng;
use rand::rngs::StdRng;
use sustain_mesh::membership::Swim;
use sustain_proto::{NodeId, PackId, ServiceName};

use super::NodeNumber;
use super::check::{Checks, Observation, Violation};
use super::disk::Disks;
use super::disk_faults::DataLoss;
use super::faults::{End, Fault};
use super::leadership::Leadership;
use super::net::Net;
use super::scenario::Scenario;
use super::service::Service;
use super::trace::{Note, Trace, name_of};
use crate::replication::logic::{
    Action, Event, Message, OverlayCache, Pack, Part, Receipt, Replicator, Request, Version,
};

/// A deliberate bug, injected to show that a checker detects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// Parts are acknowledged before they are synced.
    AcknowledgesBeforeSync,
    /// The primary uploads to every requester instead of redirecting.
    GivesToAll,
    /// Nodes drop their old fragments without the primary's confirmation.
    DropsUnasked,
    /// No node moves when neighbours die.
    NeverMends,
    /// Dead nodes leave the overlay at once.
    NoHoldOff,
    /// Digests and claims are not sent.
    KeepsNewsToItself,
    /// Finished uploads are never released.
    NeverDoneServing,
    /// SWIM's timeouts are shorter than a round trip.
    Impatient,
    /// Dropped parts stay on the disk.
    NeverDrops,
    /// Nodes forget the contents of their disks.
    ForgetsItsDisk,
    /// A half-written part counts as complete.
    TakesHalfForWhole,
    /// Parts that only a lower term lists are dropped as soon as a greater term is seen.
    DropsLosers,
}

/// A simulated node.
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) label: String,
    /// `None` while the node is down.
    pub(super) replicator: Option<Replicator>,
    /// Counts the node's starts. Events for an earlier incarnation are discarded.
    pub(super) incarnation: u64,
    pub(super) is_liar: bool,
    /// How far its clock is ahead.
    pub(super) ahead_ms: u64,
    /// Whether its clock is unset, and so years behind, when it starts.
    pub(super) is_clock_unset: bool,
    pub(super) stalled_until_ms: u64,
    /// The nodes that it considers dead.
    pub(super) considered_dead: BTreeSet<NodeNumber>,
    pub(super) wake_ms: u64,
    pub(super) swim: Option<Swim>,
    pub(super) tick_ms: u64,
}

/// A scheduled event.
#[derive(Debug)]
pub(super) enum Scheduled {
    Event(NodeNumber, u64, Event),
    Receipt(NodeNumber, u64, Receipt),
    ReadLists(NodeNumber, u64),
    Wake(NodeNumber, u64),
    Arrive {
        to: NodeNumber,
        incarnation: u64,
        from: (NodeNumber, u64),
        request: Request,
        part: Part,
        range: (u64, u64),
    },
    Synced {
        node: NodeNumber,
        incarnation: u64,
        part: Part,
    },
    Made {
        node: NodeNumber,
        incarnation: u64,
        part: Part,
        from: Vec<Part>,
    },
    Detect {
        observer: NodeNumber,
        subject: NodeNumber,
    },
    Tick(NodeNumber, u64),
    Datagram(NodeNumber, u64, NodeId, Vec<u8>),
    Admitted(NodeNumber),
    Start(NodeNumber),
    DetectDamage(NodeNumber, Part),
    Failover {
        from_ms: u64,
    },
    TakeoverInPartition,
    Fault(Fault),
    End(End),
    Snapshot,
    Check,
}

struct Queued {
    at: Reverse<(u64, u64)>,
    scheduled: Scheduled,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl Eq for Queued {}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.at.cmp(&other.at)
    }
}

/// The simulated cluster.
pub(super) struct World {
    pub(super) scenario: Scenario,
    pub(super) mutant: Option<Mutant>,
    pub(super) random: StdRng,
    pub(super) now_ms: u64,
    queue: BinaryHeap<Queued>,
    queued: u64,
    pub(super) nodes: BTreeMap<NodeNumber, Node>,
    pub(super) numbers: BTreeMap<NodeId, NodeNumber>,
    pub(super) disks: Disks,
    /// The contents of every list.
    pub(super) lists: BTreeMap<PackId, Arc<[Pack]>>,
    pub(super) net: Net,
    /// The primary with the greatest term.
    pub(super) main: Leadership,
    /// An old primary that kept running in its own term during a partition.
    pub(super) rival: Option<Leadership>,
    /// The primaries of the other services.
    pub(super) others: Vec<Leadership>,
    pub(super) service_name: ServiceName,
    pub(super) warm: Vec<NodeNumber>,
    pub(super) is_publishing: bool,
    pub(super) trace: Trace,
    pub(super) faults: usize,
    pub(super) last_fault_ms: u64,
    /// When a partition last began or ended.
    pub(super) partition_ms: Option<u64>,
    /// The time at which each lost node lost its disk.
    pub(super) lost_ms: BTreeMap<NodeNumber, u64>,
    pub(super) data_losses: Vec<DataLoss>,
    /// The total size of all catalog messages, and the size if each had carried the complete catalog.
    pub(super) catalog_bytes: (u64, u64),
    /// The size of each complete catalog.
    pub(super) whole_bytes: BTreeMap<Version, u64>,
    checks: Option<Checks>,
    pub(super) violations: Vec<Violation>,
    pub(super) overlays: OverlayCache,
}

impl World {
    pub(super) fn new(scenario: Scenario, mutant: Option<Mutant>, lines_max: usize) -> Self {
        let random = StdRng::seed_from_u64(scenario.seed);
        let (net, service) = (Net::new(scenario.link), Service::new(&scenario));
        let (service_name, tolerance) = (ServiceName::new("mail"), scenario.tolerance);
        #[expect(clippy::expect_used, reason = "the name is a valid constant")]
        let service_name = service_name.expect("a valid service name");
        Self {
            checks: Some(Checks::new(&scenario)),
            scenario,
            mutant,
            random,
            now_ms: 0,
            queue: BinaryHeap::new(),
            queued: 0,
            nodes: BTreeMap::new(),
            numbers: BTreeMap::new(),
            disks: Disks::default(),
            lists: BTreeMap::new(),
            net,
            main: Leadership::new(service_name.clone(), 0, tolerance, service),
            rival: None,
            others: Vec::new(),
            service_name,
            warm: Vec::new(),
            is_publishing: true,
            trace: Trace::new(lines_max),
            faults: 0,
            last_fault_ms: 0,
            partition_ms: None,
            lost_ms: BTreeMap::new(),
            data_losses: Vec::new(),
            catalog_bytes: (0, 0),
            whole_bytes: BTreeMap::new(),
            violations: Vec::new(),
            overlays: OverlayCache::default(),
        }
    }

    pub(super) fn after(&mut self, ms: u64, scheduled: Scheduled) {
        self.queued += 1;
        self.queue.push(Queued { at: Reverse((self.now_ms + ms, self.queued)), scheduled });
    }

    pub(super) fn note(&mut self, node: NodeNumber, note: Note) {
        self.trace.note(self.now_ms, node, note);
    }

    pub(super) fn note_fault(&mut self, node: NodeNumber, name: &'static str) {
        self.last_fault_ms = self.now_ms;
        self.note(node, Note::Fault(name));
        self.check(&Observation::Fault);
    }

    /// Runs the checkers.
    pub(super) fn check(&mut self, observation: &Observation) {
        if let Some(mut checks) = self.checks.take() {
            let found = checks.observe(self, observation);
            self.violations.extend(found);
            self.checks = Some(checks);
        }
    }

    /// The bytes downloaded because of membership changes, and the sum of the retained data at each change.
    pub(super) fn moved_bytes(&self) -> (u64, u64) {
        self.checks.as_ref().map(Checks::moved_bytes).unwrap_or_default()
    }

    /// Runs until `until_ms` or the first violation.
    pub(super) fn run(&mut self, until_ms: u64) {
        while let Some(next) = self.queue.peek() {
            if next.at.0.0 > until_ms || !self.violations.is_empty() {
                break;
            }
            let Some(Queued { at, scheduled }) = self.queue.pop() else { break };
            self.now_ms = at.0.0;
            self.dispatch(scheduled);
        }
        if self.violations.is_empty() {
            self.now_ms = until_ms;
        }
    }

    fn dispatch(&mut self, scheduled: Scheduled) {
        if let Some(late_ms) = self.stalled_ms(&scheduled) {
            return self.after(late_ms, scheduled);
        }
        match scheduled {
            Scheduled::Event(node, incarnation, event) => self.event(node, incarnation, event),
            Scheduled::Receipt(node, incarnation, receipt) => self.receipt(node, incarnation, receipt),
            Scheduled::ReadLists(node, incarnation) => self.read_lists(node, incarnation),
            Scheduled::Wake(node, incarnation) => self.wake(node, incarnation),
            Scheduled::Arrive { to, incarnation, from, request, part, range } => {
                self.arrive((to, incarnation), from, request, part, range);
            }
            Scheduled::Synced { node, incarnation, part } => self.synced(node, incarnation, part),
            Scheduled::Made { node, incarnation, part, from } => self.made(node, incarnation, part, &from),
            Scheduled::Detect { observer, subject } => self.detect(observer, subject),
            Scheduled::Tick(node, incarnation) => self.tick(node, incarnation),
            Scheduled::Datagram(node, incarnation, from, bytes) => {
                self.datagram(node, incarnation, from, &bytes)
            }
            Scheduled::Admitted(node) => self.admitted(node),
            Scheduled::Start(node) => self.start(node),
            Scheduled::DetectDamage(node, part) => self.detect_damage(node, part),
            Scheduled::Failover { from_ms } => self.fail_over(from_ms),
            Scheduled::TakeoverInPartition => self.take_over_in_partition(),
            Scheduled::Fault(fault) => self.inject(fault),
            Scheduled::End(end) => self.end_fault(end),
            Scheduled::Snapshot => self.snapshot(),
            Scheduled::Check => {
                self.after(1_000, Scheduled::Check);
                if self.mutant.is_some() {
                    self.forget_all();
                }
                self.check(&Observation::Second);
            }
        }
    }

    /// How long an event must wait because its node is paused.
    fn stalled_ms(&self, scheduled: &Scheduled) -> Option<u64> {
        let node = match scheduled {
            Scheduled::Event(node, ..) | Scheduled::Wake(node, _) | Scheduled::Tick(node, _) => node,
            Scheduled::Datagram(node, ..) | Scheduled::Admitted(node) => node,
            Scheduled::Receipt(node, ..) | Scheduled::ReadLists(node, _) => node,
            Scheduled::Arrive { to, .. } => to,
            Scheduled::Synced { node, .. } | Scheduled::Made { node, .. } => node,
            _ => return None,
        };
        let until_ms = self.nodes.get(node)?.stalled_until_ms;
        (until_ms > self.now_ms).then(|| until_ms - self.now_ms)
    }

    pub(super) fn is_running(&self, node: NodeNumber) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.replicator.is_some())
    }

    pub(super) fn is_incarnation(&self, node: NodeNumber, incarnation: u64) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.replicator.is_some() && node.incarnation == incarnation)
    }

    fn event(&mut self, node: NodeNumber, incarnation: u64, event: Event) {
        if !self.is_incarnation(node, incarnation) {
            return;
        }
        if let Event::Message { from, message } = &event {
            let from = self.note_sender(node, *from, name_of(message));
            if let Message::Report(report) = message {
                self.on_report_received(node, from, report);
            }
        }
        self.deliver(node, event);
    }

    /// Records that a node has received a message, and returns the sender's number.
    fn note_sender(&mut self, node: NodeNumber, from: NodeId, name: &'static str) -> NodeNumber {
        let sender = self.numbers.get(&from).copied().unwrap_or(0);
        self.note(node, Note::Message(name, sender));
        sender
    }

    fn receipt(&mut self, node: NodeNumber, incarnation: u64, receipt: Receipt) {
        if self.is_incarnation(node, incarnation) {
            let from = receipt.report.node;
            let sender = self.note_sender(node, from, "receipt");
            self.on_report_received(node, sender, &receipt.report);
            self.step(node, |replicator, now_ms, random| {
                replicator.handle_receipt(now_ms, (from, receipt), random)
            });
        }
    }

    /// Delivers an event to a node and performs the resulting actions.
    pub(super) fn deliver(&mut self, number: NodeNumber, event: Event) {
        self.step(number, |replicator, now_ms, random| replicator.handle(now_ms, event, random));
    }

    fn step(
        &mut self,
        number: NodeNumber,
        handle: impl FnOnce(&mut Replicator, u64, &mut StdRng) -> Vec<Action>,
    ) {
        let now_ms = self.now_ms;
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let Some(replicator) = node.replicator.as_mut() else { return };
        let actions = handle(replicator, now_ms + node.ahead_ms, &mut self.random);
        let incarnation = node.incarnation;
        for action in actions {
            if self.is_incarnation(number, incarnation) {
                self.act(number, incarnation, action);
            }
        }
        self.check(&Observation::Handled(number));
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let Some(replicator) = node.replicator.as_ref() else { return };
        let wakes_ms = replicator.wakes_ms().saturating_sub(node.ahead_ms).max(now_ms + 1);
        if wakes_ms < node.wake_ms || node.wake_ms <= now_ms {
            node.wake_ms = wakes_ms;
            self.after(wakes_ms - now_ms, Scheduled::Wake(number, incarnation));
        }
    }

    fn wake(&mut self, number: NodeNumber, incarnation: u64) {
        let now_ms = self.now_ms;
        let Some(node) = self.nodes.get_mut(&number).filter(|node| node.incarnation == incarnation) else {
            return;
        };
        let Some(replicator) = node.replicator.as_ref() else { return };
        let due_ms = replicator.wakes_ms().saturating_sub(node.ahead_ms);
        if node.wake_ms > now_ms {
            return;
        }
        if due_ms > now_ms + 1 {
            node.wake_ms = due_ms;
            return self.after(due_ms - now_ms, Scheduled::Wake(number, incarnation));
        }
        self.note(number, Note::Other("wakes"));
        self.deliver(number, Event::Wake);
    }
}
