//! `snapctl ls`, `cp` and `service checkout`, which read a guest's files from a snapshot.

pub(crate) mod checkout;
pub(crate) mod cp;
pub(crate) mod ls;
pub(super) mod opened;
mod report;
mod source;
mod upload;

pub(super) use source::read_small_file;
