//! The in-memory table of a service's fragments: their locations, and the records waiting for a sync.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{Cut, FragmentId, Manifest, PackId, PackRef, SnapshotId, VersionedManifest};

use super::needs::PagedPacks;
use super::record::{Header, Key, Kind};
use super::scan::Found;
use crate::format::frames::Salt;
use crate::sys::disk::DiskFile;

/// A record's location and the metadata needed without reading it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) segment: u32,
    pub(crate) at: u64,
    pub(crate) pack: PackRef,
    pub(crate) fragment: FragmentId,
    pub(crate) sheet_bytes: u32,
    pub(crate) fragment_bytes: u64,
    pub(crate) sheet_check: [u8; 16],
}

impl Place {
    pub(crate) fn of(segment: u32, found: &Found) -> Self {
        let Header { pack, fragment, sheet_bytes, fragment_bytes, sheet_check, .. } = found.header;
        Self { segment, at: found.place, pack, fragment, sheet_bytes, fragment_bytes, sheet_check }
    }

    /// Reconstructs the record's header, except for the sync offset.
    pub(crate) fn header(&self, key: &Key) -> Header {
        Header {
            kind: if key.index.is_some() { Kind::Fragment } else { Kind::Sheet },
            index: key.index.unwrap_or_default(),
            cut: key.cut,
            pack: self.pack,
            fragment: self.fragment,
            sheet_bytes: self.sheet_bytes,
            fragment_bytes: self.fragment_bytes,
            sheet_check: self.sheet_check,
            synced: 0,
        }
    }
}

/// A segment that is open for appending.
#[derive(Debug)]
pub(crate) struct Current {
    pub(crate) number: u32,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) salt: Salt,
    pub(crate) end: u64,
    pub(crate) synced: u64,
    /// Whether its last record is a mark.
    pub(crate) marked: bool,
}

/// A record that has been written but not synced.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) place: Place,
    /// Whether it was received into a separate file, which is removed after the sync.
    pub(crate) from_part: bool,
}

/// A manifest that is kept whether or not its packs are present.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptManifest {
    /// The snapshot's id.
    pub id: SnapshotId,
    /// The decoded manifest.
    pub manifest: Manifest,
    /// The encoded manifest, whose hash is the id.
    pub encoded: Vec<u8>,
}

/// The fragments, fragment manifests and kept manifests of a service.
#[derive(Debug, Default)]
pub(crate) struct FragmentTable {
    /// The number of live records in each segment.
    pub(crate) segments: BTreeMap<u32, usize>,
    pub(crate) records: BTreeMap<Key, Place>,
    pub(crate) names: BTreeMap<FragmentId, Key>,
    /// Quarantined records that have not been dropped yet.
    pub(crate) quarantined: Vec<(Key, Place)>,
    pub(crate) manifests: BTreeMap<SnapshotId, Arc<KeptManifest>>,
    /// The pages of the kept manifests that have any.
    pub(crate) pages: BTreeMap<SnapshotId, Vec<PackRef>>,
    /// The packs of those pages, as of the last sweep.
    pub(super) paged: PagedPacks,
    /// Includes all packs that have records and that no kept manifest lists.
    pub(crate) doubtful: BTreeSet<PackId>,
    /// Unreadable manifests, which may list any pack.
    pub(crate) unreadable: BTreeSet<SnapshotId>,
    /// The highest segment number ever assigned.
    pub(crate) last_number: u32,
    /// Whether the manifest directory is known to exist durably.
    pub(crate) has_manifests: bool,
    pub(crate) current: Option<Current>,
    /// Segments that filled up before they were synced.
    pub(crate) full: Vec<Current>,
    pub(crate) pending: BTreeMap<Key, Pending>,
    /// Whether the directory has new entries since its last sync.
    pub(crate) new_names: bool,
    /// Fragments that this process is receiving.
    pub(crate) receiving: BTreeSet<FragmentId>,
    /// Fragments that have a partly received file.
    pub(crate) parts: BTreeSet<FragmentId>,
}

impl FragmentTable {
    /// Adds a kept manifest.
    pub(crate) fn keep(&mut self, id: SnapshotId, manifest: VersionedManifest, encoded: Vec<u8>) {
        if !manifest.pages().is_empty() {
            self.pages.insert(id, manifest.pages().to_vec());
        }
        self.unreadable.remove(&id);
        self.manifests.insert(id, Arc::new(KeptManifest { id, manifest: manifest.common, encoded }));
    }

    /// Removes a kept manifest, readable or not.
    pub(crate) fn forget(&mut self, id: &SnapshotId) {
        if let Some(kept) = self.manifests.remove(id) {
            self.doubtful.extend(kept.manifest.packs.iter().map(|pack| pack.id));
        }
        self.pages.remove(id);
        self.unreadable.remove(id);
    }

    /// The records of a pack.
    pub(crate) fn of_pack(&self, pack: &PackId) -> impl Iterator<Item = (&Key, &Place)> + use<'_> {
        let pack = *pack;
        let first = Key { pack, cut: Cut { needed: 0, total: 0, extent_bytes: 0 }, index: None };
        self.records.range(first..).take_while(move |(key, _)| key.pack == pack)
    }

    /// Makes a record visible.
    pub(crate) fn show(&mut self, key: Key, place: Place) {
        if key.index.is_some() {
            self.names.insert(place.fragment, key);
        }
        self.records.insert(key, place);
        self.doubtful.insert(key.pack);
    }

    /// Makes a record invisible.
    pub(crate) fn hide(&mut self, key: &Key) -> Option<Place> {
        let place = self.records.remove(key)?;
        if self.names.get(&place.fragment) == Some(key) {
            self.names.remove(&place.fragment);
        }
        Some(place)
    }

    /// Whether a record is held or pending.
    pub(crate) fn has(&self, key: &Key) -> bool {
        self.records.contains_key(key) || self.pending.contains_key(key)
    }

    /// Releases one record of a segment, and returns whether the segment has no live records left.
    pub(crate) fn release(&mut self, segment: u32) -> bool {
        let Some(needed) = self.segments.get_mut(&segment) else { return false };
        *needed = needed.saturating_sub(1);
        *needed == 0
    }

    /// Assigns an unused segment number. Numbers are not reused, because a dropped segment's file may be awaiting
    /// removal.
    pub(crate) fn next_number(&mut self) -> u32 {
        let known = self.segments.last_key_value().map_or(0, |(last, _)| *last);
        self.last_number = self.last_number.max(known).saturating_add(1);
        self.last_number
    }
}
