//! The nodes replace a lost primary. `ARCHITECTURE.md` traces a takeover through these modules.

pub(super) mod failures;
pub(super) mod following;
pub(super) mod quorum;
pub(crate) mod reluctance;
mod rule;
pub(super) mod succession;
pub(super) mod voting;

pub use rule::{ElectionRule, NewestFirst, Stand, StaticPriority};
