use std::collections::BTreeMap;
use std::sync::Arc;

use sustain_proto::{NodeId, ServiceName, Term};

use super::branch::{Branch, replaces};
use super::catalog::{Catalog, Version};
use crate::limits;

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
        let edge = |byte, number| Branch {
            service: service.clone(),
            term: Term { counter: number, node: NodeId::from_bytes([byte; 32]), nonce: number },
        };
        self.all.range(edge(0, 0)..=edge(u8::MAX, u64::MAX)).rev().map(|(_, catalog)| catalog)
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether this or a newer catalog of the branch is known to be covered by another branch.
    pub(super) fn is_covered(&self, branch: &Branch, number: u64) -> bool {
        self.covered.get(branch).is_some_and(|covered| *covered >= number)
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
