//! The commands that read a guest's files from snapshots.

pub(crate) mod checkout;
pub(crate) mod cp;
mod docker;
pub(crate) mod history;
pub(crate) mod ls;
pub(super) mod opened;
mod report;
pub(crate) mod restore;
pub(super) mod revision;
mod source;
pub(super) mod space;
mod upload;
pub(crate) mod versions;

pub(super) use source::read_small_file;
