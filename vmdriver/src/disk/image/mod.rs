//! Disk images supplied by users: inspection, and conversion to raw format.

pub(crate) mod convert;
pub(crate) mod inspect;
