//! A store as a read-only FUSE file system: `SERVICE/SNAPSHOT/{manifest.json,ram,…}` and `SERVICE/latest`.
//!
//! Files are decoded and verified chunk by chunk as they are read. Unavailable or damaged data causes an I/O error
//! and a log entry, never wrong bytes. Directories reflect the current store, and open files stay readable across
//! rebases.

mod device;
mod error;
mod filesystem;
mod handles;
mod helper;
mod inodes;
mod janitor;
mod node;
mod point;
mod tree;
mod unmount;
mod watcher;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use fuser::{Config, Session, SessionACL};
use sustain_store::Store;

pub use self::error::MountError;
use self::filesystem::{Owner, StoreFiles};
use self::janitor::Janitor;
use self::watcher::Watcher;
use crate::limits;
use crate::readers::Readers;
use crate::view::Chunks;

/// A mounted store. Dropping it also unmounts, but only logs errors; see [`unmount`](Self::unmount).
#[derive(Debug)]
pub struct Mount {
    path: PathBuf,
    /// The thread that runs the FUSE session, which ends with the mount.
    session: Option<JoinHandle<io::Result<()>>>,
    watcher: Option<Watcher>,
    chunks: Arc<Chunks>,
    _janitor: Janitor,
}

/// The outcome of an unmount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unmounted {
    /// The file system is unmounted.
    Clean,
    /// The file system was detached because files were open. They fail once this process exits.
    Detached,
}

impl Mount {
    /// Mounts a store on an empty directory. With `allow_other` all users may read it, otherwise only the current
    /// user.
    ///
    /// # Errors
    /// If the directory is not a usable mount point, or this user is not permitted to mount.
    pub fn new(store: Store, directory: &Path, allow_other: bool) -> Result<Self, MountError> {
        let path = point::prepare(directory)?;
        let failed = |source| MountError::System { doing: "mount on", path: path.clone(), source };
        let readers = Arc::new(Readers::new(store));
        let chunks = Arc::new(Chunks::new(limits::CHUNK_CACHE_BYTES));
        let janitor = Janitor::start(readers.clone()).map_err(failed)?;
        let owner = Owner {
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            open_to_all: allow_other,
        };
        let files = StoreFiles::new(readers, chunks.clone(), owner);
        let channel = device::mount(&path, allow_other)?;
        let mut mount = Self { path: path.clone(), session: None, watcher: None, chunks, _janitor: janitor };
        // The watcher only cleans up after SIGKILL. Without it, the next mount on this path does that.
        match Watcher::start(&path) {
            Ok(watcher) => mount.watcher = Some(watcher),
            Err(error) => {
                tracing::warn!(%error, "cannot start the watcher: if this process is killed, unmount manually")
            }
        }
        let mut config = Config::default();
        config.n_threads = Some(
            std::thread::available_parallelism()
                .map_or(1, |cores| cores.get().min(limits::MOUNT_THREADS_MAX)),
        );
        config.clone_fd = true;
        // The kernel enforces access according to the mount options.
        let session = Session::from_fd(files, channel, SessionACL::All, config);
        let thread = thread::Builder::new().name("fuse".to_owned());
        let running = session.and_then(|session| thread.spawn(|| session.run()));
        mount.session = Some(running.map_err(failed)?);
        Ok(mount)
    }

    /// The canonical path of the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the store is still mounted. Another process may have unmounted it.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.session.as_ref().is_some_and(|session| !session.is_finished())
    }

    /// The current size of the chunk cache.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.chunks.bytes()
    }

    /// Unmounts, or detaches the file system if files are open.
    ///
    /// # Errors
    /// If the system refuses to unmount.
    pub fn unmount(mut self) -> Result<Unmounted, MountError> {
        self.shut_down()
    }

    fn shut_down(&mut self) -> Result<Unmounted, MountError> {
        let alive = self.session.as_ref().is_none_or(|session| !session.is_finished());
        let mut outcome = Ok(Unmounted::Clean);
        if alive {
            outcome = match unmount::unmount(&self.path, false) {
                Err(error) if unmount::is_busy(&error) => {
                    unmount::unmount(&self.path, true).map(|()| Unmounted::Detached)
                }
                other => other.map(|()| Unmounted::Clean),
            };
        }
        if outcome.is_ok()
            && let Some(watcher) = self.watcher.take()
        {
            watcher.dismiss();
        }
        if let (Some(session), Ok(Unmounted::Clean)) = (self.session.take(), &outcome) {
            // The threads exit with the mount, and their result no longer matters.
            if let Ok(Err(error)) = session.join() {
                tracing::debug!(%error, "a FUSE thread failed");
            }
        }
        outcome
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if (self.session.is_some() || self.watcher.is_some())
            && let Err(error) = self.shut_down()
        {
            tracing::warn!(error = sustain_base::error_chain(&error), "could not unmount");
        }
    }
}
