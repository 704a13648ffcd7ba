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

pub use bucket::{Bucket, Options, examine_folder, is_archive_folder};
pub use condition::Condition;
pub use error::ArchiveError;
pub use fetch::{Fetch, check_key, fetch_definitions, fetch_pack};
pub use history::{Histories, History, Namesake};
pub use layout::{Branch, SeriesName, Summary};
pub use limits::{FOLDER_SILENCE_MAX, LEASE};
pub use location::{Credentials, Location};
pub use policy::{Keep, Policies, Unrecorded};
pub use prune::Prune;
pub use remote::attach;
pub use schedule::{ArchivedService, Now, Record, Rival, Schedule};
pub use series::{Archived, Series, all_series, read_condition, read_histories};
pub use standing::{Lead, Members, Standing};
pub use survey::{Precedent, Survey};
pub use upload::{Unpruned, Upload, Uploaded, mark_deleted};
pub use verify::{Verified, verify, verify_snapshot};
