//! Single cases of the protocol, and the choice of voters.

use std::ops::Range;

use sustain_proto::wire::SnapshotSummary;

use super::{node, snapshot, summary, term};
use crate::chain::Chain;
use crate::entry::Voter;
use crate::limits::{LATE_MS, LIST_MAX, RETAINED_BYTES_MAX, TAIL_BYTES_DUE, VOTER_AWAY_MS};
use crate::protocol::election::{Election, NoQuorum, Plan};
use crate::protocol::leader::Leader;
use crate::protocol::messages::{Reply, Request};
use crate::protocol::replica::Replica;
use crate::protocol::voters::{self, Member};

fn members(numbers: Range<usize>) -> Vec<Member> {
    numbers.map(|number| Member { node: node(number), site: None, is_reachable: true }).collect()
}

/// A leader of term 1 that has started at snapshot 1, and five replicas that hold that.
struct Cluster {
    leader: Leader,
    replicas: Vec<(Replica, Vec<SnapshotSummary>)>,
}

impl Cluster {
    fn new(voters: usize) -> Self {
        let voters = (0..voters).map(|number| Voter { node: node(number), incarnation: 0 }).collect();
        let mut leader = Leader::new(0, term(1), voters, 0);
        leader.restart_at(snapshot(1));
        Self { leader, replicas: vec![(Replica::new(0), vec![summary(snapshot(1))]); 5] }
    }

    fn ask(&mut self, number: usize, request: &Request) -> Reply {
        let (replica, held) = &mut self.replicas[number];
        if let Some(record) = replica.decide(request, held) {
            assert!(replica.apply(record));
        }
        replica.answer(request, held)
    }

    fn exchange(&mut self, numbers: Range<usize>) {
        for number in numbers.flat_map(|number| [number; 4]) {
            if let Some(request) = self.leader.request_for(node(number)) {
                let reply = self.ask(number, &request);
                self.leader.replied(node(number), reply);
            }
        }
    }

    fn elect(&mut self, all: Range<usize>, answering: Range<usize>) -> Election {
        let mut election = Election::new(node(answering.start), members(all), false);
        for number in answering {
            match self.ask(number, &Request::Promise { term: term(2) }) {
                Reply::Standing(standing) => election.promised(node(number), *standing),
                other => panic!("{other:?}"),
            }
        }
        election
    }
}

#[test]
fn many_unwritten_snapshots_do_not_hide_the_one_that_a_replica_holds() {
    let mut cluster = Cluster::new(3);
    for seq in 2..2 * LIST_MAX as u64 {
        cluster.leader.append(vec![1], Some(snapshot(seq)));
        cluster.exchange(0..3);
    }
    let (plan, _) = cluster.elect(0..3, 1..3).decide(&summary(snapshot(1))).unwrap();
    assert!(matches!(plan, Plan::Replay { from, .. } if from.snapshot == snapshot(1)));
}

#[test]
fn a_replica_whose_snapshots_arrive_late_catches_up() {
    let mut cluster = Cluster::new(3);
    cluster.replicas[2].1.clear();
    for seq in 2..60 {
        cluster.leader.append(vec![1], Some(snapshot(seq)));
        cluster.replicas[2].1 = (seq > 30).then(|| summary(snapshot(seq - 20))).into_iter().collect();
        cluster.exchange(0..3);
    }
    assert_eq!(cluster.leader.voters()[2].index, cluster.leader.last_index());
}

#[test]
fn a_distant_member_becomes_a_voter_under_constant_load() {
    let mut cluster = Cluster::new(2);
    for round in 0..100 {
        for _ in 0..10 {
            cluster.leader.append(vec![1], None);
            cluster.exchange(0..2);
        }
        cluster.leader.tick(round * 100, &members(0..3));
        cluster.exchange(2..3);
    }
    assert_eq!(cluster.leader.voters().len(), 3);
}

#[test]
fn a_member_that_cannot_follow_does_not_block_the_next_one() {
    let mut cluster = Cluster::new(2);
    cluster.replicas[2].1.clear();
    for round in 0..10 {
        cluster.leader.tick(round * VOTER_AWAY_MS / 4, &members(0..4));
        cluster.exchange(0..4);
    }
    assert_eq!(
        cluster.leader.voters().iter().map(|voter| voter.node).collect::<Vec<_>>(),
        [0, 1, 3].map(node)
    );
}

/// Otherwise the earlier voters could later elect a primary without knowing of the new log.
#[test]
fn a_running_vm_replaces_a_log_only_with_a_majority_of_its_voters() {
    let mut cluster = Cluster::new(3);
    cluster.exchange(0..3);
    assert!(matches!(cluster.elect(0..5, 2..5).begin(false), Err(NoQuorum::Voters { .. })));
    let voters = cluster.elect(0..5, 1..5).begin(false).unwrap();
    assert_eq!(voters.iter().map(|voter| voter.node).collect::<Vec<_>>(), [0, 1, 2].map(node));
    assert_eq!(cluster.elect(0..5, 0..5).begin(true), Err(NoQuorum::NoSnapshot));
}

/// One letter for each member's site, in upper case if it is unusable. Member 0 is the primary.
fn choose(sites: &str, present: &[usize]) -> Vec<usize> {
    let member = |(number, site): (usize, char)| Member {
        node: node(number),
        site: (site != '-').then(|| site.to_ascii_lowercase().to_string()),
        is_reachable: !site.is_ascii_uppercase(),
    };
    let members: Vec<Member> = sites.chars().enumerate().map(member).collect();
    let is_voter = |id| present.iter().any(|number| node(*number) == id);
    let chosen = voters::choose(node(0), &members, |member| member.is_reachable, is_voter);
    (0..members.len()).filter(|number| chosen.contains(&node(*number))).collect()
}

#[test]
fn voters_are_odd_in_number_from_three_members_on() {
    assert_eq!(
        (1..=7).map(|count| choose(&"-".repeat(count), &[]).len()).collect::<Vec<_>>(),
        [1, 2, 3, 3, 5, 5, 5]
    );
}

#[test]
fn voters_spread_over_sites_and_otherwise_stay() {
    assert_eq!(choose("aabc", &[0, 1, 2]), [0, 2, 3]);
    assert_eq!(choose("aaaabbc", &[]), [0, 1, 4, 5, 6]);
    assert_eq!(choose("----", &[0, 2, 3]), [0, 2, 3]);
    assert_eq!(choose("----", &[1, 2, 3]), [0, 1, 2], "the primary needs no round trip");
}

#[test]
fn an_unusable_voter_gives_way_only_to_a_usable_member() {
    assert_eq!(choose("aabC", &[0, 2, 3]), [0, 1, 2]);
    assert_eq!(choose("aBbC", &[0, 2, 3]), [0, 2, 3]);
    assert_eq!(choose("Aabc", &[0, 2, 3]), [1, 2, 3]);
}

/// A voter whose disk hung stayed connected, so it counted as healthy and was never replaced.
#[test]
fn a_voter_that_acknowledges_nothing_is_reported_and_replaced() {
    let mut cluster = Cluster::new(3);
    cluster.exchange(0..3);
    let late = |leader: &Leader| Vec::from_iter(leader.voters().iter().map(|voter| voter.obstacle.is_some()));
    for now_ms in (0..VOTER_AWAY_MS + 2_000).step_by(100) {
        cluster.leader.append(vec![1], None);
        cluster.exchange(0..2);
        cluster.exchange(3..4);
        cluster.leader.tick(now_ms, &members(0..4));
        if now_ms <= 2 * LATE_MS {
            assert_eq!(late(&cluster.leader), [false, false, now_ms >= LATE_MS], "at {now_ms} ms");
        }
    }
    let voters = Vec::from_iter(cluster.leader.voters().iter().map(|voter| voter.node));
    assert_eq!(voters, [0, 1, 3].map(node));
}

#[test]
fn the_leader_learns_which_snapshot_has_shortened_the_quorums_tail() {
    let mut cluster = Cluster::new(3);
    cluster.exchange(0..3);
    for seq in 2..=4 {
        cluster.leader.append(vec![1; TAIL_BYTES_DUE / 2], Some(snapshot(seq)));
        cluster.exchange(0..3);
    }
    let halves =
        |leader: &Leader| leader.quorum_tail().map(|tail| tail.bytes).unwrap() / (TAIL_BYTES_DUE as u64 / 2);
    assert_eq!(halves(&cluster.leader), 3);
    cluster.replicas[0].1.push(summary(snapshot(4)));
    cluster.replicas[1].1.push(summary(snapshot(3)));
    cluster.leader.tick(1_000, &members(0..3));
    let index = cluster.leader.append(vec![1], None);
    cluster.exchange(0..3);
    assert_eq!((halves(&cluster.leader), Some(cluster.leader.committed())), (1, index));
}

#[test]
fn a_leader_that_shares_its_memory_learns_that_sooner() {
    let mut cluster = Cluster::new(3);
    cluster.exchange(0..3);
    cluster.leader.share_memory(8);
    cluster.leader.append(vec![1; TAIL_BYTES_DUE / 8], Some(snapshot(2)));
    cluster.exchange(0..3);
    cluster.replicas.iter_mut().for_each(|(_, held)| held.push(summary(snapshot(2))));
    cluster.leader.tick(1_000, &members(0..3));
    cluster.exchange(0..3);
    assert_eq!(cluster.leader.quorum_tail().unwrap().bytes, 0);
}

#[test]
fn only_consecutive_appends_share_a_sync() {
    let mut cluster = Cluster::new(3);
    cluster.exchange(0..3);
    let [mut first, second, third] = [1, 2, 3].map(|byte| {
        cluster.leader.append(vec![byte], None);
        cluster.leader.request_for(node(1)).unwrap()
    });
    assert!(!first.absorb(&third) && !first.absorb(&Request::Promise { term: term(1) }));
    assert!(first.absorb(&second) && first.absorb(&third));
    assert_eq!(cluster.ask(1, &first), Reply::Appended(cluster.leader.last_index()));
}

/// Replica 2 has yet to acknowledge the entry of snapshot 2, which the others have stored.
fn with_a_slow_voter() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.exchange(0..3);
    cluster.leader.append(vec![1], Some(snapshot(2)));
    cluster.exchange(0..2);
    cluster.replicas[0].1.push(summary(snapshot(2)));
    cluster.replicas[1].1.push(summary(snapshot(2)));
    cluster.leader.append(vec![2], None);
    cluster.exchange(0..2);
    cluster
}

#[test]
fn a_successor_commits_without_sending_a_snapshot_to_a_slow_survivor() {
    let mut cluster = with_a_slow_voter();
    let election = cluster.elect(0..3, 1..3);
    let (Plan::Replay { from, .. }, voters) = election.decide(&summary(snapshot(2))).unwrap() else {
        panic!()
    };
    let mut chain = Chain::new(election.fetch_start(&from));
    let fetch = Request::Fetch { term: term(2), after: chain.last().index };
    let Reply::Entries(entries) = cluster.ask(1, &fetch) else { panic!() };
    assert!(entries.into_iter().all(|entry| chain.put(entry)));
    cluster.leader = Leader::continuing(0, term(2), voters, chain);
    cluster.exchange(1..3);
    assert_eq!(cluster.leader.committed(), cluster.leader.last_index());
}

#[test]
fn replicas_keep_a_bounded_log_for_a_slow_voter() {
    let mut cluster = with_a_slow_voter();
    for first in [1, 2] {
        cluster.leader.append(vec![3; RETAINED_BYTES_MAX as usize / 2], None);
        cluster.exchange(0..2);
        assert_eq!(cluster.replicas[1].0.chain.as_ref().unwrap().start().snapshot, snapshot(first));
    }
}

#[test]
fn a_later_primary_displaces_only_the_unsaved_checkpoints_that_it_does_not_continue() {
    let mut cluster = Cluster::new(3);
    cluster.leader.append(vec![1], None);
    cluster.exchange(0..3);
    cluster.leader.append(vec![2], None);
    cluster.exchange(0..1);
    let stale = cluster.replicas[1].0.chain.clone().unwrap();
    cluster.leader = Leader::continuing(0, term(2), stale.voters().to_vec(), stale);
    for (number, expected) in [(0, Some(2)), (1, None)] {
        let probe = cluster.leader.request_for(node(number)).unwrap();
        let reply = cluster.ask(number, &probe);
        cluster.leader.replied(node(number), reply);
        let append = cluster.leader.request_for(node(number)).unwrap();
        let (replica, held) = &cluster.replicas[number];
        assert_eq!(replica.displaced_tail(&append, held).map(|tail| tail.entries.len()), expected);
        assert_eq!(replica.displaced_tail(&append, &[1, 2].map(snapshot).map(summary)), None);
    }
}
