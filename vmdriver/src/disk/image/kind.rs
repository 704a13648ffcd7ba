//! Identifies a file by its content. Names are ignored: Ubuntu's `.img` files, for example, are qcow2.

use std::fmt;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt};

/// Bytes at the start of a file that identify it. They include the first volume descriptors of an ISO image.
pub(crate) const HEAD_BYTES: usize = 64 << 10;

/// The offset of the primary volume descriptor of ISO 9660.
const ISO_DESCRIPTOR_AT: usize = 32 << 10;

/// Room for the partitions that a hybrid ISO image appends to its volume. A guess; Ubuntu's take 5 MiB.
const ISO_APPENDED_BYTES_MAX: u64 = 256 << 20;

/// What a file contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// A plain copy of a disk, or any other file without a known signature.
    Raw,
    /// QEMU's disk format.
    Qcow2,
    /// VMware's disk format.
    Vmdk,
    /// VirtualBox's disk format.
    Vdi,
    /// Hyper-V's disk format.
    Vhdx,
    /// The disk format of Virtual PC and Azure.
    Vhd,
    /// A CD or DVD image.
    Iso,
    /// A tar archive, such as an OVA appliance.
    Tar,
    /// A zip archive.
    Zip,
    /// Data compressed with gzip.
    Gzip,
    /// Data compressed with xz.
    Xz,
    /// Data compressed with zstd.
    Zstd,
    /// Data compressed with bzip2.
    Bzip2,
    /// Another known type, by its name.
    Other(&'static str),
}

pub(crate) const QED: FileKind = FileKind::Other("qed");
pub(crate) const PARALLELS: FileKind = FileKind::Other("parallels");
pub(crate) const VMA: FileKind = FileKind::Other("Proxmox backup");
pub(crate) const SEVEN_ZIP: FileKind = FileKind::Other("7z");
pub(crate) const RAR: FileKind = FileKind::Other("rar");
pub(crate) const LZ4: FileKind = FileKind::Other("lz4");
pub(crate) const LZO: FileKind = FileKind::Other("lzo");
pub(crate) const KERNEL: FileKind = FileKind::Other("Linux kernel");
pub(crate) const XML: FileKind = FileKind::Other("XML");
pub(crate) const HTML: FileKind = FileKind::Other("HTML");
pub(crate) const LFS_POINTER: FileKind = FileKind::Other("Git LFS pointer");

/// Signatures with their offsets. The first match counts.
const SIGNATURES: [(usize, &[u8], FileKind); 29] = [
    (0, b"QFI\xfb", FileKind::Qcow2),
    (0, b"KDMV", FileKind::Vmdk),
    (0, b"COWD", FileKind::Vmdk),
    (0, b"# Disk DescriptorFile", FileKind::Vmdk),
    (0, b"conectix", FileKind::Vhd),
    (0, b"vhdxfile", FileKind::Vhdx),
    (0, b"<<< ", FileKind::Vdi),
    (0, b"QED\0", QED),
    (0, b"WithoutFreeSpace", PARALLELS),
    (0, b"WithouFreSpacExt", PARALLELS),
    (0, b"VMA\0", VMA),
    (0, b"\x1f\x8b\x08", FileKind::Gzip),
    (0, b"\xfd7zXZ\0", FileKind::Xz),
    (0, b"\x28\xb5\x2f\xfd", FileKind::Zstd),
    // pzstd starts with a skippable frame.
    (0, b"\x50\x2a\x4d\x18", FileKind::Zstd),
    (0, b"PK\x03\x04", FileKind::Zip),
    (0, b"7z\xbc\xaf\x27\x1c", SEVEN_ZIP),
    (0, b"Rar!\x1a\x07", RAR),
    (0, b"\x04\x22\x4d\x18", LZ4),
    (0, b"\x89LZO\0", LZO),
    (0, b"<?xml ", XML),
    (0, b"<!DOCTYPE ", HTML),
    (0, b"<!doctype ", HTML),
    (0, b"<html", HTML),
    (0, b"version https://git-lfs", LFS_POINTER),
    (4, b"1AY&SY", FileKind::Bzip2),
    (64, b"\x7f\x10\xda\xbe", FileKind::Vdi),
    (257, b"ustar", FileKind::Tar),
    (514, b"HdrS", KERNEL),
];

impl FileKind {
    /// The usual short name of the format.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vdi => "vdi",
            Self::Vhdx => "vhdx",
            Self::Vhd => "vhd",
            Self::Iso => "ISO",
            Self::Tar => "tar or OVA",
            Self::Zip => "zip",
            Self::Gzip => "gzip",
            Self::Xz => "xz",
            Self::Zstd => "zstd",
            Self::Bzip2 => "bzip2",
            Self::Other(name) => name,
        }
    }

    /// The block driver of `qemu-img`, if this is a format that needs conversion and can be imported.
    pub(crate) const fn driver(self) -> Option<&'static str> {
        match self {
            Self::Qcow2 | Self::Vmdk | Self::Vdi | Self::Vhdx => Some(self.name()),
            Self::Vhd => Some("vpc"),
            _ => None,
        }
    }

    /// Whether this is a compression format that can be imported. Its name is also that of its program.
    pub(crate) const fn is_compressed(self) -> bool {
        matches!(self, Self::Gzip | Self::Xz | Self::Zstd | Self::Bzip2)
    }

    /// The type that the first bytes announce. ISO and fixed-size VHD images, which also work as raw disks, are raw
    /// here.
    pub(crate) fn of_head(head: &[u8]) -> Self {
        let found = SIGNATURES.iter().find(|(at, signature, _)| has(head, *at, signature));
        found.map_or(Self::Raw, |(_, _, kind)| *kind)
    }
}

impl fmt::Display for FileKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Identifies a regular file or block device.
///
/// # Errors
/// If it is something else, or cannot be read.
pub fn identify(file: &File) -> io::Result<FileKind> {
    let bytes = length(file)?;
    let head = read_up_to(file, 0, HEAD_BYTES)?;
    Ok(match FileKind::of_head(&head) {
        FileKind::Raw if is_iso(&head, bytes) => FileKind::Iso,
        FileKind::Raw if read_up_to(file, bytes.saturating_sub(512), 8)? == b"conectix" => FileKind::Vhd,
        kind => kind,
    })
}

/// The size of the ISO 9660 volume at the start of a file, if there is one.
pub(crate) fn iso_volume_bytes(head: &[u8]) -> Option<u64> {
    let blocks = || little_endian(head, ISO_DESCRIPTOR_AT + 80, 4);
    has(head, ISO_DESCRIPTOR_AT, b"\x01CD001").then(|| blocks() * 2_048)
}

fn is_iso(head: &[u8], file_bytes: u64) -> bool {
    // Partitioning a drive that once held an ISO image can leave its descriptor intact.
    let is_partitioned = has(head, 510, b"\x55\xaa");
    iso_volume_bytes(head)
        .is_some_and(|bytes| !is_partitioned || file_bytes <= bytes + ISO_APPENDED_BYTES_MAX)
}

/// The size of a regular file or block device.
pub(crate) fn length(mut file: &File) -> io::Result<u64> {
    let metadata = file.metadata()?;
    match metadata.file_type() {
        kind if kind.is_file() => Ok(metadata.len()),
        kind if kind.is_block_device() => {
            let position = file.stream_position()?;
            let end = file.seek(SeekFrom::End(0))?;
            file.seek(SeekFrom::Start(position)).map(|_| end)
        }
        kind if kind.is_dir() => Err(io::Error::new(io::ErrorKind::IsADirectory, "it is a directory")),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")),
    }
}

/// Reads `bytes` bytes, or fewer at the end of the file.
pub(crate) fn read_up_to(file: &File, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0; bytes];
    let mut filled = 0;
    while filled < bytes {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer.truncate(filled);
    Ok(buffer)
}

/// Whether `signature` is at the offset.
pub(crate) fn has(bytes: &[u8], at: usize, signature: &[u8]) -> bool {
    bytes.get(at..).is_some_and(|rest| rest.starts_with(signature))
}

/// Decodes a field of up to eight bytes. A field past the end is zero.
pub(crate) fn little_endian(bytes: &[u8], at: usize, width: usize) -> u64 {
    let field = bytes.get(at..at + width).unwrap_or_default();
    field.iter().rev().fold(0, |all, byte| all << 8 | u64::from(*byte))
}

/// Like [`little_endian`], in the other byte order.
pub(crate) fn big_endian(bytes: &[u8], at: usize, width: usize) -> u64 {
    let field = bytes.get(at..at + width).unwrap_or_default();
    field.iter().fold(0, |all, byte| all << 8 | u64::from(*byte))
}
