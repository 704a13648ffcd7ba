//! Logic: distinguishes snapshots that a rebase has replaced from those that are merely missing.
//!
//! A store that lacks a snapshot may have pruned it, or may never have had it because it was reinstalled or restored
//! from an older copy. A rebase prunes older generations entirely, and its new base records its sources. A snapshot
//! of a generation older than such a base was therefore pruned; as far as the bases show, no other was.

use std::collections::BTreeMap;

use sustain_proto::{Manifest, SnapshotId, SnapshotKind, Term};

use super::catalog::Entry;

/// Orders generations as rebases create them and as stores compare them.
type Age = (Term, u64, usize);

/// The bases among a set of entries, with their age and their sources.
#[derive(Debug, Default)]
pub(crate) struct Generations(BTreeMap<SnapshotId, (Age, Vec<SnapshotId>)>);

impl Generations {
    /// Collects the bases among `entries`.
    pub(crate) fn of<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Self {
        let bases = entries.into_iter().filter(|entry| entry.base.is_none());
        Self(bases.map(|base| (base.id, age_of(base))).collect())
    }

    /// Whether a rebase that created one of these bases replaced `entry`, whose own base is here or in `others`.
    pub(crate) fn replaced(&self, entry: &Entry, others: &Self) -> bool {
        let of = entry.base.unwrap_or(entry.id);
        let age = others.0.get(&of).or_else(|| self.0.get(&of)).map(|(age, _)| age);
        let mut rebased = self.0.iter().filter(|(id, (_, came_from))| **id != of && !came_from.is_empty());
        rebased.any(|(_, (newer, came_from))| age.is_some_and(|age| newer > age) || came_from.contains(&of))
    }

    /// Whether a rebase replaced `entry`, given `all` entries of the catalog from which these bases come.
    pub(crate) fn is_obsolete(&self, entry: &Entry, all: &[Entry]) -> bool {
        self.replaced(entry, self) && !postdates_bases(entry, all)
    }

    /// Whether `entry` is of an older generation but was taken concurrently with the rebase, which did not replace
    /// it.
    pub(crate) fn is_concurrent(&self, entry: &Entry, all: &[Entry]) -> bool {
        self.replaced(entry, self) && postdates_bases(entry, all)
    }
}

/// Whether a snapshot is newer than all other bases and no rebase has rewritten it. If so, it or an ancestor was
/// taken on another node while the newest base was being created.
fn postdates_bases(entry: &Entry, all: &[Entry]) -> bool {
    let number = |entry: &Entry| (entry.term, entry.seq);
    let mut others = all.iter().filter(|other| other.id != entry.id);
    others.all(|other| {
        number(other) < number(entry) || (other.base.is_some() && number(other) != number(entry))
    })
}

fn age_of(base: &Entry) -> (Age, Vec<SnapshotId>) {
    let came_from = match Manifest::decode(&base.manifest).map(|(_, manifest)| manifest.kind) {
        Ok(SnapshotKind::Base { came_from, .. }) => came_from,
        _ => Vec::new(),
    };
    ((base.term, base.seq, came_from.len()), came_from)
}
