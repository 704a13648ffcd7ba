//! A node's archive settings. They contain credentials, so they are a private file beside the node's key, and are
//! neither replicated nor offered to joining nodes.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sustain_archive::{Keep, Location, Schedule, Unrecorded};
use sustain_base::replace_file;

use crate::config::{Config, Duration};
use crate::failure::Failure;
use crate::{exit, limits};

const HOUR_MS: u64 = 3_600_000;

/// Where and how often a node archives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveSettings {
    /// The archive.
    pub location: Location,
    /// The time between two uploads.
    pub every: Duration,
    /// The age above which the archive is a problem, if the operator has chosen one.
    pub stale_after: Option<Duration>,
    /// The time between two drills of each service's archive, if there are any.
    pub drill_every: Option<Duration>,
    /// The retention that a new archive gets. An existing one records its own.
    #[serde(flatten)]
    pub keep: Keep,
    /// Whether the location was set by a version that records the retention there. Version 0.2.0 pruned by `keep`.
    #[serde(default)]
    pub(super) records_retention: bool,
    pub(super) unrecorded: Option<Unrecorded>,
    /// Where the disk of a folder was mounted when it was set.
    pub(super) mount_point: Option<PathBuf>,
}

impl ArchiveSettings {
    /// The default settings for a location.
    #[must_use]
    pub fn new(location: Location) -> Self {
        Self {
            location,
            every: Duration::from_millis(HOUR_MS),
            stale_after: None,
            drill_every: None,
            keep: Keep::default(),
            records_retention: true,
            unrecorded: None,
            mount_point: None,
        }
    }

    /// Reads a node's settings, if it has any.
    ///
    /// # Errors
    /// If their file is unreadable or damaged.
    pub fn load(config: &Config) -> Result<Option<Self>, Failure> {
        read_json(&Self::path(config))
    }

    /// The file with the settings.
    #[must_use]
    pub fn path(config: &Config) -> PathBuf {
        config.key_file.with_extension("archive")
    }

    /// The age above which the archive is a problem. By default, two uploads may fail.
    #[must_use]
    pub fn stale_ms(&self) -> u64 {
        let default_ms = self.every.as_millis().saturating_mul(3).max(HOUR_MS);
        self.stale_after.map_or(default_ms, Duration::as_millis)
    }

    pub(super) fn schedule(&self) -> Schedule {
        Schedule { every_ms: self.every.as_millis(), stale_ms: self.stale_ms() }
    }

    pub(super) fn check(&self) -> Result<(), Failure> {
        let refuse = |why: String| Err(Failure::new(exit::USAGE, why));
        if self.every.as_millis() < 1_000 {
            return refuse("uploads must be at least a second apart".to_owned());
        }
        if self.stale_ms() <= self.every.as_millis() {
            let stale = Duration::from_millis(self.stale_ms());
            return refuse(format!(
                "--stale-after must be longer than the {} between uploads, and is {stale}",
                self.every
            ));
        }
        if self.drill_every.is_some_and(|every| every.as_millis() < 1_000) {
            return refuse("drills must be at least a second apart".to_owned());
        }
        Ok(())
    }
}

pub(super) fn check_keep(keep: Option<Keep>) -> Result<(), Failure> {
    let sum = keep.map_or(0, |it| it.retention().total());
    if sum > limits::ARCHIVE_KEEP_MAX {
        let why = format!("the --keep options may add up to at most {}", limits::ARCHIVE_KEEP_MAX);
        return Err(Failure::new(exit::USAGE, why));
    }
    Ok(())
}

/// Reads a file, if it exists. An error quotes nothing of its contents.
pub(super) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Failure> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(limits::ARCHIVE_FILE_BYTES_MAX).read_to_end(&mut bytes))
    {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::new(exit::FAILURE, format!("cannot read {}: {error}", path.display()))),
        Ok(_) => serde_json::from_slice(&bytes).map(Some).map_err(|_| {
            Failure::new(exit::CORRUPT, format!("{} is damaged", path.display()))
                .with_hint("run `snapctl archive off`, and then `snapctl archive set` with all options")
        }),
    }
}

/// Replaces a file with one that only its owner can read, or removes it.
pub(super) fn write_json(path: &Path, value: Option<&impl Serialize>) -> Result<(), Failure> {
    let outcome = match value {
        Some(value) => {
            serde_json::to_vec(value).map_err(io::Error::other).and_then(|json| replace_file(path, &json))
        }
        None if path.exists() => fs::remove_file(path),
        None => Ok(()),
    };
    outcome.map_err(|error| Failure::new(exit::FAILURE, format!("cannot write {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_are_frozen() {
        let keep = Keep { keep_last: 1, keep_hourly: 2, keep_daily: 3, ..Keep::NOTHING };
        let settings = ArchiveSettings {
            location: Location { url: "/mnt/a".to_owned(), endpoint: None, region: None, credentials: None },
            every: Duration::from_millis(5_000),
            stale_after: Some(Duration::from_millis(15_000)),
            drill_every: Some(Duration::from_millis(600_000)),
            keep,
            records_retention: true,
            unrecorded: Some(Unrecorded { from: Some(Keep { keep_last: 4, ..keep }), to: keep }),
            mount_point: Some("/mnt".into()),
        };
        crate::frozen::assert_values(
            "archive-settings",
            &[settings],
            |value| serde_json::to_vec(value).unwrap(),
            |bytes| serde_json::from_slice(bytes).unwrap(),
        );
    }
}
