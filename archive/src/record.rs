//! The encoding of the objects that are replaced, and so cannot be named by their hash: a line of JSON, and a line with
//! its BLAKE3 hash.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::bucket::Bucket;
use crate::error::ArchiveError;
use crate::limits;

/// Reads a record, if it exists.
pub(crate) fn read<T: DeserializeOwned>(bucket: &Bucket, name: &str) -> Result<Option<T>, ArchiveError> {
    let Some(contents) = bucket.get(name, limits::METADATA_BYTES_MAX)? else { return Ok(None) };
    match decode(&contents) {
        Some(value) => Ok(Some(value)),
        None => Err(ArchiveError::Damaged { object: name.to_owned(), fault: "cannot be decoded" }),
    }
}

pub(crate) fn write(bucket: &Bucket, name: &str, value: &impl Serialize) -> Result<(), ArchiveError> {
    let json = serde_json::to_string(value).map_err(|error| ArchiveError::Invalid(error.to_string()))?;
    bucket.put(name, with_hash(&json).into())
}

pub(crate) fn with_hash(json: &str) -> String {
    format!("{json}\n{}\n", blake3::hash(json.as_bytes()))
}

pub(crate) fn decode<T: DeserializeOwned>(contents: &[u8]) -> Option<T> {
    let (json, _) = std::str::from_utf8(contents).ok()?.split_once('\n')?;
    if with_hash(json).as_bytes() != contents {
        return None;
    }
    serde_json::from_str(json).ok()
}
