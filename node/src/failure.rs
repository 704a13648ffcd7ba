//! A command's failure: the message for the user, and the exit code.

use std::path::Path;

use serde::{Deserialize, Serialize};
use sustain_store::{ErrorKind, error_chain};

use crate::exit;

/// A failure as a user sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The error, with its causes.
    pub error: String,
    /// The process's exit code.
    pub exit_code: u8,
    /// The suggested next step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl Failure {
    /// A failure without a hint.
    #[must_use]
    pub fn new(exit_code: u8, error: impl Into<String>) -> Self {
        Self { error: error.into(), exit_code, hint: None }
    }

    /// Adds a hint.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Converts a store error, with the hint for its kind.
    #[must_use]
    pub fn of(error: &(dyn std::error::Error + 'static), kind: ErrorKind) -> Self {
        let failure = Self::new(exit_code(kind), error_chain(error));
        match kind {
            ErrorKind::Busy => failure.with_hint("run the command again when that operation has finished"),
            ErrorKind::Corrupt if is_of_key(&failure.error) => failure.with_hint(KEY_FILE_HINT),
            ErrorKind::Corrupt => failure.with_hint(VERIFY_HINT),
            ErrorKind::NotFound => {
                failure.with_hint("`snapctl log SERVICE` lists the snapshots that are here")
            }
            ErrorKind::NoSpace => {
                failure.with_hint("free some space and run the command again: nothing is lost")
            }
            ErrorKind::Key => failure.with_hint(KEY_HINT),
            ErrorKind::ReadOnly => failure.with_hint(
                "mount the file system writable, or name another directory; a read-only store can still be read",
            ),
            ErrorKind::Refused | ErrorKind::Failed => failure,
        }
    }
}

/// Whether an error reports a key file as damaged.
fn is_of_key(error: &str) -> bool {
    let path = error.split_once(" is damaged: ").map(|(path, _)| Path::new(path));
    path.and_then(Path::parent).is_some_and(|directory| directory.ends_with("keys"))
}

const KEY_FILE_HINT: &str =
    "restore the key from a backup: the service cannot be read without it; other services are not affected";

pub(crate) const VERIFY_HINT: &str = "`snapctl verify` names every damaged file";

const KEY_HINT: &str = "`snapctl key list` shows the keys that are here; restore the missing one from the \
    backup that `snapctl key export` made, or copy it from another node: the data cannot be read without it \
    (docs/operations/encryption.md)";

/// The published exit code for each kind of error.
#[must_use]
pub const fn exit_code(kind: ErrorKind) -> u8 {
    match kind {
        ErrorKind::NotFound => exit::NOT_FOUND,
        ErrorKind::Busy => exit::BUSY,
        ErrorKind::Corrupt => exit::CORRUPT,
        ErrorKind::Key => exit::KEY,
        ErrorKind::Refused => exit::USAGE,
        ErrorKind::NoSpace | ErrorKind::ReadOnly | ErrorKind::Failed => exit::FAILURE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hint once told a daemon's caller to omit `--store`, which it had not given.
    #[test]
    fn a_busy_service_hints_at_a_retry() {
        let error = sustain_store::RebaseError::Busy { service: "notes".parse().unwrap() };
        let failure = Failure::of(&error, error.kind());
        assert_eq!(failure.exit_code, 11);
        assert_eq!(failure.hint.as_deref(), Some("run the command again when that operation has finished"));
    }
}
