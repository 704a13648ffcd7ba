//! Edits the pack list of a format 2 base. Only the pages in which something changes are loaded and written again.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_proto::limits::{DIRECT_PACKS_MAX, PAGE_PACKS_MAX};
use sustain_proto::{
    BaseTree, ListedPack, PackId, PackPage, PackRef, PackUse, PageSummary, PlacedChunk, VersionedManifest,
};

use crate::error::Fault;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::write::error::PushError;
use crate::write::files::NewFiles;

/// Whether a pack with these live and total bytes is worth keeping unchanged.
pub(crate) type Keeps<'a> = &'a (dyn Fn(u64, u64) -> bool + Sync);

enum Page {
    Stored(PackRef, PageSummary),
    Edited(Vec<ListedPack>),
}

impl Page {
    fn len(&self) -> usize {
        match self {
            Self::Stored(_, summary) => summary.packs as usize,
            Self::Edited(packs) => packs.len(),
        }
    }

    fn first(&self) -> u64 {
        match self {
            Self::Stored(_, summary) => summary.first,
            Self::Edited(packs) => packs.first().map_or(0, |listed| listed.number),
        }
    }

    fn into_packs(self, catalog: &Catalog) -> Result<Vec<ListedPack>, Fault> {
        match self {
            Self::Stored(page, _) => Ok(catalog.pack_store.page(&page)?.packs.clone()),
            Self::Edited(packs) => Ok(packs),
        }
    }
}

/// A pack list under construction. Packs that lose their last live byte stay in it until it is finished.
pub(crate) struct ListEditor {
    catalog: Arc<Catalog>,
    pages: Vec<Page>,
    direct: Vec<ListedPack>,
    next_number: u64,
    /// The packs that compaction is emptying, and their live bytes.
    victims: BTreeSet<u64>,
    victim_bytes: u64,
    /// The bytes that have become dead.
    pub(crate) released_bytes: u64,
}

impl ListEditor {
    /// Starts from the list of an older base, or from an empty one.
    pub(crate) fn new(catalog: &Arc<Catalog>, old: Option<&VersionedManifest>) -> Self {
        let tree = old.and_then(VersionedManifest::tree);
        let pages =
            old.into_iter().flat_map(VersionedManifest::pages).zip(tree.iter().flat_map(|tree| &tree.pages));
        Self {
            catalog: catalog.clone(),
            pages: pages.map(|(page, summary)| Page::Stored(*page, *summary)).collect(),
            direct: old.into_iter().flat_map(VersionedManifest::direct_entries).collect(),
            next_number: tree.map_or(0, |tree| tree.next_number),
            victims: BTreeSet::new(),
            victim_bytes: 0,
            released_bytes: 0,
        }
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// Adds a pack without live bytes, and returns its number.
    pub(crate) fn add(&mut self, pack: PackRef, is_full: bool) -> u64 {
        self.direct.push(ListedPack { number: self.next_number, pack, live_bytes: 0, is_full });
        self.next_number += 1;
        self.next_number - 1
    }

    /// Adds the packs up to this number, which are still being written.
    pub(crate) fn reserve(&mut self, number: u64) {
        while self.next_number <= number {
            self.add(PackRef { id: PackId::from_bytes([0; 32]), bytes: 0 }, false);
        }
    }

    /// Names a pack that has been written.
    pub(crate) fn name(&mut self, number: u64, pack: PackRef, is_full: bool) -> Result<(), Fault> {
        self.reserve(number);
        let listed = self.entry(number)?;
        (listed.pack, listed.is_full) = (pack, is_full);
        Ok(())
    }

    /// The entry with this number, for editing.
    pub(crate) fn entry(&mut self, number: u64) -> Result<&mut ListedPack, Fault> {
        let catalog = &self.catalog;
        let is_direct = self.direct.first().is_some_and(|first| first.number <= number);
        let page = self.pages.partition_point(|page| page.first() <= number).checked_sub(1);
        let packs = match page.filter(|_| !is_direct).map(|page| &mut self.pages[page]) {
            Some(page) => {
                if let Page::Stored(stored, _) = page {
                    *page = Page::Edited(catalog.pack_store.page(stored)?.packs.clone());
                }
                match page {
                    Page::Edited(packs) => packs.as_mut_slice(),
                    Page::Stored(..) => &mut [],
                }
            }
            None => self.direct.as_mut_slice(),
        };
        match packs.binary_search_by_key(&number, |listed| listed.number) {
            Ok(found) => Ok(&mut packs[found]),
            Err(_) => Err(inconsistent(catalog, number)),
        }
    }

    /// Counts a new entry of the tree.
    pub(crate) fn acquire(&mut self, chunk: &PlacedChunk) -> Result<(), Fault> {
        let listed = self.entry(chunk.pack)?;
        listed.live_bytes = listed.live_bytes.saturating_add(chunk.weight.into());
        Ok(())
    }

    /// Discounts an entry that has left the tree.
    pub(crate) fn release(&mut self, chunk: &PlacedChunk) -> Result<(), Fault> {
        let weight = u64::from(chunk.weight);
        let listed = self.entry(chunk.pack)?;
        match listed.live_bytes.checked_sub(weight) {
            Some(left) => listed.live_bytes = left,
            None => return Err(inconsistent(&self.catalog, chunk.pack)),
        }
        self.released_bytes += weight;
        if self.victims.contains(&chunk.pack) {
            self.victim_bytes = self.victim_bytes.saturating_sub(weight);
        }
        Ok(())
    }

    /// Chooses the packs to empty among those numbered below `end`: sparse ones, and small ones if there are many.
    /// If they have more than `bytes_max` live bytes, it chooses the sparsest. Returns whether they are many or large.
    pub(crate) fn choose_victims(
        &mut self,
        keeps: Keeps<'_>,
        end: u64,
        bytes_max: u64,
    ) -> Result<bool, Fault> {
        let is_live = |listed: &&ListedPack| listed.live_bytes > 0 && listed.number < end;
        let is_sparse = |listed: &&ListedPack| {
            !keeps(listed.live_bytes, listed.pack.bytes.saturating_sub(limits::PACK_OVERHEAD_BYTES))
        };
        let (mut victims, rest): (Vec<ListedPack>, Vec<ListedPack>) =
            self.direct.iter().filter(is_live).partition(|listed| is_sparse(listed));
        let class =
            |listed: &ListedPack| limits::SMALL_PACK_BYTES.iter().position(|max| listed.pack.bytes < *max);
        for small in 0..limits::SMALL_PACK_BYTES.len() {
            let members = rest.iter().filter(|listed| !listed.is_full && class(listed) == Some(small));
            if members.clone().count() >= limits::SMALL_PACKS_MERGED {
                victims.extend(members);
            }
        }
        for page in &self.pages {
            let stored = match page {
                Page::Stored(_, summary) if keeps(summary.live_share_min.into(), 1_000) => continue,
                Page::Stored(page, _) => &self.catalog.pack_store.page(page)?.packs,
                Page::Edited(packs) => packs,
            };
            victims.extend(stored.iter().filter(is_live).filter(is_sparse));
        }
        victims.sort_by_key(|listed| listed.live_bytes.saturating_mul(1_000) / listed.pack.bytes.max(1));
        let mut chosen_bytes = 0;
        victims.retain(|listed| {
            chosen_bytes += listed.live_bytes;
            chosen_bytes <= bytes_max
        });
        self.victim_bytes = victims.iter().map(|listed| listed.live_bytes).sum();
        self.victims = victims.iter().map(|listed| listed.number).collect();
        let bytes: u64 = victims.iter().map(|listed| listed.pack.bytes).sum();
        Ok(victims.len() >= limits::SMALL_PACKS_MERGED || bytes >= limits::SWEPT_FOR_BYTES_MIN)
    }

    /// Chooses the oldest packs to empty among those numbered below `end`, until they have this many live bytes.
    pub(crate) fn choose_oldest(&mut self, end: u64, bytes: u64) -> Result<(), Fault> {
        let mut oldest = Vec::new();
        let mut live_bytes = 0;
        let mut take = |packs: &[ListedPack]| {
            for listed in packs {
                if listed.number >= end || live_bytes >= bytes {
                    return false;
                }
                oldest.push(listed.number);
                live_bytes += listed.live_bytes;
            }
            true
        };
        for page in &self.pages {
            let continues = match page {
                Page::Stored(page, _) => take(&self.catalog.pack_store.page(page)?.packs),
                Page::Edited(packs) => take(packs),
            };
            if !continues {
                break;
            }
        }
        take(&self.direct);
        self.victims = oldest.into_iter().collect();
        self.victim_bytes = live_bytes;
        Ok(())
    }

    /// Chooses those of these packs to empty that are numbered below `end`.
    pub(crate) fn choose_these(&mut self, packs: &BTreeSet<PackId>, end: u64) -> Result<(), Fault> {
        let is_chosen = |listed: &&ListedPack| listed.number < end && packs.contains(&listed.pack.id);
        let mut victims: Vec<ListedPack> = self.direct.iter().filter(is_chosen).copied().collect();
        for page in &self.pages {
            let stored = match page {
                Page::Stored(page, _) => &self.catalog.pack_store.page(page)?.packs,
                Page::Edited(packs) => packs,
            };
            victims.extend(stored.iter().filter(is_chosen));
        }
        self.victim_bytes = victims.iter().map(|listed| listed.live_bytes).sum();
        self.victims = victims.iter().map(|listed| listed.number).collect();
        Ok(())
    }

    pub(crate) fn is_victim(&self, chunk: &PlacedChunk) -> bool {
        self.victims.contains(&chunk.pack)
    }

    /// The live bytes that remain in the chosen packs.
    pub(crate) fn victim_bytes(&self) -> u64 {
        self.victim_bytes
    }

    /// Drops the unused packs and writes the changed pages. Returns the manifest's packs, and a tree that describes
    /// them.
    pub(crate) fn finish(self, files: &mut NewFiles) -> Result<(Vec<PackRef>, BaseTree), PushError> {
        let Self { catalog, mut pages, mut direct, next_number, .. } = self;
        let is_used = |listed: &ListedPack| listed.live_bytes > 0;
        direct.retain(is_used);
        for page in &mut pages {
            if let Page::Edited(packs) = page {
                packs.retain(is_used);
            }
        }
        if direct.len() > DIRECT_PACKS_MAX {
            // The newest packs, which are the most likely to change, stay. The room that is left lasts for a while.
            let oldest: Vec<_> = direct.drain(..direct.len() - DIRECT_PACKS_MAX / 2).collect();
            pages.extend(oldest.chunks(PAGE_PACKS_MAX).map(|packs| Page::Edited(packs.to_vec())));
        }
        let used = |listed: &ListedPack| {
            let ListedPack { number, live_bytes, is_full, .. } = *listed;
            PackUse { number, live_bytes, is_full }
        };
        let mut tree =
            BaseTree { direct: direct.iter().map(used).collect(), next_number, ..BaseTree::default() };
        let mut packs: Vec<PackRef> = direct.iter().map(|listed| listed.pack).collect();
        for page in joined(&catalog, pages)? {
            let (file, summary) = match page {
                Page::Stored(file, summary) => (file, summary),
                Page::Edited(packs) => {
                    let page = PackPage { packs };
                    (files.add_page(&page.encode().map_err(PushError::Index)?.1)?, page.summary())
                }
            };
            packs.push(file);
            tree.pages.push(summary);
        }
        Ok((packs, tree))
    }
}

/// Joins neighbouring pages that fit into one, so that pages are at least half full on average.
fn joined(catalog: &Catalog, pages: Vec<Page>) -> Result<Vec<Page>, Fault> {
    let mut joined: Vec<Page> = Vec::new();
    for page in pages.into_iter().filter(|page| page.len() > 0) {
        match joined.pop() {
            Some(last) if last.len() + page.len() <= PAGE_PACKS_MAX => {
                joined.push(Page::Edited([last.into_packs(catalog)?, page.into_packs(catalog)?].concat()));
            }
            last => joined.extend(last.into_iter().chain([page])),
        }
    }
    Ok(joined)
}

fn inconsistent(catalog: &Catalog, number: u64) -> Fault {
    Fault::damaged(
        &catalog.layout.manifests(),
        format!("a base's pack list does not account for its pack {number}"),
    )
}
