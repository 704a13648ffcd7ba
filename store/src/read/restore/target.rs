//! Restore targets, which provide one file per region.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FlockOperation, Mode, OFlags, flock, linkat};
use sustain_base::finish_file;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Region, RegionName};

use super::device;
use super::write_back::WriteBack;

/// Provides the file for each region of a restore.
pub trait RestoreTarget: Sync {
    /// Returns the file to write a region to, or `None` to skip the region.
    ///
    /// The store truncates the file, sets its length (see [`RestoreTarget::is_blank`]) and leaves holes for zeros. A
    /// block device is overwritten in place and synced, after all chunks of the restore have been verified.
    ///
    /// # Errors
    /// If no file can be provided for the region.
    fn open(&self, region: &Region) -> io::Result<Option<File>>;

    /// Whether the region's file already has the right length and contains only zeros. The store then does not
    /// truncate it, which matters because a mapped file must not shrink.
    fn is_blank(&self, region: &Region) -> bool {
        let _ = region;
        false
    }

    /// Called when all regions are complete and verified.
    ///
    /// # Errors
    /// If the files cannot be published. The restore then fails.
    fn finish(&self) -> io::Result<()> {
        Ok(())
    }

    /// Called when the restore has failed, so the written data is invalid.
    fn abandon(&self) {}
}

/// Writes `DIR/<region>`, all or nothing: the files are named only after all are complete and synced.
///
/// Until then they are anonymous, so nothing remains if the process is killed. On file systems without anonymous
/// files they have hidden names, and the next restore of the region removes those of dead processes.
///
/// A block device with a region's name, or a link to one, is written in place. Other special files are refused.
#[derive(Debug)]
pub struct DirectoryTarget {
    dir: PathBuf,
    /// Whether the restore fails rather than replace an existing file.
    keeps: bool,
    open: Mutex<Open>,
}

/// The files being written.
#[derive(Debug, Default)]
struct Open {
    parts: BTreeMap<RegionName, Part>,
    write_back: WriteBack,
}

/// A file that does not have its final name yet.
#[derive(Debug)]
struct Part {
    /// Locked while it is being written.
    file: File,
    /// Its hidden name, if it has one.
    path: Option<PathBuf>,
}

impl DirectoryTarget {
    /// Restores into this directory, creating it if necessary.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), keeps: false, open: Mutex::default() }
    }

    /// Never replaces a file; the restore fails with [`io::ErrorKind::AlreadyExists`] instead. A file that already
    /// has the same contents, as after an earlier restore, is left unchanged.
    #[must_use]
    pub fn keeping(mut self) -> Self {
        self.keeps = true;
        self
    }

    fn take(&self) -> Open {
        std::mem::take(&mut *self.open.lock())
    }
}

/// A region's hidden name. Region names cannot start with a dot, so it cannot collide with one, and the process id
/// separates concurrent restores into one directory.
fn hidden(dir: &Path, name: &RegionName) -> PathBuf {
    dir.join(format!(".{name}.{}.part", std::process::id()))
}

/// Removes a region's abandoned hidden files.
fn remove_stale(dir: &Path, name: &RegionName) -> io::Result<()> {
    let prefix = format!(".{name}.");
    for entry in fs::read_dir(dir)? {
        let entry = entry?.file_name();
        let process = entry.to_str().and_then(|entry| entry.strip_prefix(&prefix)?.strip_suffix(".part"));
        let gone = |id: u32| !Path::new(&format!("/proc/{id}")).exists();
        if process.is_some_and(|id| id.parse().is_ok_and(gone)) {
            let path = dir.join(&entry);
            // The process may be in another container, so check the lock too. A writer holds it until the process
            // exits for any reason.
            let free = File::open(&path)
                .is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok());
            if free {
                let _ = fs::remove_file(path);
            }
        }
    }
    Ok(())
}

/// The path of an open file under `/proc`.
fn own_name(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Creates an anonymous file, if the file system supports that.
fn unnamed(dir: &Path) -> Option<File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(dir, flags, Mode::from_raw_mode(0o666)).ok()?);
    // Without `/proc`, the file could not be linked later.
    Path::new(&own_name(&file)).exists().then_some(file)
}

impl RestoreTarget for DirectoryTarget {
    fn open(&self, region: &Region) -> io::Result<Option<File>> {
        fs::create_dir_all(&self.dir)?;
        let place = self.dir.join(region.name.as_str());
        if place.is_dir() {
            let reason = format!("{} is a directory", place.display());
            return Err(io::Error::new(io::ErrorKind::IsADirectory, reason));
        }
        if !self.keeps {
            if let Some(device) = device::open(&place, region.bytes)? {
                return Ok(Some(device));
            }
        } else if place.metadata().is_ok_and(|found| found.file_type().is_block_device()) {
            let reason =
                format!("{} is a block device, whose contents would be overwritten", place.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
        }
        // A file of the same length may have the same contents, which is checked at the end.
        if self.keeps && place.symlink_metadata().is_ok_and(|found| found.len() != region.bytes) {
            return Err(taken(&place));
        }
        remove_stale(&self.dir, &region.name)?;
        let part = match unnamed(&self.dir) {
            Some(file) => Part { file, path: None },
            None => {
                let path = hidden(&self.dir, &region.name);
                let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
                Part { file, path: Some(path) }
            }
        };
        flock(&part.file, FlockOperation::NonBlockingLockExclusive)?;
        let [file, again] = [part.file.try_clone()?, part.file.try_clone()?];
        let mut open = self.open.lock();
        open.parts.insert(region.name.clone(), part);
        open.write_back.add(again);
        Ok(Some(file))
    }

    fn finish(&self) -> io::Result<()> {
        let Open { mut parts, mut write_back } = self.take();
        let kept = if self.keeps { keep_same(&self.dir, &mut parts) } else { Ok(()) };
        let result = kept.and_then(|()| write_back.end()).and_then(|()| publish(&self.dir, &mut parts));
        if result.is_err() {
            remove(&parts);
        }
        result
    }

    fn abandon(&self) {
        remove(&self.take().parts);
    }
}

impl Drop for DirectoryTarget {
    fn drop(&mut self) {
        self.abandon();
    }
}

fn taken(place: &Path) -> io::Error {
    let reason = format!("{} already exists with different contents", place.display());
    io::Error::new(io::ErrorKind::AlreadyExists, reason)
}

/// Discards the new files that are identical to existing ones.
fn keep_same(dir: &Path, open: &mut BTreeMap<RegionName, Part>) -> io::Result<()> {
    let mut same = BTreeSet::new();
    for (name, part) in &*open {
        let place = dir.join(name.as_str());
        match place.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
            Ok(found) if found.is_file() && is_same(&File::open(&place)?, &part.file)? => {
                same.insert(name.clone());
            }
            Ok(_) => return Err(taken(&place)),
        }
    }
    let (same, rest) = std::mem::take(open).into_iter().partition(|(name, _)| same.contains(name));
    remove(&same);
    *open = rest;
    Ok(())
}

/// Whether two files have the same contents.
fn is_same(one: &File, other: &File) -> io::Result<bool> {
    let bytes = one.metadata()?.len();
    if bytes != other.metadata()?.len() {
        return Ok(false);
    }
    let mut buffers = [vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]];
    for offset in (0..bytes).step_by(CHUNK_BYTES) {
        let length = (bytes - offset).min(CHUNK_BYTES as u64) as usize;
        let [first, second] = &mut buffers;
        one.read_exact_at(&mut first[..length], offset)?;
        other.read_exact_at(&mut second[..length], offset)?;
        if first[..length] != second[..length] {
            return Ok(false);
        }
    }
    Ok(true)
}

fn publish(dir: &Path, open: &mut BTreeMap<RegionName, Part>) -> io::Result<()> {
    for part in open.values() {
        finish_file(&part.file)?;
    }
    for (name, part) in &mut *open {
        if part.path.is_none() {
            // Link to a hidden name first, because a link cannot replace a file.
            let path = hidden(dir, name);
            let _ = fs::remove_file(&path);
            linkat(CWD, own_name(&part.file), CWD, &path, AtFlags::SYMLINK_FOLLOW)?;
            part.path = Some(path);
        }
    }
    for (name, part) in &mut *open {
        if let Some(path) = part.path.take() {
            fs::rename(path, dir.join(name.as_str()))?;
        }
    }
    File::open(dir)?.sync_all()
}

fn remove(open: &BTreeMap<RegionName, Part>) {
    for path in open.values().filter_map(|part| part.path.as_ref()) {
        // Nothing more can be done if the removal fails.
        let _ = fs::remove_file(path);
    }
}
