//! `disk.json`, which describes a disk. It is written when the disk is created, and when it grows.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

const FILE: &str = "disk.json";
const VERSION: u32 = 1;
/// Maximum size of the file.
const BYTES_MAX: u64 = 64 << 10;

/// The properties of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Description {
    version: u32,
    pub(crate) disk_bytes: u64,
    /// The size that the disk was created with, if it has grown since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grown_from: Option<u64>,
    pub(crate) base: BaseKind,
    /// Whether a flush syncs to stable storage.
    pub(crate) syncs: bool,
}

/// The kind of base below the layers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum BaseKind {
    /// A raw image, or a link to one, with this name in the disk's directory.
    Image { path: PathBuf, bytes: u64 },
    /// Chunks fetched on demand.
    Lazy,
}

impl Description {
    pub(crate) fn new(disk_bytes: u64, base: BaseKind, syncs: bool) -> Self {
        Self { version: VERSION, disk_bytes, grown_from: None, base, syncs }
    }

    /// The size of a lazy base.
    pub(crate) fn base_bytes(&self) -> u64 {
        self.grown_from.unwrap_or(self.disk_bytes)
    }

    /// The same disk, with a larger size.
    pub(crate) fn grown(&self, disk_bytes: u64) -> Self {
        Self { disk_bytes, grown_from: Some(self.base_bytes()), ..self.clone() }
    }

    /// Reads and validates the file.
    pub(crate) fn load(dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE);
        let wrong =
            |what: String| io::Error::new(io::ErrorKind::InvalidData, format!("{} {what}", path.display()));
        if fs::metadata(&path)?.len() > BYTES_MAX {
            return Err(wrong("is too long".to_owned()));
        }
        let found: Self = serde_json::from_slice(&fs::read(&path)?)
            .map_err(|error| wrong(format!("is corrupt: {error}")))?;
        if found.version != VERSION {
            return Err(wrong(format!(
                "has version {}, but this program reads version {VERSION}",
                found.version
            )));
        }
        // The disk server can rewrite this file, and must not make the node read another file for it.
        if matches!(&found.base, BaseKind::Image { path, .. } if path.file_name() != Some(path.as_os_str())) {
            return Err(wrong("names an image outside its directory".to_owned()));
        }
        Ok(found)
    }

    /// Writes the file atomically.
    pub(crate) fn save(&self, dir: &Path) -> io::Result<()> {
        let made = dir.join("disk.json.new");
        let mut file = File::create(&made)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        fs::rename(made, dir.join(FILE))
    }
}
