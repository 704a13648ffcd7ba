//! Keeps a node from starting without a disk that it has used. It would otherwise create its directories on the file
//! system beneath the mount point, fill that, and forget what it had recorded.
//!
//! A file beside the node's key names the mount point of each directory that is on another file system than the key.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sustain_base::{check_links, replace_file};

use super::Daemon;
use super::error::DaemonError;
use crate::config::Config;

/// The mount point of each directory, by the directory's configured path.
type MountPoints = BTreeMap<PathBuf, PathBuf>;

fn record_of(key_file: &Path) -> PathBuf {
    key_file.with_extension("mounts")
}

/// The topmost directory of the file system that has this path, after any links. None if the path does not exist.
fn mount_point_of(path: &Path) -> Option<PathBuf> {
    let path = path.canonicalize().ok()?;
    let device = path.metadata().ok()?.dev();
    let within =
        path.ancestors().take_while(|it| it.metadata().is_ok_and(|metadata| metadata.dev() == device));
    within.last().map(Path::to_owned)
}

/// Whether a directory has lost the file system that was mounted at `recorded`. It has not if it leads to another disk.
fn is_unmounted(directory: &Path, recorded: &Path) -> bool {
    if mount_point_of(recorded).as_deref() == Some(recorded) {
        return false;
    }
    mount_point_of(directory).is_none_or(|present| recorded.starts_with(present))
}

/// Checks that each directory still has the disk that it had when the node last started, and that its links work.
pub(super) fn check(key_file: &Path, directories: [&Path; 2]) -> Result<(), DaemonError> {
    let record = record_of(key_file);
    let recorded: MountPoints =
        serde_json::from_slice(&fs::read(&record).unwrap_or_default()).unwrap_or_default();
    for directory in directories {
        if let Some(mount_point) = recorded.get(directory).filter(|it| is_unmounted(directory, it)) {
            let mount_point = mount_point.clone();
            return Err(DaemonError::Unmounted { directory: directory.to_owned(), mount_point, record });
        }
        check_links(directory).map_err(DaemonError::Link)?;
    }
    Ok(())
}

impl Daemon {
    /// Checks that the disks of a node's directories are mounted, without starting it.
    ///
    /// # Errors
    /// If one is not.
    pub fn check_disks(config: &Config) -> Result<(), DaemonError> {
        check(&config.key_file, [&config.store, &config.run])
    }
}

/// Records where the directories are now. They must exist.
pub(super) fn record(key_file: &Path, directories: [&Path; 2]) {
    let of_key = mount_point_of(key_file);
    let mut points = MountPoints::new();
    for directory in directories {
        if let Some(point) = mount_point_of(directory).filter(|point| Some(point) != of_key.as_ref()) {
            points.insert(directory.to_owned(), point);
        }
    }
    let record = record_of(key_file);
    let before = fs::read(&record).ok();
    let Ok(bytes) = serde_json::to_vec(&points) else { return };
    let is_needed = before.map_or(!points.is_empty(), |before| before != bytes);
    if is_needed && let Err(error) = replace_file(&record, &bytes) {
        tracing::warn!(file = %record.display(), %error, "cannot record the mount points of the node's disks");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_is_frozen() {
        let store = Path::new("/no-such-disk/store");
        let points = MountPoints::from([(store.to_owned(), "/no-such-disk".into())]);
        let bytes = crate::frozen::assert_bytes("node-mounts", &[serde_json::to_vec(&points).unwrap()]);
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("node.mounts"), &bytes[0]).unwrap();
        let checked = check(&directory.path().join("node.key"), [store, directory.path()]);
        assert!(matches!(checked, Err(DaemonError::Unmounted { .. })));
    }
}
