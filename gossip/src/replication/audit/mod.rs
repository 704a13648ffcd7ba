//! Logic: audits. A primary occasionally asks each node for random groups of the data that it has acknowledged.
//!
//! The response is verified against the hash that names the pack or fragment, so the auditor does not need the data
//! itself. A node that sends corrupt data, or lacks what it claims, stops counting towards durability until it passes
//! several audits in a row. Audits detect silent disk corruption, and nodes that acknowledge data without storing it.
//!
//! ```text
//!  due ─▶ request ─┬─ all correct ─▶ pass
//!                  ├─ corrupt data ─▶ fail
//!                  ├─ part missing ─▶ a minute later ─┬─ still claimed ─▶ request it alone; missing ─▶ fail
//!                  │                                  ├─ claim withdrawn ─▶ counts as no response
//!                  │                                  └─ no longer retained ─▶ ignored
//!                  └─ no response ─▶ retry; several in a row ─▶ fail
//! ```
//!
//! An honest node may lack a requested part: it may have dropped data that is no longer retained, or moved to another
//! fragment, while its report is still in transit. A minute later that report has arrived, or the node has fetched a
//! lost part again.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::rngs::StdRng;
use sustain_proto::{NodeId, group_count};

use crate::replication::logic::{Acknowledgements, Claimed, Pack, Part};

/// Groups requested per audit. If a node lacks one piece in ten, one audit misses that in 43 % of cases, and five
/// audits in under 2 %.
const GROUPS_ASKED: usize = 8;

/// Mean interval between audits of a node that passes.
const INTERVAL_MS: u64 = 600_000;

/// Mean interval between audits of a node that failed or responded incompletely, and the maximum delay of the first
/// audit.
const RETRY_MS: u64 = 60_000;

/// The bounds of the delay before a missing part is checked again, unless the auditor is busy.
#[cfg(any(test, feature = "testing"))]
pub(crate) const LOOK_AGAIN_MS_MIN: u64 = RETRY_MS / 2;
#[cfg(any(test, feature = "testing"))]
pub(crate) const LOOK_AGAIN_MS_MAX: u64 = RETRY_MS / 2 + RETRY_MS;

/// Consecutive passes after which a failed node counts again.
const PASSES_NEEDED: u32 = 3;

/// Consecutive unanswered audits after which a node that still claims data fails.
const SILENCES_MAX: u32 = 5;

/// Maximum concurrent audits. With a check every 15 s, this also bounds their rate: 16 per minute, or 140 kB/s.
const UNDER_WAY_MAX: usize = 4;

/// An audit that takes longer than this counts as unanswered.
const TIMEOUT_MS: u64 = 45_000;

/// One group of a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sample {
    /// The part.
    pub part: Part,
    /// The pack of the part.
    pub pack: Pack,
    /// The index of the group.
    pub group: usize,
}

/// A request to one node for a set of distinct groups, sorted by part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    /// The node.
    pub node: NodeId,
    /// The groups to request.
    pub samples: Vec<Sample>,
}

/// The result of an audit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    /// All requested groups arrived and are correct.
    Sound,
    /// The node does not have this part.
    Absent(Part),
    /// The node sent corrupt data for this part.
    Wrong(Part),
    /// The node did not respond, or the transfer failed.
    Silent,
}

/// The audit history of one node.
#[derive(Debug, Clone, Copy, Default)]
struct Record {
    /// The time of the next audit.
    due_ms: u64,
    /// The start time of the audit in progress.
    under_way_ms: Option<u64>,
    /// A part that the node claims but did not have.
    lacked: Option<Part>,
    /// A missing part that is being requested a second time.
    asked_again: Option<Part>,
    has_failed: bool,
    passes: u32,
    silences: u32,
}

impl Record {
    fn fail(&mut self) {
        (self.has_failed, self.passes) = (true, 0);
    }

    fn was_silent(&mut self) {
        self.silences = self.silences.saturating_add(1);
        if self.silences >= SILENCES_MAX {
            self.fail();
        }
    }

    /// Decides whether to request a missing part again, which happens only if the node still claims it.
    fn recheck(&mut self, node: &NodeId, claimed: &Claimed) -> Option<(Part, Pack)> {
        let lacked = self.lacked.take();
        let again = lacked.and_then(|part| Some((part, claimed.find(node, &part)?)));
        if again.is_none() && lacked.is_some_and(|part| claimed.lists(&part.pack)) {
            self.was_silent();
        }
        self.asked_again = again.map(|(part, _)| part);
        again
    }
}

/// The state of all audits that one node performs.
#[derive(Debug)]
pub struct Audits {
    random: StdRng,
    nodes: BTreeMap<NodeId, Record>,
}

impl Audits {
    /// Creates the state with no history.
    #[must_use]
    pub const fn new(random: StdRng) -> Self {
        Self { random, nodes: BTreeMap::new() }
    }

    /// Returns the audits to start now, given what nodes have acknowledged. A node's history is kept for as long as
    /// it is a member; otherwise a failing node could clear it by staying silent for a while.
    pub fn next(
        &mut self,
        acknowledgements: &Acknowledgements,
        members: &BTreeSet<NodeId>,
        now_ms: u64,
    ) -> Vec<Audit> {
        self.next_of(&acknowledgements.into(), members, now_ms)
    }

    /// As [`Audits::next`], including the packs in lists and those acknowledged out of order.
    pub(crate) fn next_of(
        &mut self,
        claimed: &Claimed,
        members: &BTreeSet<NodeId>,
        now_ms: u64,
    ) -> Vec<Audit> {
        self.nodes.retain(|node, _| members.contains(node));
        let claiming = claimed.nodes();
        for node in claiming.intersection(members) {
            // Spread the first audits, so that they do not all start together after a restart.
            let first_ms = self.random.random_range(0..RETRY_MS);
            let new = || Record { due_ms: now_ms.saturating_add(first_ms), ..Record::default() };
            self.nodes.entry(*node).or_insert_with(new);
        }
        let is_late = |record: &Record| {
            record.under_way_ms.is_some_and(|since_ms| now_ms.saturating_sub(since_ms) >= TIMEOUT_MS)
        };
        let late: Vec<NodeId> =
            self.nodes.iter().filter(|(_, it)| is_late(it)).map(|(node, _)| *node).collect();
        for node in late {
            self.found(node, Finding::Silent, now_ms);
        }
        let under_way = self.nodes.values().filter(|record| record.under_way_ms.is_some()).count();
        let is_due = |(node, record): &(&NodeId, &Record)| {
            record.under_way_ms.is_none() && record.due_ms <= now_ms && claiming.contains(*node)
        };
        let mut due: Vec<(u64, NodeId)> =
            self.nodes.iter().filter(is_due).map(|(node, record)| (record.due_ms, *node)).collect();
        due.sort_unstable();
        due.truncate(UNDER_WAY_MAX.saturating_sub(under_way));
        due.into_iter().filter_map(|(_, node)| self.begin(node, claimed, now_ms)).collect()
    }

    fn begin(&mut self, node: NodeId, claimed: &Claimed, now_ms: u64) -> Option<Audit> {
        let record = self.nodes.get_mut(&node)?;
        let samples = match record.recheck(&node, claimed) {
            Some(again) => choose(&BTreeMap::from([again]), GROUPS_ASKED, &mut self.random),
            None => choose_claimed(claimed, &node, &mut self.random),
        };
        if samples.is_empty() {
            record.due_ms = now_ms.saturating_add(RETRY_MS);
            return None;
        }
        record.under_way_ms = Some(now_ms);
        Some(Audit { node, samples })
    }

    /// Records the result of an audit.
    pub fn found(&mut self, node: NodeId, finding: Finding, now_ms: u64) {
        let Some(record) = self.nodes.get_mut(&node) else { return };
        record.under_way_ms = None;
        let asked_again = record.asked_again.take();
        match finding {
            Finding::Sound => {
                record.silences = 0;
                // A repeated request is not a pass: the node was warned and may have fetched the part for it.
                record.passes = record.passes.saturating_add(u32::from(asked_again.is_none()));
                record.has_failed &= record.passes < PASSES_NEEDED;
            }
            Finding::Absent(part) if asked_again == Some(part) => record.fail(),
            Finding::Absent(part) => record.lacked = Some(part),
            Finding::Wrong(_) => record.fail(),
            Finding::Silent => record.was_silent(),
        }
        let is_well = finding == Finding::Sound && !record.has_failed;
        let pause_ms = if is_well { INTERVAL_MS } else { RETRY_MS };
        // Make the time unpredictable: 0.5 to 1.5 times the interval.
        let pause_ms = pause_ms / 2 + self.random.random_range(0..=pause_ms);
        record.due_ms = now_ms.saturating_add(pause_ms);
    }

    /// The nodes whose acknowledgements do not count towards durability.
    #[must_use]
    pub fn failing(&self) -> BTreeSet<NodeId> {
        self.nodes.keys().filter(|node| !self.counts(node)).copied().collect()
    }

    /// Whether a node's acknowledgements count towards durability.
    #[must_use]
    pub fn counts(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_none_or(|record| !record.has_failed)
    }
}

/// Samples groups from all that a node claims, about uniformly. Only the lists that are drawn are opened.
fn choose_claimed(claimed: &Claimed, node: &NodeId, random: &mut StdRng) -> Vec<Sample> {
    let (parts, lists) = (claimed.named(node), claimed.lists_of(node));
    let named_bytes: u64 = parts.iter().map(|(part, pack)| pack.part_bytes(part.which)).sum();
    let listed_bytes: u64 = lists.iter().map(|list| list.bytes).sum();
    let (mut samples, mut direct) = (Vec::new(), GROUPS_ASKED);
    for _ in (0..GROUPS_ASKED).filter(|_| listed_bytes > 0) {
        let mut at = random.random_range(0..listed_bytes + named_bytes);
        let drawn = lists.iter().find(|list| at.checked_sub(list.bytes).map(|rest| at = rest).is_none());
        if let Some(list) = drawn {
            samples.extend(choose(&list.parts().collect(), 1, random));
            direct -= 1;
        }
    }
    samples.extend(choose(&parts, direct, random));
    samples.sort_by_key(|sample| (sample.part, sample.group));
    samples.dedup_by_key(|sample| (sample.part, sample.group));
    samples
}

/// Samples up to `count` groups uniformly from these parts.
fn choose(claimed: &BTreeMap<Part, Pack>, count: usize, random: &mut StdRng) -> Vec<Sample> {
    let groups = |part: &Part, pack: &Pack| group_count(pack.part_bytes(part.which));
    let total: usize = claimed.iter().map(|(part, pack)| groups(part, pack)).sum();
    if total == 0 {
        return Vec::new();
    }
    let numbers: BTreeSet<usize> = (0..count).map(|_| random.random_range(0..total)).collect();
    let (mut samples, mut first, mut wanted) = (Vec::new(), 0, numbers.into_iter().peekable());
    for (part, pack) in claimed {
        let end = first + groups(part, pack);
        while let Some(number) = wanted.next_if(|number| *number < end) {
            samples.push(Sample { part: *part, pack: *pack, group: number - first });
        }
        first = end;
    }
    samples
}

#[cfg(test)]
mod tests;
