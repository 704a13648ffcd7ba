//! The source of a store's keys, and the key note that records it.
//!
//! A standalone store keeps its services' secrets in its own [key files](super::key_files). A store that belongs to a
//! cluster has only the key note, a file named `key`. It has three lines: a title with the version, `given` with the
//! id of the cluster's secret, and a checksum of the first two.
//!
//! The version is the format of the store. Every format 2 store has a note, if need be without the second line,
//! because releases that know only format 1 read it before they change anything.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fmt, io};

use sustain_proto::checked_text::format_checked;
use sustain_proto::human::decode_text;
use sustain_proto::{KeyId, ServiceName, StoreFormat};

use super::{KeyRing, key_files};
use crate::error::{DiskContext, Fault, OpenError};
use crate::format::secret::{Secret, Secrets};
use crate::limits;
use crate::sys::disk::Disk;
use crate::sys::layout::Layout;
use crate::sys::temporary::TemporaryFile;
use crate::v1::{ASSUMED_FORMAT, Capabilities, READABLE_FORMATS};

/// The prefix of the title in every version.
const TITLE_START: &str = "sustain store key, version ";

/// The source of the secrets from which services' keys are derived.
#[derive(Clone, PartialEq, Eq)]
pub enum KeySource {
    /// The store's own files `keys/SERVICE`, each created by its service's first push.
    Own,
    /// A supplied secret from which every service's key is derived. The store records only its id.
    Given([u8; 32]),
    /// A cluster's secrets.
    Cluster(ClusterKeys),
    /// No keys. Encrypted data can be stored, verified by hash and forwarded, but not read.
    None,
}

/// The secrets of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterKeys {
    /// The secrets for all services that are not listed in `services`; `None` if this node lacks them.
    pub secrets: Option<Secrets>,
    /// Services with their own secrets; `None` if this node lacks them.
    pub services: BTreeMap<ServiceName, Option<Secrets>>,
}

impl fmt::Debug for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Own => "Own",
            Self::Given(_) => "Given(..)",
            Self::Cluster(_) => "Cluster(..)",
            Self::None => "None",
        })
    }
}

/// The contents of the key note.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Note {
    pub(crate) format: StoreFormat,
    /// The id of the cluster's secret.
    pub(crate) given: Option<KeyId>,
}

impl Default for Note {
    /// The meaning of a missing note.
    fn default() -> Self {
        Self { format: ASSUMED_FORMAT, given: None }
    }
}

/// Reads the key note for opening the store. A damaged note counts as missing if it can be rewritten: supplied keys
/// can be checked against the manifests, and a store whose `journal` has format 2 is standalone if it has key files.
pub(crate) fn open_note(
    disk: &dyn Disk,
    layout: &Layout,
    source: &KeySource,
    journal: impl FnOnce() -> Option<StoreFormat>,
) -> Result<Note, Fault> {
    let can_be_rewritten = || {
        matches!(source, KeySource::Given(_) | KeySource::Cluster(_))
            || (journal().is_some_and(StoreFormat::always_has_key_note) && disk.stamp(&layout.keys()).is_ok())
    };
    match read_note(disk, layout) {
        Err(Fault::Damaged { path, reason }) if reason != OTHER_VERSION && can_be_rewritten() => {
            tracing::warn!(path = %path.display(), reason, "the key note is damaged and will be rewritten");
            Ok(Note::default())
        }
        note => note,
    }
}

/// Builds the key ring. `noted` is the secret that the key note names.
pub(crate) fn read_keys(
    disk: &dyn Disk,
    layout: &Layout,
    source: KeySource,
    noted: Option<KeyId>,
) -> Result<(KeyRing, KeyNote), OpenError> {
    let path = || layout.root().to_owned();
    let given = match source {
        KeySource::None => {
            return Ok((
                KeyRing::default(),
                KeyNote { own: false, on_disk: noted.is_some(), is_older: false },
            ));
        }
        KeySource::Own if noted.is_some() => return Err(OpenError::ClusterKey { path: path() }),
        KeySource::Own => {
            let mut ring = KeyRing::default();
            for (service, secrets) in key_files::read_all(disk, layout)? {
                ring.set_read(&service, secrets);
            }
            return Ok((ring, KeyNote { own: true, on_disk: true, is_older: false }));
        }
        KeySource::Given(secret) => {
            let secrets = Secrets::one(Secret::from_bytes(secret));
            ClusterKeys { secrets: Some(secrets), services: BTreeMap::new() }
        }
        KeySource::Cluster(given) => given,
    };
    // A note that names an older secret must be updated, because that secret may be removed.
    let mut on_disk = true;
    if let Some(secrets) = &given.secrets {
        if noted.is_some_and(|id| secrets.iter().all(|secret| secret.id() != id)) {
            return Err(OpenError::WrongKey { path: path() });
        }
        on_disk = noted == Some(secrets.newest().id());
    }
    Ok((KeyRing::given(given), KeyNote { own: false, on_disk, is_older: noted.is_some() && !on_disk }))
}

/// Reads the key note.
pub(crate) fn read_note(disk: &dyn Disk, layout: &Layout) -> Result<Note, Fault> {
    let path = layout.key();
    let Some(text) = read_text(disk, &path)? else { return Ok(Note::default()) };
    parse(&text).map_err(|reason| Fault::damaged(&path, reason))
}

/// Changes the key note atomically and durably. A damaged note is replaced.
pub(crate) fn change_note(
    disk: &Arc<dyn Disk>,
    layout: &Layout,
    change: impl FnOnce(Note) -> Note,
) -> Result<(), Fault> {
    let note = match read_note(disk.as_ref(), layout) {
        Err(Fault::Damaged { reason, .. }) if reason != OTHER_VERSION => Note::default(),
        note => note?,
    };
    write_text(disk, layout, &layout.key(), &format(change(note)))?;
    disk.sync_dir(layout.root())
}

/// Reads a small text file, if it exists.
pub(crate) fn read_text(disk: &dyn Disk, path: &std::path::Path) -> Result<Option<String>, Fault> {
    let file = match disk.open(path, false) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Fault::reading(path, error)),
    };
    let bytes = file.bytes().during("read", path)?;
    if bytes > limits::KEY_FILE_BYTES_MAX {
        return Err(Fault::damaged(path, "it is too large for a key file"));
    }
    let mut text = vec![0; usize::try_from(bytes).unwrap_or(0)];
    file.read_at(0, &mut text).map_err(|error| Fault::reading(path, error))?;
    decode_text(&text).map(Some).map_err(|_| Fault::damaged(path, "it is not UTF-8 text"))
}

/// Replaces a text file atomically. The caller syncs the directory.
pub(crate) fn write_text(
    disk: &Arc<dyn Disk>,
    layout: &Layout,
    path: &std::path::Path,
    text: &str,
) -> Result<(), Fault> {
    let temporary = TemporaryFile::write(disk, layout, "key", text.as_bytes())?;
    temporary.rename(path)
}

const OTHER_VERSION: &str = "this build cannot read this version of the key file";

fn format(Note { format, given }: Note) -> String {
    format_checked(&format!("{TITLE_START}{format}"), given.map(|id| ("given", id)))
}

pub(crate) fn parse(text: &str) -> Result<Note, &'static str> {
    let mut lines = text.lines();
    let version = lines.next().and_then(|title| title.strip_prefix(TITLE_START)).unwrap_or_default();
    let store_format = match READABLE_FORMATS.into_iter().find(|format| format.to_string() == version) {
        Some(format) => format,
        None if version.parse::<u32>().is_ok() => return Err(OTHER_VERSION),
        None => return Err("it does not start with a key file header"),
    };
    let line = lines.next().ok_or("it is truncated")?;
    let given = line.strip_prefix("given ").and_then(|digits| digits.parse().ok());
    if given.is_none() && !store_format.always_has_key_note() {
        return Err("it names no key");
    }
    let note = Note { format: store_format, given };
    if text == format(note) { Ok(note) } else { Err("its checksum does not match") }
}

/// The state of the key note when the store was opened.
#[derive(Debug)]
pub(crate) struct KeyNote {
    /// Whether the store generates its own keys.
    pub(crate) own: bool,
    /// Whether the note on disk is up to date.
    pub(crate) on_disk: bool,
    /// Whether it names one of the given secrets other than the newest.
    pub(crate) is_older: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_are_read_back_and_any_changed_byte_is_refused() {
        let given = Some(KeyId::from_bytes([9; 8]));
        for (format, given) in [(StoreFormat::V1, given), (StoreFormat::V2, given), (StoreFormat::V2, None)] {
            check(Note { format, given });
        }
    }

    fn check(note: Note) {
        let text = format(note);
        assert_eq!(parse(&text), Ok(note));
        for position in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[position] ^= 1;
            assert!(parse(&String::from_utf8(bytes).unwrap()).is_err(), "byte {position}");
        }
        for end in 0..text.len() {
            assert!(parse(&text[..end]).is_err(), "truncated at {end}");
        }
    }
}
