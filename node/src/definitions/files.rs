//! The registry on disk: one file per service, `NAME.ID`, replaced atomically. The files are inside the store, so that
//! one surviving disk has everything but the cluster secret. Each has a second copy, because one bad sector in it would
//! make all snapshots of the service unreadable.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sustain_base::replace_file;
use sustain_proto::{Format, KeyId, ServiceName, bounded};

use super::error::DefinitionError;
use super::limits;
use super::logic::authority::check;
use super::logic::fact::{Authority, Fact, ServiceId};
use super::logic::ledger::{Heads, merge};
use super::logic::settings::{self, RecordKey};

const DIRECTORY: &str = "definitions";
/// The file with the authorities that a node without the cluster secret trusts.
const AUTHORITIES: &str = "authorities";
/// The file with the keys of the cluster's recipients, on such a node.
const RECORD_KEYS: &str = "record-keys";
/// The suffix of a file's second copy.
const COPY: &str = ".copy";
const FORMAT: Format =
    Format { name: "definitions file", magic: *b"SUDf", version: 1, bytes_max: limits::FILE_BYTES_MAX };

#[derive(Serialize, Deserialize)]
struct Body {
    #[serde(deserialize_with = "bounded::list::<_, _, { 2 * limits::HEADS_MAX }>")]
    facts: Vec<Fact>,
    freed: Option<BTreeSet<KeyId>>,
}

/// The contents of a service's file.
pub(super) struct Record {
    pub(super) name: ServiceName,
    pub(super) id: ServiceId,
    pub(super) heads: Heads,
    /// After a purge, the keys whose data this node has removed.
    pub(super) freed: Option<BTreeSet<KeyId>>,
}

/// The registry's directory in a store.
#[derive(Debug)]
pub(super) struct Files(PathBuf);

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DefinitionError {
    move |source| DefinitionError::Disk { action, path: path.to_owned(), source }
}

impl Files {
    pub(super) fn in_store(store: &Path) -> Self {
        Self(store.join(DIRECTORY))
    }

    /// Lists the services that have a file.
    fn services(&self) -> Result<BTreeSet<(ServiceName, ServiceId)>, DefinitionError> {
        let mut services = BTreeSet::new();
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(services),
            entries => entries.map_err(failed("list", &self.0))?,
        };
        for entry in entries {
            services.extend(parse_name(&entry.map_err(failed("list", &self.0))?.path()));
        }
        Ok(services)
    }

    /// Reads all records, and lists the files of which both copies are damaged. The peers replace those.
    pub(super) fn read_all(&self) -> Result<(Vec<Record>, Vec<PathBuf>), DefinitionError> {
        let mut records = Vec::new();
        let mut damaged = Vec::new();
        for (name, id) in self.services()? {
            match self.copies(&name, id).flatten().next() {
                Some(record) => records.push(record),
                None => damaged.push(self.0.join(format!("{name}.{id}"))),
            }
        }
        Ok((records, damaged))
    }

    /// Returns the name and an intact copy of each file about services of this name, including purged ones.
    pub(super) fn export(&self, name: &ServiceName) -> Result<Vec<(String, Vec<u8>)>, DefinitionError> {
        let mut files = Vec::new();
        for (_, id) in self.services()?.into_iter().filter(|(service, _)| service == name) {
            let file = format!("{name}.{id}");
            let path = self.0.join(&file);
            let bytes = read_intact(&path).or_else(|| read_intact(&self.0.join(format!("{file}{COPY}"))));
            let bytes = bytes.ok_or_else(|| failed("read", &path)(io::ErrorKind::InvalidData.into()))?;
            files.push((file, bytes));
        }
        Ok(files)
    }

    /// Whether both copies of a service's file are readable.
    pub(super) fn is_intact(&self, name: &ServiceName, id: ServiceId) -> bool {
        self.copies(name, id).all(|copy| copy.is_some())
    }

    fn copies(&self, name: &ServiceName, id: ServiceId) -> impl Iterator<Item = Option<Record>> {
        let path = move |suffix| self.0.join(format!("{name}.{id}{suffix}"));
        ["", COPY].into_iter().map(move |suffix| record(name.clone(), id, read(&path(suffix))?))
    }

    pub(super) fn write(&self, record: &Record) -> Result<(), DefinitionError> {
        let facts = record.heads.iter().map(|head| head.fact.clone()).collect();
        let (name, body) =
            (format!("{}.{}", record.name, record.id), Body { facts, freed: record.freed.clone() });
        // The first copy is read first, so a failure of either write leaves the old state in effect.
        self.replace(&format!("{name}{COPY}"), &body)?;
        self.replace(&name, &body)
    }

    /// When a service's file last changed, by this machine's clock.
    pub(super) fn changed_ms(&self, name: &ServiceName, id: ServiceId) -> Option<u64> {
        let modified = self.0.join(format!("{name}.{id}")).metadata().ok()?.modified().ok()?;
        Some(crate::clock::millis(modified.duration_since(UNIX_EPOCH).ok()?))
    }

    /// Marks a service's file as changed now.
    pub(super) fn touch(&self, name: &ServiceName, id: ServiceId) -> Result<(), DefinitionError> {
        let path = self.0.join(format!("{name}.{id}"));
        match File::open(&path).and_then(|file| file.set_modified(SystemTime::now())) {
            // The node writes it again.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            touched => touched.map_err(failed("touch", &path)),
        }
    }

    /// The trusted authorities. If the file is damaged, the node learns them again.
    pub(super) fn read_authorities(&self) -> BTreeSet<Authority> {
        read(&self.0.join(AUTHORITIES)).unwrap_or_default()
    }

    pub(super) fn write_authorities(&self, authorities: &BTreeSet<Authority>) -> Result<(), DefinitionError> {
        self.replace(AUTHORITIES, authorities)
    }

    /// If the file is damaged, the node asks for the keys again.
    pub(super) fn read_record_keys(&self) -> Vec<RecordKey> {
        read(&self.0.join(RECORD_KEYS)).unwrap_or_default()
    }

    pub(super) fn write_record_keys(&self, keys: &[RecordKey]) -> Result<(), DefinitionError> {
        self.replace(RECORD_KEYS, &keys)
    }

    /// Writes an exported file. The cluster's settings come with each service's snapshot, and the newest ones stay.
    pub(super) fn import(&self, file: &str, bytes: &[u8]) -> Result<(), DefinitionError> {
        let Some((name, id)) =
            parse_name(Path::new(file)).filter(|(name, _)| name.as_str() == settings::NAME)
        else {
            return self.replace_encoded(file, bytes);
        };
        let present = self.copies(&name, id).flatten().next();
        self.replace_encoded(file, bytes)?;
        let imported = self.copies(&name, id).flatten().next();
        match present.zip(imported) {
            Some((present, imported)) => {
                self.write(&Record { heads: merge(&present.heads, &imported.heads), ..imported })
            }
            None => Ok(()),
        }
    }

    fn replace(&self, name: &str, body: &impl Serialize) -> Result<(), DefinitionError> {
        let mut bytes = sustain_proto::encode(FORMAT, body)?;
        bytes.extend_from_slice(blake3::hash(&bytes).as_bytes());
        self.replace_encoded(name, &bytes)
    }

    fn replace_encoded(&self, name: &str, bytes: &[u8]) -> Result<(), DefinitionError> {
        if !self.0.is_dir() {
            let store = self.0.parent().unwrap_or(&self.0);
            let created = fs::create_dir_all(&self.0).and_then(|()| File::open(store)?.sync_all());
            created.map_err(failed("create", &self.0))?;
        }
        let path = self.0.join(name);
        replace_file(&path, bytes).map_err(failed("write", &path))
    }
}

fn parse_name(path: &Path) -> Option<(ServiceName, ServiceId)> {
    let (name, id) = path.file_name()?.to_str()?.split_once('.')?;
    Some((name.parse().ok()?, id.strip_suffix(COPY).unwrap_or(id).parse().ok()?))
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = read_intact(path)?;
    let (body, _hash) = bytes.split_last_chunk::<32>()?;
    sustain_proto::decode(FORMAT, body).ok()
}

/// Reads a file if it ends in the hash of its contents.
fn read_intact(path: &Path) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(limits::FILE_BYTES_MAX as u64 + 32).read_to_end(&mut bytes).ok()?;
    let (body, hash) = bytes.split_last_chunk::<32>()?;
    (blake3::hash(body) == *hash).then_some(bytes)
}

fn record(name: ServiceName, id: ServiceId, body: Body) -> Option<Record> {
    let is_about = |fact: &Fact| fact.revision.name == name && fact.revision.id == id;
    let checked =
        body.facts.into_iter().map(|fact| Some(fact).filter(is_about).and_then(check).map(Into::into));
    Some(Record { heads: checked.collect::<Option<_>>()?, name, id, freed: body.freed })
}
