//! Logic: the branches of a service, one per term, and the rules by which one replaces another.
//!
//! Partitioned primaries continue in separate terms. Both branches are retained until one lists a snapshot that
//! descends from everything in the other, or declares the other merged or released.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_proto::{Lineage, NodeId, ServiceName, Term};

use super::catalog::{Catalog, Version};
use crate::limits;

/// The sequence of catalogs that one primary publishes for a service in one term.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Branch {
    /// The service.
    pub service: ServiceName,
    /// The term.
    pub term: Term,
}

impl Branch {
    /// The range that contains every branch of a service.
    pub(crate) fn all_of(service: &ServiceName) -> RangeInclusive<Self> {
        let edge = |byte, number| Self {
            service: service.clone(),
            term: Term { counter: number, node: NodeId::from_bytes([byte; 32]), nonce: number },
        };
        edge(0, 0)..=edge(u8::MAX, u64::MAX)
    }
}

/// The term records of these catalogs.
pub(crate) fn lineage_of<'a>(catalogs: impl IntoIterator<Item = &'a Catalog>) -> Lineage {
    let mut lineage = Lineage::default();
    for catalog in catalogs {
        catalog.entries.iter().for_each(|entry| lineage.learn_term(entry.term, entry.origin));
        catalog.terms.iter().for_each(|(term, origin)| lineage.learn_term(*term, *origin));
    }
    lineage
}

/// The highest sequence number of each term in a catalog. Earlier snapshots of that term are its ancestors.
fn heads(catalog: &Catalog) -> BTreeMap<Term, u64> {
    let mut heads = BTreeMap::new();
    for entry in &catalog.entries {
        let head = heads.entry(entry.term).or_insert(entry.seq);
        *head = entry.seq.max(*head);
    }
    heads
}

/// Whether `catalog` replaces `other`: it has a greater term and covers `other`, or, whatever its term, it declares
/// all of `other` merged or released.
///
/// A primary that has just taken over has no snapshots of its own, so its predecessor covers it if it keeps running.
/// The predecessor must not replace it, because the greater term has to win.
fn replaces(catalog: &Catalog, other: &Catalog) -> bool {
    let is_greater = catalog.version.term > other.version.term;
    let is_merged = |catalog: &Catalog, other: &Catalog| is_continued(other, catalog, false);
    if is_greater { covers(catalog, other) } else { is_merged(catalog, other) && !is_merged(other, catalog) }
}

/// Whether every snapshot in `other` is an ancestor of a snapshot in `catalog`, or is declared merged or released
/// there. False if a required term record is missing.
pub(crate) fn covers(catalog: &Catalog, other: &Catalog) -> bool {
    is_continued(other, catalog, true)
}

fn is_continued(other: &Catalog, catalog: &Catalog, by_snapshots: bool) -> bool {
    let lineage = lineage_of([catalog, other]);
    let merged = catalog.merged.iter().map(|held| (held.term, held.seq));
    let snapshots = if by_snapshots { heads(catalog) } else { BTreeMap::new() };
    let states: Vec<(Term, u64)> = snapshots.into_iter().chain(merged).collect();
    heads(other)
        .iter()
        .all(|(term, seq)| states.iter().any(|(of, of_seq)| lineage.contains(of, *of_seq, term, *seq)))
}

/// The result of [`Branches::put`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Put {
    /// This catalog or a newer one is already known.
    Known,
    /// Another branch covers it.
    Covered {
        /// Whether an older catalog of its branch was known and has been removed.
        was_known: bool,
    },
    /// There are too many branches or services.
    TooMany,
    /// The catalog was accepted.
    Accepted {
        /// The branches that it replaced.
        replaced: Vec<Branch>,
    },
}

/// The newest catalog of each branch.
#[derive(Debug, Clone, Default)]
pub(super) struct Branches {
    all: BTreeMap<Branch, Arc<Catalog>>,
    /// For each replaced branch, the highest catalog number that was covered.
    covered: BTreeMap<Branch, u64>,
}

impl Branches {
    pub(super) fn get(&self, branch: &Branch) -> Option<&Arc<Catalog>> {
        self.all.get(branch)
    }

    pub(super) fn all(&self) -> impl DoubleEndedIterator<Item = (&Branch, &Arc<Catalog>)> {
        self.all.iter()
    }

    pub(super) fn catalogs(&self) -> impl Iterator<Item = &Arc<Catalog>> {
        self.all.values()
    }

    /// The catalogs of a service, greatest term first.
    pub(super) fn of(&self, service: &ServiceName) -> impl Iterator<Item = &Arc<Catalog>> {
        self.all.range(Branch::all_of(service)).rev().map(|(_, catalog)| catalog)
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether this or a newer catalog of the branch is known to be covered by another branch.
    pub(super) fn is_covered(&self, branch: &Branch, number: u64) -> bool {
        self.covered.get(branch).is_some_and(|covered| *covered >= number)
    }

    /// The highest number of the branch's catalogs that another branch has covered, or zero.
    pub(super) fn covered_number(&self, branch: &Branch) -> u64 {
        self.covered.get(branch).copied().unwrap_or(0)
    }

    /// The known catalog versions of a service.
    pub(super) fn versions(&self, service: &ServiceName) -> Vec<Version> {
        self.of(service).map(|catalog| catalog.version).collect()
    }

    /// Accepts a catalog if it is new and no other branch covers it, and removes the branches that it replaces.
    pub(super) fn put(&mut self, catalog: &Arc<Catalog>) -> Put {
        let branch = catalog.line();
        let known = self.all.get(&branch);
        if known.is_some_and(|known| known.version.number >= catalog.version.number) {
            return Put::Known;
        }
        let others: Vec<&Arc<Catalog>> =
            self.of(&branch.service).filter(|other| other.version.term != branch.term).collect();
        let mut replaced = Vec::new();
        for other in &others {
            if replaces(other, catalog) {
                let was_known = self.all.remove(&branch).is_some();
                self.record_covered(branch, catalog.version.number);
                return Put::Covered { was_known };
            }
            if replaces(catalog, other) {
                replaced.push(other.line());
            }
        }
        let kept = others.len() - replaced.len();
        let is_new_service = others.is_empty() && known.is_none();
        let is_over_limit = known.is_none() && kept >= limits::LINES_MAX;
        if is_over_limit || (is_new_service && self.services() >= limits::SERVICES_KEPT_MAX) {
            return Put::TooMany;
        }
        for branch in &replaced {
            if let Some(old) = self.all.remove(branch) {
                self.record_covered(branch.clone(), old.version.number);
            }
        }
        self.all.insert(branch, Arc::clone(catalog));
        Put::Accepted { replaced }
    }

    /// Removes a catalog's branch, and treats that catalog as replaced, so that it is not requested again.
    pub(super) fn reject(&mut self, catalog: &Catalog) {
        self.all.remove(&catalog.line());
        self.record_covered(catalog.line(), catalog.version.number);
    }

    fn record_covered(&mut self, branch: Branch, number: u64) {
        if self.covered.len() >= limits::LINES_COVERED_MAX && !self.covered.contains_key(&branch) {
            // Evicting an entry only costs one more request for that catalog.
            self.covered.pop_first();
        }
        let covered = self.covered.entry(branch).or_default();
        *covered = number.max(*covered);
    }

    fn services(&self) -> usize {
        let mut services: Vec<&ServiceName> = self.all.keys().map(|branch| &branch.service).collect();
        services.dedup();
        services.len()
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{Held, Signature, SnapshotId, TermOrigin};

    use super::super::catalog::Entry;
    use super::*;

    fn term(counter: u64, node: u8) -> Term {
        Term { counter, node: NodeId::from_bytes([node; 32]), nonce: 0 }
    }

    fn entry(term: Term, origin: Option<TermOrigin>, seq: u64) -> Entry {
        let manifest = std::sync::Arc::from(&b"manifest"[..]);
        let id = SnapshotId::of_manifest(b"manifest");
        Entry { id, term, origin, seq, added: seq, base: None, manifest, packs: Vec::new() }
    }

    fn catalog(term: Term, entries: Vec<Entry>) -> Catalog {
        Catalog {
            service: ServiceName::new("mail").unwrap(),
            version: Version { term, number: 9 },
            inherits: None,
            server: term.node,
            tolerance: 1,
            warm: [].into(),
            encoders: [].into(),
            spread_to: 0,
            terms: [].into(),
            merged: [].into(),
            entries,
            signature: Signature::from_bytes(&[0; 64]),
        }
    }

    #[test]
    fn descendant_covers_branch_but_fork_does_not() {
        let (one, two) = (term(1, 1), term(2, 2));
        let origin = |seq| Some(TermOrigin { parent: one, seq });
        let first = catalog(one, vec![entry(one, None, 4), entry(one, None, 5)]);
        let after = catalog(two, vec![entry(two, origin(5), 6)]);
        assert!(covers(&after, &first));
        assert!(!covers(&first, &after));
        let fork = catalog(two, vec![entry(one, None, 4), entry(two, origin(4), 5)]);
        assert!(!covers(&fork, &first));
        assert!(!covers(&first, &fork));
    }

    #[test]
    fn merge_covers_only_up_to_merged_head() {
        let (one, two) = (term(2, 1), term(2, 2));
        let lost = catalog(one, vec![entry(one, None, 7)]);
        let mut winner = catalog(two, vec![entry(two, None, 3)]);
        assert!(!covers(&winner, &lost));
        winner.merged.insert(Held { term: one, seq: 7 });
        assert!(covers(&winner, &lost));
        assert!(!covers(&winner, &catalog(one, vec![entry(one, None, 7), entry(one, None, 8)])));
    }

    /// Regression: a new primary had no snapshots of its own yet while the old one kept running. The old catalog
    /// replaced the new one, whose durable snapshots were then dropped.
    #[test]
    fn old_primary_does_not_replace_its_successor() {
        let (one, two) = (term(1, 1), term(2, 2));
        let old = catalog(one, vec![entry(one, None, 6)]);
        let mut successor = catalog(two, vec![entry(one, None, 5)]);
        assert!(covers(&old, &successor));
        assert!(!replaces(&old, &successor));
        assert!(!replaces(&successor, &old));
        successor.merged.insert(Held { term: one, seq: 6 });
        assert!(replaces(&successor, &old));
    }

    #[test]
    fn a_term_alone_covers_nothing() {
        let (one, two) = (term(1, 1), term(2, 2));
        let first = catalog(one, vec![entry(one, None, 5)]);
        let mut empty = catalog(two, Vec::new());
        empty.terms.insert(two, Some(TermOrigin { parent: one, seq: 5 }));
        assert!(!covers(&empty, &first), "an empty catalog retains nothing");
    }
}
