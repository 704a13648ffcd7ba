//! The nodes replace a lost primary. `ARCHITECTURE.md` traces a takeover through these modules.

pub(crate) mod failures;
pub(crate) mod following;
pub(crate) mod quorum;
pub(crate) mod reluctance;
mod rule;
pub(crate) mod succession;
pub(crate) mod voting;

pub use rule::{ElectionRule, NewestFirst, Stand, StaticPriority};
