//! Checks the header of an untrusted image before any other program opens it.
//!
//! An image can refer to other host files, which its guest could then read, or be only a part of a disk, which
//! `qemu-img` would complete with zeros. The fields are those that QEMU's block drivers read.

use std::path::Path;

use super::kind::{FileKind, big_endian, has, little_endian};
use crate::error::ImageError;

/// Rejects an image that is encrypted or is not a whole disk by itself. The path is only for messages.
pub(crate) fn check_standalone(kind: FileKind, head: &[u8], path: &Path) -> Result<(), ImageError> {
    let reference = match kind {
        FileKind::Qcow2 => qcow2_reference(head, path)?,
        FileKind::Vmdk => vmdk_reference(head),
        // The other types are 1 (dynamic) and 2 (fixed).
        FileKind::Vdi => matches!(little_endian(head, 76, 4), 3 | 4).then_some("parent image"),
        // QEMU would read a differencing disk without its parent.
        FileKind::Vhd => {
            (has(head, 0, b"conectix") && big_endian(head, 60, 4) == 4).then_some("parent image")
        }
        // QEMU refuses a vhdx image that has a parent.
        _ => None,
    };
    reference.map_or(Ok(()), |what| Err(ImageError::Reference { path: path.to_owned(), what }))
}

/// QEMU's `docs/interop/qcow2.txt` specifies the header. `qemu-img` rejects a truncated one later.
fn qcow2_reference(head: &[u8], path: &Path) -> Result<Option<&'static str>, ImageError> {
    let version = big_endian(head, 4, 4);
    if !(2..=3).contains(&version) {
        return Err(ImageError::Format { path: path.to_owned(), format: "qcow2 of an unknown version" });
    }
    if big_endian(head, 8, 8) != 0 {
        return Ok(Some("backing file"));
    }
    if version == 3 && big_endian(head, 72, 8) & 1 << 2 != 0 {
        return Ok(Some("data file"));
    }
    if big_endian(head, 32, 4) != 0 {
        return Err(ImageError::Encrypted { path: path.to_owned() });
    }
    Ok(None)
}

/// Only a sparse file with a capacity and its own descriptor is whole. Without a capacity, QEMU opens the files that
/// the descriptor lists.
fn vmdk_reference(head: &[u8]) -> Option<&'static str> {
    if has(head, 0, b"COWD") {
        return Some("parent image");
    }
    if !has(head, 0, b"KDMV") || little_endian(head, 12, 8) == 0 {
        return Some("vmdk extent");
    }
    let start = usize::try_from(little_endian(head, 28, 8).saturating_mul(512)).unwrap_or(usize::MAX);
    let text = head.get(start..).filter(|_| start > 0).and_then(|rest| rest.split(|byte| *byte == 0).next());
    let descriptor = String::from_utf8_lossy(text.unwrap_or_default());
    if descriptor.contains("parentFileNameHint") {
        return Some("parent image");
    }
    (!descriptor.contains("createType")).then_some("vmdk descriptor")
}

/// The size that the header of a vdi image requires its file to have. `qemu-img check` does not compare them.
pub(crate) fn vdi_file_bytes(head: &[u8]) -> u64 {
    let (data_at, block_bytes, blocks) =
        (little_endian(head, 344, 4), little_endian(head, 376, 4), little_endian(head, 388, 4));
    (block_bytes * blocks).saturating_add(data_at)
}
