//! Operations on an archive in an S3 bucket.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path as Key;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ObjectStore, ObjectStoreExt, RetryConfig};
use sustain_base::error_chain;
use tokio::time::timeout;
use tower::BoxError;

use crate::http::Http;
use crate::layout::Listed;
use crate::limits;
use crate::location::S3;

/// A place in a bucket.
pub(crate) struct Server {
    objects: PrefixStore<AmazonS3>,
    /// A client that adds a checksum to each upload. Object Lock requires that header, and some servers reject it.
    with_checksums: PrefixStore<AmazonS3>,
    needs_checksums: AtomicBool,
}

impl Server {
    /// The clients get fixed credentials, so they read no environment and never ask a metadata service.
    pub(crate) fn new(
        place: &S3<'_>,
        rate_bytes: Option<u64>,
        sent_bytes: Arc<AtomicU64>,
    ) -> Result<Self, BoxError> {
        let retry = RetryConfig {
            backoff: BackoffConfig::default(),
            max_retries: limits::RETRIES_MAX,
            retry_timeout: limits::RETRY_TIMEOUT,
        };
        let builder = AmazonS3Builder::new()
            .with_endpoint(&place.endpoint)
            .with_region(place.region)
            .with_bucket_name(place.bucket)
            .with_access_key_id(&place.credentials.id)
            .with_secret_access_key(&place.credentials.secret)
            .with_retry(retry)
            .with_http_connector(Http::new(&place.endpoint, rate_bytes, sent_bytes)?);
        let with_checksums = builder.clone().with_checksum_algorithm(Checksum::SHA256);
        Ok(Self {
            objects: PrefixStore::new(builder.build()?, place.prefix),
            with_checksums: PrefixStore::new(with_checksums.build()?, place.prefix),
            needs_checksums: AtomicBool::new(false),
        })
    }

    /// Reads an object, if it exists. One with more than `bytes_max` comes back cut after one further byte.
    pub(crate) async fn get(&self, name: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, BoxError> {
        let found = match self.objects.get(&Key::from(name)).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            outcome => outcome?,
        };
        if found.meta.size <= bytes_max {
            return Ok(Some(found.bytes().await?.into()));
        }
        self.get_range(name, 0..bytes_max + 1).await
    }

    /// Reads a range of an object, if the object exists.
    pub(crate) async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Option<Vec<u8>>, BoxError> {
        match self.objects.get_range(&Key::from(name), range).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            outcome => Ok(Some(outcome?.into())),
        }
    }

    /// Creates or replaces an object. Checksums are sent once the server has asked for one.
    pub(crate) async fn put(&self, name: &str, contents: Bytes) -> Result<(), BoxError> {
        let key = Key::from(name);
        if !self.needs_checksums.load(Ordering::Relaxed) {
            let Err(error) = self.objects.put(&key, contents.clone().into()).await else { return Ok(()) };
            let reason = error_chain(&error).to_ascii_lowercase();
            if !reason.contains("checksum") && !reason.contains("md5") {
                return Err(error.into());
            }
            self.needs_checksums.store(true, Ordering::Relaxed);
        }
        self.with_checksums.put(&key, contents.into()).await?;
        Ok(())
    }

    /// Lists all objects below a directory.
    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<Listed>, BoxError> {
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
    }

    /// Lists the directories at the top.
    pub(crate) async fn directories(&self) -> Result<Vec<String>, BoxError> {
        let listing = timeout(limits::RETRY_TIMEOUT, self.objects.list_with_delimiter(None)).await??;
        Ok(listing.common_prefixes.into_iter().map(String::from).collect())
    }

    /// Deletes objects, whether or not they exist.
    pub(crate) async fn delete(&self, names: &[String]) -> Result<(), BoxError> {
        let keys: Vec<Key> = names.iter().map(|name| Key::from(name.as_str())).collect();
        let mut results = self.objects.delete_stream(stream::iter(keys).map(Ok).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
