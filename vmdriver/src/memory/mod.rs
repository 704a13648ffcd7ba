//! Guest memory in a snapshot. [`tracking`] finds written pages, [`staging`] copies them, and [`precopy`] schedules
//! both around the pause.

pub(crate) mod page_set;
pub(crate) mod precopy;
mod staging;
pub(crate) mod tracking;
