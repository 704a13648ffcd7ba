//! Logic: which snapshots a rebase has done away with, and which are merely not there.
//!
//! A store that lacks a snapshot may have dropped it, or never had it: it was installed anew, or an older copy of it
//! was put back. A rebase drops older generations as a whole, and the base that it makes says what it was made of. So
//! what is of an older generation than such a base was dropped, and anything else was not, as far as a base can tell.

use std::collections::BTreeMap;

use sustain_proto::{Manifest, SnapshotId, SnapshotKind, Term};

use super::catalog::Entry;

/// Generations in the order in which rebases make them, as stores compare them.
type Age = (Term, u64, usize);

/// The bases among some snapshots: how old they are, and what they came from.
#[derive(Debug, Default)]
pub(crate) struct Generations(BTreeMap<SnapshotId, (Age, Vec<SnapshotId>)>);

impl Generations {
    /// Of all these.
    pub(crate) fn of<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Self {
        let bases = entries.into_iter().filter(|entry| entry.base.is_none());
        Self(bases.map(|base| (base.id, age_of(base))).collect())
    }

    /// Whether the rebase that made one of these did away with a snapshot. Its own base is among `others`, or here.
    pub(crate) fn replaced(&self, entry: &Entry, others: &Self) -> bool {
        let of = entry.base.unwrap_or(entry.id);
        let age = others.0.get(&of).or_else(|| self.0.get(&of)).map(|(age, _)| age);
        let mut rebased = self.0.iter().filter(|(id, (_, came_from))| **id != of && !came_from.is_empty());
        rebased.any(|(_, (newer, came_from))| age.is_some_and(|age| newer > age) || came_from.contains(&of))
    }

    /// The same among all entries of a catalog, of which these are the bases.
    pub(crate) fn did_away_with(&self, entry: &Entry, all: &[Entry]) -> bool {
        self.replaced(entry, self) && !came_beside(entry, all)
    }

    /// Whether a snapshot is of an older generation than the newest base, which all the same did not do away with it.
    pub(crate) fn has_beside(&self, entry: &Entry, all: &[Entry]) -> bool {
        self.replaced(entry, self) && came_beside(entry, all)
    }
}

/// Whether a snapshot is newer than all other bases, and none of them has described it anew. Then it was taken
/// elsewhere while the newest one was made, which did not know of it, or goes on from one that was.
fn came_beside(entry: &Entry, all: &[Entry]) -> bool {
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
