//! Blocking operations on the objects of a bucket or a folder.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path as Key;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ObjectStore, ObjectStoreExt, RetryConfig};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tower::BoxError;

use crate::error::ArchiveError;
use crate::http::Http;
use crate::limits;
use crate::location::{Location, Place, S3};

/// The object that marks an archive. An empty mount point lacks it, so nothing is written in place of an absent disk.
const MARKER: &str = "sustain-archive";

const MARKER_TEXT: &str = "This is an archive of sustain. `snapctl recover` restores its services.\n";

/// Whether a folder is an archive.
#[must_use]
pub fn is_archive_folder(folder: &Path) -> bool {
    folder.join(MARKER).is_file()
}

/// How an archive is accessed.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The most bytes per second to send to a server.
    pub rate_bytes: Option<u64>,
    /// Ends the running operation, and fails all later ones.
    pub cancel: CancellationToken,
}

/// An entry of a listing.
pub(crate) struct Listed {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// When the object was written, by the storage's clock.
    pub(crate) modified_ms: u64,
}

/// An open archive. Names of objects are relative to its location.
pub struct Bucket {
    /// The path, or the URL with the server, for messages.
    url: String,
    objects: Box<dyn ObjectStore>,
    folder: Option<PathBuf>,
    sent_bytes: Arc<AtomicU64>,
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
        let bucket = Self::connect(location, options)?;
        match bucket.get(MARKER, limits::METADATA_BYTES_MAX)? {
            Some(_) => Ok(bucket),
            None => Err(ArchiveError::NoArchive(bucket.url.clone())),
        }
    }

    /// Makes a location an archive, and thereby checks that it is writable. Existing snapshots stay.
    ///
    /// # Errors
    /// If the location is invalid, unavailable or read-only.
    pub fn create(location: &Location, options: Options) -> Result<Self, ArchiveError> {
        if let Place::Folder(folder) = location.place()? {
            if !folder.is_dir() {
                fs::create_dir(folder).map_err(|error| storage("create", &location.url, &error))?;
            }
        }
        let bucket = Self::connect(location, options)?;
        bucket.put(MARKER, MARKER_TEXT.into())?;
        bucket.directories()?;
        Ok(bucket)
    }

    fn connect(location: &Location, options: Options) -> Result<Self, ArchiveError> {
        let mut url = location.url.trim_end_matches('/').to_owned();
        let sent_bytes = Arc::<AtomicU64>::default();
        let mut folder = None;
        let objects = match location.place()? {
            Place::S3(place) => {
                url = url.replacen(Location::S3_SCHEME, &format!("{}/", place.endpoint), 1);
                open_s3(&place, options.rate_bytes, sent_bytes.clone())
            }
            Place::Folder(path) => open_folder(folder.insert(path)),
        };
        let objects = objects.map_err(|error| storage("open", &url, &*error))?;
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| storage("open", &url, &error))?;
        Ok(Self { url, objects, folder, sent_bytes, cancel: options.cancel, runtime: Some(runtime) })
    }

    /// The bytes that were sent to the server, with headers and retries, or written to the folder.
    pub(crate) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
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
        outcome.map_err(|error| storage(action, &format!("{}/{name}", self.url), &*error))
    }

    /// Reads an object, if it exists. Reading stops soon after `bytes_max`, so an oversized object comes back cut.
    pub(crate) fn get(&self, name: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, ArchiveError> {
        self.run("read", name, async {
            let found = match self.objects.get(&Key::from(name)).await {
                Err(object_store::Error::NotFound { .. }) => return Ok(None),
                outcome => outcome?,
            };
            if found.meta.size <= bytes_max {
                return Ok(Some(found.bytes().await?.into()));
            }
            let start = self.objects.get_range(&Key::from(name), 0..bytes_max + 1).await?;
            Ok(Some(start.into()))
        })
    }

    /// Creates or replaces an object, atomically and durably.
    pub(crate) fn put(&self, name: &str, contents: Bytes) -> Result<(), ArchiveError> {
        self.run("write", name, async {
            let Some(folder) = self.folder.clone() else {
                self.objects.put(&Key::from(name), contents.into()).await?;
                return Ok(());
            };
            self.sent_bytes.fetch_add(contents.len() as u64, Ordering::Relaxed);
            let name = PathBuf::from(name);
            Ok(tokio::task::spawn_blocking(move || write_file(&folder, &name, &contents)).await??)
        })
    }

    /// Lists all objects below a directory.
    pub(crate) fn list(&self, directory: &str) -> Result<Vec<Listed>, ArchiveError> {
        self.run("list", directory, async {
            let mut all = Vec::new();
            let mut listing = self.objects.list(Some(&Key::from(directory)));
            for _ in 0..limits::OBJECTS_MAX {
                let Some(object) = listing.try_next().await? else { return Ok(all) };
                let name = String::from(object.location);
                let modified_ms = u64::try_from(object.last_modified.timestamp_millis()).unwrap_or(0);
                if name.len() <= limits::NAME_BYTES_MAX {
                    all.push(Listed { name, bytes: object.size, modified_ms });
                }
            }
            Err(format!("it has more than {} objects", limits::OBJECTS_MAX).into())
        })
    }

    /// Lists the directories at the top of the archive.
    pub(crate) fn directories(&self) -> Result<Vec<String>, ArchiveError> {
        self.run("list", "", async {
            let listing = timeout(limits::RETRY_TIMEOUT, self.objects.list_with_delimiter(None)).await??;
            Ok(listing.common_prefixes.into_iter().map(String::from).collect())
        })
    }

    /// Deletes objects durably, whether or not they exist.
    pub(crate) fn delete(&self, names: &[String]) -> Result<(), ArchiveError> {
        let Some(first) = names.first() else { return Ok(()) };
        self.run("delete", first, async {
            let keys: Vec<Key> = names.iter().map(|name| Key::from(name.as_str())).collect();
            let mut results = self.objects.delete_stream(stream::iter(keys).map(Ok).boxed());
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            if let Some(folder) = &self.folder {
                let files: Vec<PathBuf> = names.iter().map(|name| folder.join(name)).collect();
                tokio::task::spawn_blocking(move || sync_parents(&files)).await??;
            }
            Ok(())
        })
    }

    /// Makes a brief attempt to delete an object, even after a cancellation.
    pub(crate) fn discard(&self, name: &str) {
        if let Some(runtime) = &self.runtime {
            let key = Key::from(name);
            let _ =
                runtime.block_on(async { timeout(limits::RELEASE_TIMEOUT, self.objects.delete(&key)).await });
        }
    }
}

impl Drop for Bucket {
    /// A runtime that is simply dropped would wait for a thread that hangs on a network file system.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The client gets fixed credentials, so it reads no environment and never asks a metadata service.
fn open_s3(
    place: &S3<'_>,
    rate_bytes: Option<u64>,
    sent_bytes: Arc<AtomicU64>,
) -> Result<Box<dyn ObjectStore>, BoxError> {
    let retry = RetryConfig {
        backoff: BackoffConfig::default(),
        max_retries: limits::RETRIES_MAX,
        retry_timeout: limits::RETRY_TIMEOUT,
    };
    let client = AmazonS3Builder::new()
        .with_endpoint(&place.endpoint)
        .with_region(place.region)
        .with_bucket_name(place.bucket)
        .with_access_key_id(&place.credentials.id)
        .with_secret_access_key(&place.credentials.secret)
        .with_retry(retry)
        .with_http_connector(Http::new(&place.endpoint, rate_bytes, sent_bytes)?)
        .build()?;
    Ok(Box::new(PrefixStore::new(client, place.prefix)))
}

fn open_folder(folder: &Path) -> Result<Box<dyn ObjectStore>, BoxError> {
    Ok(Box::new(LocalFileSystem::new_with_prefix(folder)?))
}

/// Writes the file `name` below a folder. The library does not sync, so a manifest could outlive its packs.
fn write_file(folder: &Path, name: &Path, contents: &[u8]) -> io::Result<()> {
    let mut parent = folder.to_owned();
    for part in name.parent().into_iter().flatten() {
        let directory = parent.join(part);
        if !directory.is_dir() {
            fs::create_dir_all(&directory)?;
            File::open(&parent)?.sync_all()?;
        }
        parent = directory;
    }
    sustain_gossip::replace_file(&folder.join(name), contents)
}

fn sync_parents(files: &[PathBuf]) -> io::Result<()> {
    let mut parents: Vec<&Path> = files.iter().filter_map(|file| file.parent()).collect();
    parents.dedup();
    parents.into_iter().try_for_each(|parent| File::open(parent)?.sync_all())
}

/// Describes a failure by its innermost cause, because each of the library's errors repeats the ones within it.
fn storage(action: &'static str, object: &str, mut error: &dyn std::error::Error) -> ArchiveError {
    while let Some(source) = error.source() {
        error = source;
    }
    ArchiveError::Storage { action, object: object.to_owned(), reason: error.to_string().trim().to_owned() }
}
