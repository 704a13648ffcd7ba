//! The part of recovery that concerns packs: lists them, reads every page, and derives the journal's entries anew.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::{PackId, PackRef, SnapshotId};

use super::OpenReport;
use crate::error::{BadFile, DiskContext, Fault};
use crate::state::catalog::inventory::{Members, read_page};
use crate::state::catalog::processes::OtherPins;
use crate::state::catalog::view::{IN_DOUBT, Snapshot};
use crate::state::journal::contents::{Changes, Contents, beyond};
use crate::state::packs::file::list_packs;
use crate::state::packs::quarantine;
use crate::sys::disk::Disk;
use crate::sys::layout::Layout;

/// A pack that something lists.
#[derive(Debug, Clone, Copy)]
struct Listed {
    bytes: u64,
    /// Whether it has a row when it is present: a manifest names it, or it is an open page.
    has_row: bool,
    /// The last page that lists it, by its place among the pages that were read.
    page: Option<u32>,
    /// Whether it is damage if it is missing, as opposed to remote.
    is_due: bool,
}

/// The inputs of a scan.
pub(super) struct Scan<'a> {
    pub(super) disk: &'a dyn Disk,
    pub(super) layout: &'a Layout,
    pub(super) contents: &'a Contents,
    pub(super) snapshots: &'a BTreeMap<SnapshotId, Arc<Snapshot>>,
    /// Whether the journal was intact.
    pub(super) trusted: bool,
    pub(super) pins: &'a OtherPins,
}

impl Scan<'_> {
    /// Compares the packs on disk with the manifests, removes those that nothing needs, and adds the journal's
    /// corrections to `changes`. Returns the packs that the open pages list.
    pub(super) fn settle(&self, changes: &mut Changes, report: &mut OpenReport) -> Result<Members, Fault> {
        let (layout, contents) = (self.layout, self.contents);
        let mut files = list_packs(self.disk, layout)?;
        let mut now = Contents::default();
        let (mut listed, pages) = self.named(&mut now);
        let (members, unreadable) = self.open_pages(pages, &mut files, &mut listed, &mut now)?;
        // An unreadable manifest or page may list any pack, so none is known to be unneeded.
        let may_sweep = self.trusted && report.bad.is_empty() && unreadable.is_empty();
        let mut present = BTreeSet::new();
        for (&id, &bytes) in &files {
            match listed.get(&id) {
                Some(listed) if listed.bytes == bytes => {
                    present.insert(id);
                    now.packs.extend(listed.has_row.then_some((id, bytes)));
                    now.paging.shared.extend((listed.has_row && listed.page.is_some()).then_some((id, ())));
                }
                Some(listed) => report.bad.push(BadFile {
                    path: layout.pack(&id),
                    reason: format!("it has {bytes} bytes instead of {}", listed.bytes),
                }),
                // A pack that only a lost manifest may list is kept in doubt, for as long as that may come back.
                // Without the journal, the number of lost manifests is unknown, so the pack stays until it is
                // collected.
                None if contents.received.get(&id).is_some_and(|order| *order < IN_DOUBT) || !may_sweep => {
                    let order = if self.trusted { IN_DOUBT } else { 0 };
                    present.insert(id);
                    now.packs.insert(id, bytes);
                    now.received.insert(id, contents.received.get(&id).copied().unwrap_or(order));
                }
                // The pack is staged, or it was dropped and its last reader will remove it.
                None if self.pins.has(id.as_bytes()) => {}
                None => {
                    let path = layout.pack(&id);
                    self.disk.remove(&path).during("remove", &path)?;
                    report.swept += 1;
                }
            }
        }
        let quarantined = self.clean_quarantine(&listed, may_sweep, &present, report)?;
        for (id, listed) in listed.iter().filter(|(id, _)| !files.contains_key(id)) {
            let reason =
                quarantined.contains(id).then(|| quarantine::reason(self.disk, layout, id)).flatten();
            let (path, reason) = match (unreadable.get(id), reason) {
                (Some(reason), _) if !reason.is_empty() => (layout.pack(id), reason.clone()),
                (_, Some(reason)) => (layout.quarantined_pack(id), format!("it is quarantined: {reason}")),
                _ if listed.is_due => (layout.pack(id), "the file is missing".to_owned()),
                _ => continue,
            };
            report.bad.push(BadFile { path, reason });
        }
        (changes.add.received, changes.remove.received) =
            (beyond(&now.received, &contents.received), beyond(&contents.received, &now.received));
        (changes.add.packs, changes.remove.packs) =
            (beyond(&now.packs, &contents.packs), beyond(&contents.packs, &now.packs));
        (changes.add.paging, changes.remove.paging) =
            (now.paging.beyond(&contents.paging), contents.paging.beyond(&now.paging));
        Ok(members)
    }

    /// The packs and pages that manifests name, and all pages that should be open, oldest base first.
    fn named(&self, now: &mut Contents) -> (BTreeMap<PackId, Listed>, Vec<PackRef>) {
        let (mut listed, mut pages) = (BTreeMap::new(), Vec::new());
        let mut name = |pack: &PackRef, is_due| {
            let new = Listed { bytes: pack.bytes, has_row: true, page: None, is_due };
            listed.entry(pack.id).or_insert(new).is_due |= is_due;
        };
        let mut snapshots: Vec<_> = self.snapshots.values().collect();
        snapshots.sort_by_key(|snapshot| (&snapshot.manifest.service, snapshot.manifest.seq));
        for snapshot in snapshots {
            let is_remote = self.contents.paging.remote.contains_key(&snapshot.id);
            now.paging.remote.extend(is_remote.then_some((snapshot.id, ())));
            snapshot.manifest.direct_packs().iter().for_each(|pack| name(pack, !is_remote));
            snapshot.manifest.pages().iter().for_each(|page| name(page, true));
            pages.extend(snapshot.manifest.pages());
        }
        let open = self.contents.paging.open.iter().map(|(id, bytes)| PackRef { id: *id, bytes: *bytes });
        for page in open.filter(|page| self.pins.has(page.id.as_bytes())) {
            name(&page, false);
            pages.push(page);
        }
        let mut seen = BTreeSet::new();
        pages.retain(|page| seen.insert(page.id));
        (listed, pages)
    }

    /// Reads pages and adds their packs to `listed`. Also returns the pages that cannot be read, which are removed
    /// from `files`, each with the reason unless its file is missing.
    fn open_pages(
        &self,
        pages: Vec<PackRef>,
        files: &mut BTreeMap<PackId, u64>,
        listed: &mut BTreeMap<PackId, Listed>,
        now: &mut Contents,
    ) -> Result<(Members, BTreeMap<PackId, String>), Fault> {
        let local = self.snapshots.values().filter(|snapshot| !now.paging.remote.contains_key(&snapshot.id));
        let due: BTreeSet<PackId> =
            local.flat_map(|base| base.manifest.pages()).map(|page| page.id).collect();
        let (mut members, mut unreadable) = (Members::default(), BTreeMap::new());
        for (number, page) in (0..).zip(&pages) {
            if !files.contains_key(&page.id) {
                unreadable.insert(page.id, String::new());
                continue;
            }
            let read = || read_page(self.disk, self.layout, page);
            // Retry once, so that a transient read error does not put all packs in doubt.
            let packs = match read().or_else(|fault| if fault.is_unreadable() { read() } else { Err(fault) })
            {
                Ok(packs) => packs,
                Err(fault) if fault.is_unreadable() => {
                    let reason =
                        if let Fault::Damaged { reason, .. } = fault { reason } else { error_chain(&fault) };
                    unreadable.insert(page.id, reason);
                    files.remove(&page.id);
                    continue;
                }
                Err(fault) => return Err(fault),
            };
            now.paging.open.insert(page.id, page.bytes);
            for pack in packs {
                let new = Listed { bytes: pack.bytes, has_row: false, page: None, is_due: false };
                let known = listed.entry(pack.id).or_insert(new);
                known.is_due |= due.contains(&page.id);
                if let Some(other) = known.page.replace(number).filter(|other| *other != number) {
                    let other = pages[other as usize].id;
                    now.paging.links.extend([((page.id, other), ()), ((other, page.id), ())]);
                }
                if files.get(&pack.id) != Some(&pack.bytes) {
                    now.paging.absent.insert((pack.id, page.id), pack.bytes);
                }
                members.insert(pack);
            }
        }
        Ok((members, unreadable))
    }

    /// Removes quarantined packs that nothing needs, and returns all that were found.
    fn clean_quarantine(
        &self,
        listed: &BTreeMap<PackId, Listed>,
        may_sweep: bool,
        present: &BTreeSet<PackId>,
        report: &mut OpenReport,
    ) -> Result<BTreeSet<PackId>, Fault> {
        let quarantined = match quarantine::list(self.disk, self.layout) {
            Err(Fault::Damaged { path, reason }) => {
                report.bad.push(BadFile { path, reason });
                return Ok(BTreeSet::new());
            }
            other => other?,
        };
        for id in
            quarantined.iter().filter(|id| present.contains(id) || (may_sweep && !listed.contains_key(id)))
        {
            quarantine::remove(self.disk, self.layout, id);
            report.swept += 1;
        }
        Ok(quarantined)
    }
}
