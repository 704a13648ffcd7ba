//! Logic: runs one simulation.

use std::collections::BTreeSet;

use rand::seq::IteratorRandom;
use sustain_mesh::placement::code::Code;
use sustain_mesh::placement::holdings::{Holdings, View};
use sustain_mesh::placement::overlay::{Members, Overlay};
use sustain_proto::ServiceName;

use super::NodeNumber;
use super::check::{Observation, Violation};
use super::leadership::Leadership;
use super::scenario::{Scenario, Size};
use super::service::Service;
use super::signer::FakeSigner;
use super::world::{Mutant, Scheduled, World};
use crate::replication::logic::{Claim, Event, Message};

/// The number of trace lines shown with a violation.
const LINES_SHOWN: usize = 100;

/// The result of a simulation.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// The scenario.
    pub scenario: Scenario,
    /// The number of traced events.
    pub events: u64,
    /// A hash of the trace; equal for two runs of one seed.
    pub hash: u64,
    /// The elapsed virtual time.
    pub virtual_ms: u64,
    /// The number of injected faults.
    pub faults: usize,
    /// The violated invariants. The run stops at the first.
    pub violations: Vec<Violation>,
    /// The last events before the violation.
    pub last: Vec<String>,
    /// The total size of all packs created.
    pub made_bytes: u64,
    /// The total size of all catalog messages, and the size if each had carried the complete catalog.
    pub catalog_bytes: (u64, u64),
    /// The number of nodes at the end.
    pub nodes: usize,
    /// The bytes on all disks, and the bytes of retained data.
    pub stored_bytes: (u64, u64),
    /// The bytes downloaded because of membership changes, and the sum of the retained data at each change.
    pub moved_bytes: (u64, u64),
}

/// Simulates the scenario of a seed.
#[must_use]
pub fn run(seed: u64, size: Size) -> Outcome {
    simulate(Scenario::of_seed(seed, size), None, LINES_SHOWN)
}

/// Like [`run`], but keeps the last `lines_max` events of the trace.
#[must_use]
pub fn run_traced(seed: u64, size: Size, lines_max: usize) -> Outcome {
    simulate(Scenario::of_seed(seed, size), None, lines_max)
}

/// Simulates a scenario, optionally with an injected bug.
#[must_use]
pub fn run_mutant(scenario: Scenario, mutant: Option<Mutant>) -> Outcome {
    simulate(scenario, mutant, LINES_SHOWN)
}

fn simulate(scenario: Scenario, mutant: Option<Mutant>, lines_max: usize) -> Outcome {
    let (faults_ms, heal_ms) = (scenario.faults_ms, scenario.heal_ms);
    let mut world = World::new(scenario, mutant, lines_max);
    world.set_up();
    world.run(faults_ms);
    world.heal();
    // Stop taking snapshots early enough for the last one to spread.
    world.run(faults_ms + heal_ms / 3);
    world.is_publishing = false;
    world.run(faults_ms + heal_ms);
    if world.violations.is_empty() {
        world.check(&Observation::Healed);
        world.check(&Observation::Ended);
    }
    let stored =
        world.nodes.keys().filter_map(|node| world.disks.get(*node)).map(super::disk::Disk::bytes).sum();
    let replicator = world.nodes.get(&world.main.primary).and_then(|node| node.replicator.as_ref());
    let retained = replicator
        .and_then(|replicator| replicator.catalog(&world.service_name))
        .map_or(0, |catalog| catalog.bytes());
    Outcome {
        events: world.trace.events(),
        hash: world.trace.hash(),
        virtual_ms: world.now_ms,
        faults: world.faults,
        last: if world.violations.is_empty() { Vec::new() } else { world.trace.last() },
        made_bytes: world.main.service.made.iter().map(|(_, bytes)| bytes).sum(),
        catalog_bytes: world.catalog_bytes,
        nodes: world.nodes.len(),
        stored_bytes: (stored, retained),
        moved_bytes: world.moved_bytes(),
        violations: world.violations,
        scenario: world.scenario,
    }
}

impl World {
    /// Starts all nodes and schedules the faults.
    pub(super) fn set_up(&mut self) {
        for _ in 0..self.scenario.nodes {
            self.add_node();
        }
        let warm = u32::try_from(self.scenario.warm).unwrap_or(0);
        self.warm = (1..=warm).filter(|number| self.nodes.contains_key(number)).collect();
        let liars = u32::try_from(self.scenario.liars).unwrap_or(0);
        for number in self.warm.len() as u32 + 1..=self.warm.len() as u32 + liars {
            if let Some(node) = self.nodes.get_mut(&number) {
                node.is_liar = true;
            }
        }
        self.add_others();
        let claims = if self.scenario.is_settled { self.settled_claims() } else { Vec::new() };
        for claim in &claims {
            let number = self.numbers.get(&claim.node).copied().unwrap_or(0);
            self.disks.of(number).claim = Some(*claim);
        }
        self.start_all(&claims);
        for (at_ms, fault) in self.plan_faults() {
            self.after(at_ms, Scheduled::Fault(fault));
        }
        self.after(3_000, Scheduled::Snapshot);
        self.after(1_000, Scheduled::Check);
    }

    /// Adds the other services. Their primaries are neither warm standbys of the main service nor liars.
    fn add_others(&mut self) {
        let first = 1 + self.scenario.warm + self.scenario.liars;
        for (number, primary) in (0..self.scenario.others).zip(first..self.scenario.nodes) {
            let Ok(name) = ServiceName::new(format!("other-{number}")) else { return };
            let (primary, tolerance) = (u32::try_from(primary).unwrap_or(0), 1 + number % 2);
            let tolerance = if self.scenario.nodes < 6 { 1 } else { tolerance };
            let service = Service::new(&self.scenario);
            self.others.push(Leadership::new(name, primary, tolerance, service));
        }
    }

    /// The claims of a cluster that grew one node at a time.
    fn settled_claims(&self) -> Vec<Claim> {
        let members: Members = self.nodes.values().map(|node| (node.id, node.label.clone())).collect();
        let (degree, tolerance) = (self.scenario.degree, self.scenario.tolerance);
        let overlay = Overlay::new(&members, degree);
        let code = Code::for_cluster(members.len(), degree, tolerance);
        let code = if code.is_whole() { Code { needed: 2, total: 3 * degree } } else { code };
        let mut holdings = Holdings::default();
        for node in self.nodes.values() {
            let to = View { overlay: &overlay, holdings: &holdings, code, tolerance }.choose(node.id);
            holdings.set(to.node, to.to);
        }
        for _ in 0..20 {
            for node in self.nodes.values() {
                let to = View { overlay: &overlay, holdings: &holdings, code, tolerance }.mend(node.id);
                if let Some(to) = to {
                    holdings.set(to.node, to.to);
                }
            }
        }
        let claim = |node| Claim { node, life: 0, number: 1, index: holdings.of(&node), moving: None };
        self.nodes.values().map(|node| claim(node.id)).collect()
    }

    fn start_all(&mut self, claims: &[Claim]) {
        let numbers: Vec<_> = self.nodes.keys().copied().collect();
        // All nodes start together and know each other at once.
        let alive: Vec<_> = self.nodes.values().map(|node| (node.id, node.label.clone())).collect();
        for number in numbers.iter().copied() {
            self.check(&Observation::Started(number));
            self.start_quietly(number, &alive);
            if !claims.is_empty() {
                let from = alive[0].0;
                let claims = claims.iter().map(|claim| claim.sign(&FakeSigner(claim.node))).collect();
                let message = Message::SignedClaims { claims, differing: 0 };
                self.deliver(number, Event::Message { from, message });
            }
        }
    }

    /// Stops some nodes permanently. The remaining core, which includes the primaries, their standbys and the liars,
    /// must converge without them.
    fn reduce_to_core(&mut self) {
        let others = self.others.iter().map(|other| other.primary);
        let primaries =
            others.chain([self.main.primary]).chain(self.rival.as_ref().map(|rival| rival.primary));
        let liars = self.nodes.iter().filter(|(_, node)| node.is_liar).map(|(number, _)| *number);
        let core: BTreeSet<NodeNumber> = primaries.chain(self.warm.iter().copied()).chain(liars).collect();
        let rest = self.nodes.keys().copied().filter(|number| !core.contains(number));
        for number in rest.sample(&mut self.random, self.scenario.gone) {
            self.leave(number);
        }
    }

    /// Ends all faults and restarts the nodes that are down.
    fn heal(&mut self) {
        self.reduce_to_core();
        if !self.net.island.is_empty() {
            self.net.island.clear();
            self.stop_rival();
            self.partition_ms = Some(self.now_ms);
        }
        self.net.one_way.clear();
        self.net.link.loss = self.net.link.loss.min(0.01);
        self.net.link.broken = self.net.link.broken.min(0.01);
        let all: Vec<_> = self.nodes.keys().copied().collect();
        for number in all {
            if let Some(node) = self.nodes.get_mut(&number) {
                node.stalled_until_ms = node.stalled_until_ms.min(self.now_ms);
            }
            self.start(number);
        }
        self.detect_all();
        self.note_fault(self.main.primary, "faults end");
    }
}
