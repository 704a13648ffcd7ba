//! Logic: what a primary sends to a witness, which votes but stores no snapshots.
//!
//! A witness's log begins at a *bookmark*: a position without its state. The witness only ever gets what a full voter
//! has synced, so the full voters together can always continue its log.

use sustain_proto::NodeId;

use super::{Follower, Leader};
use crate::entry::Voter;
use crate::limits::{
    CARRIED_BACKLOG_BYTES_MAX, CARRIED_COPIES_BYTES_MAX, CARRY_AFTER_MS, CAUGHT_UP_BYTES, IN_FLIGHT_MAX,
    SNAPSHOT_AWAITED_MS, SUBSTITUTE_AFTER_MS,
};
use crate::protocol::messages::Request;
use crate::protocol::voters::Member;

/// The part that the witness has in commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Duty {
    /// The full voters commit by themselves, and the witness gets no entries.
    Resting,
    /// A full voter is late. The witness stores what that voter lacks, and commits wait if it has no room.
    Carrying,
    /// A full voter is away. Once the witness has no room, it acknowledges bookmarks in place of entries.
    Substituting,
}

/// The primary's judgement of whether the full voters need the witness.
#[derive(Debug)]
pub(crate) struct Need {
    pub(super) duty: Duty,
    /// The peers that report a full, slow or broken disk.
    pub(crate) sick: Vec<NodeId>,
    /// The last value of [`Reach::shared`], and the last time at which it had grown or had nothing to wait for.
    shared: u64,
    progress_ms: u64,
}

impl Need {
    pub(super) const fn new(now_ms: u64) -> Self {
        Self { duty: Duty::Resting, sick: Vec::new(), shared: 0, progress_ms: now_ms }
    }
}

/// The primary's record of a witness's log.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Witness {
    /// The index of the last bookmark that was sent.
    bookmark: u64,
    /// The witness has rejected entries since that bookmark.
    pub(super) is_blocked: bool,
}

/// How far the logs of the full voters reach.
#[derive(Debug, Clone, Copy)]
struct Reach {
    /// The full voters that have this index are a majority of all voters.
    shared: u64,
    /// The full voters that have this index are a majority together with the witness.
    stored: u64,
}

/// The next message for a witness.
enum Step {
    Bookmark(u64),
    Entries { after: u64, until: u64 },
}

impl Leader {
    /// The voters that store snapshots.
    pub(super) fn full_voters(&self) -> impl Iterator<Item = &Voter> {
        let is_full = |voter: &&Voter| self.followers.get(&voter.node).is_none_or(|it| it.witness.is_none());
        self.voters.iter().filter(is_full)
    }

    /// The records of the full voters that have answered and still have their logs.
    pub(super) fn full_followers(&self) -> impl Iterator<Item = &Follower> {
        self.full_voters().filter_map(|voter| self.follower_of(voter))
    }

    fn reach(&self) -> Reach {
        let mut matched: Vec<u64> = self.full_followers().map(|follower| follower.matched).collect();
        matched.sort_unstable_by(|one, other| other.cmp(one));
        let witnesses = self.voters.len() - self.full_voters().count();
        let median = self.voters.len() / 2;
        Reach {
            shared: matched.get(median).copied().unwrap_or(0),
            stored: matched.get(median.saturating_sub(witnesses)).copied().unwrap_or(0),
        }
    }

    /// Whether a full voter lacks entries that the witness has acknowledged without keeping them.
    pub(super) fn is_stale(&self, follower: &Follower) -> bool {
        let had = self.reach().shared.max(follower.matched);
        let mut witnesses = self.followers.values().filter_map(|it| it.witness);
        follower.witness.is_none() && witnesses.any(|witness| witness.bookmark > had)
    }

    /// Chooses the witness's duty from the progress of the full voters.
    pub(super) fn judge_need(&mut self, now_ms: u64, members: &[Member]) {
        let Reach { shared, stored } = self.reach();
        if shared > self.need.shared || shared >= stored {
            self.need.progress_ms = now_ms;
        }
        self.need.shared = shared;
        let stalled_ms = now_ms.saturating_sub(self.need.progress_ms);

        let majority = self.voters.len() / 2 + 1;
        let is_well = |voter: &&Voter| {
            let is_reachable = members.iter().any(|member| member.node == voter.node && member.is_reachable);
            is_reachable && !self.is_lost(voter) && !self.need.sick.contains(&voter.node)
        };
        let is_short = self.full_voters().filter(is_well).count() < majority;
        let receiving = self.full_followers().filter(|it| it.matched >= stored || it.awaits_snapshot).count();
        let patience_ms = if receiving >= majority { SNAPSHOT_AWAITED_MS } else { SUBSTITUTE_AFTER_MS };
        let has_caught_up =
            self.chain.as_ref().is_none_or(|chain| chain.spans(shared, self.committed, CAUGHT_UP_BYTES));

        if is_short || stalled_ms >= patience_ms {
            self.need.duty = Duty::Substituting;
        } else if stalled_ms == 0 && has_caught_up {
            self.need.duty = Duty::Resting;
        } else if stalled_ms >= CARRY_AFTER_MS && self.need.duty == Duty::Resting {
            self.need.duty = Duty::Carrying;
        }
    }

    /// What a witness needs for the next commit.
    fn step_to_commit(&self, follower: &Follower) -> Option<Step> {
        let witness = follower.witness?;
        let sent = follower.sent?;
        let chain = self.chain.as_ref()?;
        let start = chain.start().position.index;
        let Reach { shared, stored } = self.reach();
        if self.need.duty == Duty::Resting || sent >= stored {
            return None;
        }
        // The lost primary has not answered, but probably has all entries of its own term.
        let base = shared.max(self.first - 1).min(stored);
        if sent < base && base >= start {
            return Some(Step::Bookmark(base));
        }
        if witness.is_blocked && shared > witness.bookmark && shared >= start {
            return Some(Step::Bookmark(shared));
        }
        let has_gap = witness.bookmark > base;
        let can_replay = |it: &Follower| self.tails.after(&it.held).copied_bytes <= CARRIED_COPIES_BYTES_MAX;
        let settled = follower.matched.max(witness.bookmark).max(start).min(sent);
        let has_room = !witness.is_blocked && chain.spans(settled, stored, CARRIED_BACKLOG_BYTES_MAX);
        if !has_gap && has_room && self.full_followers().all(can_replay) {
            return Some(Step::Entries { after: sent, until: stored });
        }
        // Only a bookmark of this term is sure to replace whatever the witness has.
        if (has_gap || self.need.duty == Duty::Substituting) && stored >= self.first.max(start) {
            return Some(Step::Bookmark(stored));
        }
        None
    }

    /// The next request for a witness, if one is due.
    pub(super) fn witness_request(&mut self, node: NodeId) -> Option<Request> {
        let follower = self.followers.get(&node)?;
        let step = match follower.sent {
            None if follower.in_flight > 0 => return None,
            Some(_) if follower.in_flight >= IN_FLIGHT_MAX => return None,
            Some(_) if !follower.needs_survey => self.step_to_commit(follower)?,
            // This bookmark tests the witness's disk, and lets it drop the entries that the full voters have.
            _ => Step::Bookmark(self.reach().shared),
        };
        let term = self.term;
        let committed = self.committed;
        let chain = self.chain.as_ref()?;
        let follower = self.followers.get_mut(&node)?;
        follower.in_flight += 1;
        follower.needs_survey = false;
        match step {
            Step::Entries { after, until } => {
                let mut entries = chain.batch_after(after);
                entries.retain(|entry| entry.position().index <= until);
                follower.sent = Some(after + entries.len() as u64);
                Some(Request::Append { term, committed, entries })
            }
            Step::Bookmark(index) => {
                let points = Vec::from_iter(chain.bookmark(index));
                if !points.is_empty() {
                    follower.sent = follower.sent.map(|sent| sent.max(index));
                    if follower.witness.is_some_and(|witness| index > witness.bookmark) {
                        follower.witness = Some(Witness { bookmark: index, is_blocked: false });
                    }
                }
                Some(Request::Probe { term, committed, points, awaits_snapshot: false })
            }
        }
    }
}
