//! The choice of branches, judged by what the clients of a simulated cluster find in the running service.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::seq::SliceRandom;
use sustain_proto::wire::{Cursor, RunRecord};
use sustain_proto::{Held, Term, TermOrigin, limits};

use super::{Divergence, Refusal};
use crate::tests::sim::cluster::{Cluster, NODES, id};
use crate::tests::stores::seeds;
use crate::{Input, Role, Timing};

const JOINED: [u8; NODES] = [0; NODES];

/// Long enough for any failover or arbitration.
const SETTLE_MS: u64 = 9_000;

impl Cluster {
    /// A cluster whose first node has served clients, and has been idle since.
    fn warmed_up(seed: u64, size: usize) -> Self {
        let mut cluster = Self::of_size(seed, size);
        cluster.serve(&[0], 4_000);
        cluster.serve(&[], 2_000 + seed * 150 % 1_000);
        cluster
    }

    fn running(&self) -> &BTreeSet<usize> {
        &self.history.in_vm[self.only_primary()]
    }

    fn acknowledged_lost(&self) -> usize {
        self.history.acknowledged.len() - self.running().len()
    }

    fn heal(&mut self) {
        self.nodes
            .iter_mut()
            .for_each(|node| (node.is_deaf, node.is_full, node.knows_full) = (false, false, false));
        self.partition(JOINED);
    }

    fn start_all(&mut self) {
        let down: Vec<usize> = (0..self.size).filter(|node| self.nodes[*node].machine.is_none()).collect();
        down.into_iter().for_each(|node| self.start(node));
    }

    /// The conflicts as each node reports them. All must name the same branches.
    fn conflicts(&self) -> Vec<Vec<Divergence>> {
        let running = self.machine(self.only_primary()).following().unwrap();
        let all: Vec<_> = self
            .nodes
            .iter()
            .flat_map(|node| &node.machine)
            .map(|machine| {
                assert_eq!((machine.following(), machine.greatest()), (Some(running), Some(running)));
                machine.divergences(running)
            })
            .collect();
        let tips = |list: &[Divergence]| list.iter().map(|one| one.tip).collect::<Vec<_>>();
        assert!(all.iter().all(|list| tips(list) == tips(&all[0])), "{all:#?}");
        all
    }

    fn resolve(&mut self, keep: Held) -> Result<(), Refusal> {
        let mut outcome = Err(Refusal::Unavailable(0));
        for _ in 0..20 {
            if matches!(outcome, Err(Refusal::Unavailable(_))) {
                let primary = self.only_primary();
                outcome = self.nodes[primary].machine.as_mut().unwrap().resolve(self.now_ms, keep, false);
            }
            self.serve(&[], 150);
        }
        outcome.map(drop)
    }

    fn running_tip(&self) -> Held {
        let (term, _, seq) = self.nodes[self.only_primary()].vm.unwrap();
        Held { term, seq }
    }

    /// A durable write may be missing only with an excuse, and must then be in a branch that every node reports.
    fn check_durable(&mut self, is_excused: bool) {
        let missing: BTreeSet<usize> = self.history.durable.difference(self.running()).copied().collect();
        assert!(is_excused || missing.is_empty(), "durable writes are missing: {missing:?}");
        let retained = self.conflicts().into_iter().flatten().filter_map(|one| one.snapshot);
        let retained: BTreeSet<usize> =
            retained.flat_map(|id| self.history.in_snapshot[&id].clone()).collect();
        assert!(missing.is_subset(&retained), "{missing:?} are in no reported branch");
        self.history.durable.retain(|write| !missing.contains(write));
    }

    /// Isolation, one-way loss or flapping. Returns whether clients were answered on both sides.
    fn inject_partition(&mut self, nodes: &[usize], duration_ms: u64) -> bool {
        let (cut, rest) = nodes.split_at(self.random.random_range(1..=self.size / 2));
        let entries = [cut, rest, &[], nodes][self.random.random_range(0..4)];
        let (kind, first) = (self.random.random_range(0..3), self.history.acknowledged.len());
        // The clients of the other side leave early enough for their last writes to be replicated.
        self.serve(entries, 1_200);
        let flaps = if kind == 0 { 5 } else { 1 };
        for _ in 0..flaps {
            self.nodes[cut[0]].is_deaf = kind == 1 && cut.len() == 1;
            let is_cut = |node| cut.contains(&node) && !self.nodes[node].is_deaf;
            self.partition(std::array::from_fn(|node| is_cut(node).into()));
            self.serve(entries, duration_ms / flaps);
            self.heal();
            let pause_ms = self.random.random_range(100..2_500);
            self.serve(entries, pause_ms);
        }
        let answered =
            |side: &[usize]| self.history.acknowledged[first..].iter().any(|node| side.contains(node));
        answered(cut) && answered(rest)
    }

    /// One random fault. Returns whether it excuses a missing durable write.
    fn inject_fault(&mut self) -> bool {
        let mut nodes: Vec<usize> = (0..self.size).collect();
        nodes.shuffle(&mut self.random);
        let (primary, duration_ms) = (self.only_primary(), self.random.random_range(2_000..30_000));
        let victim = if self.random.random_bool(0.5) { primary } else { nodes[0] };
        let standby = *nodes.iter().find(|node| **node != primary).unwrap();
        let term = self.running_tip().term;
        match self.random.random_range(0..9) {
            0 => self.kill(victim),
            1 => self.freeze(victim, duration_ms),
            2 => {
                self.nodes[standby].is_full = true;
                self.serve(&nodes, 4_000);
                self.kill(primary);
            }
            3 => {
                self.input(standby, Input::Favoured { term });
                self.take_snapshot(primary, term);
                self.input(primary, Input::HandedOver { term });
            }
            4 => nodes.iter().for_each(|node| self.kill(*node)),
            _ => return self.inject_partition(&nodes, duration_ms),
        }
        self.serve(&nodes, duration_ms);
        self.heal();
        self.start_all();
        false
    }
}

/// `SUSTAIN_SEEDS` sets the number of clusters (`make sim`), and `SUSTAIN_SEED` replays one.
#[test]
fn random_faults_lose_no_durable_write_outside_a_reported_conflict() {
    for seed in seeds(24) {
        let run = || {
            let mut cluster = Cluster::warmed_up(seed, 2 + usize::try_from(seed % 4).unwrap());
            let all: Vec<usize> = (0..cluster.size).collect();
            for _ in 0..5 {
                cluster.loss = 0.02;
                let is_excused = cluster.inject_fault();
                cluster.loss = 0.0;
                cluster.serve(&cluster.history.entries.clone(), SETTLE_MS);
                cluster.check_durable(is_excused);
                assert_eq!(cluster.resolve(cluster.running_tip()), Ok(()));
                let durable = cluster.history.durable.len();
                cluster.serve(&all, 2_000);
                assert!(cluster.history.durable.len() > durable, "writes do not resume");
                assert_eq!(cluster.conflicts()[0], []);
            }
        };
        assert!(std::panic::catch_unwind(run).is_ok(), "SUSTAIN_SEED={seed} repeats it");
    }
}

#[test]
fn an_idle_standby_that_was_offline_or_deaf_displaces_nothing() {
    for (size, offline_ms) in [(2, 3_000), (3, 3_000), (4, 10_000), (4, Timing::default().lonely_ms + 9_000)]
    {
        for is_deaf in [false, true] {
            let mut cluster = Cluster::warmed_up(1, size);
            let run = cluster.running_tip().term.run();
            cluster.nodes[1].is_deaf = is_deaf;
            cluster.partition([0, u8::from(!is_deaf), 0, 0, 0]);
            cluster.serve(&[0], offline_ms);
            assert_eq!(cluster.primaries().len() == 2, size == 2 || offline_ms > Timing::default().lonely_ms);
            cluster.heal();
            cluster.serve(&[0], SETTLE_MS);
            assert_eq!((cluster.running_tip().term.run(), cluster.acknowledged_lost()), (run, 0));
            assert_eq!(cluster.conflicts()[0], []);
        }
    }
}

#[test]
fn a_minority_takes_over_for_a_client_at_any_of_its_nodes() {
    let mut cluster = Cluster::warmed_up(2, 5);
    (0..3).for_each(|node| cluster.kill(node));
    cluster.serve(&[], 20_000);
    assert_eq!(cluster.primaries(), BTreeSet::new());
    cluster.serve(&[4], 2_000);
    assert_eq!((cluster.only_primary(), cluster.acknowledged_lost()), (3, 0));
}

/// Three primaries meet, and one node crashes at each message in turn.
#[test]
fn the_only_branch_with_traffic_continues_whichever_message_a_crash_interrupts() {
    for client in [0, 2, 4] {
        for victim in [0, 1, 4] {
            for crash_at in 0.. {
                let mut cluster = Cluster::warmed_up(3, 5);
                cluster.partition([0, 1, 1, 1, 2]);
                // A client that gives up before it is answered starts the third primary.
                cluster.history.entries = vec![4];
                cluster.run(4_000);
                cluster.serve(&[client], 5_000);
                cluster.serve(&[], 1_200);
                assert_eq!(cluster.primaries(), BTreeSet::from([0, 1, 4]));
                cluster.crash = Some((crash_at, victim));
                cluster.heal();
                cluster.serve(&[], 4_000);
                let is_last = cluster.crash.take().is_some();
                cluster.start_all();
                cluster.serve(&[], SETTLE_MS);
                assert_eq!(
                    cluster.acknowledged_lost(),
                    0,
                    "client {client}, victim {victim}, message {crash_at}"
                );
                assert_eq!(cluster.conflicts()[0], []);
                if is_last {
                    assert!(crash_at >= 4, "two reports and two verdicts at least");
                    break;
                }
            }
        }
    }
}

#[test]
fn durable_writes_survive_the_loss_of_their_primary_as_the_partition_heals() {
    for (seed, victims) in (0..30).zip([&[1][..], &[1, 2, 3], &[0, 1, 2, 3]].into_iter().cycle()) {
        let mut cluster = Cluster::warmed_up(seed, 4);
        cluster.serve(&[2], 1_000);
        cluster.partition([1, 0, 0, 0, 0]);
        cluster.serve(&[2], 10_000);
        victims.iter().for_each(|node| cluster.kill(*node));
        cluster.heal();
        cluster.start_all();
        cluster.serve(&[2], SETTLE_MS);
        cluster.check_durable(false);
    }
}

fn conflict(sides: [u8; NODES], size: usize) -> Cluster {
    let mut cluster = Cluster::warmed_up(4, size);
    cluster.partition(sides);
    cluster.serve(&[0, size - 1], 10_000);
    cluster.heal();
    cluster.serve(&[], SETTLE_MS);
    cluster
}

#[test]
fn with_traffic_on_both_sides_the_majority_wins_and_then_the_priority() {
    for (sides, size, winner) in [([0, 1, 1, 0, 0], 3, 1), ([0, 0, 1, 0, 0], 3, 0), ([0, 0, 1, 1, 0], 4, 0)] {
        let cluster = conflict(sides, size);
        assert_eq!((cluster.only_primary(), cluster.conflicts()[0].len()), (winner, 1), "{sides:?}");
    }
}

#[test]
fn a_conflict_outlasts_restarts_until_it_is_resolved_either_way() {
    let mut cluster = conflict([0, 1, 1, 1, 0], 4);
    let first = cluster.running().clone();
    (0..4).for_each(|node| cluster.kill(node));
    cluster.start_all();
    cluster.serve(&[], SETTLE_MS);
    assert_eq!(*cluster.running(), first);
    let (left, other) = (cluster.running_tip(), cluster.conflicts()[0][0].tip);
    assert_eq!(cluster.resolve(Held { seq: 1, ..other }), Err(Refusal::Ambiguous));
    assert_eq!(cluster.resolve(other), Ok(()));
    assert_eq!(cluster.running().union(&first).count(), cluster.history.acknowledged.len());
    cluster.serve(&[0], 1_000);
    cluster.serve(&[], 1_200);
    let second = cluster.running().clone();
    cluster.kill(cluster.only_primary());
    cluster.serve(&[], SETTLE_MS);
    assert_eq!((cluster.running(), &cluster.conflicts()[0]), (&second, &Vec::new()));
    assert_eq!(cluster.resolve(left), Ok(()));
    assert_eq!((cluster.running(), &cluster.conflicts()[0]), (&first, &Vec::new()));
    assert_eq!(cluster.resolve(other), Ok(()));
    assert_eq!(*cluster.running(), second, "the writes since the first resolution are included");
}

/// The snapshot has no traffic that the running branch lacks. It once became a new conflict when that branch was left.
#[test]
fn an_idle_snapshot_that_a_failover_left_behind_is_resolved_with_its_branch() {
    let mut cluster = conflict([0, 1, 1, 1, 0], 4);
    let primary = cluster.only_primary();
    let term = cluster.running_tip().term;
    cluster.partition([0, 1, 0, 0, 0]);
    cluster.take_snapshot(primary, term);
    let leftover = cluster.running_tip();
    cluster.serve(&[], SETTLE_MS);
    cluster.kill(primary);
    cluster.heal();
    cluster.serve(&[2], 2_000);
    cluster.start_all();
    cluster.serve(&[], SETTLE_MS);
    let is_idle = |cluster: &Cluster| {
        cluster.machine(cluster.only_primary()).is_idle_branch(leftover, cluster.running_tip().term)
    };
    assert!(is_idle(&cluster));
    let conflicts = cluster.conflicts().remove(0);
    assert_eq!(conflicts.len(), 1);
    assert_eq!(cluster.resolve(conflicts[0].tip), Ok(()));
    cluster.serve(&[], SETTLE_MS);
    assert_eq!(cluster.conflicts()[0], []);
    assert!(is_idle(&cluster));
}

#[test]
fn a_standby_that_cannot_fetch_the_newest_snapshot_leaves_it_to_the_others() {
    let mut cluster = Cluster::warmed_up(5, 4);
    cluster.nodes[1].is_full = true;
    cluster.serve(&[3], 13_000);
    cluster.kill(0);
    cluster.serve(&[3], SETTLE_MS);
    assert_eq!(cluster.only_primary(), 2);
    cluster.check_durable(false);
}

#[test]
fn a_standby_that_cannot_fetch_the_newest_snapshot_leaves_it_to_a_drained_one() {
    let mut cluster = Cluster::warmed_up(5, 3);
    cluster.nodes[1].is_full = true;
    cluster.nodes[2].reluctance = crate::Reluctance::Drained;
    cluster.serve(&[2], 13_000);
    cluster.machine_mut(2).note_established();
    cluster.kill(0);
    cluster.serve(&[2], SETTLE_MS);
    assert_eq!(cluster.only_primary(), 2);
    cluster.check_durable(false);
}

#[test]
fn losing_more_nodes_than_promised_is_reported_as_a_rollback() {
    let mut cluster = Cluster::warmed_up(6, 4);
    cluster.nodes[3].is_full = true;
    cluster.serve(&[3], 6_000);
    (0..3).for_each(|node| cluster.kill(node));
    cluster.heal();
    cluster.serve(&[3], SETTLE_MS);
    assert!(matches!(cluster.conflicts()[0][..], [Divergence { is_rollback: true, snapshot: None, .. }]));
    assert_eq!(cluster.resolve(cluster.running_tip()), Err(Refusal::Minority));
    cluster.start_all();
    cluster.serve(&[3], SETTLE_MS);
    assert_eq!(cluster.only_primary(), 3, "its clients' writes are not dropped without the operator");
    cluster.check_durable(true);
}

#[test]
fn a_verdict_that_arrives_after_the_reporter_has_resumed_is_void() {
    let mut cluster = Cluster::warmed_up(7, 3);
    cluster.partition([0, 1, 1, 0, 0]);
    cluster.serve(&[1], 5_000);
    cluster.heal();
    while !cluster.machine(0).branches.arbitration.holds_output(cluster.now_ms) {
        assert!(cluster.now_ms < 20_000, "no report is sent");
        cluster.run(1);
    }
    cluster.partition([0, 1, 1, 0, 0]);
    let acknowledged = cluster.history.acknowledged.len();
    cluster.serve(&[0], 1_200);
    assert_eq!(cluster.history.acknowledged.len(), acknowledged, "the output is held");
    cluster.serve(&[0], 1_200);
    assert!(cluster.history.acknowledged.len() > acknowledged);
    cluster.input(0, Input::Verdict { attempt: 1, winner: cluster.machine(1).following() });
    assert_eq!(cluster.machine(0).role(), Role::Server);
}

#[test]
fn the_records_are_bounded_keep_open_conflicts_and_travel_as_changes() {
    let mut cluster = conflict([0, 1, 1, 1, 0], 4);
    let (mut tip, open) = (cluster.running_tip(), cluster.conflicts()[0].clone());
    let machine = cluster.nodes[0].machine.as_mut().unwrap();
    let mut cursor = Cursor::default();
    for counter in 10..1_000 {
        cursor = machine.view(0, cursor, Default::default(), Default::default()).cursor;
        let (term, seq) = (Term { counter, node: id(1), nonce: counter }, tip.seq + 5);
        let origin = Some(TermOrigin { parent: tip.term, seq: tip.seq });
        machine.learn_runs(vec![RunRecord {
            origin,
            traffic_seq: seq,
            durable_seq: seq,
            ..RunRecord::new(term)
        }]);
        tip = Held { term, seq };
    }
    assert_eq!(machine.runs().len(), limits::RUNS_MAX);
    assert_eq!(machine.view(0, cursor, Default::default(), Default::default()).runs.len(), 1);
    assert_eq!(machine.divergences(tip.term), open);
}
