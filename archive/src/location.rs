//! The place of an archive, and the credentials for it.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use url::Url;

use crate::error::ArchiveError;

/// The region that servers without regions expect.
const REGION_DEFAULT: &str = "us-east-1";

/// The length of a location, an endpoint, a region or a key.
const FIELD_BYTES_MAX: usize = 512;

/// An access key for S3.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// The key's ID.
    pub id: String,
    /// The secret key.
    pub secret: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(..)")
    }
}

impl Credentials {
    /// The environment variable with the key's ID.
    pub const ID: &str = "AWS_ACCESS_KEY_ID";
    /// The environment variable with the secret key.
    pub const SECRET: &str = "AWS_SECRET_ACCESS_KEY";

    /// Reads assignments of both variables, as in a shell script or an AWS credentials file with one profile.
    ///
    /// # Errors
    /// If a variable is missing or repeated, or its value cannot be a key. The message quotes nothing of the text.
    pub fn parse(text: &str) -> Result<Self, ArchiveError> {
        let credentials = Self { id: assigned(text, Self::ID)?, secret: assigned(text, Self::SECRET)? };
        credentials.check()?;
        Ok(credentials)
    }

    fn check(&self) -> Result<(), ArchiveError> {
        for (name, value) in [(Self::ID, &self.id), (Self::SECRET, &self.secret)] {
            if !consists_of(value, |character| character.is_ascii_graphic()) {
                return Err(invalid(format!("{name} must be one word of ASCII characters")));
            }
        }
        Ok(())
    }
}

/// Finds the value of the one line that assigns a variable.
fn assigned(text: &str, variable: &str) -> Result<String, ArchiveError> {
    let mut found = None;
    for (name, value) in text.split(['\n', '\r']).filter_map(|line| line.split_once('=')) {
        if !name.trim().trim_start_matches("export").trim().eq_ignore_ascii_case(variable) {
            continue;
        }
        if found.is_some() {
            return Err(invalid(format!("the credentials set {variable} more than once")));
        }
        let value = value.trim();
        let uncommented = value.split_once(" #").map_or(value, |(before, _)| before.trim());
        found = Some(uncommented.trim_matches(['"', '\'']).to_owned());
    }
    found.ok_or_else(|| invalid(format!("the credentials have no line {variable}=VALUE")))
}

/// The place of an archive, as the operator has named it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// `s3://BUCKET/PREFIX`, or the absolute path of a folder.
    pub url: String,
    /// The URL of a server other than Amazon's.
    pub endpoint: Option<String>,
    /// The bucket's region.
    pub region: Option<String>,
    /// The access key for the bucket.
    pub credentials: Option<Credentials>,
}

/// A validated location.
#[derive(Debug)]
pub(crate) enum Place<'a> {
    Folder(PathBuf),
    S3(S3<'a>),
}

/// A place in a bucket. The S3 client panics on characters that URLs and headers cannot have, and no field has them.
#[derive(Debug)]
pub(crate) struct S3<'a> {
    pub(crate) bucket: &'a str,
    pub(crate) prefix: &'a str,
    pub(crate) endpoint: String,
    pub(crate) region: &'a str,
    pub(crate) credentials: &'a Credentials,
}

impl Location {
    /// The beginning of a location in a bucket.
    pub const S3_SCHEME: &str = "s3://";

    pub(crate) fn place(&self) -> Result<Place<'_>, ArchiveError> {
        let Some(path) = self.url.strip_prefix(Self::S3_SCHEME) else {
            return self.folder();
        };
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let prefix = prefix.trim_matches('/');
        let is_valid_prefix = prefix.is_empty() || prefix.split('/').all(is_name);
        if !is_name(bucket) || !is_valid_prefix || path.len() > FIELD_BYTES_MAX {
            return Err(invalid(
                "the names in s3://BUCKET/PREFIX must consist of letters, digits, `-`, `_` and `.`",
            ));
        }
        let region = self.region.as_deref().unwrap_or(REGION_DEFAULT);
        if !is_name(region) {
            return Err(invalid("the region must be a name such as eu-central-1"));
        }
        let Some(credentials) = &self.credentials else {
            return Err(invalid(format!("{} needs credentials", self.url)));
        };
        credentials.check()?;
        let amazon = format!("s3.{region}.amazonaws.com");
        let endpoint = origin(self.endpoint.as_deref().unwrap_or(&amazon))?;
        Ok(Place::S3(S3 { bucket, prefix, endpoint, region, credentials }))
    }

    fn folder(&self) -> Result<Place<'_>, ArchiveError> {
        if !self.url.starts_with('/') {
            return Err(invalid(
                "an archive is s3://BUCKET/PREFIX or a folder; a server's URL is its endpoint",
            ));
        }
        if self.endpoint.is_some() || self.region.is_some() || self.credentials.is_some() {
            return Err(invalid(
                "a folder has no endpoint, region or credentials; a bucket is s3://BUCKET/PREFIX",
            ));
        }
        Ok(Place::Folder(PathBuf::from(&self.url)))
    }
}

/// Normalises an endpoint to its scheme, host and port. The scheme defaults to `https`.
fn origin(endpoint: &str) -> Result<String, ArchiveError> {
    let malformed =
        || invalid("the endpoint must be a server's URL without a path, such as https://s3.example.org");
    let (scheme, authority) = endpoint.split_once("://").unwrap_or(("https", endpoint));
    let authority = authority.trim_end_matches('/');
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_.:[]".contains(character);
    if !matches!(scheme, "http" | "https") || !consists_of(authority, is_allowed) {
        return Err(malformed());
    }
    let url = Url::parse(&format!("{scheme}://{authority}")).map_err(|_| malformed())?;
    Ok(url.origin().ascii_serialization())
}

fn is_name(text: &str) -> bool {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    consists_of(text, is_allowed) && !text.starts_with('.')
}

fn consists_of(text: &str, is_allowed: impl Fn(char) -> bool) -> bool {
    !text.is_empty() && text.len() <= FIELD_BYTES_MAX && text.chars().all(is_allowed)
}

fn invalid(message: impl Into<String>) -> ArchiveError {
    ArchiveError::Invalid(message.into())
}
