//! The exit codes of `snapctl`, which a failure of the admin API also carries. Released values never change.

/// The command succeeded.
pub const SUCCESS: u8 = 0;
/// The command failed for a reason that has no code of its own.
pub const FAILURE: u8 = 1;
/// The arguments or the configuration are invalid, or the request was refused.
pub const USAGE: u8 = 2;
/// The command did only a part of its work.
pub const PARTIAL: u8 = 3;
/// A store, service or snapshot does not exist.
pub const NOT_FOUND: u8 = 10;
/// Another operation is in progress, so the command may succeed later.
pub const BUSY: u8 = 11;
/// A node that the command needs does not answer.
pub const UNREACHABLE: u8 = 12;
/// Data is corrupt or cannot be verified.
pub const CORRUPT: u8 = 13;
/// A key is missing or wrong.
pub const KEY: u8 = 14;
/// This node was removed from its cluster.
pub const REMOVED: u8 = 15;
/// A program in the guest exceeded its time limit. `timeout(1)` reports the same code.
pub const TIMED_OUT: u8 = 124;
/// A signal interrupted the command.
pub const INTERRUPTED: u8 = 130;
/// The output is a closed pipe. Shells report the same code for a process killed by SIGPIPE.
pub const BROKEN_PIPE: u8 = 141;
