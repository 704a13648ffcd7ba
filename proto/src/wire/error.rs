//! The error for a message that exceeds a limit.

/// A message over one of its limits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a message with {found} {what}, where at most {max} are allowed")]
pub struct WireError {
    /// Of what there are too many.
    pub what: &'static str,
    /// The limit.
    pub max: u64,
    /// What was found.
    pub found: u64,
}

pub(super) fn at_most(what: &'static str, found: u64, max: u64) -> Result<(), WireError> {
    if found > max { Err(WireError { what, max, found }) } else { Ok(()) }
}
