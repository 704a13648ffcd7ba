//! A command's failure: the message for the user, and the exit code.

use std::error::Error;

use serde::{Deserialize, Serialize};
use sustain_base::error_chain;
use sustain_store::{
    ChangeKeyError, ErrorKind, Fault, ForeignError, FragmentError, ImportError, OpenError, PinError,
    PushError, ReadError, RebaseError, RestoreError, VerifyError,
};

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
    pub fn of(error: &(dyn Error + 'static), kind: ErrorKind) -> Self {
        let failure = Self::new(exit_code(kind), error_chain(error));
        match kind {
            ErrorKind::Busy => failure.with_hint("run the command again when that operation has finished"),
            ErrorKind::Corrupt if is_damaged_key_file(error) => failure.with_hint(KEY_FILE_HINT),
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

/// Whether an error or one of its causes is a damaged key file.
fn is_damaged_key_file(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    match causes.find_map(fault_of) {
        Some(Fault::Damaged { path, .. }) => {
            path.parent().is_some_and(|directory| directory.ends_with("keys"))
        }
        _ => false,
    }
}

/// The fault that an error is or wraps. The store's errors wrap a fault transparently, so `source` skips it.
fn fault_of<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Fault> {
    macro_rules! look_inside {
        ($($variant:path),*) => {$(
            if let Some($variant(inner)) = error.downcast_ref() {
                return fault_of(inner);
            }
        )*};
    }
    look_inside!(ChangeKeyError::Fault, ForeignError::Fault, OpenError::Fault, ReadError::Fault);
    look_inside!(FragmentError::Fault, FragmentError::Read, ImportError::Fault, ImportError::Read);
    look_inside!(PinError::Fault, PinError::Read, PushError::Fault, PushError::Parent);
    look_inside!(RebaseError::Fault, RebaseError::Read, RestoreError::Fault, RestoreError::Read);
    look_inside!(VerifyError::Fault, VerifyError::Scope);
    if let Some(RebaseError::Write(push)) = error.downcast_ref() {
        return fault_of(&**push);
    }
    error.downcast_ref()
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

    #[test]
    fn the_hint_for_damage_follows_the_path_and_not_the_message() {
        for (path, hint) in [
            ("/store/keys/mail", KEY_FILE_HINT),
            ("/store/journal", VERIFY_HINT),
            ("/it is damaged: a copy/keys/mail", KEY_FILE_HINT),
        ] {
            let fault = || Fault::Damaged { path: path.into(), reason: "it is empty".to_owned() };
            let errors: [Box<dyn Error>; 3] = [
                Box::new(fault()),
                Box::new(RestoreError::Read(fault().into())),
                Box::new(RebaseError::Write(Box::new(fault().into()))),
            ];
            for error in errors {
                assert_eq!(Failure::of(&*error, ErrorKind::Corrupt).hint.as_deref(), Some(hint), "{error:?}");
            }
        }
    }

    /// The hint once told a daemon's caller to omit `--store`, which it had not given.
    #[test]
    fn a_busy_service_hints_at_a_retry() {
        let error = sustain_store::RebaseError::Busy { service: "notes".parse().unwrap() };
        let failure = Failure::of(&error, error.kind());
        assert_eq!(failure.exit_code, 11);
        assert_eq!(failure.hint.as_deref(), Some("run the command again when that operation has finished"));
    }
}
