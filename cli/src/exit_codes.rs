//! The help text on the exit codes of `snapctl`.

/// The table of exit codes in `--help` and in the reference.
pub(crate) const EXIT_CODES: &str = "Exit codes:
  0 success           10 store or snapshot not found    14 key missing or wrong
  1 failure           11 busy                           15 node removed from its cluster
  2 usage error       12 node unreachable              130 interrupted
  3 partial success   13 corrupt or unverifiable data  141 output pipe closed
  Any other code means failure.";
