//! Logic: this node's share: the parts that it must hold, as far as its storage limit allows.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::PackId;

use super::part::{Part, parts_of};

/// A part that belongs to the share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Want {
    pub(super) added: u64,
    pub(super) bytes: u64,
    /// Whether the storage limit does not apply to it.
    pub(super) is_exempt: bool,
}

/// Exempt parts come first. The rest are ordered by age across all services, so that a storage limit excludes the
/// newest.
type Rank = (bool, u64, Part);

fn rank(part: Part, want: &Want) -> Rank {
    (!want.is_exempt, want.added, part)
}

/// The share.
#[derive(Debug, Clone)]
pub(super) struct Share {
    all: BTreeMap<Part, Want>,
    bytes: u64,
    bytes_max: u64,
    /// With a storage limit: the size of each part, and whether it is excluded.
    ranked: BTreeMap<Rank, (u64, bool)>,
    excluded: BTreeSet<Part>,
    short_bytes: u64,
}

impl Share {
    pub(super) fn new(bytes_max: u64) -> Self {
        let (all, ranked, excluded) = Default::default();
        Self { all, bytes: 0, bytes_max, ranked, excluded, short_bytes: 0 }
    }

    pub(super) fn is_limited(&self) -> bool {
        self.bytes_max < u64::MAX
    }

    /// Replaces the parts of a pack. Call [`Share::apply_limit`] afterwards.
    pub(super) fn set(&mut self, pack: PackId, wants: &[(Part, Want)]) {
        let before: Vec<(Part, Want)> =
            self.all.range(parts_of(pack)).map(|(part, want)| (*part, *want)).collect();
        for (part, want) in before.iter().filter(|old| !wants.contains(old)) {
            self.all.remove(part);
            self.ranked.remove(&rank(*part, want));
            self.excluded.remove(part);
            self.bytes -= want.bytes;
        }
        for (part, want) in wants.iter().filter(|new| !before.contains(new)) {
            self.all.insert(*part, *want);
            if self.is_limited() {
                self.ranked.insert(rank(*part, want), (want.bytes, false));
            }
            self.bytes += want.bytes;
        }
    }

    /// Excludes the parts that do not fit, and returns the packs for which that has changed. Only a node that is over
    /// its limit visits all parts.
    pub(super) fn apply_limit(&mut self) -> Vec<PackId> {
        self.short_bytes = 0;
        if self.bytes <= self.bytes_max && self.excluded.is_empty() {
            return Vec::new();
        }
        let (mut changed, mut total) = (Vec::new(), 0);
        for ((is_subject, _, part), (bytes, was_excluded)) in &mut self.ranked {
            let is_excluded = *is_subject && total + *bytes > self.bytes_max;
            *if is_excluded { &mut self.short_bytes } else { &mut total } += *bytes;
            if std::mem::replace(was_excluded, is_excluded) != is_excluded {
                changed.push(part.pack);
                _ = if is_excluded { self.excluded.insert(*part) } else { self.excluded.remove(part) };
            }
        }
        changed
    }

    pub(super) fn contains(&self, part: &Part) -> bool {
        self.all.contains_key(part) && !self.excluded.contains(part)
    }

    /// The parts of a pack that fit.
    pub(super) fn of(&self, pack: PackId) -> impl Iterator<Item = Part> {
        self.all.range(parts_of(pack)).map(|(part, _)| *part).filter(|part| !self.excluded.contains(part))
    }

    /// The bytes that the storage limit excludes.
    pub(super) fn short_bytes(&self) -> u64 {
        self.short_bytes
    }
}
