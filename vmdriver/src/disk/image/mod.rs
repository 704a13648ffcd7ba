//! Disk images supplied by users: identification, inspection, and conversion to raw format.

pub(crate) mod convert;
pub(crate) mod header;
pub(crate) mod inspect;
pub(crate) mod kind;
