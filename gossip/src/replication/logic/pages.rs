//! Logic: splits catalogs into delta pages, and reassembles them.
//!
//! Entry numbers are unique within a branch, so the known entries that are still retained can be sent as ranges of
//! numbers. The requester lists the catalogs that it knows, and verifies the reassembled catalog as a whole.

use std::collections::BTreeMap;

use sustain_proto::NodeId;

use super::branch::{Branch, Branches};
use super::catalog::{Catalog, Entry, Version};
use super::codec::{catalog_bytes_max, entry_bytes};
use super::message::Page;
use super::ranges::Ranges;
use crate::limits;

/// The next page for a peer that has the catalogs `known`.
pub(super) fn page_of(catalog: &Catalog, known: &[Version]) -> Page {
    let version = catalog.version;
    let since = |known: &Version| {
        if known.term == version.term {
            return Some(Version { number: known.number.min(version.number), ..*known });
        }
        let inherits = catalog.inherits.filter(|inherits| inherits.term == known.term)?;
        Some(Version { number: known.number.min(inherits.number), ..*known })
    };
    let since = known.iter().filter_map(since).max_by_key(|since| (since.number, since.term == version.term));
    let after = since.map_or(0, |since| since.number);
    let mut kept = Ranges::default();
    let known = catalog.entries.iter().filter(|entry| entry.added <= after);
    known.for_each(|entry| kept.insert(entry.added, entry.added + 1));
    let new = catalog.entries.iter().filter(|entry| entry.added > after);
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let is_first = bytes == 0;
        bytes += entry_bytes(entry);
        is_first || bytes <= limits::CATALOG_PAGE_BYTES
    };
    let entries = new.take_while(fits).cloned().collect();
    let head = Catalog {
        service: catalog.service.clone(),
        warm: catalog.warm.clone(),
        encoders: catalog.encoders.clone(),
        terms: catalog.terms.clone(),
        merged: catalog.merged.clone(),
        entries,
        ..*catalog
    };
    let total = u32::try_from(catalog.entries.len()).unwrap_or(u32::MAX);
    Page { catalog: head, entries: total, since, kept }
}

impl Page {
    /// The delta between two catalogs of a branch; `None` if one page cannot express it.
    pub(crate) fn between(before: &Catalog, after: &Catalog) -> Option<Self> {
        let page = page_of(after, &[before.version]);
        let kept = before.entries.iter().filter(|entry| page.kept.contains(entry.added));
        (page.since == Some(before.version) && kept.chain(&page.catalog.entries).eq(&after.entries))
            .then_some(page)
    }

    /// Like [`Page::onto`], but validates a page from a peer. The caller must check the signature.
    pub(super) fn checked_onto(self, before: &Catalog) -> Option<Catalog> {
        let after = self.since.map_or(0, |since| since.number);
        self.catalog.check_head().and_then(|()| self.catalog.check_entries(after)).ok()?;
        let whole = self.onto(before)?;
        let bytes: usize = whole.entries.iter().map(entry_bytes).sum();
        (whole.entries.len() <= limits::ENTRIES_MAX && bytes <= catalog_bytes_max(&whole.entries))
            .then_some(whole)
    }

    /// Applies the page to `before`; `None` if it is not a complete delta from that catalog.
    pub(crate) fn onto(self, before: &Catalog) -> Option<Catalog> {
        let Self { mut catalog, entries: total, since, kept } = self;
        since.filter(|since| *since == before.version)?;
        let old = before.entries.iter().filter(|entry| kept.contains(entry.added)).cloned();
        catalog.entries = old.chain(std::mem::take(&mut catalog.entries)).collect();
        (u32::try_from(catalog.entries.len()).ok()? == total).then_some(catalog)
    }
}

/// A partly received catalog.
#[derive(Debug, Clone)]
struct Draft {
    from: NodeId,
    /// Whether it started from the entries of a known catalog.
    is_delta: bool,
    entries: BTreeMap<u64, Entry>,
    bytes: usize,
    at_ms: u64,
}

impl Draft {
    fn last(&self) -> u64 {
        self.entries.last_key_value().map_or(0, |(added, _)| *added)
    }
}

/// The result of receiving a page.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PageOutcome {
    /// The complete catalog, whose signature is unchecked, and whether it was built on a known one.
    Whole(Box<Catalog>, bool),
    /// More pages are needed.
    More,
    /// The page was received before, or it is ahead of the requested one.
    Old,
    /// The page does not apply to the known catalogs.
    Inapplicable,
    /// The page is invalid.
    Wrong(&'static str),
}

/// The partly received catalogs.
#[derive(Debug, Clone, Default)]
pub(super) struct Drafts {
    all: BTreeMap<Branch, Draft>,
}

impl Drafts {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// The version up to which a branch's catalog has been received from a node.
    pub(super) fn progress(&self, branch: &Branch, from: &NodeId) -> Option<Version> {
        let draft = self.all.get(branch).filter(|draft| draft.from == *from)?;
        Some(Version { term: branch.term, number: draft.last() })
    }

    pub(super) fn forget(&mut self, branch: &Branch) {
        self.all.remove(branch);
    }

    /// Adds a requested page.
    pub(super) fn take(&mut self, now_ms: u64, from: NodeId, page: Page, branches: &Branches) -> PageOutcome {
        let Page { catalog, entries: total, since, kept } = page;
        let after = since.map_or(0, |since| since.number);
        if let Err(wrong) = catalog.check_head().and_then(|()| catalog.check_entries(after)) {
            return PageOutcome::Wrong(wrong);
        }
        let branch = catalog.line();
        let draft = self.all.get(&branch).filter(|draft| draft.from == from).cloned();
        let before = draft.as_ref().map_or(0, Draft::last);
        let (mut entries, mut bytes, mut is_delta) = (BTreeMap::new(), 0, since.is_some());
        if let Some(since) = since {
            let draft = draft.filter(|_| since.term == branch.term);
            let base = Branch { service: branch.service.clone(), term: since.term };
            let known = branches.get(&base).filter(|known| known.version.number >= since.number);
            if let Some(draft) = draft {
                // The primary pushes its newest entries unasked. They would leave a gap after the draft.
                if since.number > before {
                    return PageOutcome::Old;
                }
                (entries, bytes, is_delta) = (draft.entries, draft.bytes, draft.is_delta);
            } else if let Some(known) = known {
                entries = known.entries.iter().map(|entry| (entry.added, entry.clone())).collect();
            } else {
                return PageOutcome::Inapplicable;
            }
            entries.retain(|added, _| *added <= since.number && kept.contains(*added));
        }
        bytes += catalog.entries.iter().map(entry_bytes).sum::<usize>();
        let mut catalog = catalog;
        entries.extend(std::mem::take(&mut catalog.entries).into_iter().map(|entry| (entry.added, entry)));
        let total = usize::try_from(total).unwrap_or(usize::MAX);
        if total > limits::ENTRIES_MAX || bytes > catalog_bytes_max(entries.values()) {
            return PageOutcome::Wrong("a catalog that is too large");
        }
        if entries.len() == total {
            catalog.entries = entries.into_values().collect();
            return PageOutcome::Whole(Box::new(catalog), is_delta);
        }
        if entries.len() > total || entries.last_key_value().is_none_or(|(last, _)| *last == after) {
            return if is_delta {
                PageOutcome::Inapplicable
            } else {
                PageOutcome::Wrong("a catalog whose pages do not add up")
            };
        }
        let draft = Draft { from, is_delta, entries, bytes, at_ms: now_ms };
        if draft.last() <= before {
            return PageOutcome::Old;
        }
        if self.all.len() >= limits::DRAFTS_MAX && !self.all.contains_key(&branch) {
            let oldest =
                self.all.iter().min_by_key(|(_, draft)| draft.at_ms).map(|(branch, _)| branch.clone());
            oldest.map(|branch| self.all.remove(&branch));
        }
        self.all.insert(branch, draft);
        PageOutcome::More
    }
}
