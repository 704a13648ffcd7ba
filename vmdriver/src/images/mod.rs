//! Prepares what a new service boots from: imported disk images and cloud-init seeds.

mod boot;
mod check;
mod cloud_init;
mod decompress;
mod error;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod import;
pub(crate) mod in_use;
mod scratch;
mod sectors;
#[cfg(test)]
mod tests;

pub use boot::{BootSupport, boot_support};
pub use check::{check_disk, check_iso, check_unconverted};
pub use cloud_init::{SeedError, SshKeys, UserData, seed};
pub use error::ImportError;
pub use import::{Import, Imported, Source, SparseRead, import};

pub use crate::disk::image::kind::{FileKind, identify};
