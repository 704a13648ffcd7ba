//! The exit codes of `snapctl`.

/// The exit code after a write to a closed pipe. Shells report the same code for a process killed by SIGPIPE.
pub(crate) const BROKEN_PIPE: u8 = 141;

/// The table of exit codes in `--help` and in the reference.
pub(crate) const EXIT_CODES: &str = "Exit codes:
  0 success           10 store or snapshot not found    14 key missing or wrong
  1 failure           11 busy                           15 node removed from its cluster
  2 usage error       12 node unreachable              130 interrupted
  3 partial success   13 corrupt or unverifiable data  141 output pipe closed
  Any other code means failure.";
