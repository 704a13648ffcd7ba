//! Logic: a replica's decisions. It changes only by records, which its owner syncs before it applies them.

use serde::{Deserialize, Serialize};
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, Term, bounded};

use super::messages::{Reply, Request, Standing};
use crate::chain::Chain;
use crate::entry::{Entry, Point, Position};
use crate::limits::{BATCH_ENTRIES_MAX, LIST_MAX, POINTS_OFFERED, REPLICA_BYTES_MAX, WITNESS_BYTES_MAX};

/// An atomic change of a replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) promised: Option<Term>,
    /// Replaces the log.
    pub(crate) start: Option<Point>,
    /// Each replaces what follows its predecessor.
    #[serde(deserialize_with = "bounded::list::<_, _, BATCH_ENTRIES_MAX>")]
    pub(crate) entries: Vec<Entry>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Replica {
    pub(crate) incarnation: u64,
    /// The greatest term of any request.
    pub(crate) promised: Option<Term>,
    pub(crate) chain: Option<Chain>,
    pub(crate) bytes_max: usize,
}

/// How a replica's log leads to a snapshot that its store lacks.
#[derive(Debug)]
pub enum Approach {
    /// A replay of these entries turns the stored snapshot into it. The replay reads their payloads from the file.
    Replay(SnapshotSummary, Vec<Entry>),
    /// Its entry may still arrive.
    Awaited,
    /// The log does not lead there.
    Absent,
}

/// The entries of a replica's log after the newest snapshot that its store holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsavedTail {
    /// The snapshot that the entries follow.
    pub snapshot: Held,
    /// The entries, of which the last is a checkpoint.
    pub entries: Vec<Entry>,
}

pub(super) fn holds(held: &[SnapshotSummary], point: &Point) -> bool {
    held.iter().any(|one| one.whole && (one.term, one.seq) == (point.snapshot.term, point.snapshot.seq))
}

/// Whether a replica whose store has these snapshots can begin its log at a point. Only a witness gets bookmarks.
fn can_begin_at(held: &[SnapshotSummary], point: &Point) -> bool {
    point.is_bookmark() || holds(held, point)
}

fn newest(held: &[SnapshotSummary], count: usize) -> Vec<SnapshotSummary> {
    let mut whole: Vec<SnapshotSummary> = held.iter().filter(|one| one.whole).copied().collect();
    whole.sort_unstable_by_key(|one| std::cmp::Reverse((one.term, one.seq)));
    whole.truncate(count);
    whole
}

impl Replica {
    pub(crate) const fn new(incarnation: u64) -> Self {
        Self { incarnation, promised: None, chain: None, bytes_max: REPLICA_BYTES_MAX }
    }

    fn is_full(&self) -> bool {
        let Some(chain) = &self.chain else { return false };
        chain.bytes() - chain.relief() >= self.bytes_max
            || (chain.start().is_bookmark() && chain.bytes() >= WITNESS_BYTES_MAX)
    }

    /// Finds the shortest replay that yields a snapshot. `held` lists the service's snapshots in this node's store.
    pub(crate) fn approach(&self, snapshot: Held, held: &[SnapshotSummary]) -> Approach {
        let Some(chain) = &self.chain else { return Approach::Absent };
        let Some(goal) = chain.points().find(|point| point.snapshot == snapshot) else {
            let is_next = chain.last().term == snapshot.term
                && chain.points().all(|point| point.snapshot.seq < snapshot.seq);
            return if is_next && !self.is_full() { Approach::Awaited } else { Approach::Absent };
        };
        let mut earlier = chain.points().rev().filter(|point| point.position <= goal.position);
        let start = earlier.find_map(|point| Some((point, held.iter().rfind(|one| holds(&[**one], point))?)));
        match start {
            Some((start, stored)) if start != goal => {
                let indexes = start.position.index + 1..=goal.position.index;
                let entries = chain.entries().filter(|entry| indexes.contains(&entry.position().index));
                Approach::Replay(*stored, entries.cloned().collect())
            }
            _ => Approach::Absent,
        }
    }

    /// The position at which the log ends, unless one of the `held` snapshots is later than all of it.
    pub(crate) fn unreplaced_end(&self, held: &[SnapshotSummary]) -> Option<Position> {
        let chain = self.chain.as_ref()?;
        let last = chain.last();
        // A primary logs every snapshot in order, so one that this log does not know is later than all of it.
        let newest = chain.points().next_back().map(|point| point.snapshot).filter(|it| it.term == last.term);
        let is_later =
            |one: &SnapshotSummary| (one.term, one.seq) > (last.term, newest.map_or(0, |it| it.seq));
        if held.iter().any(is_later) { None } else { Some(last) }
    }

    /// The checkpoints that none of the `held` snapshots has, if one of those is there to replay them on.
    pub(crate) fn unsaved_tail(&self, held: &[SnapshotSummary]) -> Option<UnsavedTail> {
        let chain = self.chain.as_ref()?;
        let start = chain.points().rfind(|point| holds(held, point))?;
        let last = chain.entries().rfind(|entry| entry.payload_bytes() > 0)?.position();
        // A snapshot of the same term that the log does not name is later than all of it.
        let is_later =
            |one: &SnapshotSummary| one.whole && one.term == last.term && one.seq > start.snapshot.seq;
        if last.index <= start.position.index || held.iter().any(is_later) {
            return None;
        }
        let indexes = start.position.index + 1..=last.index;
        let entries = chain.entries().filter(|entry| indexes.contains(&entry.position().index));
        Some(UnsavedTail { snapshot: start.snapshot, entries: entries.cloned().collect() })
    }

    /// The unsaved tail, if a request of a later primary would replace any of it.
    pub(crate) fn displaced_tail(&self, request: &Request, held: &[SnapshotSummary]) -> Option<UnsavedTail> {
        if self.chain.as_ref()?.last().term == request.term() {
            return None;
        }
        let record = self.decide(request, held)?;
        let replaced_index =
            if record.start.is_some() { 0 } else { record.entries.first()?.position().index };
        let tail = self.unsaved_tail(held)?;
        (tail.entries.last()?.position().index >= replaced_index).then_some(tail)
    }

    /// The change that a request calls for. `held` lists the service's snapshots in this node's store.
    pub(crate) fn decide(&self, request: &Request, held: &[SnapshotSummary]) -> Option<Record> {
        let term = Some(request.term());
        if term < self.promised {
            return None;
        }
        let mut record = Record { promised: term.filter(|_| term > self.promised), ..Record::default() };
        match request {
            Request::Probe { points, .. } => {
                // The log never moves back: a majority may rely on its entries.
                let last = self.chain.as_ref().map(Chain::last);
                let is_usable = |point: &&Point| Some(point.position) > last && can_begin_at(held, point);
                record.start = points.iter().rfind(is_usable).cloned();
            }
            Request::Append { entries, .. } if !self.is_full() => record.entries = self.missing(entries),
            _ => {}
        }
        (record != Record::default()).then_some(record)
    }

    /// The entries that the log lacks, or none unless they continue it.
    fn missing(&self, entries: &[Entry]) -> Vec<Entry> {
        let Some(chain) = &self.chain else { return Vec::new() };
        let known = entries.iter().rposition(|entry| chain.contains(entry.position().index, entry.hash()));
        let new = &entries[known.map_or(0, |at| at + 1)..];
        let follows = |pair: &[Entry]| {
            pair[1].header().previous == pair[0].hash()
                && pair[0].position().index.checked_add(1) == Some(pair[1].position().index)
        };
        let continues = new.first().is_some_and(|first| chain.precedes(first)) && new.windows(2).all(follows);
        if continues { new.to_vec() } else { Vec::new() }
    }

    /// Returns false if the record's entries do not continue the log.
    pub(crate) fn apply(&mut self, record: Record) -> bool {
        self.promised = self.promised.max(record.promised);
        if let Some(start) = record.start {
            self.chain = Some(Chain::new(start));
        }
        record.entries.into_iter().all(|entry| self.chain.as_mut().is_some_and(|chain| chain.put(entry)))
    }

    /// Answers a request whose change has been applied, and drops the entries that a snapshot has replaced.
    pub(crate) fn answer(&mut self, request: &Request, held: &[SnapshotSummary]) -> Reply {
        if let Some(promised) = self.promised.filter(|promised| *promised > request.term()) {
            return Reply::Superseded(promised);
        }
        match request {
            Request::Promise { .. } => {
                let mut points: Vec<&Point> = self.chain.iter().flat_map(Chain::points).collect();
                // Its own snapshot may be the only one that was written.
                let excess = points.len().saturating_sub(LIST_MAX);
                if let Some(own) = points.iter().rposition(|point| can_begin_at(held, point)) {
                    points.swap(own, own.max(excess));
                }
                let points = points.drain(excess..).cloned().collect();
                Reply::Standing(Box::new(Standing {
                    points,
                    held: newest(held, LIST_MAX),
                    ..self.standing(&[])
                }))
            }
            Request::Fetch { after, .. } => {
                Reply::Entries(self.chain.as_ref().map(|chain| chain.batch_after(*after)).unwrap_or_default())
            }
            Request::Probe { committed, points, .. } => {
                let is_common = |point: &&Point| {
                    self.chain.iter().any(|own| own.contains(point.position.index, point.hash))
                };
                let common = points.iter().rfind(is_common);
                let index = common.map_or(0, |point| point.position.index);
                match &mut self.chain {
                    Some(chain) if common.is_some_and(Point::is_bookmark) => chain.compact_to_bookmark(index),
                    _ => self.compact(index.min(*committed), held),
                }
                Reply::Standing(Box::new(Standing {
                    held: newest(held, POINTS_OFFERED),
                    ..self.standing(points)
                }))
            }
            Request::Append { committed, entries, .. } => {
                let last = entries.last().map(|entry| (entry.position().index, entry.hash()));
                match last.filter(|(index, hash)| self.chain.iter().any(|own| own.contains(*index, *hash))) {
                    Some((index, _)) => {
                        self.compact(index.min(*committed), held);
                        Reply::Appended(index)
                    }
                    None => Reply::Rejected,
                }
            }
        }
    }

    fn compact(&mut self, committed: u64, held: &[SnapshotSummary]) {
        let Some(chain) = &mut self.chain else { return };
        let newest = chain.points().rfind(|point| point.position.index <= committed && holds(held, point));
        if let Some(index) = newest.map(|point| point.position.index) {
            chain.compact(index);
        }
    }

    fn standing(&self, offered: &[Point]) -> Standing {
        let mut standing = Standing { incarnation: self.incarnation, ..Standing::default() };
        let Some(chain) = &self.chain else { return standing };
        let last = chain.last();
        let distances = std::iter::once(0).chain((0..32).map(|shift| 1 << shift));
        let indexes = distances.filter_map(|distance| last.index.checked_sub(distance));
        let offered = offered.iter().rev().take(LIST_MAX / 2).map(|point| point.position.index);
        let indexes = indexes.chain([chain.start().position.index]).chain(offered);
        standing.samples = indexes.filter_map(|index| Some((index, chain.hash_at(index)?))).collect();
        standing.samples.sort_unstable_by(|one, other| other.cmp(one));
        standing.samples.dedup();
        Standing { last: Some(last), voters: chain.voters().to_vec(), is_full: self.is_full(), ..standing }
    }
}
