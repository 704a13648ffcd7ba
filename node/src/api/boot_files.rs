//! The files from which this node first boots the services that are created on it, and the creations in progress.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;
use sustain_store::Progress;

/// The subdirectory of `run`. No service can have this name.
const DIRECTORY: &str = ".boot";

/// How far the creation of a service is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateProgress {
    /// The current step, such as `importing debian.qcow2`.
    pub doing: String,
    /// Whether the step reads a file of the upload.
    pub is_importing: bool,
    /// The bytes that the step has processed.
    pub bytes: u64,
    /// The bytes that it will process; 0 if that is unknown.
    pub bytes_total: u64,
}

/// One directory per service. Clones share the creations.
#[derive(Clone)]
pub(crate) struct BootFiles {
    root: PathBuf,
    creations: Arc<Mutex<BTreeMap<ServiceName, Arc<CreationWatch>>>>,
}

/// Connects a creation's blocking work to its caller.
#[derive(Default)]
pub(crate) struct CreationWatch {
    progress: Mutex<CreateProgress>,
    is_cancelled: AtomicBool,
}

/// The exclusive right to a service's directory. Once it is dropped, [`BootFiles::remove`] may remove the directory.
pub(crate) struct Creation {
    files: BootFiles,
    service: ServiceName,
    pub(crate) watch: Arc<CreationWatch>,
}

impl BootFiles {
    pub(crate) fn new(run: &Path) -> Self {
        Self { root: run.join(DIRECTORY), creations: Arc::default() }
    }

    pub(crate) fn directory(&self, service: &ServiceName) -> PathBuf {
        self.root.join(service.as_str())
    }

    /// Returns none if the service is already being created on this node.
    pub(crate) fn begin(&self, service: &ServiceName) -> Option<Creation> {
        let mut creations = self.creations.lock();
        if creations.contains_key(service) {
            return None;
        }
        let watch = creations.entry(service.clone()).or_default().clone();
        Some(Creation { files: self.clone(), service: service.clone(), watch })
    }

    pub(crate) fn progress(&self, service: &ServiceName) -> Option<CreateProgress> {
        self.creations.lock().get(service).map(|watch| watch.progress.lock().clone())
    }

    /// The services that have a directory. Blocks.
    pub(crate) fn services(&self) -> Vec<ServiceName> {
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }

    /// Removes a service's directory, unless the service is being created or `is_needed` says so, and returns
    /// whether it did. Blocks.
    pub(crate) fn remove(&self, service: &ServiceName, is_needed: impl FnOnce() -> bool) -> bool {
        // Asked only now, so that no creation can complete between the answer and the removal.
        self.begin(service).filter(|_| !is_needed()).inspect(Creation::discard).is_some()
    }
}

impl Creation {
    pub(crate) fn directory(&self) -> PathBuf {
        self.files.directory(&self.service)
    }

    /// Creates the directory, empty. Blocks.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        self.discard();
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.directory())
    }

    /// Makes the names of the files durable. Blocks.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.directory().ancestors().take(3).try_for_each(|directory| fs::File::open(directory)?.sync_all())
    }

    /// Removes the directory. Blocks.
    pub(crate) fn discard(&self) {
        match fs::remove_dir_all(self.directory()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(service = %self.service, %error, "cannot remove the boot files");
            }
            _ => {}
        }
    }
}

impl Drop for Creation {
    fn drop(&mut self) {
        self.files.creations.lock().remove(&self.service);
    }
}

impl CreationWatch {
    pub(crate) fn begin_step(&self, doing: impl Into<String>) {
        *self.progress.lock() = CreateProgress { doing: doing.into(), ..CreateProgress::default() };
    }

    pub(crate) fn begin_import(&self, name: &Path) {
        let doing = format!("importing {}", name.display());
        *self.progress.lock() = CreateProgress { doing, is_importing: true, ..CreateProgress::default() };
    }

    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }
}

impl Progress for CreationWatch {
    fn total(&self, bytes: u64) {
        let mut progress = self.progress.lock();
        (progress.bytes, progress.bytes_total) = (0, bytes);
    }

    fn advance(&self, bytes: u64) {
        self.progress.lock().bytes += bytes;
    }

    fn cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}
