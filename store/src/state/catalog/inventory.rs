//! The inventory: which packs are present.
//!
//! A pack has a *row* if a manifest lists it directly or nothing lists it. Any other pack is known only through the
//! open pages that list it, so a process that asks about none of those reads no page.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;
use sustain_base::error_chain;
use sustain_proto::limits::PAGE_BYTES_MAX;
use sustain_proto::{PackId, PackPage, PackRef};

use crate::error::Fault;
use crate::state::journal::contents::{Changes, Paging, paired, update};
use crate::state::packs::file::PackFile;
use crate::sys::disk::Disk;
use crate::sys::layout::Layout;

/// Reads the packs of a page from its file or its quarantined remains, and verifies it against its id.
pub(crate) fn read_page(disk: &dyn Disk, layout: &Layout, page: &PackRef) -> Result<Vec<PackRef>, Fault> {
    let file = PackFile::open(disk, layout, &page.id)?;
    if file.bytes()? != page.bytes || page.bytes > PAGE_BYTES_MAX as u64 {
        return Err(Fault::damaged(file.path(), "its size does not match the manifest"));
    }
    let mut bytes = vec![0; page.bytes as usize];
    file.read_at(0, &mut bytes)?;
    if PackId::of(&bytes) != page.id {
        return Err(Fault::damaged(file.path(), "its hash does not match its name"));
    }
    let page = PackPage::decode(&bytes).map_err(|error| Fault::damaged(file.path(), error))?;
    Ok(page.packs.iter().map(|listed| listed.pack).collect())
}

/// The packs that open pages list, present or not.
#[derive(Debug, Default)]
pub(crate) struct Members {
    /// A page lists no pack whose size exceeds 32 bits.
    sizes: HashMap<PackId, u32>,
    bytes: u64,
    /// Whether a page was unreadable, so that any pack may be among them.
    is_partial: bool,
}

impl Members {
    pub(crate) fn insert(&mut self, pack: PackRef) {
        let before = self.sizes.insert(pack.id, pack.bytes as u32);
        self.bytes = self.bytes + pack.bytes - u64::from(before.unwrap_or(0));
    }

    fn remove(&mut self, pack: &PackId) {
        self.bytes -= u64::from(self.sizes.remove(pack).unwrap_or(0));
    }
}

/// How a commit changes the [`Members`].
#[derive(Debug, Default)]
pub(crate) struct Turnover {
    /// Packs that are new among them, or whose true size has become known.
    pub(crate) joined: Vec<PackRef>,
    pub(crate) left: Vec<PackId>,
}

/// The packs that are present. Clones are cheap, and may see later changes of the packs that have no row.
#[derive(Debug, Clone, Default)]
pub(crate) struct Inventory {
    pub(crate) rows: Arc<BTreeMap<PackId, u64>>,
    pub(crate) paging: Arc<Paging>,
    /// The number of absent packs of each open page that has any.
    lacking: Arc<BTreeMap<PackId, usize>>,
    /// Read from the pages on first use, and then kept up to date by this process's commits.
    members: Arc<OnceLock<RwLock<Members>>>,
    files: Option<(Arc<dyn Disk>, Layout)>,
    /// Incremented whenever a page is opened.
    pub(crate) openings: u64,
}

impl Inventory {
    /// Creates the empty inventory of a store.
    pub(crate) fn new(disk: &Arc<dyn Disk>, layout: &Layout) -> Self {
        Self { files: Some((disk.clone(), layout.clone())), ..Self::default() }
    }

    /// Replaces the contents.
    pub(crate) fn reset_to(&mut self, rows: &BTreeMap<PackId, u64>, paging: &Paging) {
        if self.paging.open != paging.open {
            self.members = Arc::default();
            self.openings += 1;
        }
        let mut lacking = BTreeMap::new();
        paging.absent.keys().for_each(|(_, page)| *lacking.entry(*page).or_default() += 1);
        (self.rows, self.paging) = (Arc::new(rows.clone()), Arc::new(paging.clone()));
        self.lacking = Arc::new(lacking);
    }

    /// Supplies the members, which the caller has read already.
    pub(crate) fn set_members(&mut self, members: Members) {
        self.members = Arc::new(OnceLock::from(RwLock::new(members)));
    }

    /// Applies one commit. Without its `turnover`, the pages are read again when they are needed.
    pub(crate) fn change(&mut self, Changes { remove, add }: &Changes, turnover: Option<&Turnover>) {
        if !(remove.packs.is_empty() && add.packs.is_empty()) {
            update(Arc::make_mut(&mut self.rows), &remove.packs, &add.packs);
        }
        let (remove, add) = (&remove.paging, &add.paging);
        if remove.is_empty() && add.is_empty() {
            return;
        }
        let (before, lacking) = (&self.paging.absent, Arc::make_mut(&mut self.lacking));
        for (_, page) in remove.absent.keys().filter(|pair| before.contains_key(pair)) {
            lacking.entry(*page).and_modify(|count| *count -= 1);
        }
        let is_new =
            |pair: &&(PackId, PackId)| !before.contains_key(pair) || remove.absent.contains_key(pair);
        add.absent.keys().filter(is_new).for_each(|(_, page)| *lacking.entry(*page).or_default() += 1);
        lacking.retain(|_, count| *count > 0);
        Arc::make_mut(&mut self.paging).change(remove, add);
        self.openings += u64::from(!add.open.is_empty());
        match (self.members.get().filter(|members| !members.read().is_partial), turnover) {
            (Some(members), Some(Turnover { joined, left })) => {
                let mut members = members.write();
                left.iter().for_each(|pack| members.remove(pack));
                joined.iter().for_each(|pack| members.insert(*pack));
            }
            _ if remove.open.is_empty() && add.open.is_empty() => {}
            _ => self.members = Arc::default(),
        }
    }

    fn members<T>(&self, read: impl FnOnce(&Members) -> T) -> T {
        let load = || {
            let mut members = Members::default();
            let Some((disk, layout)) = &self.files else { return RwLock::new(members) };
            for page in self.open_pages() {
                match read_page(disk.as_ref(), layout, &page) {
                    Ok(packs) => packs.into_iter().for_each(|pack| members.insert(pack)),
                    Err(error) => {
                        tracing::warn!(error = error_chain(&error), "cannot read a page of a pack list");
                        members.is_partial = true;
                    }
                }
            }
            RwLock::new(members)
        };
        read(&self.members.get_or_init(load).read())
    }

    pub(crate) fn open_pages(&self) -> impl Iterator<Item = PackRef> + '_ {
        self.paging.open.iter().map(|(id, bytes)| PackRef { id: *id, bytes: *bytes })
    }

    pub(crate) fn is_open(&self, page: &PackId) -> bool {
        self.paging.open.contains_key(page)
    }

    /// Whether a page is open and all its packs are present.
    pub(crate) fn is_whole(&self, page: &PackId) -> bool {
        self.is_open(page) && !self.lacking.contains_key(page)
    }

    /// Whether an open page lists a pack that is absent. Reads no page.
    pub(crate) fn awaits(&self, pack: &PackId) -> bool {
        paired(&self.paging.absent, *pack).next().is_some()
    }

    /// Whether a pack has a row with this size. Reads no page.
    pub(crate) fn has_row(&self, pack: &PackRef) -> bool {
        self.rows.get(&pack.id) == Some(&pack.bytes)
    }

    /// A pack's size, if it is present.
    pub(crate) fn bytes(&self, pack: &PackId) -> Option<u64> {
        match self.rows.get(pack) {
            Some(bytes) => Some(*bytes),
            None if self.paging.open.is_empty() || self.awaits(pack) => None,
            None => self.members(|members| members.sizes.get(pack).copied().map(u64::from)),
        }
    }

    /// Whether a pack is present with this size.
    pub(crate) fn has(&self, pack: &PackRef) -> bool {
        self.bytes(&pack.id) == Some(pack.bytes)
    }

    /// Whether a pack is present.
    pub(crate) fn contains_key(&self, pack: &PackId) -> bool {
        self.bytes(pack).is_some()
    }

    /// Whether an open page may list a pack.
    pub(crate) fn is_paged(&self, pack: &PackId) -> bool {
        if self.paging.shared.contains_key(pack) || self.awaits(pack) {
            return true;
        }
        !self.paging.open.is_empty()
            && !self.rows.contains_key(pack)
            && self.members(|members| members.is_partial || members.sizes.contains_key(pack))
    }

    /// Whether it is known, without reading a page, that no open page lists a pack.
    pub(crate) fn is_surely_unpaged(&self, pack: &PackId) -> bool {
        let is_cheap = self.members.get().is_some() || self.rows.contains_key(pack);
        self.paging.open.is_empty() || (is_cheap && !self.is_paged(pack))
    }

    /// All packs that open pages list, present or not.
    pub(crate) fn paged(&self) -> Vec<PackId> {
        self.members(|members| members.sizes.keys().copied().collect())
    }

    /// The number and the total size of the present packs.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let mut absent: Vec<&PackId> = self.paging.absent.keys().map(|(pack, _)| pack).collect();
        absent.dedup();
        absent.retain(|pack| !self.rows.contains_key(pack));
        let (mut count, mut bytes) = self.members(|members| {
            let others =
                absent.into_iter().chain(self.rows.keys()).filter_map(|pack| members.sizes.get(pack));
            let all = (members.sizes.len() as u64, members.bytes);
            others.fold(all, |(count, bytes), size| (count - 1, bytes - u64::from(*size)))
        });
        count += self.rows.len() as u64;
        bytes += self.rows.values().sum::<u64>();
        (count, bytes)
    }
}
