//! The error for a message that exceeds a limit.

/// A message exceeds one of its limits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("message has {found} {what} (limit {max})")]
pub struct WireError {
    /// The items counted.
    pub what: &'static str,
    /// The limit.
    pub max: u64,
    /// The actual count.
    pub found: u64,
}

pub(super) fn at_most(what: &'static str, found: u64, max: u64) -> Result<(), WireError> {
    if found > max { Err(WireError { what, max, found }) } else { Ok(()) }
}
