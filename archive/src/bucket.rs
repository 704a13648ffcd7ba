//! Blocking operations on the objects of a bucket or a folder.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rustix::io::Errno;
use sustain_base::check_links;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tower::BoxError;

use crate::error::ArchiveError;
use crate::folder::Folder;
use crate::layout::Listed;
use crate::limits;
use crate::location::{Location, Place};
use crate::server::Server;
use crate::watchdog::watch;

/// The object that marks an archive. An empty mount point lacks it, so nothing is written in place of an absent disk.
const MARKER: &str = "sustain-archive";

const MARKER_TEXT: &str = "This is an archive of sustain. `snapctl recover` restores its services.\n";

/// Replaces a lease or a pin, which are otherwise empty, if the key may not delete it.
const WITHDRAWN: &str = "withdrawn\n";

/// Whether a folder is an archive.
///
/// # Errors
/// If its file system does not answer, or it is behind a broken link.
pub fn is_archive_folder(folder: &Path) -> Result<bool, ArchiveError> {
    examine_folder(folder, limits::FOLDER_SILENCE_MAX, &CancellationToken::new(), |folder| {
        check_links(folder)?;
        Ok(folder.join(MARKER).is_file())
    })
}

/// Runs an operation on a folder's path, which may be on a file system that hangs.
///
/// # Errors
/// If the operation fails or is cancelled, or the file system is silent for `silence_max`.
pub fn examine_folder<T: Send + 'static>(
    folder: &Path,
    silence_max: Duration,
    cancel: &CancellationToken,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, ArchiveError> {
    let failed = |error: io::Error| failure("open", &folder.to_string_lossy(), &error);
    let runtime = Builder::new_current_thread().enable_time().build().map_err(failed)?;
    let path = folder.to_owned();
    let watched = watch(folder, silence_max, move || operation(&path));
    let bounded = async { timeout(limits::OPERATION_TIMEOUT, watched).await? };
    runtime.block_on(cancel.run_until_cancelled(bounded)).ok_or(ArchiveError::Cancelled)?.map_err(failed)
}

/// How an archive is accessed.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The most bytes per second to send to a server.
    pub rate_bytes: Option<u64>,
    /// Ends the running operation, and fails all later ones.
    pub cancel: CancellationToken,
}

enum Storage {
    Folder(Arc<Folder>),
    Server(Box<Server>),
}

/// An open archive. Names of objects are relative to its location.
pub struct Bucket {
    /// The path, or the URL with the server, for messages.
    url: String,
    storage: Storage,
    sent_bytes: Arc<AtomicU64>,
    received_bytes: AtomicU64,
    cancel: CancellationToken,
    /// The runtime is absent only while the bucket is dropped.
    runtime: Option<Runtime>,
}

impl Bucket {
    /// Opens an existing archive.
    ///
    /// # Errors
    /// If the location is invalid or unavailable, or is no archive.
    pub fn open(location: &Location, options: Options) -> Result<Self, ArchiveError> {
        let bucket = Self::connect(location, options, Folder::open)?;
        bucket.check()?;
        Ok(bucket)
    }

    /// Makes a location an archive, and thereby checks that it is writable. Existing snapshots stay.
    ///
    /// # Errors
    /// If the location is invalid, unavailable or read-only.
    pub fn create(location: &Location, options: Options) -> Result<Self, ArchiveError> {
        let bucket = Self::connect(location, options, Folder::create)?;
        bucket.put(MARKER, MARKER_TEXT.into())?;
        bucket.directories()?;
        Ok(bucket)
    }

    fn connect(
        location: &Location,
        options: Options,
        open: fn(&Path) -> io::Result<Folder>,
    ) -> Result<Self, ArchiveError> {
        let mut url = location.url.trim_end_matches('/').to_owned();
        let sent_bytes = Arc::<AtomicU64>::default();
        let storage = match location.place()? {
            Place::S3(place) => {
                url = url.replacen(Location::S3_SCHEME, &format!("{}/", place.endpoint), 1);
                let server = Server::new(&place, options.rate_bytes, sent_bytes.clone());
                Storage::Server(Box::new(server.map_err(|error| failure("open", &url, &*error))?))
            }
            Place::Folder(path) => Storage::Folder(Arc::new(examine_folder(
                &path,
                limits::FOLDER_SILENCE_MAX,
                &options.cancel,
                open,
            )?)),
        };
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = Some(runtime.map_err(|error| failure("open", &url, &error))?);
        Ok(Self { url, storage, sent_bytes, received_bytes: 0.into(), cancel: options.cancel, runtime })
    }

    /// Checks that the location answers, and is an archive.
    ///
    /// # Errors
    /// If it does not, or is none.
    pub fn check(&self) -> Result<(), ArchiveError> {
        match self.get(MARKER, limits::METADATA_BYTES_MAX)? {
            Some(_) => Ok(()),
            None => Err(ArchiveError::NoArchive(self.url.clone())),
        }
    }

    /// The bytes that were sent to the server, with headers and retries, or written to the folder.
    pub(crate) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// The bytes of objects that were read.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    fn run<T>(
        &self,
        action: &'static str,
        name: &str,
        operation: impl Future<Output = Result<T, BoxError>>,
    ) -> Result<T, ArchiveError> {
        let runtime = self.runtime.as_ref().ok_or(ArchiveError::Cancelled)?;
        let bounded = async { timeout(limits::OPERATION_TIMEOUT, operation).await? };
        let outcome =
            runtime.block_on(self.cancel.run_until_cancelled(bounded)).ok_or(ArchiveError::Cancelled)?;
        outcome.map_err(|error| failure(action, &format!("{}/{name}", self.url), &*error))
    }

    /// Reads an object, if it exists. Reading stops soon after `bytes_max`, so an oversized object comes back cut.
    pub(crate) fn get(&self, name: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, ArchiveError> {
        match &self.storage {
            Storage::Folder(_) => self.get_range(name, 0..bytes_max + 1),
            Storage::Server(server) => self.receive(name, server.get(name, bytes_max)),
        }
    }

    /// Reads a range of an object, if the object exists.
    pub(crate) fn get_range(&self, name: &str, range: Range<u64>) -> Result<Option<Vec<u8>>, ArchiveError> {
        let file = name.to_owned();
        match &self.storage {
            Storage::Folder(folder) => self.receive(name, in_folder(folder, move |it| it.read(&file, range))),
            Storage::Server(server) => self.receive(name, server.get_range(name, range)),
        }
    }

    fn receive(
        &self,
        name: &str,
        read: impl Future<Output = Result<Option<Vec<u8>>, BoxError>>,
    ) -> Result<Option<Vec<u8>>, ArchiveError> {
        let contents = self.run("read", name, read)?;
        self.received_bytes.fetch_add(contents.as_ref().map_or(0, Vec::len) as u64, Ordering::Relaxed);
        Ok(contents)
    }

    /// Creates or replaces an object, atomically and durably.
    pub(crate) fn put(&self, name: &str, contents: Bytes) -> Result<(), ArchiveError> {
        self.run("write", name, async {
            match &self.storage {
                Storage::Folder(folder) => {
                    self.sent_bytes.fetch_add(contents.len() as u64, Ordering::Relaxed);
                    let sync_time =
                        Duration::from_secs(contents.len() as u64 / limits::FOLDER_SYNC_BYTES_PER_SECOND);
                    let name = name.to_owned();
                    let target = folder.clone();
                    let write = move || target.write(&name, &contents);
                    Ok(watch(&folder.path, limits::FOLDER_SILENCE_MAX + sync_time, write).await?)
                }
                Storage::Server(server) => server.put(name, contents).await,
            }
        })
    }

    /// Lists all objects below a directory.
    pub(crate) fn list(&self, directory: &str) -> Result<Vec<Listed>, ArchiveError> {
        let name = directory.to_owned();
        match &self.storage {
            Storage::Folder(folder) => {
                self.run("list", directory, in_folder(folder, move |it| it.list(&name)))
            }
            Storage::Server(server) => self.run("list", directory, server.list(directory)),
        }
    }

    /// Lists the directories at the top of the archive.
    pub(crate) fn directories(&self) -> Result<Vec<String>, ArchiveError> {
        match &self.storage {
            Storage::Folder(folder) => self.run("list", "", in_folder(folder, Folder::directories)),
            Storage::Server(server) => self.run("list", "", server.directories()),
        }
    }

    /// Deletes objects durably, whether or not they exist.
    pub(crate) fn delete(&self, names: &[String]) -> Result<(), ArchiveError> {
        let Some(first) = names.first() else { return Ok(()) };
        self.run("delete", first, self.remove(names))
    }

    async fn remove(&self, names: &[String]) -> Result<(), BoxError> {
        match &self.storage {
            Storage::Folder(folder) => {
                let names = names.to_vec();
                in_folder(folder, move |it| it.remove(&names)).await
            }
            Storage::Server(server) => server.delete(names).await,
        }
    }

    /// Deletes a lease or a pin. If the key may not do that, the object gets contents, which make it void.
    pub(crate) fn withdraw(&self, name: &str) -> Result<(), ArchiveError> {
        self.run("withdraw", name, self.remove_or_void(name))
    }

    /// Makes a brief attempt to withdraw a lease, even after a cancellation.
    pub(crate) fn discard(&self, name: &str) {
        if let Some(runtime) = &self.runtime {
            let _ =
                runtime.block_on(async { timeout(limits::RELEASE_TIMEOUT, self.remove_or_void(name)).await });
        }
    }

    async fn remove_or_void(&self, name: &str) -> Result<(), BoxError> {
        match (self.remove(&[name.to_owned()]).await, &self.storage) {
            (Err(error), Storage::Server(server)) if is_denial(innermost(&*error)) => {
                server.put(name, WITHDRAWN.into()).await
            }
            (outcome, _) => outcome,
        }
    }
}

impl Drop for Bucket {
    /// A runtime that is simply dropped would wait for the lookup of a server's name.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn in_folder<T: Send + 'static>(
    folder: &Arc<Folder>,
    operation: impl FnOnce(&Folder) -> io::Result<T> + Send + 'static,
) -> Result<T, BoxError> {
    let target = folder.clone();
    Ok(watch(&folder.path, limits::FOLDER_SILENCE_MAX, move || operation(&target)).await?)
}

type Cause = dyn std::error::Error + 'static;

/// Each of the library's errors repeats the ones within it, so the innermost describes a failure best.
fn innermost(mut error: &Cause) -> &Cause {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

fn is_denial(cause: &Cause) -> bool {
    cause.to_string().contains("AccessDenied")
}

fn failure(action: &'static str, object: &str, error: &Cause) -> ArchiveError {
    let cause = innermost(error);
    let object = object.to_owned();
    let reason = cause.to_string().trim().to_owned();
    let errno = cause.downcast_ref().and_then(Errno::from_io_error);
    // S3 gives that code for an object in offline storage.
    let is_lost = matches!(errno, Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN))
        || (errno == Some(Errno::ACCESS) && object.ends_with(".pack"))
        || reason.contains("InvalidObjectState");
    match action {
        "delete" if is_denial(cause) => ArchiveError::Undeletable { object, reason },
        "read" if is_lost => ArchiveError::Unreadable { object, reason },
        _ => ArchiveError::Storage { action, object, reason },
    }
}
