//! Entries that voters pass on, with a leader and replicas that answer at once.

use super::simulated_disk::Random;
use super::{node, snapshot, summary, term};
use crate::entry::Voter;
use crate::limits::{
    CARRIER_REST_MS, INBOX_BYTES_MAX, INBOX_MS, LEVEL_BYTES_MIN, LEVEL_MS, PASS_MARGIN_MS, PASSED_BYTES_MAX,
};
use crate::protocol::leader::Leader;
use crate::protocol::messages::{Reply, Request};
use crate::protocol::replica::{Approach, Replica};
use crate::protocol::route::{Inbox, Route, RouteLoad, RouteSample, ToReplica};

const ENTRY_BYTES: usize = 10_000;
const BULK_BYTES: usize = 2 << 20;

struct Voters {
    now_ms: u64,
    leader: Leader,
    route: Route,
    replicas: [(Replica, Inbox); 3],
    /// The voter that passes nothing on, if any does not.
    mute: Option<usize>,
    /// The messages that have left the primary.
    sent: Vec<ToReplica>,
    /// The size of the last entry.
    backlog_bytes: u64,
}

impl Voters {
    fn new(commit_ms: u64) -> Self {
        let voters = (0..3).map(|number| Voter { node: node(number), incarnation: 0 }).collect();
        let mut leader = Leader::new(0, term(1), voters, 0);
        leader.restart_at(snapshot(1));
        let mut route = Route::default();
        (0..20)
            .for_each(|_| route.committed(0, RouteSample { delay_ms: commit_ms, ..RouteSample::default() }));
        let replicas = std::array::from_fn(|_| (Replica::new(0), Inbox::default()));
        let mut voters =
            Self { now_ms: 0, leader, route, replicas, mute: None, sent: Vec::new(), backlog_bytes: 0 };
        (0..3).for_each(|number| voters.serve(number));
        voters
    }

    fn serve(&mut self, number: usize) {
        while let Some(request) = self.leader.request_for(node(number)) {
            let load = RouteLoad { bytes: self.backlog_bytes, hop_ms: 100 };
            let (message, pass) = self.route.send(node(number), request, load);
            if let Some(mut pass) = pass {
                self.sent.push(ToReplica::Pass(pass.clone()));
                while let Some(next) = pass.next_hop() {
                    let next = usize::from(next.as_bytes()[0]);
                    self.replicas[next].1.put(self.now_ms, &pass);
                    if self.mute == Some(next) {
                        break;
                    }
                }
            }
            if number > 0 {
                self.sent.push(message.clone());
            }
            let (replica, inbox) = &mut self.replicas[number];
            let request = match ToReplica::decode(&message.encode().unwrap()[4..]).unwrap() {
                ToReplica::Request(request) => request,
                ToReplica::Named(named) => inbox.take(&named).unwrap_or_else(|| named.expired()),
                ToReplica::Pass(_) => panic!("a request needs a reply"),
            };
            let held = [summary(snapshot(1))];
            assert!(replica.decide(&request, &held).is_none_or(|record| replica.apply(record)));
            let reply = replica.answer(&request, &held);
            if reply == Reply::Rejected {
                self.route.rejected(self.now_ms, node(number));
            }
            self.leader.replied(node(number), reply);
        }
    }

    fn append(&mut self, bytes: usize) {
        self.route.choose(self.now_ms, vec![node(1), node(2)], self.leader.last_index());
        self.leader.append(vec![7; bytes], None);
        self.backlog_bytes = bytes as u64;
    }

    /// Commits enough bulk data for a route over a wide link. The last voter gets its entries only with `is_level`.
    fn commit_bulk(&mut self, is_level: bool) {
        for _ in 0..LEVEL_BYTES_MIN / BULK_BYTES as u64 {
            self.append(BULK_BYTES);
            (0..2 + usize::from(is_level)).for_each(|number| self.serve(number));
            let sample = RouteSample {
                delay_ms: 60,
                bytes: BULK_BYTES as u64,
                is_wide: true,
                are_voters_level: self.leader.are_voters_level(),
            };
            self.route.committed(self.now_ms, sample);
        }
    }

    /// Brings an entry to all voters, and returns how many copies of it have left the primary.
    fn copies(&mut self, bytes: usize) -> usize {
        self.sent.clear();
        self.append(bytes);
        (0..3).for_each(|number| self.serve(number));
        assert!(self.leader.voters().iter().all(|voter| voter.index == self.leader.last_index()));
        assert!(self.replicas.iter().all(|(replica, _)| replica.chain == self.replicas[0].0.chain));
        self.sent.iter().map(|message| message.encode().unwrap().len()).sum::<usize>() / bytes
    }
}

#[test]
fn an_entry_leaves_once_unless_commits_are_fast_or_it_is_huge() {
    assert_eq!(Voters::new(2).copies(ENTRY_BYTES), 2);
    let mut voters = Voters::new(50);
    assert_eq!([ENTRY_BYTES, PASSED_BYTES_MAX, ENTRY_BYTES].map(|bytes| voters.copies(bytes)), [1, 2, 1]);
}

#[test]
fn bulk_data_leaves_a_wide_link_once_and_small_commits_stay_direct() {
    let mut voters = Voters::new(2);
    voters.commit_bulk(true);
    assert_eq!([BULK_BYTES, ENTRY_BYTES, BULK_BYTES].map(|bytes| voters.copies(bytes)), [1, 2, 1]);
    let Some(ToReplica::Named(named)) = voters.sent.last() else { panic!("no route") };
    assert!(u64::from(named.wait_ms) < PASS_MARGIN_MS);
    voters.now_ms = LEVEL_MS;
    assert_eq!(voters.copies(BULK_BYTES), 2);
}

#[test]
fn a_wide_link_has_no_route_while_a_voter_is_slower_than_the_others() {
    let mut voters = Voters::new(2);
    voters.commit_bulk(false);
    voters.serve(2);
    assert_eq!(voters.copies(BULK_BYTES), 2);
    voters.commit_bulk(true);
    assert_eq!(voters.copies(BULK_BYTES), 1);
    voters.mute = Some(1);
    assert_eq!([voters.copies(BULK_BYTES), voters.copies(BULK_BYTES)], [2, 2]);
}

#[test]
fn a_failed_route_is_reversed_then_given_up_and_later_tried_again() {
    let mut voters = Voters::new(50);
    voters.mute = Some(1);
    assert_eq!([voters.copies(ENTRY_BYTES), voters.copies(ENTRY_BYTES)], [2, 1]);
    voters.mute = Some(2);
    assert_eq!(voters.copies(ENTRY_BYTES), 3);
    voters.mute = None;
    assert_eq!(voters.copies(ENTRY_BYTES), 2);
    voters.now_ms = CARRIER_REST_MS;
    assert_eq!(voters.copies(ENTRY_BYTES), 1);
}

#[test]
fn a_voter_that_sends_an_upload_passes_nothing_on() {
    let mut voters = Voters::new(50);
    assert_eq!(voters.copies(ENTRY_BYTES), 1);
    voters.route.spare(0, node(1));
    voters.mute = Some(1);
    assert_eq!([voters.copies(ENTRY_BYTES), voters.copies(ENTRY_BYTES)], [1, 1]);
}

#[test]
fn all_voters_get_the_same_log_however_routes_fail() {
    for seed in 0..50 {
        let mut random = Random::new(seed);
        let mut voters = Voters::new(50);
        for _ in 0..200 {
            match random.below(7) {
                0 => voters.mute = Some(random.below(8) as usize),
                1 => voters.now_ms += random.below(3 * CARRIER_REST_MS),
                2 | 3 => voters.append(3),
                4 => voters.route.spare(voters.now_ms, node(random.below(3) as usize)),
                _ => voters.serve(random.below(3) as usize),
            }
        }
        voters.copies(1);
        assert_eq!(voters.leader.committed(), voters.leader.last_index(), "seed {seed}");
    }
}

#[test]
fn an_inbox_yields_only_the_named_entries_and_forgets_old_ones() {
    let mut voters = Voters::new(50);
    let [(first, named), (other, _)] = [1, 1 << 20].map(|bytes| {
        voters.copies(bytes);
        let [ToReplica::Pass(pass), ToReplica::Named(named), _] = &voters.sent[..] else {
            panic!("no route")
        };
        (pass.clone(), named.clone())
    });
    for (others, at_ms, is_kept) in [(1, 0, true), (1, INBOX_MS, false), (INBOX_BYTES_MAX >> 20, 0, false)] {
        let mut inbox = Inbox::default();
        inbox.put(0, &first);
        (0..others).for_each(|_| inbox.put(at_ms, &other));
        assert_eq!(matches!(inbox.take(&named), Some(Request::Append { .. })), is_kept);
        assert_eq!(inbox.take(&named), None);
    }
}

#[test]
fn the_messages_of_a_route_are_frozen() {
    let mut voters = Voters::new(50);
    voters.copies(3);
    let decode = |bytes: &[u8]| ToReplica::decode(&bytes[4..]).unwrap();
    super::frozen::assert_values("log-route", &voters.sent[..2], |it| it.encode().unwrap(), decode);
}

#[test]
fn a_replay_leads_from_the_newest_stored_snapshot_to_a_logged_one() {
    let mut voters = Voters::new(2);
    for seq in [None, Some(2), None, Some(4), None] {
        voters.leader.append(vec![1], seq.map(snapshot));
    }
    voters.serve(1);
    let held = [1, 2].map(|seq| summary(snapshot(seq)));
    let approach = |seq| voters.replicas[1].0.approach(snapshot(seq), &held);
    assert!(matches!(approach(4), Approach::Replay(start, entries) if start.seq == 2 && entries.len() == 2));
    assert!(matches!([2, 3, 5].map(approach), [Approach::Absent, Approach::Absent, Approach::Awaited]));
}
