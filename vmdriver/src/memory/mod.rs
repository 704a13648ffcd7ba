//! Guest memory in a snapshot. [`tracking`] finds written pages, [`staging`] copies them, and [`precopy`] schedules
//! both around the pause.

mod mapping;
mod open_pages;
pub(crate) mod page_set;
mod portion;
pub(crate) mod precopy;
pub(crate) mod region_bytes;
mod sampler;
mod staging;
pub(crate) mod tracking;
