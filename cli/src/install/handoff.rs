//! Copies of the caller's files for the installed daemon, whose unit hides most of the file system.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, FlockOperation, fadvise, flock};
use sustain_store::{FileSource, RegionSource};
use tempfile::TempDir;

use super::layout::STATE;

/// Root owns this directory, so the daemon cannot redirect what root writes to it.
const DIRECTORY: &str = "/var/cache/sustain";

const PIECE_BYTES: usize = 1 << 20;

/// A directory that the daemon's group can read. Dropping it removes the copies.
#[derive(Debug)]
pub(crate) struct Handoff {
    directory: TempDir,
    /// Each original and its copy.
    copies: Vec<(PathBuf, PathBuf)>,
    /// A shared lock on [`DIRECTORY`].
    _lock: File,
}

impl Handoff {
    pub(crate) fn new() -> io::Result<Self> {
        fs::create_dir_all(DIRECTORY)?;
        fs::set_permissions(DIRECTORY, fs::Permissions::from_mode(0o755))?;
        let lock = File::open(DIRECTORY)?;
        // If no other command holds the lock, whatever is here was left by one that was killed.
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok() {
            fs::read_dir(DIRECTORY)?.try_for_each(|entry| fs::remove_dir_all(entry?.path()))?;
        }
        flock(&lock, FlockOperation::LockShared)?;
        let directory = TempDir::new_in(DIRECTORY)?;
        chown(&directory, None, Some(fs::metadata(STATE)?.gid()))?;
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o750))?;
        Ok(Self { directory, copies: Vec::new(), _lock: lock })
    }

    /// Copies a file or block device, and returns the copy's path.
    pub(crate) fn copy(&mut self, original: &Path) -> io::Result<PathBuf> {
        let path = self.directory.path().join(format!("{}.copy", self.copies.len()));
        let (source, copy) = (FileSource::open(original)?, File::create_new(&path)?);
        copy.set_permissions(fs::Permissions::from_mode(0o644))?;
        copy.set_len(source.bytes())?;
        for_each_piece(&source, |offset, piece| copy.write_all_at(piece, offset))?;
        // No modification time shows writes to a device or through a mapping, so read everything again.
        fadvise(File::open(original)?, 0, None, Advice::DontNeed)?;
        let changed = || io::Error::other("it changed while it was read");
        let mut copied = vec![0; PIECE_BYTES];
        for_each_piece(&source, |offset, piece| {
            copy.read_exact_at(&mut copied[..piece.len()], offset)?;
            if copied[..piece.len()] == *piece { Ok(()) } else { Err(changed()) }
        })?;
        if source.has_changed()? {
            return Err(changed());
        }
        self.copies.push((original.to_owned(), path.clone()));
        Ok(path)
    }

    /// Replaces the names of copies in a message by those of their originals.
    pub(crate) fn with_original_names(&self, message: &str) -> String {
        self.copies.iter().fold(message.to_owned(), |message, (original, copy)| {
            message.replace(&*copy.to_string_lossy(), &original.to_string_lossy())
        })
    }
}

/// Reads everything except the holes.
fn for_each_piece(source: &FileSource, mut take: impl FnMut(u64, &[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    for range in source.data_ranges()? {
        for offset in range.clone().step_by(PIECE_BYTES) {
            let piece = &mut buffer[..(range.end - offset).min(PIECE_BYTES as u64) as usize];
            source.read_at(offset, piece)?;
            take(offset, piece)?;
        }
    }
    Ok(())
}
