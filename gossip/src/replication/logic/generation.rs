//! Logic: distinguishes snapshots that a rebase has replaced from those that are merely missing.
//!
//! A store that lacks a snapshot may have pruned it, or may never have had it because it was reinstalled or restored
//! from an older copy. A rebase prunes older generations, and its new base records its sources. A snapshot of a
//! generation older than such a base was therefore pruned; as far as the bases show, no other was.
//!
//! In format 2, a rebase may leave a retained snapshot in its old generation. The new base then names it as held, and
//! the new generation has no other form of it.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::limits::HELD_MAX;
use sustain_proto::{Held, Manifest, SnapshotId, SnapshotKind};

use super::catalog::Entry;

/// Orders generations as rebases create them and as stores compare them.
type Age = (Held, usize);

/// The bases among a set of entries, with their age and their sources.
#[derive(Debug, Default)]
pub(crate) struct Generations {
    bases: BTreeMap<SnapshotId, (Age, Vec<SnapshotId>)>,
    /// The snapshots that the newest rebase retained, if it was of format 2.
    held: Vec<Held>,
    /// The snapshots of each generation.
    members: BTreeSet<(SnapshotId, Held)>,
    /// The base that the newest rebase created.
    newest: Option<SnapshotId>,
}

impl Generations {
    /// Collects the bases among `entries`.
    pub(crate) fn of<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Self {
        let (mut generations, mut bases) = (Self::default(), Vec::new());
        for entry in entries.into_iter().filter(|entry| !entry.is_staged()) {
            generations.members.insert((entry.base.unwrap_or(entry.id), entry.held()));
            bases.extend(entry.base.is_none().then_some(entry));
        }
        bases.sort_by_key(|base| std::cmp::Reverse(base.held()));
        // The age of the newest rebase of format 2. It decides alone, so the many older bases need no decoding.
        let mut decisive: Option<Age> = None;
        for base in bases {
            let is_older = decisive.is_some_and(|(newest, _)| base.held() < newest);
            let decoded = (!is_older).then(|| Manifest::decode(&base.manifest).ok()).flatten();
            let (came_from, held) = match decoded.map(|(_, manifest)| manifest.kind) {
                Some(SnapshotKind::Base { came_from, held }) => (came_from, held),
                _ => Default::default(),
            };
            let age = (base.held(), came_from.len());
            if base.is_format_2() && !came_from.is_empty() && decisive < Some(age) {
                (decisive, generations.held, generations.newest) = (Some(age), held, Some(base.id));
            }
            generations.bases.insert(base.id, (age, came_from));
        }
        generations
    }

    /// Whether a rebase that created one of these bases replaced `entry`, whose own base is here or in `others`.
    pub(crate) fn replaced(&self, entry: &Entry, others: &Self) -> bool {
        let of = entry.base.unwrap_or(entry.id);
        let age = others.bases.get(&of).or_else(|| self.bases.get(&of)).map(|(age, _)| age);
        let mut rebased =
            self.bases.iter().filter(|(id, (_, came_from))| **id != of && !came_from.is_empty());
        let is_older = rebased
            .any(|(_, (newer, came_from))| age.is_some_and(|age| newer > age) || came_from.contains(&of));
        is_older && !self.has_stayed(entry, others)
    }

    /// Whether the newest rebase left a snapshot in its old generation, or one that needs it as its base.
    fn has_stayed(&self, entry: &Entry, others: &Self) -> bool {
        let Some(newest) = self.newest else { return false };
        // If the list is full, older snapshots may have been retained too.
        let is_cut_off =
            |held: &Held| self.held.len() == HELD_MAX && self.held.iter().all(|other| other > held);
        let stays = |held: &Held| {
            (self.held.contains(held) || is_cut_off(held)) && !self.members.contains(&(newest, *held))
        };
        if entry.base.is_some() {
            return stays(&entry.held());
        }
        let members = [self, others].into_iter().flat_map(|known| {
            known.members.range((entry.id, entry.held())..).take_while(|(base, _)| *base == entry.id)
        });
        // A snapshot that is older than its base was rewritten against it.
        let older = [self, others].into_iter().flat_map(|known| {
            known.members.range(..(entry.id, entry.held())).rev().take_while(|(base, _)| *base == entry.id)
        });
        members.chain(older).any(|(_, held)| stays(held))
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
    let mut others = all.iter().filter(|other| other.id != entry.id && !other.is_staged());
    others.all(|other| other.held() < entry.held() || (other.base.is_some() && other.held() != entry.held()))
}

#[cfg(test)]
mod tests {
    use sustain_proto::{
        BaseTree, ContentHash, KeyId, ManifestV2, NodeId, ServiceName, Term, VersionedManifest,
    };

    use super::*;

    const TERM: Term = Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 };

    fn entry(seq: u64, kind: SnapshotKind, is_format_2: bool) -> Entry {
        let common = Manifest {
            service: ServiceName::new("mail").unwrap(),
            key: KeyId::from_bytes([1; 8]),
            term: TERM,
            origin: None,
            seq,
            time_ms: 0,
            kind,
            parents: Vec::new(),
            regions: Vec::new(),
            indexes: Vec::new(),
            content: ContentHash::from_bytes([2; 32]),
            first_content: None,
            packs: Vec::new(),
        };
        let base = common.base();
        let v2 = ManifestV2 { tree: base.is_none().then(BaseTree::default), ..ManifestV2::default() };
        let (id, manifest) = VersionedManifest::new(common, is_format_2.then_some(v2)).encode().unwrap();
        Entry {
            id,
            term: TERM,
            origin: None,
            seq,
            added: 0,
            base,
            manifest: manifest.into(),
            packs: Vec::new(),
        }
    }

    /// A rebase of snapshot 5 retains 2 and 3, and rewrites only 3. Returns the numbers of the obsolete entries.
    fn obsolete(is_format_2: bool) -> Vec<u64> {
        let old = entry(1, SnapshotKind::Base { came_from: Vec::new(), held: Vec::new() }, is_format_2);
        let delta = |seq, base: &Entry| entry(seq, SnapshotKind::Delta { base: base.id }, is_format_2);
        let held = [3, 2].map(|seq| Held { term: TERM, seq }).into();
        let new = entry(5, SnapshotKind::Base { came_from: vec![delta(5, &old).id], held }, is_format_2);
        let all = [delta(2, &old), delta(3, &old), delta(4, &old), delta(3, &new), old, new];
        let generations = Generations::of(&all);
        all.iter().filter(|entry| generations.is_obsolete(entry, &all)).map(|entry| entry.seq).collect()
    }

    #[test]
    fn retained_snapshot_stays_in_its_generation_only_in_format_2() {
        assert_eq!(obsolete(true), [3, 4]);
        assert_eq!(obsolete(false), [2, 3, 4, 1]);
    }
}
