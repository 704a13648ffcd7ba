//! Named pins, with which users keep a snapshot across rebases.
//!
//! Each pin is a small file rather than a journal entry, because the journal can be rebuilt from packs and manifests
//! and a pin cannot. A pin identifies its snapshot by properties that no rebase changes, so rebases need not update
//! it and it is valid on every node that has a copy.
//!
//! On a node, a removal renames the file to `NAME.removed-NUMBER`. That record distinguishes a removed pin from a lost
//! one, whose copies on other nodes and in the archive must stay.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_proto::{
    CodecError, ContentHash, Format, Held, Manifest, PinName, ServiceName, SnapshotId, Term, decode, encode,
};

use crate::error::{DiskContext, ErrorKind, Fault, ReadError};
use crate::format::truncated;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::state::catalog::view::{Snapshot, State};
use crate::sys::disk::{Disk, list_if_exists};
use crate::sys::layout::Layout;
use crate::sys::reserve::with_reserve;
use crate::sys::temporary::TemporaryFile;

const FORMAT: Format = Format { name: "pin", magic: *b"SUSn", version: 1, bytes_max: limits::PIN_BYTES_MAX };

/// The properties of a snapshot that a rebase preserves.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Identity {
    service: ServiceName,
    term: Term,
    seq: u64,
    content: ContentHash,
}

impl Identity {
    pub(crate) fn of(snapshot: &Snapshot) -> Self {
        Self::of_manifest(&snapshot.manifest)
    }

    fn of_manifest(manifest: &Manifest) -> Self {
        let service = manifest.service.clone();
        Self { service, term: manifest.term, seq: manifest.seq, content: manifest.identity() }
    }
}

/// The contents of a pin file.
#[derive(Debug, Serialize, Deserialize)]
struct PinFile {
    identity: Identity,
    /// The snapshot's id when it was pinned, for display.
    pinned_as: SnapshotId,
}

/// All pins of a store, by snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NamedPins(BTreeMap<Identity, Vec<PinName>>);

impl NamedPins {
    /// The names of a snapshot's pins.
    pub(crate) fn of(&self, snapshot: &Snapshot) -> &[PinName] {
        self.0.get(&Identity::of(snapshot)).map_or(&[], Vec::as_slice)
    }

    /// Reads all pins. An unreadable pin is an error, because it may protect any snapshot.
    pub(crate) fn read(disk: &dyn Disk, layout: &Layout) -> Result<Self, Fault> {
        let mut pins: BTreeMap<Identity, Vec<PinName>> = BTreeMap::new();
        for (name, file) in read_files(disk, layout)? {
            pins.entry(file.identity).or_default().push(name);
        }
        Ok(Self(pins))
    }
}

fn read_files(disk: &dyn Disk, layout: &Layout) -> Result<Vec<(PinName, PinFile)>, Fault> {
    let dir = layout.pins();
    let entries = list_if_exists(disk, &dir)?.unwrap_or_default();
    let mut files = Vec::new();
    for entry in entries {
        // Ignore files that do not belong to the store.
        let Ok(name) = PinName::new(entry.name) else { continue };
        if entry.folder {
            return Err(Fault::damaged(&layout.pin(&name), "it is a directory"));
        }
        files.push((name.clone(), read_file(disk, &layout.pin(&name))?));
    }
    files.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(files)
}

fn read_file(disk: &dyn Disk, path: &Path) -> Result<PinFile, Fault> {
    let encoded = disk.read_file(path, limits::PIN_BYTES_MAX, "pin")?;
    PinFile::decode(&encoded).map_err(|reason| Fault::damaged(path, reason))
}

/// The size of the checksum at the end of a pin. A flipped bit must not redirect or disable the pin.
const CHECK_BYTES: usize = 16;

fn check(encoded: &[u8]) -> [u8; CHECK_BYTES] {
    truncated(blake3::hash(encoded).as_bytes())
}

impl PinFile {
    fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let mut encoded = encode(FORMAT, self)?;
        encoded.extend(check(&encoded));
        Ok(encoded)
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        let (encoded, found) = bytes.split_last_chunk().ok_or("it is truncated")?;
        if check(encoded) != *found {
            return Err("its checksum does not match".to_owned());
        }
        decode(FORMAT, encoded).map_err(|error| error.to_string())
    }
}

/// Parses a pin with and without its checksum, for fuzzing.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn try_decode(bytes: &[u8]) {
    let _ = PinFile::decode(bytes);
    let _ = decode::<PinFile>(FORMAT, bytes);
}

/// A named pin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NamedPin {
    /// Its name.
    pub name: PinName,
    /// The service of the pinned snapshot.
    pub service: ServiceName,
    /// The snapshot's sequence number.
    pub seq: u64,
    /// The snapshot's current id; `None` if it is not in this store.
    pub snapshot: Option<SnapshotId>,
    /// The snapshot's id when it was pinned.
    pub pinned_as: SnapshotId,
}

/// An error from setting or removing a pin.
#[derive(Debug, thiserror::Error)]
pub enum PinError {
    /// Another snapshot has a pin with this name.
    #[error("pin {name} already exists for another snapshot")]
    Exists {
        /// The name.
        name: PinName,
    },
    /// There is no such pin.
    #[error("there is no pin {name} in this store")]
    Absent {
        /// The name.
        name: PinName,
    },
    /// The store has the maximum number of pins.
    #[error("the store already has the maximum of {max} pins")]
    TooMany {
        /// The limit.
        max: usize,
    },
    /// The pin cannot be encoded.
    #[error("could not encode the pin")]
    Encode(#[from] sustain_proto::CodecError),
    /// The snapshot is not in this store.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A file or journal error.
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl PinError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Exists { .. } | Self::TooMany { .. } | Self::Encode(_) => ErrorKind::Refused,
            Self::Absent { .. } => ErrorKind::NotFound,
            Self::Read(error) => error.kind(),
            Self::Fault(fault) => fault.kind(),
        }
    }
}

/// Implements [`Store::pin`](crate::Store::pin).
pub(crate) fn pin(catalog: &Catalog, snapshot: SnapshotId, name: &PinName) -> Result<NamedPin, PinError> {
    // Hold the lock until the pin exists: a rebase reads the pins again under the same lock.
    let _commit = catalog.begin_commit()?;
    let snapshot = {
        let state = catalog.state();
        let found = state.follow(snapshot);
        found.ok_or_else(|| ReadError::NotFound { selector: snapshot.to_string() })?
    };
    let identity = Identity::of(&snapshot);
    let files = read_files(catalog.disk.as_ref(), &catalog.layout)?;
    if let Some((_, file)) = files.iter().find(|(taken, _)| taken == name) {
        if file.identity != identity {
            return Err(PinError::Exists { name: name.clone() });
        }
        return Ok(describe(&catalog.state(), name.clone(), file));
    }
    if files.len() >= limits::NAMED_PINS_MAX {
        return Err(PinError::TooMany { max: limits::NAMED_PINS_MAX });
    }
    let file = PinFile { identity, pinned_as: snapshot.id };
    let encoded = file.encode()?;
    let dir = catalog.layout.pins();
    catalog.disk.create_dir(&dir)?;
    catalog.disk.sync_dir(catalog.layout.root())?;
    let temporary = TemporaryFile::write(&catalog.disk, &catalog.layout, "pin", &encoded)?;
    temporary.rename(&catalog.layout.pin(name))?;
    catalog.disk.sync_dir(&dir)?;
    Ok(describe(&catalog.state(), name.clone(), &file))
}

/// Implements [`Store::unpin`](crate::Store::unpin).
pub(crate) fn unpin(catalog: &Catalog, name: &PinName) -> Result<(), PinError> {
    let _commit = catalog.begin_commit()?;
    let disk = catalog.disk.as_ref();
    let path = catalog.layout.pin(name);
    let earlier = list_removals(catalog)?;
    let number = earlier.last().map_or(0, |last| last.number.saturating_add(1));
    let record = path.with_file_name(format!("{name}{REMOVED}{number}"));
    // The pins of a standalone store have no copies, so a record would only take space.
    let is_standalone = catalog.keys.makes_keys();
    let withdraw = || if is_standalone { disk.remove(&path) } else { disk.rename(&path, &record) };
    let attempt = || match withdraw() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        outcome => outcome.during("remove", &path).map(|()| true),
    };
    match with_reserve(disk, &catalog.layout, attempt) {
        Ok(true) => {}
        Ok(false) => return Err(PinError::Absent { name: name.clone() }),
        // Removing a pin may be the only way to free space. Without the record, its other copies stay.
        Err(fault) if fault.kind() == ErrorKind::NoSpace => disk.remove(&path).during("remove", &path)?,
        Err(fault) => return Err(fault.into()),
    }
    for oldest in earlier.iter().rev().skip(limits::REMOVED_PINS_MAX - 1) {
        // The next removal tries again.
        let _ = disk.remove(&oldest.path);
    }
    Ok(disk.sync_dir(&catalog.layout.pins())?)
}

/// Separates the name of a removed pin from the number of its removal. No pin's name has a dot.
const REMOVED: &str = ".removed-";

/// The file of a removed pin.
#[derive(Debug)]
struct Removal {
    number: u64,
    name: PinName,
    path: PathBuf,
}

/// Lists the files of removed pins, oldest first.
fn list_removals(catalog: &Catalog) -> Result<Vec<Removal>, Fault> {
    let dir = catalog.layout.pins();
    let parse = |file: &str| {
        let (name, number) = file.split_once(REMOVED)?;
        Some(Removal { number: number.parse().ok()?, name: name.parse().ok()?, path: dir.join(file) })
    };
    let entries = list_if_exists(catalog.disk.as_ref(), &dir)?.unwrap_or_default();
    let mut removals: Vec<Removal> =
        entries.iter().filter(|entry| !entry.folder).filter_map(|entry| parse(&entry.name)).collect();
    removals.sort_by_key(|removal| removal.number);
    Ok(removals)
}

/// The pins of one service that [`Store::unpin`](crate::Store::unpin) has recently removed from a store.
#[derive(Debug)]
pub struct RemovedPins(Vec<(Removal, Identity)>);

impl RemovedPins {
    /// Reads the records. An unreadable one proves nothing, and is left out.
    pub(crate) fn read(catalog: &Catalog, service: &ServiceName) -> Result<Self, Fault> {
        let mut removed = Vec::new();
        for removal in list_removals(catalog)? {
            let Ok(file) = read_file(catalog.disk.as_ref(), &removal.path) else { continue };
            if file.identity.service == *service {
                removed.push((removal, file.identity));
            }
        }
        Ok(Self(removed))
    }

    /// Whether a pin with this name was removed from this snapshot, or from a rebased form of it.
    #[must_use]
    pub fn has(&self, name: &PinName, manifest: &Manifest) -> bool {
        self.named(name).any(|identity| *identity == Identity::of_manifest(manifest))
    }

    /// Whether a pin with this name was removed from the snapshot at this position.
    #[must_use]
    pub fn has_at(&self, name: &PinName, position: Held) -> bool {
        self.named(name).any(|identity| identity.term == position.term && identity.seq == position.seq)
    }

    fn named(&self, name: &PinName) -> impl Iterator<Item = &Identity> {
        self.0.iter().filter(move |(removal, _)| removal.name == *name).map(|(_, identity)| identity)
    }
}

/// Removes a service's pins and records of removals, except those of the given snapshots. The caller holds the commit
/// lock.
pub(super) fn unpin_all_but(
    catalog: &Catalog,
    service: &ServiceName,
    kept: &[Arc<Snapshot>],
) -> Result<(), Fault> {
    let set = read_files(catalog.disk.as_ref(), &catalog.layout)?.into_iter();
    let removed = RemovedPins::read(catalog, service)?.0.into_iter();
    let mut files: Vec<_> = set.map(|(name, file)| (catalog.layout.pin(&name), file.identity)).collect();
    files.extend(removed.map(|(removal, identity)| (removal.path, identity)));
    files.retain(|(_, identity)| {
        identity.service == *service && kept.iter().all(|it| Identity::of(it) != *identity)
    });
    for (path, _) in &files {
        catalog.disk.remove(path).during("remove", path)?;
    }
    if files.is_empty() { Ok(()) } else { catalog.disk.sync_dir(&catalog.layout.pins()) }
}

/// Implements [`Store::pins`](crate::Store::pins).
pub(crate) fn pins(catalog: &Catalog) -> Result<Vec<NamedPin>, PinError> {
    let files = read_files(catalog.disk.as_ref(), &catalog.layout)?;
    let state = catalog.state();
    Ok(files.into_iter().map(|(name, file)| describe(&state, name, &file)).collect())
}

fn describe(state: &State, name: PinName, file: &PinFile) -> NamedPin {
    let same = state.all_of_service(&file.identity.service);
    // Use the snapshot's newest form.
    let snapshot = same.iter().rev().find(|snapshot| Identity::of(snapshot) == file.identity);
    NamedPin {
        name,
        service: file.identity.service.clone(),
        seq: file.identity.seq,
        snapshot: snapshot.map(|snapshot| snapshot.id),
        pinned_as: file.pinned_as,
    }
}
