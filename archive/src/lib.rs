//! The off-site archive: copies of a store's encrypted files in an S3 bucket or a folder. All calls block.
//!
//! `docs/design/archive.md` describes the layout, and the order of operations that keeps every snapshot complete.

mod bucket;
mod condition;
mod error;
mod fetch;
mod folder;
#[cfg(test)]
#[path = "../../testdata/frozen/mod.rs"]
mod frozen;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod history;
mod http;
mod layout;
mod lease;
mod limits;
mod location;
mod plan;
mod policy;
mod prune;
mod record;
mod remote;
mod schedule;
mod scrub;
mod series;
mod server;
mod socket;
mod standing;
mod survey;
mod upload;
mod verify;
mod watchdog;

/// Items for the other crates of this workspace. They may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::bucket::{Bucket, Options, examine_folder, is_archive_folder};
    pub use crate::condition::Condition;
    pub use crate::error::ArchiveError;
    pub use crate::fetch::{Fetch, check_key, fetch_definitions, fetch_pack};
    pub use crate::history::{Histories, History, Namesake};
    pub use crate::layout::{Branch, SeriesName, Summary};
    pub use crate::limits::{FOLDER_SILENCE_MAX, LEASE};
    pub use crate::location::{Credentials, Location};
    pub use crate::policy::{Keep, Policies, Unrecorded};
    pub use crate::prune::Prune;
    pub use crate::remote::attach;
    pub use crate::schedule::{ArchivedService, Now, Record, Rival, Schedule};
    pub use crate::series::{Archived, Series, all_series, read_condition, read_histories};
    pub use crate::standing::{Lead, Members, Standing};
    pub use crate::survey::{Precedent, Survey};
    pub use crate::upload::{Unpruned, Upload, Uploaded, mark_deleted};
    pub use crate::verify::{Verified, verify, verify_snapshot};
}
