//! Quick checks of a file before it is copied or used. They read only headers, and run no other program.

use std::fs::File;
use std::io;
use std::path::Path;

use super::boot::partition_table;
use super::error::ImportError;
use super::sectors::has_large_sectors;
use crate::disk::image::header::{check_standalone, vdi_file_bytes};
use crate::disk::image::inspect::open_image;
use crate::disk::image::kind::{FileKind, HEAD_BYTES, identify, iso_volume_bytes, length, read_up_to};
use crate::error::ImageError;

/// Checks that [`import`](super::import()) supports a file. The content of a compressed file is checked only by the
/// import. `name` is for messages.
///
/// # Errors
/// If the file is unreadable, is not a disk image, is visibly truncated, or refers to other files.
pub fn check_disk(file: &File, name: &Path) -> Result<FileKind, ImportError> {
    check_content(file, name, None)
}

/// Like [`check_disk`], for a file that may be the result of a decompression.
pub(super) fn check_content(
    file: &File,
    name: &Path,
    compression: Option<FileKind>,
) -> Result<FileKind, ImportError> {
    let unreadable = unreadable(name);
    let kind = identify(file).map_err(&unreadable)?;
    check_importable(kind, name, compression)?;
    let head = read_up_to(file, 0, HEAD_BYTES).map_err(&unreadable)?;
    check_standalone(kind, &head, name)?;
    let bytes = length(file).map_err(&unreadable)?;
    match kind {
        FileKind::Raw if bytes == 0 || bytes % 512 != 0 => {
            return Err(ImageError::Size { path: name.to_owned(), bytes }.into());
        }
        FileKind::Raw => {
            let partitions = partition_table(file).map_err(&unreadable)?.map(|table| table.partitions);
            let end = partitions.iter().flatten().map(|partition| partition.offset + partition.bytes).max();
            check_length(name, bytes, end.unwrap_or(0), "partition table")?;
            check_sectors(file, name)?;
        }
        FileKind::Vdi => check_length(name, bytes, vdi_file_bytes(&head), "header")?,
        _ => {}
    }
    Ok(kind)
}

/// Rejects a raw disk on which a guest would find no partition, because it comes from a drive with larger sectors.
pub(super) fn check_sectors(file: &File, name: &Path) -> Result<(), ImportError> {
    if has_large_sectors(file).map_err(unreadable(name))? {
        return Err(ImportError::Sectors { path: name.to_owned() });
    }
    Ok(())
}

/// Rejects everything but disk images and one layer of compression.
pub(super) fn check_importable(
    kind: FileKind,
    name: &Path,
    compression: Option<FileKind>,
) -> Result<(), ImportError> {
    if kind == FileKind::Raw || kind.driver().is_some() || kind.is_compressed() && compression.is_none() {
        return Ok(());
    }
    let expected = "a disk image that can be imported";
    Err(ImportError::Format { path: name.to_owned(), kind, compression, expected })
}

/// Checks that a file is a complete ISO image. `name` is for messages.
///
/// # Errors
/// If it is unreadable, truncated or something else.
pub fn check_iso(file: &File, name: &Path) -> Result<(), ImportError> {
    let unreadable = unreadable(name);
    let head = read_up_to(file, 0, HEAD_BYTES).map_err(&unreadable)?;
    match (FileKind::of_head(&head), iso_volume_bytes(&head)) {
        (FileKind::Raw, Some(needed)) => {
            check_length(name, length(file).map_err(&unreadable)?, needed, "header")
        }
        (kind, _) => Err(ImportError::Format {
            path: name.to_owned(),
            kind,
            compression: None,
            expected: "an ISO image",
        }),
    }
}

/// Checks that a file is a standalone raw or qcow2 image, which a service in a configuration file needs.
///
/// # Errors
/// If it is unreadable or something else. The hint says how to convert it.
pub fn check_unconverted(path: &Path) -> Result<(), ImportError> {
    let file = open_image(path)?;
    match identify(&file).map_err(unreadable(path))? {
        FileKind::Raw => check_sectors(&file, path),
        kind @ FileKind::Qcow2 => {
            Ok(check_standalone(kind, &read_up_to(&file, 0, HEAD_BYTES).map_err(unreadable(path))?, path)?)
        }
        kind => {
            let expected = "a raw or qcow2 disk image";
            Err(ImportError::Format { path: path.to_owned(), kind, compression: None, expected })
        }
    }
}

fn check_length(name: &Path, bytes: u64, needed: u64, source: &str) -> Result<(), ImportError> {
    if bytes >= needed {
        return Ok(());
    }
    let reason = format!("it has {bytes} bytes, but its {source} describes {needed}");
    Err(ImportError::Damaged { path: name.to_owned(), reason })
}

fn unreadable(name: &Path) -> impl Fn(io::Error) -> ImportError {
    |source| ImageError::Read { path: name.to_owned(), source }.into()
}
