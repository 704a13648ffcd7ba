//! Reads the archived snapshots of one service.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sustain_proto::{Held, NodeId, PackPage, PackRef, PinName, ServiceName, SnapshotId, VersionedManifest};

use crate::bucket::Bucket;
use crate::condition::Condition;
use crate::error::ArchiveError;
use crate::history::Histories;
use crate::layout::{Object, PARTIAL_SUFFIX, SeriesName, Summary};
use crate::standing::Members;
use crate::{limits, record};

/// A copy of the owner's head, which is all that version 0.2.0 reads and writes.
const SUMMARY: &str = "summary.json";

const HISTORIES: &str = "histories";

const CONDITION: &str = "condition";

/// The objects that some snapshots need, with the sizes of the packs.
pub(crate) type Needs = BTreeMap<Object, Option<u64>>;

/// The fault of an object that matches its hash and cannot be decoded.
const UNKNOWN_FORMAT: &str = "has a format that this version cannot read";

/// Lists the series of an archive.
///
/// # Errors
/// If the archive is unavailable.
pub fn all_series(bucket: &Bucket) -> Result<BTreeSet<SeriesName>, ArchiveError> {
    Ok(bucket.directories()?.iter().filter_map(|name| SeriesName::parse(name)).collect())
}

/// Reads the histories of a series. A damaged record counts as absent, so that the next upload replaces it.
///
/// # Errors
/// If the archive is unavailable.
pub fn read_histories(bucket: &Bucket, series: &SeriesName) -> Result<Histories, ArchiveError> {
    read_records(bucket, series, &mut Vec::new())
}

/// Reads the histories of a series, and adds the names of its damaged records to `damaged`.
fn read_records(
    bucket: &Bucket,
    series: &SeriesName,
    damaged: &mut Vec<String>,
) -> Result<Histories, ArchiveError> {
    let summary = unless_damaged(checked_summary(bucket, series), damaged)?;
    let recorded: Option<Histories> =
        unless_damaged(record::read(bucket, &format!("{series}/{HISTORIES}")), damaged)?;
    Ok(recorded.unwrap_or_default().with_summary(summary))
}

/// Reads the condition of a series. A damaged record counts as absent, so that the next upload replaces it.
///
/// # Errors
/// If the archive is unavailable.
pub fn read_condition(bucket: &Bucket, series: &SeriesName) -> Result<Condition, ArchiveError> {
    condition_of(bucket, series, &mut Vec::new())
}

fn condition_of(
    bucket: &Bucket,
    series: &SeriesName,
    damaged: &mut Vec<String>,
) -> Result<Condition, ArchiveError> {
    Ok(unless_damaged(record::read(bucket, &format!("{series}/{CONDITION}")), damaged)?.unwrap_or_default())
}

/// Replaces the condition of a series. The caller holds the lease.
pub(crate) fn write_condition(series: &Series<'_>) -> Result<(), ArchiveError> {
    let damaged = series.condition.damaged.iter().take(limits::DAMAGED_MAX).cloned().collect();
    let condition = Condition { damaged, ..series.condition.clone() };
    record::write(series.bucket, &format!("{}/{CONDITION}", series.name), &condition)
}

fn unless_damaged<T>(
    outcome: Result<Option<T>, ArchiveError>,
    damaged: &mut Vec<String>,
) -> Result<Option<T>, ArchiveError> {
    match outcome {
        Err(ArchiveError::Damaged { object, .. }) => {
            damaged.push(object);
            Ok(None)
        }
        outcome => outcome,
    }
}

/// Reads the summary of a series, and fails if it is damaged.
fn checked_summary(bucket: &Bucket, series: &SeriesName) -> Result<Option<Summary>, ArchiveError> {
    let object = format!("{series}/{SUMMARY}");
    let Some(contents) = bucket.get(&object, limits::METADATA_BYTES_MAX)? else { return Ok(None) };
    serde_json::from_slice(&contents)
        .map(Some)
        .map_err(|_| ArchiveError::Damaged { object, fault: "cannot be decoded" })
}

/// Replaces the histories of a series, and then its summary. The caller holds the lease.
pub(crate) fn write_histories(
    bucket: &Bucket,
    series: &SeriesName,
    all: &Histories,
) -> Result<(), ArchiveError> {
    let Some(owner) = all.owner() else { return Ok(()) };
    record::write(bucket, &format!("{series}/{HISTORIES}"), all)?;
    let summary =
        serde_json::to_vec(&owner.head).map_err(|error| ArchiveError::Invalid(error.to_string()))?;
    bucket.put(&format!("{series}/{SUMMARY}"), summary.into())
}

/// Removes the records of a series that has no snapshot left. The caller holds the lease.
pub(crate) fn remove_records(bucket: &Bucket, series: &SeriesName) -> Result<(), ArchiveError> {
    bucket.delete(&[format!("{series}/{CONDITION}"), format!("{series}/{SUMMARY}")])?;
    bucket.delete(&[format!("{series}/{HISTORIES}")])
}

/// A description of an archived snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Archived {
    /// The snapshot's service.
    pub service: ServiceName,
    /// The directory that contains it.
    pub directory: String,
    /// Its ID.
    pub snapshot: SnapshotId,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: u64,
    /// The names of its pins.
    pub pins: BTreeSet<PinName>,
    /// The node that took it.
    pub node: NodeId,
}

/// The contents of a series at one moment.
pub struct Series<'a> {
    pub(crate) bucket: &'a Bucket,
    /// The name of the series.
    pub name: SeriesName,
    /// The clusters that have written to it.
    pub histories: Histories,
    /// What its uploads have found out.
    pub condition: Condition,
    /// When an object other than a lease was last written, by the storage's clock.
    pub written_ms: u64,
    /// The full names of its records that are damaged.
    pub damaged_records: Vec<String>,
    /// The size of each object.
    pub(crate) objects: BTreeMap<Object, u64>,
    /// The packs that are younger than every manifest, and so may belong to an unfinished upload.
    pub(crate) recent_packs: BTreeSet<Object>,
    /// The full names of withdrawn pins, and of the files that interrupted writes have left in a folder.
    pub(crate) leftovers: Vec<String>,
    /// The snapshots whose manifests are intact.
    pub(crate) manifests: BTreeMap<SnapshotId, VersionedManifest>,
    /// The packs that were read and found damaged.
    bad_packs: Mutex<BTreeSet<Object>>,
}

impl<'a> Series<'a> {
    /// Lists a series, and reads its manifests.
    ///
    /// # Errors
    /// If the archive is unavailable.
    pub fn read(bucket: &'a Bucket, name: &SeriesName) -> Result<Self, ArchiveError> {
        let mut damaged_records = Vec::new();
        let mut series = Self {
            bucket,
            name: name.clone(),
            histories: read_records(bucket, name, &mut damaged_records)?,
            condition: condition_of(bucket, name, &mut damaged_records)?,
            written_ms: 0,
            damaged_records,
            objects: BTreeMap::new(),
            recent_packs: BTreeSet::new(),
            leftovers: Vec::new(),
            manifests: BTreeMap::new(),
            bad_packs: Mutex::default(),
        };
        series.list()?;
        Ok(series)
    }

    /// Replaces what is known of the objects with the storage's listing, and reads the new manifests.
    pub(crate) fn list(&mut self) -> Result<(), ArchiveError> {
        let listing = self.bucket.list(&self.name.to_string())?;
        let manifests = listing.iter().filter(|listed| listed.name.ends_with(".manifest"));
        let complete_ms = manifests.map(|listed| listed.modified_ms).max();
        self.objects.clear();
        self.recent_packs.clear();
        self.leftovers.clear();
        self.bad_packs.get_mut().clear();
        for listed in listing {
            let (_, within) = listed.name.split_once('/').unwrap_or_default();
            if !within.starts_with("leases/") {
                self.written_ms = self.written_ms.max(listed.modified_ms);
            }
            match Object::parse(within) {
                Some(Object::Pin { .. }) if listed.bytes > 0 => self.leftovers.push(listed.name),
                Some(object) => {
                    if matches!(object, Object::Pack(_)) && Some(listed.modified_ms) > complete_ms {
                        self.recent_packs.insert(object.clone());
                    }
                    self.objects.insert(object, listed.bytes);
                }
                None if within.strip_suffix(PARTIAL_SUFFIX).and_then(Object::parse).is_some() => {
                    self.leftovers.push(listed.name);
                }
                None => {}
            }
        }
        let listed = self.listed_snapshots();
        self.manifests.retain(|id, _| listed.contains(id));
        for id in self.unreadable_snapshots() {
            let manifest = match self.manifest(&Object::Manifest(id)) {
                Err(ArchiveError::Damaged { .. }) => continue,
                outcome => outcome?,
            };
            self.manifests.insert(id, manifest);
        }
        Ok(())
    }

    /// Describes the snapshots whose manifests are intact, oldest first.
    #[must_use]
    pub fn snapshots(&self) -> Vec<Archived> {
        let describe = |(id, manifest): (&SnapshotId, &VersionedManifest)| Archived {
            service: self.name.service.clone(),
            directory: self.name.to_string(),
            snapshot: *id,
            time_ms: manifest.time_ms,
            pins: self.pins_of(*id),
            node: manifest.term.node,
        };
        let mut all: Vec<Archived> = self.manifests.iter().map(describe).collect();
        all.sort_by_key(|snapshot| snapshot.time_ms);
        all
    }

    /// Describes the snapshots of the owner and its predecessors, oldest first. Those of a displaced copy are left out.
    #[must_use]
    pub fn main_line(&self) -> Vec<Archived> {
        let mut all = self.snapshots();
        all.retain(|it| self.histories.is_main_line(it.node, it.time_ms));
        all
    }

    /// The owner's last upload.
    #[must_use]
    pub fn head(&self) -> Option<&Summary> {
        self.histories.owner().map(|owner| &owner.head)
    }

    /// The snapshot of the owner's last upload. Only without a record of that do the clocks decide.
    #[must_use]
    pub fn latest(&self) -> Option<SnapshotId> {
        match self.head() {
            Some(head) => Some(head.latest),
            None => self.snapshots().pop().map(|newest| newest.snapshot),
        }
    }

    /// Whether every cluster has recorded the deletion of its service.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.head().is_some() && self.histories.all().iter().all(|history| history.head.is_deleted)
    }

    /// Whether the latest snapshot has intact manifests, and the listing has all its objects.
    #[must_use]
    pub fn seems_recoverable(&self) -> bool {
        let check = |id| self.check_complete(&self.needs_of(&[id].into())?);
        self.damaged_records.is_empty() && self.latest().is_some_and(|id| check(id).is_ok())
    }

    /// Whether a snapshot is the latest of any cluster.
    #[must_use]
    pub fn is_a_head(&self, id: SnapshotId) -> bool {
        self.latest() == Some(id) || self.histories.all().iter().any(|history| history.head.latest == id)
    }

    /// Checks that no damage hides which snapshot is the latest, and whether the service was deleted.
    ///
    /// # Errors
    /// If a record is damaged, and the series has no other.
    pub fn check_head(&self) -> Result<(), ArchiveError> {
        match self.damaged_records.first() {
            Some(object) if self.head().is_none() => {
                Err(ArchiveError::Damaged { object: object.clone(), fault: "cannot be decoded" })
            }
            _ => Ok(()),
        }
    }

    /// Whether the directory has nothing of an archive, and so may belong to another program.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.head().is_none()
    }

    /// The term and the number of a snapshot whose manifest is intact.
    #[must_use]
    pub fn position(&self, id: SnapshotId) -> Option<Held> {
        self.manifests.get(&id).map(|manifest| Held { term: manifest.term, seq: manifest.seq })
    }

    /// The nodes that have taken the snapshots.
    pub(crate) fn authors(&self) -> Members {
        self.manifests.values().map(|manifest| manifest.term.node).collect()
    }

    /// The total size of the objects.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.objects.values().fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }

    /// The snapshots whose manifests are damaged, so that their times are unknown.
    #[must_use]
    pub fn unreadable_snapshots(&self) -> Vec<SnapshotId> {
        self.listed_snapshots().into_iter().filter(|id| !self.manifests.contains_key(id)).collect()
    }

    /// All snapshots that have a manifest, intact or not.
    pub(crate) fn listed_snapshots(&self) -> BTreeSet<SnapshotId> {
        self.objects
            .keys()
            .filter(|object| matches!(object, Object::Manifest(_)))
            .filter_map(Object::owner)
            .collect()
    }

    /// Each pin's snapshot, the node that has uploaded it, and its name.
    pub fn pins(&self) -> impl Iterator<Item = (SnapshotId, NodeId, &PinName)> {
        // Pins sort after all manifests.
        let last_manifest = Object::Manifest(SnapshotId::from_bytes([u8::MAX; 32]));
        self.objects.range(last_manifest..).filter_map(|(object, _)| match object {
            Object::Pin { snapshot, node, name } => Some((*snapshot, *node, name)),
            _ => None,
        })
    }

    pub(crate) fn pins_of(&self, id: SnapshotId) -> BTreeSet<PinName> {
        self.pins().filter(|(snapshot, _, _)| *snapshot == id).map(|(_, _, name)| name.clone()).collect()
    }

    /// The definition files of a snapshot. That of a created service is included even if it is missing.
    pub(crate) fn definitions_of(&self, id: SnapshotId) -> BTreeSet<Object> {
        let is_own =
            |object: &&Object| matches!(object, Object::Definition { snapshot, .. } if *snapshot == id);
        let mut all: BTreeSet<Object> = self.objects.keys().filter(is_own).cloned().collect();
        if self.name.is_created() {
            all.insert(Object::Definition { snapshot: id, file: self.name.to_string() });
        }
        all
    }

    /// Reads an object, and checks it against its hash.
    pub(crate) fn get(&self, object: &Object) -> Result<Vec<u8>, ArchiveError> {
        let fault = match self.bucket.get(&self.name.path(object), object.bytes_max()) {
            Ok(Some(contents)) if object.is_intact(&contents) => return Ok(contents),
            Ok(Some(_)) => "does not match its hash",
            Ok(None) => "is missing",
            Err(ArchiveError::Unreadable { .. }) => "is on a bad disk or in offline storage",
            Err(error) => return Err(error),
        };
        if matches!(object, Object::Pack(_)) {
            self.bad_packs.lock().insert(object.clone());
        }
        Err(self.damaged(object, fault))
    }

    /// Fails, without a download, if the listing or an earlier read has shown that one of these packs is damaged.
    pub(crate) fn check_listed(&self, packs: &[PackRef]) -> Result<(), ArchiveError> {
        for pack in packs {
            let object = Object::Pack(pack.id);
            self.check_listing(&object, Some(pack.bytes))?;
            if self.bad_packs.lock().contains(&object) {
                return Err(self.damaged(&object, "is damaged"));
            }
        }
        Ok(())
    }

    /// Fails, without a download, if the listing or the recorded condition shows that one of these objects is damaged.
    pub(crate) fn check_complete(&self, needed: &Needs) -> Result<(), ArchiveError> {
        for (object, bytes) in needed {
            self.check_listing(object, *bytes)?;
            if self.condition.damaged.contains(&self.name.path(object)) {
                return Err(self.damaged(object, "is damaged"));
            }
        }
        Ok(())
    }

    /// Fails unless the listing has an object, with its size if that is known.
    pub(crate) fn check_listing(&self, object: &Object, bytes: Option<u64>) -> Result<(), ArchiveError> {
        match (self.objects.get(object), bytes) {
            (None, _) => Err(self.damaged(object, "is missing")),
            (Some(listed), Some(bytes)) if *listed != bytes => {
                Err(self.damaged(object, "has the wrong size"))
            }
            (Some(_), _) => Ok(()),
        }
    }

    /// Reads the manifest of a snapshot, and that of its base.
    pub(crate) fn encoded_manifests(&self, id: SnapshotId) -> Result<Vec<Vec<u8>>, ArchiveError> {
        let own = Object::Manifest(id);
        let mut manifests = vec![self.get(&own)?];
        if let Some(base) = self.manifest(&own)?.base() {
            manifests.push(self.get(&Object::Base(base))?);
        }
        Ok(manifests)
    }

    /// Lists the packs and pages of a snapshot and of its base.
    ///
    /// # Errors
    /// If the archive is unavailable, or a manifest or a page is damaged.
    pub fn packs_of(&self, id: SnapshotId) -> Result<Vec<PackRef>, ArchiveError> {
        let own = self.manifest(&Object::Manifest(id))?;
        let base = own.base().map(|base| self.manifest(&Object::Base(base))).transpose()?;
        let mut packs = Vec::new();
        for manifest in base.iter().chain([&own]) {
            packs.extend(&manifest.packs);
            for page in manifest.pages() {
                packs.extend(self.page(&Object::Pack(page.id))?.packs.iter().map(|listed| listed.pack));
            }
        }
        Ok(packs)
    }

    fn page(&self, object: &Object) -> Result<PackPage, ArchiveError> {
        PackPage::decode(&self.get(object)?).map_err(|_| self.damaged(object, UNKNOWN_FORMAT))
    }

    pub(crate) fn manifest(&self, object: &Object) -> Result<VersionedManifest, ArchiveError> {
        match VersionedManifest::decode(&self.get(object)?) {
            Ok((_, manifest)) if manifest.service == self.name.service => Ok(manifest),
            Ok(_) => Err(self.damaged(object, "belongs to another service")),
            Err(_) => Err(self.damaged(object, UNKNOWN_FORMAT)),
        }
    }

    /// Lists the objects that these snapshots need.
    pub(crate) fn needs_of(&self, ids: &BTreeSet<SnapshotId>) -> Result<Needs, ArchiveError> {
        let mut needed = Needs::new();
        for id in ids {
            self.add_needs(*id, &mut needed)?;
        }
        Ok(needed)
    }

    /// Adds the definitions, the base and the packs of a snapshot to `needed`. A base or a page that is in it already
    /// is not read again.
    pub(crate) fn add_needs(&self, id: SnapshotId, needed: &mut Needs) -> Result<(), ArchiveError> {
        needed.extend(self.definitions_of(id).into_iter().map(|object| (object, None)));
        let manifest = match self.manifests.get(&id) {
            Some(manifest) => manifest,
            None => &self.manifest(&Object::Manifest(id))?,
        };
        if let Some(base) = manifest.base().map(Object::Base)
            && !needed.contains_key(&base)
        {
            self.add_packs(&self.manifest(&base)?, needed)?;
            needed.insert(base, None);
        }
        self.add_packs(manifest, needed)
    }

    fn add_packs(&self, manifest: &VersionedManifest, needed: &mut Needs) -> Result<(), ArchiveError> {
        let entry = |pack: &PackRef| (Object::Pack(pack.id), Some(pack.bytes));
        for object in manifest.pages().iter().map(|page| Object::Pack(page.id)) {
            if !needed.contains_key(&object) {
                needed.extend(self.page(&object)?.packs.iter().map(|listed| entry(&listed.pack)));
            }
        }
        needed.extend(manifest.packs.iter().map(entry));
        Ok(())
    }

    fn damaged(&self, object: &Object, fault: &'static str) -> ArchiveError {
        ArchiveError::Damaged { object: self.name.path(object), fault }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bucket::Options;
    use crate::location::Location;

    #[test]
    fn a_withdrawn_pin_is_frozen() {
        let folder = tempfile::tempdir().unwrap();
        let url = folder.path().to_str().unwrap().to_owned();
        let location = Location { url, endpoint: None, region: None, credentials: None };
        let bucket = Bucket::create(&location, Options::default()).unwrap();
        let snapshot = "11".repeat(32);
        let prefix = format!("mail.01/pins/{snapshot}.{}", "22".repeat(32));
        bucket.put(&format!("{prefix}.kept"), "".into()).unwrap();
        bucket.put(&format!("{prefix}.released"), "withdrawn\n".into()).unwrap();
        let series = Series::read(&bucket, &SeriesName::parse("mail.01").unwrap()).unwrap();
        assert_eq!(series.pins_of(snapshot.parse().unwrap()), BTreeSet::from(["kept".parse().unwrap()]));
    }
}
