//! Logic: from the replicas' promises, decides whether a candidate may lead and from which state.

use std::collections::BTreeMap;

use sustain_proto::NodeId;
use sustain_proto::wire::SnapshotSummary;

use super::messages::Standing;
use super::replica::holds;
use super::voters::{self, Member};
use crate::entry::{Point, Position, Voter};

/// The promises for one term.
#[derive(Debug, Clone)]
pub struct Election {
    own: NodeId,
    /// All members, this node included.
    members: Vec<Member>,
    /// An operator accepts the loss of committed entries.
    is_forced: bool,
    promises: BTreeMap<NodeId, Standing>,
}

/// How a takeover continues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Plan {
    /// Restore the proposed snapshot, and replay the entries of a replica after it.
    Replay {
        /// The replica with the most up-to-date log.
        source: NodeId,
        /// The snapshot's restore point.
        from: Point,
        /// The end of that log.
        until: Position,
    },
    /// Restore the proposed snapshot alone.
    Restore,
    /// The log does not continue the proposed snapshot. Begin a new term with this one.
    Propose(SnapshotSummary),
}

/// Why a candidate may not lead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoQuorum {
    /// Too few members have answered.
    Members,
    /// Too few voters have answered.
    Voters {
        /// All voters.
        voters: Vec<NodeId>,
        /// Those that have not answered, and may return.
        silent: Vec<NodeId>,
        /// Those that were removed, or have lost their log.
        lost: Vec<NodeId>,
    },
    /// No replica that has answered has a log, but these silent members might.
    NoLog(Vec<NodeId>),
    /// No replica that has answered holds a snapshot that the log continues.
    NoSnapshot,
}

/// The first part of a log whose end only a witness has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// The replica that has this part.
    pub source: NodeId,
    /// The last index of this part.
    pub until: u64,
}

/// A log that a takeover can continue.
#[derive(Debug)]
struct Log<'a> {
    /// The replica that has its end.
    source: NodeId,
    last: Position,
    voters: &'a [Voter],
    points: Vec<&'a Point>,
    head: Option<Head>,
}

impl<'a> Log<'a> {
    fn of(source: NodeId, standing: &'a Standing) -> Option<Self> {
        let points = standing.points.iter().collect();
        Some(Self { source, last: standing.last?, voters: &standing.voters, points, head: None })
    }

    /// The position at which the log begins, if that is a witness's bookmark.
    fn bookmark(&self) -> Option<Position> {
        self.points.first().filter(|point| point.is_bookmark()).map(|point| point.position)
    }

    /// Joins a witness's log to that of a full replica, if that reaches the witness's bookmark. Two logs that have a
    /// position in common agree up to it, and the fetch verifies that by the entries' hashes.
    fn after(&self, full: &Self) -> Option<Self> {
        let bookmark = self.bookmark()?;
        let until = if full.last.index < bookmark.index {
            return None;
        } else if full.last.term == self.last.term {
            full.last.index
        } else if full.last.term == bookmark.term {
            bookmark.index
        } else {
            return None;
        };
        let earlier = full.points.iter().filter(|point| point.position.index <= until);
        let later = self.points.iter().filter(|point| point.position.index > until);
        let points = earlier.chain(later).copied().collect();
        Some(Self { points, head: Some(Head { source: full.source, until }), ..*self })
    }
}

impl Election {
    /// An election without promises. `members` includes this node.
    #[must_use]
    pub const fn new(own: NodeId, members: Vec<Member>, is_forced: bool) -> Self {
        Self { own, members, is_forced, promises: BTreeMap::new() }
    }

    /// Records a promise.
    pub fn promised(&mut self, node: NodeId, standing: Standing) {
        self.promises.insert(node, standing);
    }

    /// The most up-to-date log. Among equals, a full replica's has its state, and this node's needs no transfer.
    fn best(&self) -> Option<Log<'_>> {
        let mut logs: Vec<Log> = self.promises.iter().filter_map(|(node, it)| Log::of(*node, it)).collect();
        logs.sort_by_key(|log| (log.last, log.bookmark().is_none(), log.source == self.own));
        let newest = logs.pop()?;
        if newest.bookmark().is_none() {
            return Some(newest);
        }
        let Some(full) = logs.into_iter().rfind(|log| log.bookmark().is_none()) else { return Some(newest) };
        // Any majority has all committed entries, so one without the witness need not continue the witness's log.
        let mut others = self.clone();
        others.promises.retain(|_, standing| standing.bookmark().is_none());
        if others.check_members().is_ok() && others.check_voters(full.voters, false).is_ok() {
            return Some(full);
        }
        let newest = newest.after(&full).unwrap_or(newest);
        let is_held = |point: &&Point| self.promises.values().any(|standing| holds(&standing.held, point));
        if self.is_forced && newest.head.is_none() && !newest.points.iter().any(is_held) {
            return Some(Log { voters: newest.voters, ..full });
        }
        Some(newest)
    }

    /// The part of the log that a takeover fetches from another replica than the source in its plan.
    #[must_use]
    pub fn head(&self) -> Option<Head> {
        self.best()?.head
    }

    /// The primary that has written the newest state, if only a witness among the replicas knows of that state.
    #[must_use]
    pub fn witnessed_primary(&self) -> Option<NodeId> {
        let best = self.best()?;
        best.bookmark().map(|_| best.last.term.node)
    }

    /// The last index of the most up-to-date log, or 0.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.best().map_or(0, |best| best.last.index)
    }

    /// The restore point from which a takeover that replays after `from` fetches the log. It is earlier if another
    /// replica has neither reached `from` nor stored its snapshot, so that entries bring that replica up to date.
    #[must_use]
    pub fn fetch_start(&self, from: &Point) -> Point {
        let mut points = self.best().map(|best| best.points).unwrap_or_default();
        points.retain(|point| !point.is_bookmark());
        let others = self.promises.iter().filter(|(node, standing)| {
            **node != self.own && standing.bookmark().is_none() && !holds(&standing.held, from)
        });
        let reached = others
            .filter_map(|(_, standing)| points.iter().rfind(|point| Some(point.position) <= standing.last));
        reached.copied().chain([from]).min_by_key(|point| point.position.index).unwrap_or(from).clone()
    }

    fn check_members(&self) -> Result<(), NoQuorum> {
        if 2 * self.promises.len() > self.members.len() { Ok(()) } else { Err(NoQuorum::Members) }
    }

    /// Whether a majority of these voters has promised. With `is_forced`, lost ones are left out.
    fn check_voters(&self, voters: &[Voter], is_forced: bool) -> Result<(), NoQuorum> {
        let (mut silent, mut lost) = (Vec::new(), Vec::new());
        for voter in voters {
            match self.promises.get(&voter.node) {
                Some(standing) if standing.incarnation == voter.incarnation => {}
                None if self.members.iter().any(|member| member.node == voter.node) => {
                    silent.push(voter.node)
                }
                _ => lost.push(voter.node),
            }
        }
        let promised = voters.len() - silent.len() - lost.len();
        if 2 * promised > voters.len() || (is_forced && (silent.is_empty() || promised > silent.len())) {
            return Ok(());
        }
        Err(NoQuorum::Voters { voters: voters.iter().map(|voter| voter.node).collect(), silent, lost })
    }

    /// New voters, from among the replicas that have promised.
    fn new_voters(&self) -> Vec<Voter> {
        let has_promised = |member: &Member| self.promises.contains_key(&member.node);
        let chosen = voters::choose(self.own, &self.members, has_promised, |_| false).into_iter();
        chosen
            .filter_map(|node| Some(Voter { node, incarnation: self.promises.get(&node)?.incarnation }))
            .collect()
    }

    /// The voters of the term after this log. They change only if lost ones prevent a majority.
    fn voters_after(&self, log: &Log, is_forced: bool) -> Result<Vec<Voter>, NoQuorum> {
        self.check_voters(log.voters, is_forced)?;
        let is_intact = self.check_voters(log.voters, false).is_ok();
        Ok(if is_intact { log.voters.to_vec() } else { self.new_voters() })
    }

    /// The voters of a new log for a VM that runs already. `is_first_boot`: its state does not descend from any
    /// earlier one, so it must not replace a log.
    ///
    /// # Errors
    /// If too few members or voters of an earlier log have answered, or a first boot meets a log.
    pub fn begin(&self, is_first_boot: bool) -> Result<Vec<Voter>, NoQuorum> {
        self.check_members()?;
        match self.best() {
            Some(_) if is_first_boot && !self.is_forced => Err(NoQuorum::NoSnapshot),
            // Without a majority of its voters, they could later continue the earlier log.
            Some(best) => self.voters_after(&best, true),
            None => Ok(self.new_voters()),
        }
    }

    /// Decides a takeover that would restore `proposed`. Also returns the voters of the new term.
    ///
    /// # Errors
    /// If the promises so far cannot show that the state includes every committed entry.
    pub fn decide(&self, proposed: &SnapshotSummary) -> Result<(Plan, Vec<Voter>), NoQuorum> {
        self.check_members()?;
        let Some(best) = self.best() else {
            let all = self.members.iter().map(|member| member.node);
            let silent: Vec<NodeId> = all.filter(|node| !self.promises.contains_key(node)).collect();
            let is_certain = silent.is_empty() || self.is_forced;
            return if is_certain {
                Ok((Plan::Restore, self.new_voters()))
            } else {
                Err(NoQuorum::NoLog(silent))
            };
        };
        let voters = self.voters_after(&best, self.is_forced)?;
        let until = best.last;
        // A primary logs every snapshot in order, so one that this log does not know yet is later than all of it.
        let newest = best.points.last().map(|point| point.snapshot).filter(|held| held.term == until.term);
        let is_later =
            |one: &SnapshotSummary| (one.term, one.seq) > (until.term, newest.map_or(0, |held| held.seq));
        let point_of = |one: &SnapshotSummary| {
            best.points.iter().rfind(|point| (point.snapshot.term, point.snapshot.seq) == (one.term, one.seq))
        };
        let held = self.promises.values().flat_map(|standing| &standing.held);
        let usable = held.filter(|one| is_later(one) || point_of(one).is_some());
        let plan = match (point_of(proposed), usable.max_by_key(|one| (one.term, one.seq))) {
            _ if is_later(proposed) => Plan::Restore,
            (Some(from), _) => Plan::Replay { source: best.source, from: Point::clone(from), until },
            (None, Some(other)) => Plan::Propose(*other),
            (None, None) if self.is_forced => Plan::Restore,
            (None, None) => return Err(NoQuorum::NoSnapshot),
        };
        Ok((plan, voters))
    }
}
