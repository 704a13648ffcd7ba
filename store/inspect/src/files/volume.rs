//! Recognises what a partition or an unpartitioned disk holds.

use std::fmt;

use serde::Serialize;
use sustain_proto::human::{Size, quoted};
use sustain_proto::partitions::{Partition, Purpose};

use crate::bytes::{Bytes, Window};
use crate::ext4::{SUPERBLOCK_AT, SUPERBLOCK_BYTES, holds_ext4, label, le16, le32, uuid};
use crate::view::ChunkFault;

const LUKS: Content = Content::Unsupported("LUKS encryption");
const LVM: Content = Content::Unsupported("LVM");
const RAID: Content = Content::Unsupported("RAID");

/// The magic numbers of other formats, with their offsets.
const SIGNATURES: [(u64, &[u8], Content); 12] = [
    (0, b"LUKS\xBA\xBE", LUKS),
    (3, b"-FVE-FS-", Content::Unsupported("BitLocker encryption")),
    (512, b"LABELONE", LVM),
    (4_096, b"\xFC\x4E\x2B\xA9", RAID),
    (0, b"XFSB", Content::Unsupported("XFS")),
    (65_600, b"_BHRfS_M", Content::Unsupported("Btrfs")),
    (1_024, b"\x10\x20\xF5\xF2", Content::Unsupported("F2FS")),
    (4_120, b"\xC6\x85\x73\xF6\x66\xCE\x90\xA9", Content::Unsupported("bcachefs")),
    (3, b"NTFS    ", Content::Unsupported("NTFS")),
    (54, b"FAT1", Content::Fat),
    (82, b"FAT32", Content::Fat),
    (4_086, b"SWAPSPACE2", Content::NoFiles("swap")),
];

/// The format of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&'static str")]
pub enum Content {
    /// An ext2, ext3 or ext4 file system.
    Ext4,
    /// Another format, which may hold the root file system.
    Unsupported(&'static str),
    /// A FAT file system, which cannot be read, and is not expected to be the root.
    Fat,
    /// Something that holds no files.
    NoFiles(&'static str),
}

impl From<Content> for &'static str {
    fn from(content: Content) -> Self {
        match content {
            Content::Ext4 => "ext4",
            Content::Fat => "FAT",
            Content::Unsupported(name) | Content::NoFiles(name) => name,
        }
    }
}

/// A partition, or a disk without partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Volume {
    /// The partition's number in the guest; `None` for a whole disk.
    pub number: Option<u32>,
    /// Its offset on the disk.
    pub offset: u64,
    /// Its size.
    pub bytes: u64,
    /// Its format.
    pub content: Content,
    /// The label of its ext4 file system.
    pub label: Option<String>,
    /// The UUID of its ext4 file system.
    #[serde(skip)]
    pub(super) uuid: Option<String>,
    #[serde(skip)]
    pub(super) entry: Box<TableEntry>,
}

/// The names that a partition table gives to a partition. Both are empty if it gives none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TableEntry {
    /// Linux's `PARTUUID`, without hyphens.
    pub(super) id: String,
    pub(super) name: String,
}

impl TableEntry {
    /// Reads the entry in the primary GPT, or else derives the ID from the signature in the MBR.
    fn read(disk: &dyn Bytes, number: u32) -> Result<Self, ChunkFault> {
        let mut start = [0; 1_024];
        disk.read(0, &mut start)?;
        if !start[512..].starts_with(b"EFI PART") {
            return Ok(Self { id: format!("{:08x}{number:02x}", le32(&start, 440)), name: String::new() });
        }
        let array = u64::from(le32(&start, 512 + 72)) * 512;
        let mut entry = [0; 128];
        let offset = u64::from(number.saturating_sub(1)) * u64::from(le16(&start, 512 + 84));
        disk.read(array + offset, &mut entry)?;
        // The first three fields of a GUID are little-endian.
        let order = [3, 2, 1, 0, 5, 4, 7, 6, 8, 9, 10, 11, 12, 13, 14, 15];
        let id = order.iter().fold(0, |id, at| id << 8 | u128::from(entry[16 + at]));
        let name: Vec<u16> =
            (56..128).step_by(2).map(|at| le16(&entry, at)).take_while(|unit| *unit != 0).collect();
        Ok(Self { id: format!("{id:032x}"), name: String::from_utf16_lossy(&name) })
    }
}

impl Volume {
    pub(super) fn probe(partition: Option<&Partition>, window: Window<'_>) -> Result<Self, ChunkFault> {
        let number = partition.map(|partition| partition.number);
        let entry =
            number.map(|number| TableEntry::read(window.disk, number)).transpose()?.unwrap_or_default();
        let Window { offset, bytes, .. } = window;
        let volume = |content, label| Self {
            number,
            offset,
            bytes,
            content,
            label,
            uuid: None,
            entry: Box::new(entry),
        };
        let mut superblock = [0; SUPERBLOCK_BYTES];
        window.read(SUPERBLOCK_AT, &mut superblock)?;
        if holds_ext4(&superblock) {
            return Ok(Self { uuid: Some(uuid(&superblock)), ..volume(Content::Ext4, label(&superblock)) });
        }
        for (offset, magic, content) in SIGNATURES {
            let mut found = vec![0; magic.len()];
            window.read(offset, &mut found)?;
            if found == magic {
                return Ok(volume(content, None));
            }
        }
        if partition.is_some_and(|partition| partition.purpose == Purpose::BiosBoot) {
            return Ok(volume(Content::NoFiles("BIOS boot"), None));
        }
        if window.is_blank()? {
            return Ok(volume(Content::NoFiles("empty"), None));
        }
        Ok(volume(Content::Unsupported("unknown format"), None))
    }

    pub(super) const fn may_be_root(&self) -> bool {
        matches!(self.content, Content::Ext4 | Content::Unsupported(_))
    }

    /// Whether a mount of this type, whose device is not known otherwise, can be of this volume alone.
    pub(super) fn has_type(&self, kind: &str) -> bool {
        match self.content {
            Content::Fat => kind == "vfat",
            Content::Unsupported(name) => name.eq_ignore_ascii_case(kind),
            Content::Ext4 | Content::NoFiles(_) => false,
        }
    }

    /// Whether the volume holds other block devices.
    pub(super) fn is_container(&self) -> bool {
        [LUKS, LVM, RAID].contains(&self.content)
    }
}

impl fmt::Display for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            Some(number) => write!(f, "partition {number}")?,
            None => write!(f, "the unpartitioned disk")?,
        }
        write!(f, " ({}, {}", <&str>::from(self.content), Size(self.bytes))?;
        if let Some(label) = &self.label {
            write!(f, ", label {}", quoted(label))?;
        }
        write!(f, ")")
    }
}
