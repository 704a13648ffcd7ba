//! Works out which packs are no longer needed when snapshots are dropped and pages are closed.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use sustain_proto::{PackId, PackRef};

use super::Catalog;
use super::inventory::Turnover;
use super::paging::{Named, packs_of, readable_packs_of};
use super::view::{Snapshot, State};
use crate::error::Fault;
use crate::state::journal::contents::{Changes, paired};

/// The effect of replacing snapshots and closing pages.
#[derive(Debug, Default)]
pub(super) struct Closing {
    /// The present packs that nothing lists afterwards.
    pub(super) unneeded: Vec<PackRef>,
    /// The changes to the record of pages.
    pub(super) changes: Changes,
    /// `None` if a page was damaged, so that its packs are unknown.
    pub(super) turnover: Option<Turnover>,
}

/// Plans the replacement of the snapshots `old` by `new`, and the closing of `pages`, which none of the remaining
/// snapshots lists.
pub(super) fn plan(
    catalog: &Catalog,
    state: &State,
    (new, old): (&[Arc<Snapshot>], &[Arc<Snapshot>]),
    pages: &[PackRef],
) -> Result<Closing, Fault> {
    let (packs, named) = (&state.packs, Named::after(state, new, old));
    let mut opening = HashSet::new();
    for page in new.iter().flat_map(|new| new.manifest.pages()).filter(|page| !packs.is_open(&page.id)) {
        opening.extend(packs_of(catalog, page)?.into_iter().map(|pack| pack.id));
    }
    let mut walk = Walk { catalog, state, links: BTreeMap::new(), left: BTreeMap::new(), is_exact: true };
    for page in pages {
        walk.close(page)?;
    }
    let closed: BTreeSet<PackId> = pages.iter().map(|page| page.id).collect();
    let Walk { links, left, is_exact, .. } = walk;
    let mut changes = Changes::default();
    record(state, &closed, &links, &mut changes);
    let shared = left.keys().filter_map(|pack| packs.paging.shared.get_key_value(pack));
    changes.remove.paging.shared.extend(shared);

    let is_unpaged = |pack: &PackId| left.contains_key(pack) || !packs.paging.shared.contains_key(pack);
    let files = old.iter().flat_map(|snapshot| &snapshot.manifest.packs).chain(pages);
    let files = files.filter(|pack| packs.rows.contains_key(&pack.id) && is_unpaged(&pack.id)).copied();
    let members = left.iter().filter(|(id, _)| !packs.awaits(id));
    let mut seen = BTreeSet::new();
    let is_unneeded = |pack: &PackRef| {
        let stays_open = packs.is_open(&pack.id) && !closed.contains(&pack.id);
        !named.has(&pack.id) && !opening.contains(&pack.id) && !stays_open && seen.insert(pack.id)
    };
    let candidates = files.chain(members.map(|(id, bytes)| PackRef { id: *id, bytes: *bytes }));
    let unneeded = candidates.filter(is_unneeded).collect();
    let turnover = is_exact.then(|| Turnover { joined: Vec::new(), left: left.into_keys().collect() });
    Ok(Closing { unneeded, changes, turnover })
}

/// Adds the closed pages and the new links of their neighbours to `changes`.
fn record(
    state: &State,
    closed: &BTreeSet<PackId>,
    links: &BTreeMap<PackId, BTreeSet<PackId>>,
    Changes { remove, add }: &mut Changes,
) {
    let paging = &state.packs.paging;
    remove.paging.open.extend(closed.iter().filter_map(|page| paging.open.get_key_value(page)));
    if closed.iter().any(|page| !state.packs.is_whole(page)) {
        remove.paging.absent.extend(paging.absent.iter().filter(|((_, page), _)| closed.contains(page)));
    }
    for (page, now) in links {
        let before: BTreeSet<PackId> = paired(&paging.links, *page).map(|(other, ())| other).collect();
        remove.paging.links.extend(before.difference(now).map(|other| ((*page, *other), ())));
        add.paging.links.extend(now.difference(&before).map(|other| ((*page, *other), ())));
    }
}

/// Closes pages one after another.
struct Walk<'a> {
    catalog: &'a Catalog,
    state: &'a State,
    /// The current neighbours of the pages whose links have changed.
    links: BTreeMap<PackId, BTreeSet<PackId>>,
    /// The packs that no remaining open page lists, with their sizes.
    left: BTreeMap<PackId, u64>,
    is_exact: bool,
}

impl Walk<'_> {
    fn neighbours(&mut self, page: PackId) -> &mut BTreeSet<PackId> {
        let links = &self.state.packs.paging.links;
        self.links.entry(page).or_insert_with(|| paired(links, page).map(|(other, ())| other).collect())
    }

    fn link(&mut self, one: PackId, other: PackId) {
        if one != other {
            self.neighbours(one).insert(other);
            self.neighbours(other).insert(one);
        }
    }

    /// A pack of the page survives exactly if a neighbour lists it. The neighbours that do are linked in its place.
    ///
    /// A damaged page may list anything. Its packs stay, and are found by the next scan of the pack directories.
    fn close(&mut self, page: &PackRef) -> Result<(), Fault> {
        let neighbours = std::mem::take(self.neighbours(page.id));
        for other in &neighbours {
            self.neighbours(*other).remove(&page.id);
        }
        let mut read = Vec::new();
        for (id, bytes) in neighbours.iter().filter_map(|id| self.state.packs.paging.open.get_key_value(id)) {
            read.push((*id, readable_packs_of(self.catalog, &PackRef { id: *id, bytes: *bytes })?));
        }
        let packs = readable_packs_of(self.catalog, page)?;
        let Some(packs) = packs.filter(|_| read.iter().all(|(_, packs)| packs.is_some())) else {
            self.is_exact = false;
            for one in &neighbours {
                neighbours.iter().for_each(|other| self.link(*one, *other));
            }
            return Ok(());
        };
        let mut heirs: BTreeMap<PackId, Option<PackId>> = packs.iter().map(|pack| (pack.id, None)).collect();
        for (neighbour, listed) in read {
            for pack in listed.into_iter().flatten() {
                if let Some(heir) = heirs.get_mut(&pack.id) {
                    let first = *heir.get_or_insert(neighbour);
                    self.link(first, neighbour);
                }
            }
        }
        let left = packs.into_iter().filter(|pack| heirs.get(&pack.id) == Some(&None));
        self.left.extend(left.map(|pack| (pack.id, pack.bytes)));
        Ok(())
    }
}
