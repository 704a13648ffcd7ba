//! Maps the files of a command-driver snapshot to regions.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{Mode, OFlags};
use sustain_proto::limits::{REGION_BYTES_MAX, REGIONS_MAX};
use sustain_proto::{Region, RegionName};
use sustain_store::{FileSource, RegionSource, RestoreTarget};

use crate::driver::SnapshotSink;
use crate::error::{ProgramError, SnapshotError};
use crate::stamp::Stamp;

/// A file of a snapshot.
#[derive(Debug)]
pub(super) struct RegionFile {
    pub(super) name: RegionName,
    pub(super) source: FileSource,
    path: PathBuf,
    file: File,
    stamp: Stamp,
}

impl RegionFile {
    fn open(name: RegionName, path: PathBuf) -> Result<Self, ProgramError> {
        let refused = |reason: String| ProgramError::Region { path: path.clone(), reason };
        let file = open(&path).map_err(|error| refused(error.to_string()))?;
        let stamp = file.metadata().map(|metadata| Stamp::of(&metadata));
        let stamp = stamp.map_err(|error| refused(error.to_string()))?;
        let source = file.try_clone().and_then(FileSource::from_file);
        let source = source.map_err(|error| refused(error.to_string()))?;
        if source.bytes() > REGION_BYTES_MAX {
            return Err(refused(format!(
                "it has {} bytes, but may have at most {REGION_BYTES_MAX}",
                source.bytes()
            )));
        }
        Ok(Self { name, source, path, file, stamp })
    }

    /// Verifies, after reading, that the file has not changed since it was opened.
    pub(super) fn check_unchanged(&self) -> Result<(), ProgramError> {
        match self.file.metadata() {
            Ok(metadata) if Stamp::of(&metadata) == self.stamp => Ok(()),
            _ => {
                let reason = "it changed while it was read, after `snapshot` had exited".to_owned();
                Err(ProgramError::Region { path: self.path.clone(), reason })
            }
        }
    }
}

/// Opens the files in a snapshot directory, sorted by name. Accepts only regular files with valid region names,
/// because a symlink could expose an unrelated host file.
pub(super) fn list(dir: &Path) -> Result<Vec<RegionFile>, ProgramError> {
    let unreadable = |source: io::Error| ProgramError::Folder { doing: "read", path: dir.to_owned(), source };
    // Hold the directory open, so that all entries come from the same directory.
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let held = rustix::fs::open(dir, flags, Mode::empty()).map_err(|error| unreadable(error.into()))?;
    let mut regions = Vec::new();
    let mut found = 0;
    for entry in fs::read_dir(format!("/proc/self/fd/{}", held.as_raw_fd())).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        found += 1;
        if found > REGIONS_MAX {
            break;
        }
        let name = entry.file_name().to_string_lossy().parse::<RegionName>();
        let name = name.map_err(|error| ProgramError::Region {
            path: dir.join(entry.file_name()),
            reason: error.to_string(),
        })?;
        regions.push(RegionFile::open(name, entry.path()).map_err(|error| named(error, dir))?);
    }
    if found == 0 || found > REGIONS_MAX {
        return Err(ProgramError::Regions { path: dir.to_owned(), found, max: REGIONS_MAX });
    }
    regions.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(regions)
}

/// Passes each file to the sink as an entire region.
pub(super) fn pass(files: Vec<RegionFile>, sink: &mut dyn SnapshotSink) -> Result<(), SnapshotError> {
    for file in files {
        sink.region(&file.name, &file.source, None)
            .map_err(|source| SnapshotError::Sink { region: file.name.clone(), source })?;
        file.check_unchanged()?;
    }
    Ok(())
}

/// Replaces the /proc path in an error with the path that the user knows.
fn named(error: ProgramError, dir: &Path) -> ProgramError {
    match error {
        ProgramError::Region { path, reason } => {
            ProgramError::Region { path: dir.join(path.file_name().unwrap_or_default()), reason }
        }
        other => other,
    }
}

fn open(path: &Path) -> io::Result<File> {
    // Do not block on a FIFO that has no writer.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    Ok(file)
}

/// The identity and change time of every file in a directory. Two values are equal if no file was touched.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DirStamp(BTreeMap<OsString, (u64, u64, i64, i64)>);

impl DirStamp {
    pub(super) fn of(dir: &Path) -> Result<Self, ProgramError> {
        let unreadable = |source| ProgramError::Folder { doing: "read", path: dir.to_owned(), source };
        let mut stamps = BTreeMap::new();
        // One entry beyond the limit is enough to detect an excess.
        for entry in fs::read_dir(dir).map_err(unreadable)?.take(REGIONS_MAX + 1) {
            let entry = entry.map_err(unreadable)?;
            let found = entry.metadata().map_err(unreadable)?;
            stamps.insert(entry.file_name(), (found.ino(), found.len(), found.ctime(), found.ctime_nsec()));
        }
        Ok(Self(stamps))
    }
}

/// The directory that a snapshot is restored into.
#[derive(Debug)]
pub(super) struct DirTarget {
    dir: PathBuf,
    complete: AtomicBool,
}

impl DirTarget {
    /// The directory must exist and be empty.
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, complete: AtomicBool::new(false) }
    }

    /// Whether all regions have been restored.
    pub(super) fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire)
    }
}

impl RestoreTarget for DirTarget {
    fn open(&self, region: &Region) -> io::Result<Option<File>> {
        self.complete.store(false, Ordering::Release);
        // The files are never synced: if this host fails, the snapshot is restored on another.
        let path = self.dir.join(region.name.as_str());
        File::options().read(true).write(true).create(true).truncate(true).open(path).map(Some)
    }

    fn finish(&self) -> io::Result<()> {
        self.complete.store(true, Ordering::Release);
        Ok(())
    }

    fn abandon(&self) {
        self.complete.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(make: impl FnOnce(&Path)) -> String {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("state"), b"good").unwrap();
        make(dir.path());
        list(dir.path()).unwrap_err().to_string()
    }

    #[test]
    fn only_regular_files_with_valid_region_names_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        assert!(list(dir.path()).unwrap_err().to_string().contains("left 0 files"));
        fs::write(dir.path().join("state"), b"bytes").unwrap();
        fs::write(dir.path().join("empty"), b"").unwrap();
        let sizes: Vec<_> = list(dir.path())
            .unwrap()
            .iter()
            .map(|file| (file.name.to_string(), file.source.bytes()))
            .collect();
        assert_eq!(sizes, [("empty".to_owned(), 0), ("state".to_owned(), 5)]);

        let link = dir.path().join("linked");
        std::os::unix::fs::symlink(dir.path(), &link).unwrap();
        assert!(list(&link).is_err(), "a symlink to a directory is rejected");
        fs::remove_file(link).unwrap();
        assert!(refusal(|at| fs::write(at.join("State"), b"").unwrap()).contains("'S' is not allowed"));
        assert!(refusal(|at| fs::create_dir(at.join("folder")).unwrap()).contains("not a regular file"));
        assert!(
            refusal(|at| std::os::unix::fs::symlink("/etc/passwd", at.join("link")).unwrap())
                .contains("link")
        );
        let pipe = |at: &Path| {
            rustix::fs::mknodat(rustix::fs::CWD, at.join("pipe"), rustix::fs::FileType::Fifo, Mode::RWXU, 0)
        };
        assert!(refusal(|at| pipe(at).unwrap()).contains("not a regular file"));
        let many =
            |at: &Path| (0..REGIONS_MAX).for_each(|n| fs::write(at.join(format!("r{n}")), b"").unwrap());
        assert!(refusal(many).contains("left 33 files"));
        let large = |at: &Path| File::create(at.join("large")).unwrap().set_len(REGION_BYTES_MAX + 1);
        let dir = tempfile::tempdir().unwrap();
        // Not every file system supports files that large.
        if large(dir.path()).is_ok() {
            assert!(refusal(|at| large(at).unwrap()).contains("at most"));
        }
    }
}
