//! Which fragments are still needed. Between sweeps this remembers the packs that the kept manifests' pages list, and
//! the fragments that no kept manifest is known to need, so a sweep costs in proportion to what has changed.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use sustain_proto::{PackId, PackRef, ServiceName};

use super::FragmentStore;
use super::table::FragmentTable;
use crate::error::Fault;
use crate::state::catalog::Catalog;
use crate::state::catalog::paging::packs_of;

/// The packs that some pages list.
#[derive(Debug, Default)]
pub(crate) struct PagedPacks {
    /// The pages, with their sizes.
    pages: BTreeMap<PackId, u64>,
    /// How often they list each pack.
    counts: HashMap<PackId, u32>,
}

impl PagedPacks {
    /// Changes the pages to `wanted`, and adds the packs that are no longer listed to `unlisted`.
    fn follow(
        &mut self,
        catalog: &Catalog,
        wanted: &BTreeMap<PackId, u64>,
        unlisted: &mut Vec<PackId>,
    ) -> Result<(), Fault> {
        let beyond = |one: &BTreeMap<PackId, u64>, other: &BTreeMap<PackId, u64>| -> Vec<PackRef> {
            let pages = one.iter().filter(|(id, _)| !other.contains_key(id));
            pages.map(|(id, bytes)| PackRef { id: *id, bytes: *bytes }).collect()
        };
        for page in beyond(wanted, &self.pages) {
            packs_of(catalog, &page)?.iter().for_each(|pack| *self.counts.entry(pack.id).or_default() += 1);
            self.pages.insert(page.id, page.bytes);
        }
        for page in beyond(&self.pages, wanted) {
            let Ok(packs) = packs_of(catalog, &page) else {
                // Its packs are unknown, so count from the start.
                unlisted.extend(std::mem::take(self).counts.into_keys());
                return self.follow(catalog, wanted, unlisted);
            };
            for pack in packs {
                match self.counts.get_mut(&pack.id) {
                    Some(count) if *count > 1 => *count -= 1,
                    _ => unlisted.extend(self.counts.remove_entry(&pack.id).map(|(id, _)| id)),
                }
            }
            self.pages.remove(&page.id);
        }
        Ok(())
    }

    pub(super) fn packs(&self) -> impl Iterator<Item = PackId> + '_ {
        self.counts.keys().copied()
    }
}

impl FragmentTable {
    /// The pages that the kept manifests name, with their sizes.
    pub(super) fn named_pages(&self) -> BTreeMap<PackId, u64> {
        self.pages.values().flatten().map(|page| (page.id, page.bytes)).collect()
    }

    /// The packs and pages that the kept manifests name.
    pub(super) fn named_packs(&self) -> BTreeSet<PackId> {
        self.manifests.values().flat_map(|kept| &kept.manifest.packs).map(|pack| pack.id).collect()
    }

    /// Protects the named pages, and those that have yet to be uncounted, from removal.
    pub(super) fn protect_pages(&self, catalog: &Catalog, service: &ServiceName) {
        let pages = self.named_pages().into_keys().chain(self.paged.pages.keys().copied());
        catalog.expected.set_pages(service, pages.collect());
    }
}

impl FragmentStore {
    /// Brings a service's [`PagedPacks`] up to date, and returns whether all that is needed is known: no manifest or
    /// page is missing or unreadable.
    pub(super) fn is_certain(&self, service: &ServiceName) -> bool {
        let state = self.catalog.state().clone();
        if !self.catalog.lost.of_service(&state, service).is_empty() || state.has_unknown_page() {
            return false;
        }
        let mut tables = self.tables();
        let Some(table) = tables.get_mut(service) else { return true };
        let mut bases = table.manifests.values().filter_map(|kept| kept.manifest.base());
        let has_bases =
            bases.all(|base| table.manifests.contains_key(&base) || state.snapshots.contains_key(&base));
        let (wanted, mut unlisted) = (table.named_pages(), Vec::new());
        let outcome = table.paged.follow(&self.catalog, &wanted, &mut unlisted);
        table.doubtful.extend(unlisted);
        table.protect_pages(&self.catalog, service);
        table.unreadable.is_empty() && has_bases && outcome.is_ok()
    }

    /// The packs that have fragments although nothing lists or expects them; `None` if that is uncertain.
    pub(super) fn unneeded(&self, service: &ServiceName) -> Option<BTreeSet<PackId>> {
        if !self.is_certain(service) {
            return None;
        }
        let mut doubtful = {
            let mut tables = self.tables();
            let Some(table) = tables.get_mut(service) else { return Some(BTreeSet::new()) };
            let (named, mut doubtful) = (table.named_packs(), std::mem::take(&mut table.doubtful));
            let is_kept = |pack: &PackId| named.contains(pack) || table.paged.counts.contains_key(pack);
            let quarantined: BTreeSet<PackId> = table.quarantined.iter().map(|(key, _)| key.pack).collect();
            let is_held = |pack: &PackId| table.of_pack(pack).next().is_some() || quarantined.contains(pack);
            doubtful.retain(|pack| !is_kept(pack) && is_held(pack));
            table.doubtful.clone_from(&doubtful);
            doubtful
        };
        let state = self.catalog.state();
        doubtful.retain(|pack| !state.lists(pack) && !self.catalog.expected.has_pack(pack));
        Some(doubtful)
    }
}
