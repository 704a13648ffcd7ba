//! Blocking operations on an archive in a folder.
//!
//! Every operation goes through a descriptor of the folder, so none can reach the disk beneath a mount point.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, OFlags, fadvise};
use sustain_base::check_links;

use crate::layout::{Listed, is_own_name};
use crate::limits;

/// The levels of directories below a series.
const DEPTH_MAX: usize = 2;

/// An open folder.
pub(crate) struct Folder {
    pub(crate) path: PathBuf,
    directory: File,
}

impl Folder {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        check_links(path)?;
        let directory =
            File::options().read(true).custom_flags(OFlags::DIRECTORY.bits() as i32).open(path)?;
        Ok(Self { path: path.to_owned(), directory })
    }

    /// Opens a folder, and first creates it if it is missing.
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        if !path.is_dir() {
            check_links(path)?;
            fs::create_dir(path)?;
        }
        Self::open(path)
    }

    /// Returns a path that leads to the open directory. Fails once the folder's own path leads elsewhere, because the
    /// operator may be about to unplug the disk.
    fn root(&self) -> io::Result<PathBuf> {
        let held = self.directory.metadata()?;
        match fs::metadata(&self.path) {
            Ok(named) if named.dev() == held.dev() && named.ino() == held.ino() => {
                Ok(format!("/proc/self/fd/{}", self.directory.as_raw_fd()).into())
            }
            _ => Err(io::Error::other("the folder has been unmounted or moved")),
        }
    }

    /// Reads as much of a range as the file has. Returns none if there is no such file.
    pub(crate) fn read(&self, name: &str, range: Range<u64>) -> io::Result<Option<Vec<u8>>> {
        let path = self.root()?.join(name);
        with_own_descriptors(|| read_range(&path, range))
    }

    /// Replaces a file atomically. The file and its directories are synced, so that no manifest outlives its packs.
    pub(crate) fn write(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        let root = self.root()?;
        let mut parent = root.clone();
        for part in Path::new(name).parent().into_iter().flatten() {
            let directory = parent.join(part);
            if !directory.is_dir() {
                fs::create_dir_all(&directory)?;
                File::open(&parent)?.sync_all()?;
            }
            parent = directory;
        }
        with_own_descriptors(|| sustain_base::replace_file(&root.join(name), contents))
    }

    /// Lists the files below a directory, except those with names that an archive never has.
    pub(crate) fn list(&self, directory: &str) -> io::Result<Vec<Listed>> {
        let mut all = Vec::new();
        add_files(&self.root()?, directory, DEPTH_MAX, &mut all)?;
        Ok(all)
    }

    /// Lists the directories at the top.
    pub(crate) fn directories(&self) -> io::Result<Vec<String>> {
        let root = self.root()?;
        let mut names = own_names(&root)?;
        names.retain(|name| root.join(name).is_dir());
        Ok(names)
    }

    /// Removes files durably, whether or not they exist.
    pub(crate) fn remove(&self, names: &[String]) -> io::Result<()> {
        let root = self.root()?;
        let mut parents = Vec::new();
        for file in names.iter().map(|name| root.join(name)) {
            match fs::remove_file(&file) {
                Err(error) if is_absent(&error) => continue,
                outcome => outcome?,
            }
            parents.extend(file.parent().map(Path::to_owned));
        }
        parents.dedup();
        parents.iter().try_for_each(|parent| File::open(parent)?.sync_all())
    }
}

fn read_range(path: &Path, range: Range<u64>) -> io::Result<Option<Vec<u8>>> {
    // Opening a named pipe must not block.
    let flags = OFlags::NONBLOCK.bits() as i32;
    let mut file = match File::options().read(true).custom_flags(flags).open(path) {
        Err(error) if is_absent(&error) => return Ok(None),
        outcome => outcome?,
    };
    if !file.metadata()?.is_file() {
        return Ok(None);
    }
    if range.start == 0 {
        // A verification must read the disk, and not what this machine remembers of it.
        let _ = fadvise(&file, 0, None, Advice::DontNeed);
    }
    let mut contents = Vec::new();
    file.seek(SeekFrom::Start(range.start))?;
    file.take(range.end - range.start).read_to_end(&mut contents)?;
    Ok(Some(contents))
}

/// Runs an operation on a thread that shares no descriptors with the process. It may use only those that it opens.
///
/// Closing a file waits for its file system. A shared descriptor of a file on a hung share would therefore block each
/// new child process, such as QEMU, and would keep the node's ports and locks from being released when it exits.
#[expect(unsafe_code, reason = "close_range has no safe wrapper")]
fn with_own_descriptors<T: Send>(operation: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            // SAFETY: The call changes only this thread's table, and both callers pass nothing but paths and bytes.
            // It fails before Linux 5.9, and the table then stays shared.
            unsafe { libc::syscall(libc::SYS_close_range, 3_u32, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
            operation()
        })?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the operation has panicked")))
    })
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// The names in a directory that could be the archive's. A directory that does not exist has none.
fn own_names(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if is_absent(&error) => return Ok(Vec::new()),
        outcome => outcome?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string().ok().filter(|name| is_own_name(name)));
        check_count(names.len())?;
    }
    Ok(names)
}

/// Adds the files in a directory, and in `depth` further levels, to a listing.
fn add_files(root: &Path, directory: &str, depth: usize, all: &mut Vec<Listed>) -> io::Result<()> {
    for name in own_names(&root.join(directory))? {
        let name = format!("{directory}/{name}");
        let metadata = match fs::metadata(root.join(&name)) {
            Err(error) if is_absent(&error) => continue,
            outcome => outcome?,
        };
        if metadata.is_file() {
            let modified_ms = u64::try_from(metadata.mtime()).unwrap_or(0).saturating_mul(1_000);
            let modified_ms = modified_ms.saturating_add(metadata.mtime_nsec() as u64 / 1_000_000);
            all.push(Listed { name, bytes: metadata.len(), modified_ms });
            check_count(all.len())?;
        } else if metadata.is_dir() && depth > 0 {
            add_files(root, &name, depth - 1, all)?;
        }
    }
    Ok(())
}

fn check_count(count: usize) -> io::Result<()> {
    if count > limits::OBJECTS_MAX {
        return Err(io::Error::other(format!("it has more than {} objects", limits::OBJECTS_MAX)));
    }
    Ok(())
}
