//! Recognises a disk whose partition table counts in sectors of 4096 bytes. A guest gets sectors of 512 bytes, and
//! would find no partition on it.

use std::fs::File;
use std::io;

use sustain_proto::partitions::{Partition, Scheme};

use super::boot::partition_table;
use crate::disk::image::kind::{has, length, read_up_to};

const SMALL_BYTES: u64 = 512;
const LARGE_BYTES: u64 = 4_096;

/// The offsets and the magic numbers by which ext4, XFS, Btrfs, LUKS, LVM, swap, and FAT or NTFS begin a partition.
const SIGNATURES: [(usize, &[u8]); 7] = [
    (1_080, b"\x53\xef"),
    (0, b"XFSB"),
    (65_600, b"_BHRfS_M"),
    (0, b"LUKS\xba\xbe"),
    (512, b"LABELONE"),
    (4_086, b"SWAPSPACE2"),
    (510, b"\x55\xaa"),
];

/// Bytes at the start of a partition that contain every signature.
const HEAD_BYTES: usize = 68 << 10;

/// Examines a raw disk.
pub(super) fn has_large_sectors(file: &File) -> io::Result<bool> {
    let Some(table) = partition_table(file)? else { return Ok(false) };
    if table.scheme == Scheme::Gpt {
        // The header is in the second sector.
        let has_header_at = |offset| read_up_to(file, offset, 8).map(|bytes| bytes == b"EFI PART");
        return Ok(!has_header_at(SMALL_BYTES)? && has_header_at(LARGE_BYTES)?);
    }
    // An MBR does not record the size of its sectors, so the partitions' contents must show it.
    let scale = LARGE_BYTES / SMALL_BYTES;
    let bytes = length(file)?;
    let fits = table.partitions.iter().all(|it| (it.offset + it.bytes).saturating_mul(scale) <= bytes);
    Ok(fits && !has_content(file, &table.partitions, 1)? && has_content(file, &table.partitions, scale)?)
}

/// Whether any partition begins with a known format, if its offset is multiplied by `scale`.
fn has_content(file: &File, partitions: &[Partition], scale: u64) -> io::Result<bool> {
    for partition in partitions {
        let head = read_up_to(file, partition.offset * scale, HEAD_BYTES)?;
        if SIGNATURES.iter().any(|(at, magic)| has(&head, *at, magic)) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    /// A disk whose MBR has one partition from sector 256 on, with ext4's magic number for this size of sectors.
    fn disk_with_mbr(sector_bytes: u64) -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(8 << 20).unwrap();
        let entry = [[0, 0, 0, 0], [0x83, 0, 0, 0], 256_u32.to_le_bytes(), 1_024_u32.to_le_bytes()];
        file.write_all_at(&entry.concat(), 446).unwrap();
        file.write_all_at(b"\x55\xaa", 510).unwrap();
        file.write_all_at(b"\x53\xef", 256 * sector_bytes + 1_080).unwrap();
        file
    }

    #[test]
    fn the_contents_of_its_partitions_show_the_sectors_of_an_mbr() {
        assert!(has_large_sectors(&disk_with_mbr(LARGE_BYTES)).unwrap());
        let usual = disk_with_mbr(SMALL_BYTES);
        assert!(!has_large_sectors(&usual).unwrap());
        usual.write_all_at(b"XFSB", 256 * LARGE_BYTES).unwrap();
        assert!(!has_large_sectors(&usual).unwrap(), "a signature may be anywhere in a file system");
    }
}
