//! Reads the archived snapshots of one service.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use sustain_proto::{PackPage, PinName, ServiceName, SnapshotId, VersionedManifest};

use crate::bucket::Bucket;
use crate::error::ArchiveError;
use crate::layout::{Object, PARTIAL_SUFFIX, SeriesName, Summary};
use crate::limits;

const SUMMARY: &str = "summary.json";

/// The fault of an object that matches its hash and cannot be decoded.
const UNKNOWN_FORMAT: &str = "has a format that this version cannot read";

/// Lists the series of an archive.
///
/// # Errors
/// If the archive is unavailable.
pub fn all_series(bucket: &Bucket) -> Result<BTreeSet<SeriesName>, ArchiveError> {
    Ok(bucket.directories()?.iter().filter_map(|name| SeriesName::parse(name)).collect())
}

/// Reads the summary of a series. A damaged one counts as absent, so that the next upload replaces it.
///
/// # Errors
/// If the archive is unavailable.
pub fn read_summary(bucket: &Bucket, series: &SeriesName) -> Result<Option<Summary>, ArchiveError> {
    match checked_summary(bucket, series) {
        Err(ArchiveError::Damaged { .. }) => Ok(None),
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

/// Replaces the summary of a series.
///
/// # Errors
/// If the archive is unavailable or full.
pub fn write_summary(bucket: &Bucket, series: &SeriesName, summary: &Summary) -> Result<(), ArchiveError> {
    let contents = serde_json::to_vec(summary).map_err(|error| ArchiveError::Invalid(error.to_string()))?;
    bucket.put(&format!("{series}/{SUMMARY}"), contents.into())
}

/// A description of an archived snapshot.
#[derive(Debug, Clone, Serialize)]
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
}

/// The contents of a series at one moment.
pub struct Series<'a> {
    pub(crate) bucket: &'a Bucket,
    /// The name of the series.
    pub name: SeriesName,
    /// The result of the last upload.
    pub summary: Option<Summary>,
    /// The size of each object.
    pub(crate) objects: BTreeMap<Object, u64>,
    /// The full names of the files that interrupted writes have left in a folder.
    pub(crate) partial: Vec<String>,
    /// The snapshots whose manifests are intact.
    pub(crate) manifests: BTreeMap<SnapshotId, VersionedManifest>,
}

impl<'a> Series<'a> {
    /// Lists a series, and reads its manifests.
    ///
    /// # Errors
    /// If the archive is unavailable.
    pub fn read(bucket: &'a Bucket, name: &SeriesName) -> Result<Self, ArchiveError> {
        let mut series = Self {
            bucket,
            name: name.clone(),
            summary: read_summary(bucket, name)?,
            objects: BTreeMap::new(),
            partial: Vec::new(),
            manifests: BTreeMap::new(),
        };
        for listed in bucket.list(&name.to_string())? {
            let (_, within) = listed.name.split_once('/').unwrap_or_default();
            if let Some(object) = Object::parse(within) {
                series.objects.insert(object, listed.bytes);
            } else if within.strip_suffix(PARTIAL_SUFFIX).and_then(Object::parse).is_some() {
                series.partial.push(listed.name);
            }
        }
        for id in series.listed_snapshots() {
            let manifest = match series.manifest(&Object::Manifest(id)) {
                Err(ArchiveError::Damaged { .. }) => continue,
                outcome => outcome?,
            };
            series.manifests.insert(id, manifest);
        }
        Ok(series)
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
        };
        let mut all: Vec<Archived> = self.manifests.iter().map(describe).collect();
        all.sort_by_key(|snapshot| snapshot.time_ms);
        all
    }

    /// The snapshot that was the service's newest at the last upload. Only without a summary do the clocks decide.
    #[must_use]
    pub fn latest(&self) -> Option<SnapshotId> {
        match &self.summary {
            Some(summary) => Some(summary.latest),
            None => self.snapshots().pop().map(|newest| newest.snapshot),
        }
    }

    /// Checks that the summary is intact or absent. Only it tells the latest snapshot, and that a service was deleted.
    ///
    /// # Errors
    /// If the summary is damaged, or the archive is unavailable.
    pub fn check_summary(&self) -> Result<(), ArchiveError> {
        if self.summary.is_none() {
            checked_summary(self.bucket, &self.name)?;
        }
        Ok(())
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

    pub(crate) fn pins_of(&self, id: SnapshotId) -> BTreeSet<PinName> {
        let mut names = BTreeSet::new();
        // Pins sort after all manifests.
        for (object, _) in self.objects.range(Object::Manifest(id)..) {
            if let Object::Pin { snapshot, name, .. } = object {
                if *snapshot == id {
                    names.insert(name.clone());
                }
            }
        }
        names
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
        match self.bucket.get(&self.name.path(object), object.bytes_max())? {
            Some(contents) if object.is_intact(&contents) => Ok(contents),
            Some(_) => Err(self.damaged(object, "does not match its hash")),
            None => Err(self.damaged(object, "is missing")),
        }
    }

    pub(crate) fn manifest(&self, object: &Object) -> Result<VersionedManifest, ArchiveError> {
        match VersionedManifest::decode(&self.get(object)?) {
            Ok((_, manifest)) if manifest.service == self.name.service => Ok(manifest),
            Ok(_) => Err(self.damaged(object, "belongs to another service")),
            Err(_) => Err(self.damaged(object, UNKNOWN_FORMAT)),
        }
    }

    /// Adds the base and the packs of a snapshot to `needed`. A base or a page that is in it already is not read again.
    pub(crate) fn add_needs(
        &self,
        id: SnapshotId,
        needed: &mut BTreeSet<Object>,
    ) -> Result<(), ArchiveError> {
        let manifest = match self.manifests.get(&id) {
            Some(manifest) => manifest,
            None => &self.manifest(&Object::Manifest(id))?,
        };
        if let Some(base) = manifest.base().map(Object::Base) {
            if !needed.contains(&base) {
                self.add_packs(&self.manifest(&base)?, needed)?;
                needed.insert(base);
            }
        }
        self.add_packs(manifest, needed)
    }

    fn add_packs(
        &self,
        manifest: &VersionedManifest,
        needed: &mut BTreeSet<Object>,
    ) -> Result<(), ArchiveError> {
        for object in manifest.pages().iter().map(|page| Object::Pack(page.id)) {
            if !needed.contains(&object) {
                let page = PackPage::decode(&self.get(&object)?)
                    .map_err(|_| self.damaged(&object, UNKNOWN_FORMAT))?;
                needed.extend(page.packs.iter().map(|listed| Object::Pack(listed.pack.id)));
            }
        }
        needed.extend(manifest.packs.iter().map(|pack| Object::Pack(pack.id)));
        Ok(())
    }

    fn damaged(&self, object: &Object, fault: &'static str) -> ArchiveError {
        ArchiveError::Damaged { object: self.name.path(object), fault }
    }
}
