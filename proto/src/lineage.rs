//! Snapshot ancestry, decided from terms and sequence numbers alone.

use std::collections::BTreeMap;

use crate::{Manifest, Term, TermOrigin};

/// The origin of each known term.
///
/// Snapshots of one term are ordered by sequence number. A snapshot of another term is an ancestor if the chain of
/// origins enters its term at or after its sequence number. All other pairs have forked. Clocks are not used.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lineage {
    origins: BTreeMap<Term, Option<TermOrigin>>,
}

impl Lineage {
    /// Records the term and origin of a manifest.
    pub fn learn(&mut self, manifest: &Manifest) {
        self.learn_term(manifest.term, manifest.origin);
    }

    /// Records a term. A term has one origin, so the first one learnt is kept. `None` may only mean that the caller
    /// does not know the origin.
    pub fn learn_term(&mut self, term: Term, origin: Option<TermOrigin>) {
        let known = self.origins.entry(term).or_insert(origin);
        *known = known.or(origin);
    }

    /// All terms with a known origin.
    pub fn records(&self) -> impl Iterator<Item = (Term, TermOrigin)> {
        self.origins.iter().filter_map(|(term, origin)| Some((*term, (*origin)?)))
    }

    /// The recorded origin of a term; `None` if the term is unknown.
    #[must_use]
    pub fn origin(&self, term: &Term) -> Option<Option<TermOrigin>> {
        self.origins.get(term).copied()
    }

    /// Whether the snapshot (`term`, `seq`) is an ancestor of, or equal to, the snapshot (`of`, `of_seq`). False if a
    /// term record between them is missing.
    #[must_use]
    pub fn contains(&self, of: &Term, of_seq: u64, term: &Term, seq: u64) -> bool {
        let mut at = *of;
        let mut at_seq = of_seq;
        // Each step moves to another known term, so the number of terms bounds the walk, even for a malicious cycle.
        for _ in 0..=self.origins.len() {
            if at == *term {
                return seq <= at_seq;
            }
            let Some(Some(origin)) = self.origins.get(&at) else {
                return false;
            };
            at = origin.parent;
            at_seq = at_seq.min(origin.seq);
        }
        false
    }
}
