//! Brings the series of one service up to date: its newest snapshot first, then its pins, then older snapshots.
//! It then replaces what it finds damaged, and applies the retention.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use sustain_base::for_each_ahead;
use sustain_proto::{
    Held, Manifest, NodeId, PackId, PackRef, ServiceName, SnapshotId, VersionedManifest, needed_keys,
};
use sustain_store::{Calendar, Fault, ImportError, NamedPin, ReadError, SnapshotReader, Store};

use crate::bucket::Bucket;
use crate::error::ArchiveError;
use crate::history::History;
use crate::layout::{Object, SeriesName, Summary};
use crate::lease::Lease;
use crate::limits;
use crate::plan::{self, Taken};
use crate::policy::{Keep, Policies, Unrecorded};
use crate::prune::{Sweep, expired, taken};
use crate::scrub::scrub;
use crate::series::{Series, read_histories, write_condition, write_histories};
use crate::standing::{Lead, Members, Standing};

/// The parameters of an upload.
pub struct Upload<'a> {
    /// The store that has the snapshots.
    pub store: &'a Store,
    /// The destination.
    pub series: &'a SeriesName,
    /// What the node knew of the service when the upload began.
    pub standing: &'a Standing,
    /// Returns what the node knows now. The upload ends if its branch no longer runs.
    pub recheck: &'a dyn Fn() -> Standing,
    /// When the upload began, in milliseconds since 1970.
    pub began_ms: u64,
    /// Whether the operator has made this branch of this cluster the owner, whoever has written before.
    pub is_claim: bool,
    /// The names and contents of the service's definition files.
    pub definitions: &'a [(String, Vec<u8>)],
    /// A retention that the archive has been too full to record.
    pub unrecorded: Option<Unrecorded>,
    /// The time after which no further older snapshot is begun, so that new ones do not wait for long. Reading objects
    /// back and replacing them each get as much.
    pub backfill_max: Duration,
    /// The full names of damaged objects. They are replaced if the store still has them.
    pub damaged: &'a [String],
    /// Whether the last verification of the whole archive has found damage in this series.
    pub has_failed_verification: bool,
    /// Whether an exported recovery file has all of this node's secrets.
    pub has_recovery_file: bool,
    /// Receives the bytes done and the total of the snapshot that is being sent.
    pub progress: &'a dyn Fn(u64, u64),
}

/// Why an upload has left expired snapshots in the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Unpruned {
    /// The archive has no record of the cluster's retention.
    UnknownRetention,
    /// The access key may not delete objects.
    Denied,
    /// A snapshot that would stay is incomplete.
    Damaged,
}

/// The result of an upload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Uploaded {
    /// The service.
    pub service: ServiceName,
    /// Its newest archived snapshot.
    pub latest: SnapshotId,
    /// The number of snapshots that the archive now has.
    pub snapshots: usize,
    /// The number of snapshots that were removed.
    pub pruned: usize,
    /// Why no snapshot was removed, if any may have expired.
    pub unpruned: Option<Unpruned>,
    /// The size of the packs that the archive lacked.
    pub pack_bytes: u64,
    /// All bytes that were sent, including requests and retries.
    pub sent_bytes: u64,
    /// The bytes that were read back and checked against their hashes.
    #[serde(default)]
    pub verified_bytes: u64,
    /// The number of needed objects that are missing or damaged, and that the node could not replace.
    #[serde(default)]
    pub damaged_objects: usize,
    /// The space that the service now takes in the archive.
    pub stored_bytes: u64,
}

/// A local snapshot whose packs stay readable, however many rebases happen during its upload.
struct Source {
    reader: SnapshotReader,
    /// The manifest of its base, if it is a delta, and then its own.
    manifests: Vec<Vec<u8>>,
    packs: Vec<PackRef>,
}

impl Source {
    /// Opens a snapshot, or the one that has taken its place in a rebase.
    fn open(store: &Store, id: SnapshotId) -> Result<Self, ReadError> {
        let id = store.resolve(&id.to_string())?;
        Ok(Self {
            reader: store.open_snapshot(id)?,
            manifests: store.manifests_for(id)?,
            packs: store.packs_needed(id)?,
        })
    }

    fn objects(&self) -> impl Iterator<Item = Object> {
        self.packs.iter().map(|pack| Object::Pack(pack.id))
    }
}

/// Records that a cluster has deleted its service, so that a recovery does not start it unasked.
///
/// # Errors
/// If another node is writing, or the archive is unavailable or full.
pub fn mark_deleted(
    bucket: &Bucket,
    series: &SeriesName,
    node: NodeId,
    members: &Members,
) -> Result<(), ArchiveError> {
    if !read_histories(bucket, series)?.mark_deleted(members) {
        return Ok(());
    }
    Lease::new(bucket, series, node).hold(|| {
        let mut histories = read_histories(bucket, series)?;
        histories.mark_deleted(members);
        write_histories(bucket, series, &histories)
    })
}

impl Upload<'_> {
    /// Uploads what the archive lacks, and prunes the cluster's history. After a failure, the next call continues with
    /// the missing packs.
    ///
    /// # Errors
    /// If the node's branch does not run, another node is writing, the archive is unavailable or full, or a needed file
    /// is damaged.
    pub fn run(&self, bucket: &Bucket) -> Result<Uploaded, ArchiveError> {
        let sent_before = bucket.sent_bytes();
        // A node that may not write takes no lease, which would delay the one that may.
        let head = self.next_head(read_histories(bucket, self.series)?.of(&self.standing.members))?;
        let latest = Source::open(self.store, head.latest)?;
        let mut spared: BTreeSet<Object> = latest.objects().collect();
        let lease = Lease::new(bucket, self.series, self.standing.node);
        let check = || self.check_running().and_then(|()| lease.renew());
        let outcome = lease.hold(|| {
            let series = Series::read(bucket, self.series)?;
            let mut writer =
                Writer { upload: self, check: &check, series, spared: &mut spared, pack_bytes: 0 };
            let latest = writer.send_latest(latest)?;
            let backfill = writer.send_pins().and_then(|()| writer.fill_gaps());
            let verified_bytes = writer.scrub_and_repair();
            let Writer { mut series, pack_bytes, .. } = writer;
            // A write that seems to have failed may have happened, so the listing is no basis for a prune.
            if matches!(backfill, Err(ArchiveError::Storage { .. })) {
                series.list()?;
            }
            let verified_bytes = verified_bytes?;
            let snapshots_before = series.manifests.len();
            let unpruned = self.prune(&mut series, &spared, &check);
            backfill?;
            Ok(Uploaded {
                service: self.series.service.clone(),
                latest,
                snapshots: series.manifests.len(),
                pruned: snapshots_before - series.manifests.len(),
                unpruned: unpruned?,
                pack_bytes,
                sent_bytes: bucket.sent_bytes() - sent_before,
                verified_bytes,
                damaged_objects: series.condition.damaged.len(),
                stored_bytes: series.bytes(),
            })
        });
        if matches!(outcome, Err(ArchiveError::Storage { action: "write", .. })) {
            // The upload's error says more than one from this attempt would.
            let _ = self.make_room(bucket, &lease, &spared);
        }
        outcome
    }

    /// Returns the head that this upload gives to the cluster's history, if it may replace the present one.
    fn next_head(&self, own: Option<&History>) -> Result<Summary, ArchiveError> {
        match self.standing.next_head(own.map(|own| &own.head), self.began_ms) {
            Err(ArchiveError::Superseded) if self.is_claim => self.standing.next_head(None, self.began_ms),
            outcome => outcome,
        }
    }

    /// The other directories that this node has had for the service's name. A definition is named like its directory.
    fn replaced(&self) -> Vec<String> {
        let service = &self.series.service;
        let mut all: Vec<String> = if self.series.is_created() {
            let files = self.definitions.iter().map(|(file, _)| file.clone());
            files.filter(|file| self.series.is_namesake(file)).collect()
        } else {
            let keys = self.store.keys(service).keys;
            keys.iter().map(|key| SeriesName::keyed(service.clone(), key.id).to_string()).collect()
        };
        all.retain(|directory| *directory != self.series.to_string());
        all
    }

    fn check_running(&self) -> Result<(), ArchiveError> {
        if self.standing.lead != Lead::Files && (self.recheck)().term() != self.standing.term() {
            return Err(ArchiveError::NotRunning);
        }
        Ok(())
    }

    /// Applies retention to a bucket that may be full. It then refuses leases too, so this only checks that no other
    /// node has one, and that none has added a snapshot since the listing.
    fn make_room(
        &self,
        bucket: &Bucket,
        lease: &Lease<'_>,
        spared: &BTreeSet<Object>,
    ) -> Result<(), ArchiveError> {
        let lapsed = lease.await_lapse(limits::LEASE)?;
        let mut series = Series::read(bucket, self.series)?;
        self.next_head(series.histories.of(&self.standing.members))?;
        let authors = series.authors();
        series.histories.attribute(&authors);
        let known: BTreeSet<String> =
            series.listed_snapshots().into_iter().map(|id| self.series.path(&Object::Manifest(id))).collect();
        let check = || {
            self.check_running()?;
            lease.check_vacant(&lapsed)?;
            let listed = bucket.list(&format!("{}/manifests", self.series))?;
            if listed.iter().any(|it| it.name.ends_with(".manifest") && !known.contains(&it.name)) {
                return Err(ArchiveError::Busy);
            }
            Ok(())
        };
        self.prune(&mut series, spared, &check)?;
        Ok(())
    }

    /// Reads the retention of the cluster's history, which the operator may have changed during the upload.
    fn keep(&self, series: &Series<'_>) -> Result<Option<(Keep, Calendar)>, ArchiveError> {
        let Some(own) = series.histories.of(&self.standing.members) else { return Ok(None) };
        let members = &own.members | &self.standing.members;
        let policies = Policies::read(series.bucket)?;
        let recorded = policies.of(&members);
        let keep = match self.unrecorded {
            Some(change) if change.from == recorded => Some(change.to),
            _ => recorded,
        };
        Ok(keep.map(|keep| (keep, policies.calendar_of(&members))))
    }

    /// Removes the expired snapshots of the cluster's history, or returns why they stay.
    fn prune(
        &self,
        series: &mut Series<'_>,
        spared: &BTreeSet<Object>,
        check: &dyn Fn() -> Result<(), ArchiveError>,
    ) -> Result<Option<Unpruned>, ArchiveError> {
        let Some((own, (keep, calendar))) =
            series.histories.of(&self.standing.members).zip(self.keep(series)?)
        else {
            return Ok(Some(Unpruned::UnknownRetention));
        };
        if self.has_failed_verification {
            return Ok(Some(Unpruned::Damaged));
        }
        let mut ids = expired(series, own, keep, &calendar);
        // The upload may have failed before it has written the object of a new pin.
        for pinned in self.store.pins()?.iter().filter_map(|pin| local_manifest(self.store, pin.snapshot?)) {
            let first_form = series.manifests.iter().find(|(_, it)| is_same_form(it, &pinned));
            ids.retain(|id| first_form.is_none_or(|(form, _)| form != id));
        }
        match (Sweep { spared, check }).run(series, &ids) {
            Err(ArchiveError::Undeletable { .. }) => Ok(Some(Unpruned::Denied)),
            Err(ArchiveError::Damaged { .. }) => Ok(Some(Unpruned::Damaged)),
            outcome => outcome.map(|()| None),
        }
    }
}

/// An upload that has the lease.
struct Writer<'a, 'b> {
    upload: &'a Upload<'a>,
    /// Fails if the lease has lapsed, or the upload's branch no longer runs.
    check: &'a dyn Fn() -> Result<(), ArchiveError>,
    series: Series<'b>,
    /// The packs of all snapshots that this upload has begun to send.
    spared: &'a mut BTreeSet<Object>,
    pack_bytes: u64,
}

impl Writer<'_, '_> {
    fn send_latest(&mut self, source: Source) -> Result<SnapshotId, ArchiveError> {
        let Upload { standing, is_claim, .. } = self.upload;
        let head = self.upload.next_head(self.series.histories.of(&standing.members))?;
        let authors = self.series.authors();
        let directory = format!("{}/", self.series.name);
        let reported = self.upload.damaged.iter().filter(|name| name.starts_with(&directory));
        self.series.condition.damaged.extend(reported.cloned());
        for name in self.upload.damaged {
            self.replace(name)?;
        }
        let latest = self.send(&source)?;
        // The snapshot becomes the head only if the storage itself lists it.
        self.series.list()?;
        self.series.check_listed(&source.packs)?;
        self.series.check_listing(&Object::Manifest(latest), None)?;
        self.series.histories.attribute(&authors);
        self.series.histories.extend(standing, Summary { latest, ..head }, &authors, *is_claim);
        self.series.histories.replace(&standing.members, self.upload.replaced());
        write_histories(self.series.bucket, &self.series.name, &self.series.histories)?;
        Ok(latest)
    }

    /// Archives the pinned snapshots. This node takes over its cluster's pins if it has them, and removes only those of
    /// its own whose removal its store has recorded. A pin that is merely absent may have been lost with a disk.
    fn send_pins(&mut self) -> Result<(), ArchiveError> {
        let Standing { node: own, members, .. } = self.upload.standing;
        let own = *own;
        let mut local = self.upload.store.pins()?;
        local.retain(|pin| pin.service == self.series.name.service);
        let mut current = BTreeSet::new();
        let mut awaited = Vec::new();
        for pin in local {
            let Some(snapshot) = self.send_pinned(&pin)? else {
                awaited.push(pin.name);
                continue;
            };
            let object = Object::Pin { snapshot, node: own, name: pin.name };
            if !self.series.objects.contains_key(&object) {
                self.put(object.clone(), Vec::new())?;
            }
            current.insert(object);
        }
        let removed = self.upload.store.removed_pins(&self.series.name.service).map_err(ReadError::from)?;
        let mut obsolete = Vec::new();
        for object in self.series.objects.keys() {
            let Object::Pin { snapshot, node, name } = object else { continue };
            let Some(manifest) = self.series.manifests.get(snapshot) else { continue };
            let is_successor = |pin: &Object| {
                let form = pin.owner().and_then(|id| self.series.manifests.get(&id));
                matches!(pin, Object::Pin { name: other, .. } if other == name)
                    && form.is_some_and(|form| is_same_state(form, manifest))
            };
            let is_removed = *node == own && removed.has(name, manifest) && !awaited.contains(name);
            let is_taken_over = members.contains(node) && current.iter().any(is_successor);
            if !current.contains(object) && (is_removed || is_taken_over) {
                obsolete.push(object.clone());
            }
        }
        for object in obsolete {
            self.series.bucket.withdraw(&self.series.name.path(&object))?;
            self.series.objects.remove(&object);
        }
        Ok(())
    }

    /// Returns the ID under which a pinned snapshot is archived, which may be one from before a rebase. Returns none
    /// if this node lacks the snapshot.
    fn send_pinned(&mut self, pin: &NamedPin) -> Result<Option<SnapshotId>, ArchiveError> {
        let Some(id) = pin.snapshot else { return Ok(None) };
        let Some(local) = local_manifest(self.upload.store, id) else { return Ok(None) };
        match self.archived_as(&local) {
            Some(archived) => Ok(Some(archived)),
            None => self.send_older(id),
        }
    }

    /// Finds the first archived form of a snapshot under its present keys. Rebases can give it several.
    fn archived_as(&self, wanted: &VersionedManifest) -> Option<SnapshotId> {
        self.series.manifests.iter().find(|(_, manifest)| is_same_form(manifest, wanted)).map(|(id, _)| *id)
    }

    fn fill_gaps(&mut self) -> Result<(), ArchiveError> {
        let Upload { standing, backfill_max, .. } = self.upload;
        let began = Instant::now();
        let histories = &self.series.histories;
        let Some((own, (keep, calendar))) =
            histories.of(&standing.members).zip(self.upload.keep(&self.series)?)
        else {
            return Ok(());
        };
        let mut local = Vec::new();
        for it in standing.branch.iter().filter(|it| histories.of_author(it.term.node) == Some(own)) {
            local.push(Taken {
                id: it.id,
                position: Held { term: it.term, seq: it.seq },
                time_ms: it.time_ms,
            });
        }
        for id in plan::gaps(keep.retention(), &calendar, &taken(&self.series, own), &local) {
            self.send_older(id)?;
            if began.elapsed() > *backfill_max {
                break;
            }
        }
        Ok(())
    }

    /// Sends a snapshot, unless the store has dropped it or still lacks some of its packs.
    fn send_older(&mut self, id: SnapshotId) -> Result<Option<SnapshotId>, ArchiveError> {
        let store = self.upload.store;
        if store.packs_absent(id, 1).is_ok_and(|absent| !absent.is_empty()) {
            return Ok(None);
        }
        match Source::open(store, id) {
            Err(ReadError::NotFound { .. }) => Ok(None),
            source => self.send(&source?).map(Some),
        }
    }

    /// Sends the missing objects of a snapshot. Its manifest comes last, so that every listed snapshot is complete.
    fn send(&mut self, source: &Source) -> Result<SnapshotId, ArchiveError> {
        let snapshot = source.reader.snapshot();
        self.spared.extend(source.objects());
        let mut missing = source.packs.clone();
        missing.retain(|pack| self.series.objects.get(&Object::Pack(pack.id)) != Some(&pack.bytes));
        let total = missing.iter().map(|pack| pack.bytes).sum();
        let mut done = 0;
        let store = self.upload.store;
        let read = |pack: PackRef| Ok((pack, read_pack(store, pack.id)?));
        for_each_ahead(missing, 1, read, |(pack, contents)| {
            (self.upload.progress)(done, total);
            self.put(Object::Pack(pack.id), contents)?;
            done += pack.bytes;
            Ok::<_, ArchiveError>(())
        })?;
        self.pack_bytes += total;
        for (file, contents) in self.upload.definitions {
            self.put_if_different(Object::Definition { snapshot, file: file.clone() }, contents)?;
        }
        for encoded in &source.manifests {
            let (id, manifest) = VersionedManifest::decode(encoded).map_err(ImportError::from)?;
            if id == snapshot {
                (self.check)()?;
                self.put_if_different(Object::Manifest(id), encoded)?;
                self.series.manifests.insert(id, manifest);
            } else {
                self.put_if_different(Object::Base(id), encoded)?;
            }
        }
        Ok(snapshot)
    }

    /// Looks for damage, replaces the objects that the store still has, and records the others. Returns the bytes that
    /// it has read back.
    fn scrub_and_repair(&mut self) -> Result<u64, ArchiveError> {
        let Upload { began_ms, backfill_max, has_recovery_file, .. } = *self.upload;
        let verified_bytes = scrub(&mut self.series, began_ms, backfill_max)?;
        self.series.condition.has_recovery_file = has_recovery_file;
        let damaged = self.series.condition.damaged.clone();
        // The damage is recorded first, so that it is known even if a replacement fails.
        write_condition(&self.series)?;
        let began = Instant::now();
        for name in &damaged {
            self.replace(name)?;
            if began.elapsed() > backfill_max {
                break;
            }
        }
        if self.series.condition.damaged != damaged {
            write_condition(&self.series)?;
        }
        Ok(verified_bytes)
    }

    /// Replaces the object with this full name, if it is of this series and the store has it intact.
    fn replace(&mut self, name: &str) -> Result<(), ArchiveError> {
        let store = self.upload.store;
        let directory = format!("{}/", self.series.name);
        let Some(object) = name.strip_prefix(&directory).and_then(Object::parse) else { return Ok(()) };
        let contents = match &object {
            Object::Pack(id) => read_pack(store, *id).ok(),
            Object::Base(id) | Object::Manifest(id) => store.manifest(*id).ok().map(|(_, encoded)| encoded),
            Object::Definition { snapshot, file } => self.definition_for(*snapshot, file),
            Object::Pin { .. } => None,
        };
        match contents {
            Some(contents) if object.is_intact(&contents) => self.put(object, contents),
            _ => Ok(()),
        }
    }

    /// Returns a present definition file, unless a key of the archived snapshot has been forgotten since.
    fn definition_for(&self, snapshot: SnapshotId, file: &str) -> Option<Vec<u8>> {
        let keys = needed_keys(self.series.manifests.get(&snapshot)?);
        if keys.into_iter().any(|key| self.upload.store.log_secret(key).is_none()) {
            return None;
        }
        self.upload.definitions.iter().find(|(name, _)| name == file).map(|(_, contents)| contents.clone())
    }

    fn put_if_different(&mut self, object: Object, contents: &[u8]) -> Result<(), ArchiveError> {
        if self.series.objects.contains_key(&object)
            && self.series.get(&object).is_ok_and(|old| old == contents)
        {
            return Ok(());
        }
        self.put(object, contents.to_vec())
    }

    fn put(&mut self, object: Object, contents: Vec<u8>) -> Result<(), ArchiveError> {
        let bytes = contents.len() as u64;
        let name = self.series.name.path(&object);
        self.series.bucket.put(&name, contents.into())?;
        // The object may replace a withdrawn pin.
        self.series.leftovers.retain(|leftover| *leftover != name);
        self.series.condition.damaged.remove(&name);
        self.series.objects.insert(object, bytes);
        Ok(())
    }
}

/// Whether two manifests are forms of one snapshot.
fn is_same_state(one: &Manifest, other: &Manifest) -> bool {
    one.term == other.term && one.seq == other.seq && one.identity() == other.identity()
}

fn local_manifest(store: &Store, id: SnapshotId) -> Option<VersionedManifest> {
    let (_, encoded) = store.manifest(id).ok()?;
    VersionedManifest::decode(&encoded).ok().map(|(_, manifest)| manifest)
}

/// Whether two manifests describe the same state, and need the same keys.
fn is_same_form(one: &VersionedManifest, other: &VersionedManifest) -> bool {
    is_same_state(one, other) && needed_keys(one) == needed_keys(other)
}

/// Reads a pack, which a rebase may have dropped. A damaged one is quarantined, so that the node repairs it.
fn read_pack(store: &Store, id: PackId) -> Result<Vec<u8>, ReadError> {
    let object = Object::Pack(id);
    let reader = store.read_remains(id)?;
    let mut contents = vec![0; reader.len().min(object.bytes_max()) as usize];
    let outcome = reader.read_at(0, &mut contents);
    if outcome.is_ok() && object.is_intact(&contents) {
        return Ok(contents);
    }
    store.set_aside_if_damaged(id)?;
    outcome?;
    let path = store.path().join(object.to_string());
    Err(Fault::Damaged { path, reason: "it does not match its hash".to_owned() }.into())
}
