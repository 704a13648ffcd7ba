//! Simulated clusters with a witness: random faults, and the situations for which a witness exists.

use super::super::{node, open, summary};
use super::roles::number;
use super::world::{Bug, Outcome, ROUND_MS, World};
use crate::chain::Chain;
use crate::limits::{CARRY_AFTER_MS, LEADER_BYTES_MAX, REPLICA_BYTES_MAX};
use crate::protocol::election::{Election, NoQuorum};
use crate::protocol::messages::{Reply, Request};

pub(super) const WITNESS: usize = 2;

/// The room of the witness in the scripted situations, for about 40 entries.
const ROOM_BYTES: usize = 20_000;

impl World {
    /// Most of these clusters have two full nodes besides the witness.
    fn with_witness(seed: u64, bug: Option<Bug>) -> Self {
        let mut world = Self::new(seed, bug);
        world.witness_bytes_max = Some([2_000, ROOM_BYTES][seed as usize % 2]);
        world.members = (0..[3, 3, 3, 4, 5][seed as usize % 5]).collect();
        for (number, node) in world.nodes.iter_mut().enumerate() {
            node.log = world.members.contains(&number).then(|| open(&node.disk, 0));
            node.view.clone_from(&world.members);
        }
        world
    }

    pub(super) fn is_witness(&self, own: usize) -> bool {
        own == WITNESS && self.witness_bytes_max.is_some()
    }

    /// While the primary reports that all voters follow, the others must be able to take over without any one of them.
    pub(super) fn check_claim_of_safety(&self) -> Outcome {
        let Some(primary) = self.current().filter(|_| self.can_lose_one()) else { return Ok(()) };
        let term = primary.leader.term();
        for lost in primary.leader.voters().iter().map(|voter| number(voter.node)) {
            let mut election = Election::new(term.node, self.members_of(number(term.node)), false);
            let mut stored = Vec::new();
            for own in self.members.iter().filter(|own| **own != lost) {
                let Some(log) = &self.nodes[*own].log else { continue };
                let held: Vec<_> = self.nodes[*own].held.iter().copied().map(summary).collect();
                if let Reply::Standing(standing) =
                    log.replica.clone().answer(&Request::Promise { term }, &held)
                {
                    election.promised(node(*own), *standing);
                }
                stored.extend(held);
            }
            if stored.first().is_none_or(|one| election.decide(one) == Err(NoQuorum::NoSnapshot)) {
                return Err(format!("all voters seem to follow, but only node {lost} has the state"));
            }
        }
        Ok(())
    }

    /// Two healthy PCs, of which the first is the primary, and a witness that answers late.
    fn two_pcs(seed: u64) -> Self {
        let mut world = Self::with_witness(10 * seed + 1, None);
        world.is_calm = true;
        world.setup.snapshot_lag_rounds = 0;
        world.setup.replica_bytes_max = REPLICA_BYTES_MAX;
        world.setup.leader_bytes_max = LEADER_BYTES_MAX;
        for (number, node) in world.nodes.iter_mut().enumerate() {
            node.delay_rounds = u64::from(number == WITNESS);
        }
        assert_eq!(world.settle(200), Ok(true));
        world.longest_stall_ms(20);
        world
    }

    /// Runs some rounds, and returns the longest time without a commit.
    fn longest_stall_ms(&mut self, rounds: u64) -> u64 {
        let committed = |world: &Self| world.current().map_or(0, |primary| primary.leader.committed());
        let mut longest_ms = 0;
        let mut stall_ms = 0;
        for _ in 0..rounds {
            let before = committed(self);
            self.step().unwrap();
            stall_ms = if committed(self) > before { 0 } else { stall_ms + ROUND_MS };
            longest_ms = longest_ms.max(stall_ms);
        }
        longest_ms
    }

    fn witness_bytes(&self) -> usize {
        self.nodes[WITNESS].log.as_ref().unwrap().replica.chain.as_ref().map_or(0, Chain::bytes)
    }

    /// The second PC is away for some rounds, and returns when the first is down.
    fn swap_pcs(&mut self, rounds: u64) {
        self.crash(1).unwrap();
        assert!(self.longest_stall_ms(rounds) <= 1_200);
        self.crash(0).unwrap();
        self.repair(1);
    }
}

fn run(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut world = World::with_witness(seed, None);
        assert_eq!(world.run(), Ok(()), "seed {seed}, round {}: {:?}", world.round, world.setup);
    }
}

#[test]
fn committed_states_survive_and_commits_resume() {
    run(0..200);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_committed_states_survive_and_commits_resume() {
    run(200..std::env::var("SUSTAIN_SEEDS").map_or(10_000, |seeds| seeds.parse().unwrap()));
}

#[test]
fn finds_a_takeover_that_ignores_the_witness() {
    let run = |seed| World::with_witness(seed, Some(Bug::IgnoresWitness)).run();
    assert!((0..200).any(|seed| run(seed).is_err_and(|why| why.contains("lacks a state"))));
}

#[test]
fn two_healthy_pcs_neither_wait_for_the_witness_nor_send_it_entries() {
    for seed in 0..10 {
        let mut world = World::two_pcs(seed);
        for _ in 0..50 {
            assert_eq!((world.longest_stall_ms(1), world.witness_bytes()), (0, 0), "seed {seed}");
        }
        world.crash(WITNESS).unwrap();
        assert_eq!(world.longest_stall_ms(50), 0, "seed {seed}");
    }
}

#[test]
fn commits_resume_soon_after_a_pc_stops_answering_and_the_witness_rests_again() {
    for seed in 0..10 {
        let mut world = World::two_pcs(seed);
        world.nodes[1].delay_rounds = 10;
        let stall_ms = world.longest_stall_ms(15);
        assert!((CARRY_AFTER_MS..=1_600).contains(&stall_ms), "seed {seed}: {stall_ms} ms");
        assert!(world.witness_bytes() > 0, "seed {seed}");
        world.nodes[1].delay_rounds = 0;
        world.longest_stall_ms(100);
        assert_eq!(world.witness_bytes(), 0, "seed {seed}");
    }
}

#[test]
fn a_pc_that_was_away_briefly_takes_over_with_the_entries_of_the_witness() {
    for seed in 0..10 {
        let mut world = World::two_pcs(seed);
        world.swap_pcs(20);
        assert_eq!(world.settle(200), Ok(true), "seed {seed}");
    }
}

#[test]
fn a_stale_pc_waits_for_the_primary_or_for_an_operator() {
    for seed in 0..10 {
        let mut world = World::two_pcs(seed);
        world.swap_pcs(300);
        assert_eq!(world.witness_bytes(), 0, "seed {seed}");
        assert_eq!(world.settle(200), Ok(false), "seed {seed}");
        assert_eq!(world.history.committing_terms(), 1, "seed {seed}");
        if seed % 2 == 0 {
            world.repair(0);
        } else {
            world.is_forced = true;
        }
        assert_eq!(world.settle(200), Ok(true), "seed {seed}");
    }
}

#[test]
fn the_last_pc_resumes_with_the_witness_after_a_power_cut() {
    for seed in 0..10 {
        let mut world = World::two_pcs(seed);
        world.crash(1).unwrap();
        world.longest_stall_ms(30 * seed);
        for own in [0, WITNESS] {
            world.crash(own).unwrap();
            world.repair(own);
        }
        assert_eq!(world.settle(200), Ok(true), "seed {seed}");
    }
}
