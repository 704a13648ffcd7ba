//! Logic: the primary's side of the log. It sends entries to the replicas, counts their acknowledgements, and changes
//! the voters. The primary's own disk is one of the replicas.

mod witness;

use std::collections::{BTreeMap, VecDeque};

use sustain_proto::{Held, NodeId, Term};

use self::witness::{Duty, Need, Witness};
use super::messages::{Reply, Request, Standing};
use super::tails::{TailSize, Tails};
use super::voters::{self, Member};
use crate::chain::Chain;
use crate::entry::{Entry, Header, Point, Position, Voter, hash_of};
use crate::limits::{
    CATCH_UP_MS, IN_FLIGHT_MAX, LATE_MS, LEADER_BYTES_MAX, LEVEL_LAG_BYTES_MAX, POINTS_OFFERED, REPLICAS_MAX,
    RETAINED_BYTES_MAX, SURVEY_MS, TAIL_BYTES_DUE, UNCOMMITTED_MAX, VOTER_AWAY_MS, VOTERS_MAX,
    WITNESS_SURVEY_MS,
};

/// The primary's record of one replica.
#[derive(Debug, Default)]
struct Follower {
    incarnation: Option<u64>,
    /// The last index that was sent to it. None while it is probed.
    sent: Option<u64>,
    /// The last index that it is known to have.
    matched: u64,
    in_flight: u32,
    /// It has answered a probe, and cannot follow until it holds a snapshot.
    awaits_snapshot: bool,
    /// The newest snapshots that it held at its last probe.
    held: Vec<Held>,
    /// Its list of snapshots is due to be read again, and when that was last so.
    needs_survey: bool,
    surveyed_ms: u64,
    /// When it last kept up with the commits.
    followed_ms: u64,
    /// A committed index that it has yet to acknowledge, and since when.
    owed: Option<(u64, u64)>,
    /// It has owed that index for [`LATE_MS`].
    is_late: bool,
    /// The committed index that it must reach to become a voter, and when that was set.
    goal: Option<(u64, u64)>,
    failure: Option<String>,
    /// None if the replica stores snapshots.
    witness: Option<Witness>,
}

impl Follower {
    /// Judges the replica by its progress. One whose disk hangs stays connected, but acknowledges nothing.
    fn judge(&mut self, now_ms: u64, committed: u64, is_reachable: bool) {
        match self.owed {
            Some((index, since_ms)) if self.matched < index => {
                self.is_late |= now_ms.saturating_sub(since_ms) >= LATE_MS;
            }
            _ => {
                if is_reachable && self.sent.is_some() && !self.is_late {
                    self.followed_ms = now_ms;
                }
                // A witness is not sent every committed entry.
                let index = if self.witness.is_some() { self.sent.unwrap_or(0) } else { committed };
                self.owed = Some((index, now_ms));
                self.is_late = false;
            }
        }
    }
}

/// A voter, for the status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterStatus {
    /// Its node.
    pub node: NodeId,
    /// The last index that it is known to have.
    pub index: u64,
    /// Why it acknowledges no entries now, if so.
    pub obstacle: Option<String>,
    /// It was removed or has lost its log, so it never will.
    pub is_lost: bool,
}

/// The log of one term.
#[derive(Debug)]
pub struct Leader {
    term: Term,
    /// None until the first restore point.
    chain: Option<Chain>,
    /// The restore points before the chain's start. A slow replica may hold only one of those.
    earlier: VecDeque<Point>,
    voters: Vec<Voter>,
    /// The index at which the voters last changed, or else the first of this term.
    changed: u64,
    /// The first index of this term. Earlier entries are committed only with it.
    first: u64,
    committed: u64,
    followers: BTreeMap<NodeId, Follower>,
    members: Vec<NodeId>,
    superseded: Option<Term>,
    pub(crate) need: Need,
    pub(crate) tails: Tails,
    pub(crate) bytes_max: usize,
    /// See [`Leader::share_memory`].
    sharers: usize,
}

impl Leader {
    /// Leads a log that has no state yet. Its first restore point gets the index after `last_index`.
    #[must_use]
    pub fn new(now_ms: u64, term: Term, voters: Vec<Voter>, last_index: u64) -> Self {
        let follower = |voter: &Voter| (voter.node, Follower { followed_ms: now_ms, ..Follower::default() });
        let first = last_index.saturating_add(1);
        Self {
            term,
            chain: None,
            earlier: VecDeque::new(),
            followers: voters.iter().map(follower).collect(),
            members: voters.iter().map(|voter| voter.node).collect(),
            voters,
            changed: first,
            first,
            committed: 0,
            superseded: None,
            need: Need::new(now_ms),
            tails: Tails::default(),
            bytes_max: LEADER_BYTES_MAX,
            sharers: 1,
        }
    }

    /// Leads the log that an election has recovered.
    #[must_use]
    pub fn continuing(now_ms: u64, term: Term, voters: Vec<Voter>, chain: Chain) -> Self {
        let mut leader = Self::new(now_ms, term, voters.clone(), chain.last().index);
        leader.tails.add_point(chain.start().snapshot);
        for entry in chain.entries() {
            leader.tails.add_entry(entry);
        }
        leader.chain = Some(chain);
        // A full voter may have been away for long, and the first commit must not wait for it.
        leader.need.duty = Duty::Substituting;
        leader.put(voters, None, Vec::new());
        leader
    }

    /// Its term.
    #[must_use]
    pub const fn term(&self) -> Term {
        self.term
    }

    /// The last index.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.chain.as_ref().map_or(self.first - 1, |chain| chain.last().index)
    }

    /// The last index of this term that a majority of the voters has synced, or 0.
    #[must_use]
    pub const fn committed(&self) -> u64 {
        self.committed
    }

    /// The greater term that a replica has promised, which ends this one.
    #[must_use]
    pub const fn superseded(&self) -> Option<Term> {
        self.superseded
    }

    /// Whether so few entries await their commit that another checkpoint is worth taking.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.last_index() - self.committed.max(self.first - 1) < UNCOMMITTED_MAX
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        self.chain.as_ref().map_or(0, Chain::bytes)
    }

    /// The replicas that receive the log: the voters, and members that are about to become ones.
    pub fn replicas(&self) -> impl Iterator<Item = NodeId> {
        self.followers.keys().copied()
    }

    /// Appends a checkpoint, from whose state `snapshot` is written, and returns its index. None if the log has no
    /// state yet.
    pub fn append(&mut self, payload: Vec<u8>, snapshot: Option<Held>) -> Option<u64> {
        self.put(Vec::new(), snapshot, payload)
    }

    fn put(&mut self, voters: Vec<Voter>, snapshot: Option<Held>, payload: Vec<u8>) -> Option<u64> {
        let chain = self.chain.as_mut()?;
        let position = Position { term: self.term, index: chain.last().index.checked_add(1)? };
        let entry = Entry::new(Header { position, previous: chain.last_hash(), voters, snapshot }, payload);
        self.tails.add_entry(&entry);
        chain.put(entry);
        self.compact();
        Some(position.index)
    }

    /// Begins the log anew at a stored snapshot that includes all entries, and returns the index of that. A replica
    /// acknowledges it once it holds the snapshot.
    pub fn restart_at(&mut self, snapshot: Held) -> u64 {
        let position = Position { term: self.term, index: self.last_index().saturating_add(1) };
        let hash = hash_of(&(position, snapshot, &self.voters), &[]);
        let before =
            self.chain.replace(Chain::new(Point { position, hash, snapshot, voters: self.voters.clone() }));
        self.tails.add_point(snapshot);
        self.remember(before.iter().flat_map(Chain::points).cloned().collect());
        position.index
    }

    fn remember(&mut self, points: Vec<Point>) {
        self.earlier.extend(points);
        self.earlier.drain(..self.earlier.len().saturating_sub(POINTS_OFFERED));
    }

    /// Drops entries that all following replicas have. Those since the last snapshot but one stay, for a replica that
    /// reconnects, and all stay while one awaits a snapshot, which may arrive after several later ones were taken.
    fn compact(&mut self) {
        let Some(chain) = &mut self.chain else { return };
        let following = self.followers.values().filter(|it| it.sent.is_some() && it.witness.is_none());
        let needed = following.map(|follower| follower.matched).fold(self.committed, u64::min);
        let is_awaited = self.followers.values().any(|follower| follower.awaits_snapshot);
        let mut dropped = Vec::new();
        loop {
            let index = |at| chain.points().nth(at).map(|point| point.position.index);
            let is_obsolete = !is_awaited && index(2).is_some_and(|index| index <= needed);
            let Some(next) = index(1).filter(|_| is_obsolete || chain.bytes() > self.bytes_max) else {
                break;
            };
            dropped.push(chain.start().clone());
            chain.compact(next);
        }
        self.remember(dropped);
    }

    /// The committed index that the replicas are told, up to which they drop entries. It waits for a voter that lags a
    /// little, because a successor that cannot send it those entries commits nothing until it has stored a snapshot.
    fn announced_commit(&self) -> u64 {
        let is_retained = |matched: &u64| {
            let point =
                self.chain.iter().flat_map(Chain::points).rfind(|point| point.position.index <= *matched);
            point.is_some_and(|point| self.tails.after(&[point.snapshot]).bytes <= RETAINED_BYTES_MAX)
        };
        self.full_followers()
            .map(|follower| follower.matched)
            .filter(is_retained)
            .fold(self.committed, u64::min)
    }

    /// The next request for a replica, if one is due. Replies must be passed to [`Leader::replied`] in order.
    pub fn request_for(&mut self, node: NodeId) -> Option<Request> {
        if self.followers.get(&node)?.witness.is_some() {
            return self.witness_request(node);
        }
        let term = self.term;
        let committed = self.announced_commit();
        let (chain, follower) = (self.chain.as_ref()?, self.followers.get_mut(&node)?);
        if follower.sent.take_if(|sent| *sent < chain.start().position.index).is_some() {
            follower.awaits_snapshot = true;
        }
        let request = match &mut follower.sent {
            Some(_) if follower.in_flight < IN_FLIGHT_MAX && follower.needs_survey => {
                follower.needs_survey = false;
                Request::Probe { term, committed, points: Vec::new(), awaits_snapshot: false }
            }
            Some(sent) if follower.in_flight < IN_FLIGHT_MAX && *sent < chain.last().index => {
                let entries = chain.batch_after(*sent);
                *sent += entries.len() as u64;
                Request::Append { term, committed, entries }
            }
            None if follower.in_flight == 0 => {
                let all: Vec<&Point> = self.earlier.iter().chain(chain.points()).collect();
                let newest = all.len().saturating_sub(POINTS_OFFERED);
                // A slow replica is about to receive the snapshots after its own.
                let own = all.iter().rposition(|point| follower.held.contains(&point.snapshot)).unwrap_or(0);
                let is_offered = |(at, point): &(usize, &&Point)| {
                    *at >= newest || (own..own + POINTS_OFFERED).contains(at) || **point == chain.start()
                };
                let points = all.iter().enumerate().filter(is_offered).map(|(_, point)| (*point).clone());
                let awaits_snapshot = follower.awaits_snapshot;
                Request::Probe { term, committed, points: points.collect(), awaits_snapshot }
            }
            _ => return None,
        };
        follower.in_flight += 1;
        Some(request)
    }

    /// Handles a replica's reply.
    pub fn replied(&mut self, node: NodeId, reply: Reply) {
        let last = self.last_index();
        let Some(follower) = self.followers.get_mut(&node) else { return };
        (follower.in_flight, follower.failure) = (follower.in_flight.saturating_sub(1), None);
        match reply {
            Reply::Standing(standing) => self.probed(node, &standing),
            Reply::Appended(index) => follower.matched = follower.matched.max(index.min(last)),
            Reply::Superseded(term) => self.superseded = self.superseded.max(Some(term)),
            Reply::Failed(why) => (follower.sent, follower.failure) = (None, Some(why)),
            Reply::Rejected | Reply::Entries(_) => match &mut follower.witness {
                // A probe would only add a round trip before the bookmark that the witness needs.
                Some(witness) => {
                    witness.is_blocked = true;
                    follower.sent = follower.sent.min(Some(follower.matched));
                }
                None => follower.sent = None,
            },
        }
        self.commit();
    }

    fn probed(&mut self, node: NodeId, standing: &Standing) {
        let (Some(chain), Some(follower)) = (&self.chain, self.followers.get_mut(&node)) else { return };
        follower.held = standing.held.iter().map(|one| Held { term: one.term, seq: one.seq }).collect();
        let is_earlier =
            |index, hash| self.earlier.iter().any(|own| (own.position.index, own.hash) == (index, hash));
        let mut samples = standing.samples.iter().copied();
        let common = samples.find(|(index, hash)| chain.contains(*index, *hash) || is_earlier(*index, *hash));
        let common = common.map(|(index, _)| index);
        // The reply to a survey says nothing about the entries that were sent after that.
        if follower.sent.is_some() || follower.in_flight > 0 {
            if follower.witness.is_some() && follower.incarnation == Some(standing.incarnation) {
                follower.matched = follower.matched.max(common.unwrap_or(0));
            }
            return;
        }
        follower.incarnation = Some(standing.incarnation);
        follower.matched = common.unwrap_or(0);
        if follower.witness.is_some() {
            follower.sent = Some(follower.matched);
            return;
        }
        follower.sent = common.filter(|index| *index >= chain.start().position.index && !standing.is_full);
        follower.awaits_snapshot = follower.sent.is_none();
    }

    /// The connection to a replica has ended, so its outstanding replies will not arrive.
    pub fn disconnected(&mut self, node: NodeId, why: String) {
        if let Some(follower) = self.followers.get_mut(&node) {
            (follower.sent, follower.in_flight, follower.awaits_snapshot) = (None, 0, false);
            follower.failure = Some(why);
        }
    }

    fn follower_of(&self, voter: &Voter) -> Option<&Follower> {
        self.followers.get(&voter.node).filter(|follower| follower.incarnation == Some(voter.incarnation))
    }

    fn commit(&mut self) {
        let matched = self.voters.iter().map(|voter| self.follower_of(voter).map_or(0, |it| it.matched));
        let mut matched: Vec<u64> = matched.collect();
        matched.sort_unstable_by(|one, other| other.cmp(one));
        if let Some(index) = matched.get(matched.len() / 2).filter(|index| **index >= self.first) {
            self.committed = self.committed.max(*index);
        }
    }

    fn is_lost(&self, voter: &Voter) -> bool {
        let incarnation = self.followers.get(&voter.node).and_then(|follower| follower.incarnation);
        !self.members.contains(&voter.node) || incarnation.is_some_and(|it| it != voter.incarnation)
    }

    /// Adapts the replicas to the members, which include this node, and changes one voter if that is due.
    pub fn tick(&mut self, now_ms: u64, members: &[Member]) {
        self.members = members.iter().map(|member| member.node).collect();
        let is_reachable = |node| members.iter().any(|member| member.node == node && member.is_reachable);
        for (node, follower) in &mut self.followers {
            follower.judge(now_ms, self.committed, is_reachable(*node));
            let tail = self.tails.after(&follower.held);
            let is_long = tail.bytes + tail.copied_bytes / 2 >= (TAIL_BYTES_DUE / self.sharers) as u64;
            let is_due = match follower.witness {
                Some(_) => now_ms >= follower.surveyed_ms + WITNESS_SURVEY_MS,
                None => is_long && now_ms >= follower.surveyed_ms + SURVEY_MS,
            };
            if is_due {
                follower.needs_survey = true;
                follower.surveyed_ms = now_ms;
            }
            if follower.goal.is_none_or(|(_, set_ms)| now_ms.saturating_sub(set_ms) > CATCH_UP_MS) {
                follower.goal = Some((self.committed, now_ms));
            }
        }
        let is_voter = |node| self.voters.iter().any(|voter| voter.node == node);
        let is_away = |follower: &Follower| now_ms.saturating_sub(follower.followed_ms) >= VOTER_AWAY_MS;
        let is_usable = |member: &Member| {
            (member.is_reachable || is_voter(member.node))
                && !self.followers.get(&member.node).is_some_and(is_away)
        };
        let chosen = voters::choose(self.term.node, members, is_usable, is_voter);
        // A member that has not caught up in time gives way to others, and is chosen again once it follows.
        let has_room = self.followers.len() <= REPLICAS_MAX;
        self.followers.retain(|node, follower| {
            chosen.contains(node) || is_voter(*node) || (has_room && is_away(follower) && is_reachable(*node))
        });
        for node in &chosen {
            self.followers.entry(*node).or_insert(Follower { followed_ms: now_ms, ..Follower::default() });
        }
        for member in members.iter().filter(|member| member.is_witness()) {
            if let Some(follower) = self.followers.get_mut(&member.node) {
                follower.witness.get_or_insert_default();
                follower.awaits_snapshot = false;
            }
        }
        // Majorities of two sets that differ in one voter overlap, so each change waits for the one before.
        if let Some(voters) = self.next_voters(&chosen).filter(|_| self.committed >= self.changed) {
            self.voters.clone_from(&voters);
            self.changed = self.put(voters, None, Vec::new()).unwrap_or(u64::MAX);
        }
        self.judge_need(now_ms, members);
    }

    fn next_voters(&self, chosen: &[NodeId]) -> Option<Vec<Voter>> {
        let is_spare = |voter: &Voter| self.voters.len() > chosen.len() && !chosen.contains(&voter.node);
        let leaving = self.voters.iter().position(|voter| self.is_lost(voter));
        let mut voters = self.voters.clone();
        if let Some(at) = leaving.or_else(|| self.voters.iter().position(is_spare)) {
            voters.remove(at);
            return (!voters.is_empty()).then_some(voters);
        }
        let joining = chosen.iter().filter(|node| !self.voters.iter().any(|voter| voter.node == **node));
        let mut caught_up = joining.filter_map(|node| {
            let follower = self.followers.get(node)?;
            let has_entries = follower.witness.is_some() || follower.matched >= follower.goal?.0;
            let is_close = follower.sent.is_some() && has_entries;
            Some(Voter { node: *node, incarnation: follower.incarnation.filter(|_| is_close)? })
        });
        voters.push(caught_up.next()?);
        (voters.len() <= VOTERS_MAX).then_some(voters)
    }

    /// The size of the log that a majority of the voters keeps for lack of a later snapshot. None if no majority is
    /// connected.
    #[must_use]
    pub fn quorum_tail(&self) -> Option<TailSize> {
        let followers = self.voters.iter().filter_map(|voter| self.follower_of(voter));
        let connected = followers.filter(|follower| follower.sent.is_some() || follower.awaits_snapshot);
        let mut tails = Vec::new();
        let mut witnesses = 0;
        for follower in connected {
            match follower.witness {
                Some(_) => witnesses += 1,
                None => tails.push(self.tails.after(&follower.held)),
            }
        }
        // A witness relieves the slowest full voter only while that may become stale.
        let longest = tails.iter().max().copied().unwrap_or_default();
        let tail = if self.need.duty == Duty::Substituting { TailSize::default() } else { longest };
        tails.extend(std::iter::repeat_n(tail, witnesses));
        tails.sort_unstable();
        tails.get(self.voters.len() / 2).copied()
    }

    /// Whether all other full voters that follow the log are close to its commit.
    #[must_use]
    pub fn are_voters_level(&self) -> bool {
        let others = self.full_voters().filter(|voter| voter.node != self.term.node);
        let following = others.filter_map(|voter| self.follower_of(voter)).filter(|it| it.sent.is_some());
        let slowest = following.map(|follower| follower.matched).fold(self.committed, u64::min);
        self.chain.as_ref().is_some_and(|chain| chain.spans(slowest, self.committed, LEVEL_LAG_BYTES_MAX))
    }

    /// Sets how many services share the node's memory. The leader keeps that fraction of the entries for slow replicas,
    /// and asks that much sooner which snapshots they hold.
    pub fn share_memory(&mut self, sharers: usize) {
        self.sharers = sharers.max(1);
        self.bytes_max = (LEADER_BYTES_MAX / self.sharers).max(2 * TAIL_BYTES_DUE);
    }

    /// Tells the leader which peers report a full, slow or broken disk, so that a witness substitutes for them.
    pub fn set_sick(&mut self, nodes: Vec<NodeId>) {
        self.need.sick = nodes;
    }

    /// Tells the leader the size of the pages that its next entry copies, which the encryption hides from it.
    pub const fn count_copies(&mut self, bytes: u64) {
        self.tails.add_copies(bytes);
    }

    /// The state of each voter.
    #[must_use]
    pub fn voters(&self) -> Vec<VoterStatus> {
        let status = |voter: &Voter| {
            let (follower, is_lost) = (self.followers.get(&voter.node), self.is_lost(voter));
            let obstacle = match follower {
                _ if !self.members.contains(&voter.node) => Some("it was removed".to_owned()),
                _ if is_lost => Some("it has lost its log".to_owned()),
                Some(Follower { failure: Some(why), .. }) => Some(why.clone()),
                Some(Follower { awaits_snapshot: true, .. }) => Some("it is receiving a snapshot".to_owned()),
                Some(Follower { is_late: true, .. }) => {
                    Some("it is slow to acknowledge checkpoints".to_owned())
                }
                Some(follower @ Follower { sent: Some(_), .. }) if self.is_stale(follower) => {
                    Some("it is catching up".to_owned())
                }
                Some(Follower { sent: Some(_), .. }) => None,
                _ => Some("it has not answered yet".to_owned()),
            };
            let index = self.follower_of(voter).map_or(0, |follower| follower.matched);
            VoterStatus { node: voter.node, index, obstacle, is_lost }
        };
        self.voters.iter().map(status).collect()
    }
}
