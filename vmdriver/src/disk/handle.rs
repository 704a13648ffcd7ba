//! The node's handle to a disk.

use std::ffi::OsString;
use std::fmt;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_store::RegionSource;

use super::blocks::{BLOCK_SOCKET, Server};
use super::control::message::{DiskStatus, Reply, Request};
use super::nbd::NBD_SOCKET;
use super::ranges::union;
use super::storage::description::{BaseKind, Description};
use super::storage::frozen::FrozenSource;
use super::storage::layer::Layer;
use super::storage::lazy::{CACHE, cache_geometry};
use super::storage::stack::Stack;
use super::supervisor::{Plan, Supervisor};
use crate::driver::BlockSource;
use crate::error::DiskError;
use crate::limits::{CONTROL_TIMEOUT, DISK_BYTES_MAX, FREEZE_TIMEOUT, SOCKET_PATH_BYTES_MAX};
use crate::sys::stamp::Stamp;

/// The initial content of a disk.
#[derive(Clone)]
pub enum DiskOrigin {
    /// A raw image, which is never written to (see [`super::raw_image`]).
    Image(PathBuf),
    /// A snapshot's blocks, fetched as they are needed.
    Blocks(Arc<dyn BlockSource>),
}

impl fmt::Debug for DiskOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image(path) => f.debug_tuple("Image").field(path).finish(),
            Self::Blocks(_) => f.write_str("Blocks"),
        }
    }
}

/// Options of the disk server.
#[derive(Debug, Clone)]
pub struct DiskOptions {
    /// The command that runs [`super::serve`]. The disk's directory is appended as the last argument.
    pub server: Vec<OsString>,
    /// Whether guest flushes are synced to stable storage. Without syncing, flushed data survives the death of any
    /// process but not a host crash. That suffices, because the VM dies with its host and resumes elsewhere from a
    /// snapshot, which includes the disk.
    pub syncs: bool,
}

impl Default for DiskOptions {
    /// Runs the current executable with the argument `disk-server`, without syncing.
    fn default() -> Self {
        let program = std::env::current_exe().map_or_else(|_| "snapctl".into(), PathBuf::into_os_string);
        Self { server: vec![program, "disk-server".into()], syncs: false }
    }
}

/// A disk, served by a separate process while this handle exists. Dropping it removes the disk's files, because a
/// restored VM gets its disk from a snapshot.
pub struct Disk {
    socket: PathBuf,
    bytes: u64,
    source: Option<Arc<dyn BlockSource>>,
    /// The base image, and its metadata when the disk was created.
    image: Option<(PathBuf, Stamp)>,
    active: u64,
    /// Ranges changed up to the last freeze that are not in a committed snapshot. `None` means the entire disk.
    uncommitted: Option<Vec<Range<u64>>>,
    /// A frozen layer that has not been released, possibly because its snapshot failed.
    unreleased: Option<u64>,
    // Drop order matters: the disk server, then the block server that it uses, then the files.
    supervisor: Supervisor,
    _blocks: Option<Server>,
    dir: OwnedDir,
}

/// A directory that is removed on drop.
#[derive(Debug)]
struct OwnedDir(PathBuf);

impl Drop for OwnedDir {
    fn drop(&mut self) {
        if let Err(error) = remove_dir(&self.0) {
            tracing::warn!(dir = %self.0.display(), %error, "cannot remove the disk's files");
        }
    }
}

/// Removes a directory if it exists.
pub(crate) fn remove_dir(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("dir", &self.dir).field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

/// A disk as it was at the moment of a freeze.
pub struct FrozenDisk {
    source: FrozenSource,
    changed: Option<Vec<Range<u64>>>,
}

impl FrozenDisk {
    /// The complete content.
    #[must_use]
    pub fn source(&self) -> &dyn RegionSource {
        &self.source
    }

    /// The ranges changed since the last [`Disk::committed`] snapshot. `None` means the entire disk.
    #[must_use]
    pub fn changed(&self) -> Option<&[Range<u64>]> {
        self.changed.as_deref()
    }
}

impl fmt::Debug for FrozenDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrozenDisk").field("changed", &self.changed).finish_non_exhaustive()
    }
}

impl Disk {
    /// Empties this directory, creates a disk in it and starts the disk server.
    ///
    /// # Errors
    /// If the image, the directory or the server program is unusable.
    pub fn create(dir: &Path, origin: DiskOrigin, options: &DiskOptions) -> Result<Self, DiskError> {
        let socket = dir.join(NBD_SOCKET);
        for path in [&socket, &dir.join(BLOCK_SOCKET)] {
            if path.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
                return Err(DiskError::SocketPath { path: path.clone(), max: SOCKET_PATH_BYTES_MAX });
            }
        }
        let Described { bytes, kind, source, image } = describe(origin)?;
        if bytes == 0 || bytes > DISK_BYTES_MAX {
            return Err(DiskError::Size { found: bytes, max: DISK_BYTES_MAX });
        }
        let failed = |source| DiskError::Folder { folder: dir.to_owned(), source };
        let kept = OwnedDir(dir.to_owned());
        let listener =
            create_files(dir, &socket, &Description::new(bytes, kind, options.syncs)).map_err(failed)?;
        let blocks = source.clone().map(|source| Server::start(&dir.join(BLOCK_SOCKET), source));
        let blocks = blocks.transpose().map_err(failed)?;
        let mut command_line = options.server.clone();
        command_line.push(dir.into());
        let supervisor = Supervisor::start(Plan { command_line, listener, dir: dir.to_owned() })
            .map_err(|source| DiskError::Start { source })?;
        // A restored disk starts with no changes relative to its snapshot.
        let uncommitted = source.is_some().then(Vec::new);
        Ok(Self {
            socket,
            bytes,
            source,
            image,
            active: 1,
            uncommitted,
            unreleased: None,
            supervisor,
            _blocks: blocks,
            dir: kept,
        })
    }

    /// The Unix socket that serves the NBD export `disk0`.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The disk's size.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The disk server's process id, if it is running, and its number of restarts.
    #[must_use]
    pub fn process(&self) -> (Option<u32>, u64) {
        self.supervisor.process()
    }

    /// Checks that the base image is unchanged. A modified image would corrupt the guest's disk and its snapshots.
    ///
    /// # Errors
    /// [`DiskError::ImageChanged`], or [`DiskError::Image`] if the image is missing.
    pub fn check_image(&self) -> Result<(), DiskError> {
        let Some((path, stamp)) = &self.image else { return Ok(()) };
        match fs::metadata(path) {
            Ok(metadata) if Stamp::of(&metadata) == *stamp => Ok(()),
            Ok(_) => Err(DiskError::ImageChanged { path: path.clone() }),
            Err(source) => Err(DiskError::Image { path: path.clone(), source }),
        }
    }

    /// Starts fetching all missing chunks of a restored disk, in order. Until then chunks are fetched only on demand,
    /// which leaves resources for the rest of the restore.
    pub fn prefetch(&self) {
        if self.source.is_some() {
            self.supervisor.prefetch();
        }
    }

    /// Queries the disk server's status.
    ///
    /// # Errors
    /// If the disk server does not respond.
    pub fn status(&self) -> Result<DiskStatus, DiskError> {
        let doing = "report its status";
        match self.supervisor.request(&Request::Status, CONTROL_TIMEOUT) {
            Ok(Reply::Status(status)) => Ok(status),
            other => Err(unexpected(doing, other)),
        }
    }

    /// Shortens the timeout of reads that wait for a missing chunk, until the next freeze or for one second. Call it
    /// just before pausing the VM, because QEMU waits for reads in flight.
    ///
    /// # Errors
    /// If the disk server does not respond.
    pub fn hurry(&self) -> Result<(), DiskError> {
        match self.supervisor.request(&Request::Hurry, CONTROL_TIMEOUT) {
            Ok(Reply::Done) => Ok(()),
            other => Err(unexpected("shorten its read timeout", other)),
        }
    }

    /// Freezes the disk's current content in constant time; later writes go to a new layer. Returns the frozen
    /// layer's number, for [`Disk::frozen`].
    ///
    /// # Errors
    /// [`DiskError::Busy`] if two layers are already frozen. An error changes nothing, except that an unresponsive
    /// server may have frozen the layer; the next freeze detects that.
    pub fn freeze(&mut self) -> Result<u64, DiskError> {
        let layer = self.active;
        match self.supervisor.request(&Request::Freeze { layer }, FREEZE_TIMEOUT) {
            Ok(Reply::Frozen { active }) => {
                self.active = active;
                self.unreleased = Some(layer);
                Ok(layer)
            }
            Ok(Reply::Busy) => Err(DiskError::Busy),
            other => Err(unexpected("freeze", other)),
        }
    }

    /// Opens the layer that was just frozen. Call [`Disk::taken`] after reading it.
    ///
    /// # Errors
    /// If its files cannot be read.
    pub fn frozen(&mut self, layer: u64) -> Result<FrozenDisk, DiskError> {
        match FrozenSource::open(&self.dir.0, layer, self.source.as_ref()) {
            Ok(source) => {
                self.uncommitted = self.uncommitted.take().map(|ranges| union(&ranges, &source.changed()));
                Ok(FrozenDisk { source, changed: self.uncommitted.clone() })
            }
            Err(source) => {
                // The layer's changes are unknown, so the next snapshot includes the entire disk.
                self.uncommitted = None;
                Err(DiskError::Frozen { layer, source })
            }
        }
    }

    /// Releases a frozen layer for folding. Its changed ranges are remembered until [`Disk::committed`].
    pub fn taken(&mut self, layer: u64) {
        self.unreleased = None;
        self.supervisor.fold(layer);
    }

    /// Records the changes of a layer whose snapshot failed, and releases it. Call it before the next freeze.
    pub fn settle(&mut self) {
        if let Some(layer) = self.unreleased {
            if let Err(error) = self.frozen(layer) {
                tracing::warn!(%error, "the next snapshot will include the entire disk");
            }
            self.taken(layer);
        }
    }

    /// Records that the snapshot of the last freeze is stored.
    pub fn committed(&mut self) {
        self.uncommitted = Some(Vec::new());
    }
}

fn unexpected(doing: &'static str, result: io::Result<Reply>) -> DiskError {
    let source = match result {
        Err(error) => error,
        Ok(Reply::Refused { reason }) => io::Error::other(reason),
        Ok(reply) => io::Error::new(io::ErrorKind::InvalidData, format!("unexpected reply {reply:?}")),
    };
    DiskError::Control { doing, source }
}

struct Described {
    bytes: u64,
    kind: BaseKind,
    source: Option<Arc<dyn BlockSource>>,
    image: Option<(PathBuf, Stamp)>,
}

fn describe(origin: DiskOrigin) -> Result<Described, DiskError> {
    match origin {
        DiskOrigin::Blocks(source) => {
            Ok(Described { bytes: source.bytes(), kind: BaseKind::Lazy, source: Some(source), image: None })
        }
        DiskOrigin::Image(path) => {
            let metadata = File::open(&path).and_then(|file| file.metadata()).and_then(|metadata| {
                if metadata.is_file() { Ok(metadata) } else { Err(io::Error::other("not a regular file")) }
            });
            let (bytes, stamp) = match metadata {
                Ok(metadata) => (metadata.len(), Stamp::of(&metadata)),
                Err(source) => return Err(DiskError::Image { path, source }),
            };
            let path = fs::canonicalize(&path).unwrap_or(path);
            // A guest's disk size must be a multiple of the sector size.
            let kind = BaseKind::Image { path: path.clone(), bytes };
            let bytes = bytes.next_multiple_of(512);
            Ok(Described { bytes, kind, source: None, image: Some((path, stamp)) })
        }
    }
}

fn create_files(dir: &Path, socket: &Path, description: &Description) -> io::Result<UnixListener> {
    remove_dir(dir)?;
    fs::create_dir_all(dir)?;
    // Access to the socket grants write access to the disk.
    fs::set_permissions(dir, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
    Stack::create(dir, description.disk_bytes)?;
    if description.base == BaseKind::Lazy {
        Layer::create(dir, CACHE, cache_geometry(description.disk_bytes), true)?;
    }
    description.save(dir)?;
    UnixListener::bind(socket)
}
