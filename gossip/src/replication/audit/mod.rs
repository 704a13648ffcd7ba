//! Logic: audits. Nodes that say they have synced something are asked for random groups of it now and then, by those
//! who count what they say: the servers of lines.
//!
//! What comes is compared with the hash by which the pack, or its fragment, is named, so nobody needs to have it to ask
//! for it. Who has something else, or lacks what it claims, does not count for durability until it has passed some
//! audits in a row; the asking is what finds a disk that rots in silence, and a node that only says that it holds
//! something.
//!
//! ```text
//!  due ─▶ asked ─┬─ all is right ───────────────────────────────▶ passes
//!                ├─ another thing came ─────────────────────────▶ fails
//!                ├─ something is not there ─▶ a minute later ─┬─ it still says that it has it ─▶ asked for that
//!                │                                            │                 alone; not there ─▶ fails
//!                │                                            ├─ it takes that back ─▶ as if it had not answered
//!                │                                            └─ it is not retained any more ─▶ nothing
//!                └─ no answer ─▶ asked again, and fails after some in a row
//! ```
//!
//! An honest node may lack what it was asked for: it dropped it because it was retained no longer, or holds another
//! fragment by now, and what it says of that is on its way. A minute later it has arrived. Or it had lost it, and has
//! fetched it again a minute later.

use std::collections::{BTreeMap, BTreeSet};

use rand::Rng;
use rand::rngs::StdRng;
use sustain_proto::{NodeId, group_count};

use crate::replication::logic::{Acknowledgements, Pack, Part};

/// Groups that are asked for in one audit. Of a node that lacks one piece in ten, eight in a row miss it in 43 % of the
/// audits, and in under 2 % of five.
const GROUPS_ASKED: usize = 8;

/// Between two audits of a node that passes.
const INTERVAL_MS: u64 = 600_000;

/// Between two audits of a node that has failed, or has not given all; and the longest time until the first.
const RETRY_MS: u64 = 60_000;

/// When who lacked something is looked at again, at the soonest and at the latest, but for a node that is busy.
pub(crate) const LOOK_AGAIN_MS_MIN: u64 = RETRY_MS / 2;
pub(crate) const LOOK_AGAIN_MS_MAX: u64 = RETRY_MS / 2 + RETRY_MS;

/// Audits in a row that a node must pass to count again.
const PASSES_NEEDED: u32 = 3;

/// Audits in a row without an answer after which a node that claims on does not count.
const SILENCES_MAX: u32 = 5;

/// Audits under way at once. With a look each 15 s that is also what bounds their number: 16 a minute, 140 kB/s.
const UNDER_WAY_MAX: usize = 4;

/// For how long an audit may be under way; after that it has had no answer.
const PATIENCE_MS: u64 = 45_000;

/// A group of a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sample {
    /// The part.
    pub part: Part,
    /// Its pack.
    pub pack: Pack,
    /// The group's number.
    pub group: usize,
}

/// A node is to be asked for these groups, all at once. They are in the order of their parts, none twice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    /// The node.
    pub node: NodeId,
    /// What of which parts.
    pub samples: Vec<Sample>,
}

/// What came of an audit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    /// All that was asked for came, and is right.
    Sound,
    /// The node does not have this.
    Absent(Part),
    /// It sent something else.
    Wrong(Part),
    /// It did not answer, or broke off.
    Silent,
}

/// How a node has done.
#[derive(Debug, Clone, Copy, Default)]
struct Record {
    /// When it is audited next.
    due_ms: u64,
    /// Since when it is being audited.
    under_way_ms: Option<u64>,
    /// What it did not have, though it says so.
    lacked: Option<Part>,
    /// What it lacked, and is being asked for once more.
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

    /// Looks at what it did not have: it is asked for that alone if it still says that it has it.
    fn look_again(&mut self, claimed: &BTreeMap<Part, Pack>, said: &Acknowledgements) {
        self.asked_again = self.lacked.take().filter(|part| {
            let still_claims = claimed.contains_key(part);
            if !still_claims && said.lists(&part.pack) {
                self.was_silent();
            }
            still_claims
        });
    }
}

/// All audits of one node's.
#[derive(Debug)]
pub struct Audits {
    random: StdRng,
    nodes: BTreeMap<NodeId, Record>,
}

impl Audits {
    /// Nobody was audited yet.
    #[must_use]
    pub const fn new(random: StdRng) -> Self {
        Self { random, nodes: BTreeMap::new() }
    }

    /// Whom to ask for what now, by what nodes say. How one has done is forgotten when it is no member any more, and
    /// not before: else who fails would only have to be silent for a while.
    pub fn next(&mut self, said: &Acknowledgements, members: &BTreeSet<NodeId>, now_ms: u64) -> Vec<Audit> {
        self.nodes.retain(|node, _| members.contains(node));
        let claiming = said.nodes();
        for node in claiming.intersection(members) {
            // At any moment, so that not all are asked together after a start.
            let first_ms = self.random.random_range(0..RETRY_MS);
            let new = || Record { due_ms: now_ms.saturating_add(first_ms), ..Record::default() };
            self.nodes.entry(*node).or_insert_with(new);
        }
        let is_late = |record: &Record| {
            record.under_way_ms.is_some_and(|since_ms| now_ms.saturating_sub(since_ms) >= PATIENCE_MS)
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
        due.into_iter().filter_map(|(_, node)| self.begin(node, said, now_ms)).collect()
    }

    fn begin(&mut self, node: NodeId, said: &Acknowledgements, now_ms: u64) -> Option<Audit> {
        let mut claimed = said.parts(&node);
        let record = self.nodes.get_mut(&node)?;
        record.look_again(&claimed, said);
        if let Some(again) = record.asked_again {
            claimed.retain(|part, _| *part == again);
        }
        let samples = choose(&claimed, &mut self.random);
        if samples.is_empty() {
            record.due_ms = now_ms.saturating_add(RETRY_MS);
            return None;
        }
        record.under_way_ms = Some(now_ms);
        Some(Audit { node, samples })
    }

    /// What came of an audit.
    pub fn found(&mut self, node: NodeId, finding: Finding, now_ms: u64) {
        let Some(record) = self.nodes.get_mut(&node) else { return };
        record.under_way_ms = None;
        let asked_again = record.asked_again.take();
        match finding {
            Finding::Sound => {
                record.silences = 0;
                // What it was warned of may have been fetched for this.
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
        // Not to be foreseen: half of it to one and a half.
        let pause_ms = pause_ms / 2 + self.random.random_range(0..=pause_ms);
        record.due_ms = now_ms.saturating_add(pause_ms);
    }

    /// The nodes of which what they say that they hold does not count for durability.
    #[must_use]
    pub fn failing(&self) -> BTreeSet<NodeId> {
        self.nodes.keys().filter(|node| !self.counts(node)).copied().collect()
    }

    /// Whether what a node says that it holds counts for durability.
    #[must_use]
    pub fn counts(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_none_or(|record| !record.has_failed)
    }
}

/// Groups anywhere in all that is claimed, each as likely as any other.
fn choose(claimed: &BTreeMap<Part, Pack>, random: &mut StdRng) -> Vec<Sample> {
    let groups = |part: &Part, pack: &Pack| group_count(pack.part_bytes(part.which));
    let total: usize = claimed.iter().map(|(part, pack)| groups(part, pack)).sum();
    if total == 0 {
        return Vec::new();
    }
    let numbers: BTreeSet<usize> = (0..GROUPS_ASKED).map(|_| random.random_range(0..total)).collect();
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
