//! The fuzzing entry point for image headers, SSH keys and user-data. Not a stable interface.

use std::path::Path;

use super::cloud_init::{SshKeys, UserData};
use crate::disk::image::header::{check_standalone, vdi_file_bytes};
use crate::disk::image::kind::{FileKind, iso_volume_bytes};

/// Parses the bytes as each kind of file that `service create` reads. Must not panic.
pub fn boot_files(bytes: &[u8]) {
    let _ = check_standalone(FileKind::of_head(bytes), bytes, Path::new("image"));
    let _ = (vdi_file_bytes(bytes), iso_volume_bytes(bytes));
    let _ = SshKeys::default().add_text(bytes, "keys");
    let _ = UserData::parse(bytes, "user-data");
}
