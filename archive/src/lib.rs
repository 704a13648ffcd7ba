//! The off-site archive: copies of a store's encrypted files in an S3 bucket or a folder. All calls block.
//!
//! `docs/design/archive.md` describes the layout, and the order of operations that keeps every snapshot complete.

mod bucket;
mod error;
mod fetch;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod http;
mod layout;
mod lease;
mod limits;
mod location;
mod plan;
mod prune;
mod series;
mod socket;
mod upload;
mod verify;

/// Items for the other crates of this workspace. They may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::bucket::{Bucket, Options, is_archive_folder};
    pub use crate::error::ArchiveError;
    pub use crate::fetch::{check_key, fetch, fetch_definitions};
    pub use crate::layout::{SeriesName, Summary};
    pub use crate::limits::LEASE;
    pub use crate::location::{Credentials, Location};
    pub use crate::series::{Archived, Series, all_series, read_summary, write_summary};
    pub use crate::upload::{Upload, Uploaded};
    pub use crate::verify::{Verified, verify};
}
