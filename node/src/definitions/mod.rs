//! The service definitions of the cluster: signed facts that every node stores and relays.
//!
//! ```text
//!   edits, keys ──▶ registry ◀──▶ sync ◀──▶ peers
//!   notes, settings  │  │  └────▶ files in STORE/definitions
//!                    │  └───────▶ the store's keys
//!                    └──────────▶ watchers: the daemon and the purge task
//! ```
//!
//! `logic` decides which facts are kept and what they mean. `docs/design/definitions.md` gives the rules.

mod edits;
mod error;
mod files;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod grace;
mod keys;
mod limits;
mod logic;
mod notes;
mod recovery_file;
mod registry;
mod settings;
pub(crate) mod stored;
mod sync;
#[cfg(test)]
mod tests;

pub use edits::{Member, MemberState, Quorum, Written};
pub use error::DefinitionError;
pub use keys::{KeyChange, KeysForgotten};
pub use limits::{GRACE_MS, SETTINGS_BYTES_MAX};
pub use logic::fact::ServiceId;
pub use logic::notes::Exported;
pub(crate) use logic::notes::{Cause, Rotation};
pub use logic::settings::SecretUrl;
pub(crate) use logic::settings::{Heartbeat, Recipient, Recipients, SharedAddress};
pub use logic::view::{Conflict, Definition, State, Target};
pub use recovery_file::RecoveryFile;
pub(crate) use registry::{Definitions, Lease, Purge};
pub use stored::StoredDefinitions;
