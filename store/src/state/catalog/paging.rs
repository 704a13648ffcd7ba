//! Keeps the journal's [record of pages](crate::state::journal::contents::Paging) in step with a commit.
//!
//! A page is *opened* by the commit in which it is both listed and present, and [closed](super::closing) once no
//! snapshot lists it and no process has it pinned. Either reads only the page and those that share packs with it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::{PackId, PackRef};

use super::Catalog;
use super::inventory::Turnover;
use super::view::{Snapshot, State};
use crate::error::Fault;
use crate::state::journal::contents::{Changes, paired};

/// The packs that a page lists.
pub(crate) fn packs_of(catalog: &Catalog, page: &PackRef) -> Result<Vec<PackRef>, Fault> {
    Ok(catalog.pack_store.page(page)?.packs.iter().map(|listed| listed.pack).collect())
}

/// The same, or `None` if the page is damaged.
pub(super) fn readable_packs_of(catalog: &Catalog, page: &PackRef) -> Result<Option<Vec<PackRef>>, Fault> {
    match packs_of(catalog, page) {
        Err(fault) if fault.is_unreadable() => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// The packs that manifests list directly, once some snapshots have replaced others.
pub(super) struct Named<'a> {
    state: &'a State,
    /// By how much the number of listings of a pack changes.
    listings: BTreeMap<PackId, i64>,
}

impl<'a> Named<'a> {
    pub(super) fn after(state: &'a State, new: &[Arc<Snapshot>], old: &[Arc<Snapshot>]) -> Self {
        let is_visible = |snapshot: &&Arc<Snapshot>| state.snapshots.contains_key(&snapshot.id);
        let old: BTreeMap<_, _> =
            old.iter().filter(is_visible).map(|snapshot| (snapshot.id, snapshot)).collect();
        let new = new.iter().filter(|snapshot| !is_visible(snapshot) || old.contains_key(&snapshot.id));
        let mut listings = BTreeMap::new();
        for (snapshot, step) in new.map(|new| (new, 1)).chain(old.values().map(|old| (*old, -1))) {
            snapshot.manifest.packs.iter().for_each(|pack| *listings.entry(pack.id).or_default() += step);
        }
        Self { state, listings }
    }

    pub(super) fn has(&self, pack: &PackId) -> bool {
        i64::from(self.state.listings(pack)) + self.listings.get(pack).unwrap_or(&0) > 0
    }
}

/// Completes the changes of a commit that adds the snapshots `new`. `fresh` holds packs that no open page lists
/// unless it awaits them. The caller holds the commit lock.
pub(super) fn account(
    catalog: &Catalog,
    state: &State,
    changes: &mut Changes,
    new: &[Arc<Snapshot>],
    fresh: &BTreeSet<PackId>,
) -> Result<Turnover, Fault> {
    let old = changes.remove.snapshots.keys().filter_map(|id| state.snapshots.get(id).cloned());
    let named = Named::after(state, new, &old.collect::<Vec<_>>());
    let mut books = Books { catalog, state, changes, named, opened: HashMap::new(), joined: Vec::new() };
    books.arrivals(fresh);
    new.iter().for_each(|snapshot| books.give_rows(snapshot));
    for snapshot in new {
        books.open_pages(snapshot)?;
    }
    // A page that was missing may have come back.
    for snapshot in state.incomplete() {
        if !books.changes.remove.snapshots.contains_key(&snapshot.id) {
            books.reopen_pages(snapshot)?;
        }
    }
    books.take_rows();
    books.remote_bases(new);
    Ok(Turnover { joined: books.joined, left: Vec::new() })
}

/// A commit's changes while they are being completed.
struct Books<'a> {
    catalog: &'a Catalog,
    state: &'a State,
    changes: &'a mut Changes,
    named: Named<'a>,
    /// The packs of the pages that this commit opens, each with one of those pages and whether it is present.
    opened: HashMap<PackId, (PackId, Option<u64>)>,
    joined: Vec<PackRef>,
}

impl Books<'_> {
    /// The size in a pack's row after the commit.
    fn row(&self, pack: &PackId) -> Option<u64> {
        let kept = self.state.packs.rows.get(pack).filter(|_| !self.changes.remove.packs.contains_key(pack));
        self.changes.add.packs.get(pack).or(kept).copied()
    }

    fn is_open(&self, page: &PackId) -> bool {
        self.state.packs.is_open(page) || self.changes.add.paging.open.contains_key(page)
    }

    /// Records that an open page lists a present pack, which then keeps its row only if it is named directly.
    fn note_paged(&mut self, pack: PackId) {
        let (needs_row, state) = (self.named.has(&pack) || self.is_open(&pack), self.state);
        let Changes { remove, add } = &mut *self.changes;
        add.received.remove(&pack);
        remove.received.extend(state.received.get_key_value(&pack));
        if needs_row {
            add.paging.shared.insert(pack, ());
        } else {
            add.packs.remove(&pack);
            add.paging.shared.remove(&pack);
            remove.packs.extend(state.packs.rows.get_key_value(&pack));
            remove.paging.shared.extend(state.packs.paging.shared.get_key_value(&pack));
        }
    }

    /// Accounts for the added packs that open pages list.
    fn arrivals(&mut self, fresh: &BTreeSet<PackId>) {
        let packs = &self.state.packs;
        for (id, bytes) in self.changes.add.packs.clone() {
            let awaiting = paired(&packs.paging.absent, id).filter(|(_, expected)| **expected == bytes);
            let awaiting: Vec<_> = awaiting.map(|(page, _)| ((id, page), bytes)).collect();
            if !awaiting.is_empty() {
                self.changes.remove.paging.absent.extend(awaiting);
                self.joined.push(PackRef { id, bytes });
            } else if fresh.contains(&id)
                || packs.is_surely_unpaged(&id)
                || !packs.has(&PackRef { id, bytes })
            {
                continue;
            }
            self.note_paged(id);
        }
    }

    /// Gives rows to the packs that a new snapshot names directly, and that were known only through pages.
    fn give_rows(&mut self, snapshot: &Snapshot) {
        for pack in &snapshot.manifest.packs {
            // A pack that is named already has a row unless it is absent.
            let may_be_paged = self.row(&pack.id).is_none() && self.state.listings(&pack.id) == 0;
            if may_be_paged && self.state.packs.has(pack) {
                self.changes.add.packs.insert(pack.id, pack.bytes);
                self.changes.add.paging.shared.insert(pack.id, ());
            }
        }
    }

    /// Takes the rows of the packs that only pages list from now on.
    fn take_rows(&mut self) {
        let shared = &self.state.packs.paging.shared;
        let unnamed =
            self.named.listings.keys().filter(|pack| shared.contains_key(pack) && !self.named.has(pack));
        unnamed.copied().collect::<Vec<_>>().into_iter().for_each(|pack| self.note_paged(pack));
    }

    fn can_open(&self, page: &PackRef) -> bool {
        !self.is_open(&page.id) && self.row(&page.id) == Some(page.bytes)
    }

    fn open_pages(&mut self, snapshot: &Snapshot) -> Result<(), Fault> {
        for page in snapshot.manifest.pages() {
            if self.can_open(page) {
                self.open(snapshot, *page, &packs_of(self.catalog, page)?)?;
            }
        }
        Ok(())
    }

    /// Like [`open_pages`](Self::open_pages), for a snapshot whose damage must not fail the commits of others.
    fn reopen_pages(&mut self, snapshot: &Snapshot) -> Result<(), Fault> {
        for page in snapshot.manifest.pages() {
            match self.can_open(page).then(|| packs_of(self.catalog, page)) {
                Some(Ok(packs)) => self.open(snapshot, *page, &packs)?,
                Some(Err(error)) => tracing::debug!(error = error_chain(&error), "cannot read a page yet"),
                None => {}
            }
        }
        Ok(())
    }

    fn open(&mut self, snapshot: &Snapshot, page: PackRef, packs: &[PackRef]) -> Result<(), Fault> {
        let is_known = |id: &PackId| self.opened.contains_key(id) || self.state.packs.is_surely_unpaged(id);
        // A pack that this commit adds has been looked up already.
        let is_new = |id: &PackId| {
            self.changes.add.packs.contains_key(id)
                && !self.changes.add.paging.shared.contains_key(id)
                && !self.state.packs.awaits(id)
        };
        let sought = packs.iter().map(|pack| pack.id).filter(|id| !is_known(id) && !is_new(id)).collect();
        let found = self.search(snapshot, page.id, sought)?;
        self.changes.add.paging.open.insert(page.id, page.bytes);
        for pack in packs {
            let earlier = self.opened.get(&pack.id).copied();
            if let Some((other, _)) = earlier {
                self.link(page.id, other);
            }
            let paged = || earlier.and_then(|(_, bytes)| bytes).or_else(|| found.get(&pack.id).copied());
            let bytes = self.row(&pack.id).or_else(paged);
            match bytes {
                Some(bytes) if bytes == pack.bytes && self.row(&pack.id).is_none() => {}
                Some(bytes) if bytes == pack.bytes => self.note_paged(pack.id),
                Some(_) => {
                    let reason = format!("it gives pack {} another size than its file has", pack.id.short());
                    return Err(Fault::damaged(&self.catalog.layout.pack(&page.id), reason));
                }
                None => drop(self.changes.add.paging.absent.insert((pack.id, page.id), pack.bytes)),
            }
            self.opened.insert(pack.id, (page.id, bytes));
            self.joined.push(*pack);
        }
        Ok(())
    }

    fn link(&mut self, one: PackId, other: PackId) {
        if one != other {
            self.changes.add.paging.links.extend([((one, other), ()), ((other, one), ())]);
        }
    }

    /// Links a new page to an open one for each of the `sought` packs, and returns the sizes of those that are
    /// present. The pages that it probably replaces are read first.
    fn search(
        &mut self,
        snapshot: &Snapshot,
        page: PackId,
        mut sought: BTreeSet<PackId>,
    ) -> Result<BTreeMap<PackId, u64>, Fault> {
        let (mut found, mut is_in_doubt) = (BTreeMap::new(), false);
        let candidates = if sought.is_empty() { Vec::new() } else { self.candidates(snapshot, page) };
        for other in candidates {
            let Some(packs) = readable_packs_of(self.catalog, &other)? else {
                self.link(page, other.id);
                is_in_doubt = true;
                continue;
            };
            for pack in packs.into_iter().filter(|pack| sought.remove(&pack.id)) {
                self.link(page, other.id);
                let pair = (pack.id, other.id);
                let has_come = self.changes.remove.paging.absent.contains_key(&pair);
                if has_come || !self.state.packs.paging.absent.contains_key(&pair) {
                    found.insert(pack.id, pack.bytes);
                }
            }
            if sought.is_empty() {
                break;
            }
        }
        // Only the files can tell about the packs of a damaged page.
        let stamp = |id| Some((id, self.catalog.disk.stamp(&self.catalog.layout.pack(&id)).ok()?.bytes));
        found.extend(sought.into_iter().filter(|_| is_in_doubt).filter_map(stamp));
        Ok(found)
    }

    /// All open pages, starting with those that a page of a new base is likely to replace: pages of the service's
    /// newest bases that the new one does not keep, the nearest by their first pack number first.
    fn candidates(&self, snapshot: &Snapshot, page: PackId) -> Vec<PackRef> {
        let own = snapshot.page_summaries().find(|(own, _)| own.id == page).map_or(0, |(_, own)| own.first);
        let kept: BTreeSet<PackId> = snapshot.manifest.pages().iter().map(|page| page.id).collect();
        let mut likely = Vec::new();
        for base in self.state.all_of_service(&snapshot.manifest.service).iter().rev() {
            let mut replaced: Vec<_> =
                base.page_summaries().filter(|(old, _)| !kept.contains(&old.id)).collect();
            replaced.sort_by_key(|(_, old)| old.first.abs_diff(own));
            likely.extend(replaced.into_iter().map(|(old, _)| *old));
        }
        let (packs, mut seen) = (&self.state.packs, BTreeSet::new());
        let all = likely.into_iter().chain(packs.open_pages());
        all.filter(|page| packs.is_open(&page.id) && seen.insert(page.id)).collect()
    }

    /// A base stops being remote when it is complete or dropped. A new base is remote if one of its service is.
    fn remote_bases(&mut self, new: &[Arc<Snapshot>]) {
        let (state, Changes { remove, add }) = (self.state, &mut *self.changes);
        for id in state.packs.paging.remote.keys() {
            let base = state.snapshots.get(id).filter(|base| !state.is_complete(base));
            if base.is_none() || remove.snapshots.contains_key(id) {
                remove.paging.remote.insert(*id, ());
            }
            let follows = |new: &&Arc<Snapshot>| {
                new.manifest.tree().is_some()
                    && base.is_some_and(|base| base.manifest.service == new.manifest.service)
            };
            add.paging.remote.extend(new.iter().filter(follows).map(|new| (new.id, ())));
        }
    }
}

/// Adds to `changes` that a pack's file is gone. This reads every open page, which is acceptable for damage.
pub(super) fn lose(
    catalog: &Catalog,
    state: &State,
    pack: PackRef,
    changes: &mut Changes,
) -> Result<(), Fault> {
    changes.remove.packs.insert(pack.id, pack.bytes);
    if !state.packs.is_paged(&pack.id) {
        return Ok(());
    }
    changes.remove.paging.shared.insert(pack.id, ());
    for page in state.packs.open_pages() {
        // A damaged page may list it.
        if readable_packs_of(catalog, &page)?.is_none_or(|packs| packs.contains(&pack)) {
            changes.add.paging.absent.insert((pack.id, page.id), pack.bytes);
        }
    }
    Ok(())
}
