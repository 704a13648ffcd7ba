//! The GUID partition table. The backup at the end of the disk is used if the primary table fails its checksums.

use super::{Disk, PARTITIONS_MAX, Partition, Purpose, number};

const HEADER_BYTES_MIN: usize = 92;
const ENTRY_BYTES_MIN: u64 = 128;

/// Maximum size of the entry array. The usual one has 16 KiB.
const ARRAY_BYTES_MAX: u64 = 128 << 10;

/// Partition types, as the hexadecimal digits of their GUIDs.
const EFI_SYSTEM: u128 = 0xc12a7328_f81f_11d2_ba4b_00a0c93ec93b;
const GRUB_BOOT: u128 = 0x21686148_6449_6e6f_744e_656564454649;
const FREEBSD_BOOT: u128 = 0x83bd6b9d_7f41_11dc_be0b_001560b84f0f;

const LEGACY_BIOS_BOOTABLE: u64 = 1 << 2;

pub(super) fn partitions<E>(disk: &mut Disk<'_, '_, E>) -> Result<Option<Vec<Partition>>, E> {
    for sector_bytes in [512, 4_096] {
        for sector in [1, (disk.bytes / sector_bytes).saturating_sub(1)] {
            if let Some(partitions) = table_at(disk, sector, sector_bytes)? {
                return Ok(Some(partitions));
            }
        }
    }
    Ok(None)
}

fn table_at<E>(
    disk: &mut Disk<'_, '_, E>,
    sector: u64,
    sector_bytes: u64,
) -> Result<Option<Vec<Partition>>, E> {
    let Some(mut header) = disk.range(sector * sector_bytes, sector_bytes as usize)? else { return Ok(None) };
    let (header_bytes, checksum) = (number(&header[12..16]) as usize, number(&header[16..20]));
    header[16..20].fill(0);
    let is_valid = header.starts_with(b"EFI PART")
        && (HEADER_BYTES_MIN..=header.len()).contains(&header_bytes)
        && u64::from(crc32fast::hash(&header[..header_bytes])) == checksum
        && number(&header[24..32]) == sector;
    let entry_bytes = number(&header[84..88]);
    let array_bytes = number(&header[80..84]) * entry_bytes;
    if !is_valid || entry_bytes < ENTRY_BYTES_MIN || array_bytes > ARRAY_BYTES_MAX {
        return Ok(None);
    }
    let array = disk.range(number(&header[72..80]).saturating_mul(sector_bytes), array_bytes as usize)?;
    let Some(array) = array.filter(|array| u64::from(crc32fast::hash(array)) == number(&header[88..92]))
    else {
        return Ok(None);
    };
    let entries = (1..).zip(array.chunks_exact(entry_bytes as usize)).take(PARTITIONS_MAX);
    Ok(Some(entries.filter_map(|(number, entry)| partition(number, entry, sector_bytes)).collect()))
}

/// Decodes an entry; `None` if it is unused or has an impossible range.
fn partition(position: u32, entry: &[u8], sector_bytes: u64) -> Option<Partition> {
    // The first three fields of a GUID are little-endian.
    let digits = [3, 2, 1, 0, 5, 4, 7, 6, 8, 9, 10, 11, 12, 13, 14, 15].map(|index| entry[index]);
    let purpose = match u128::from_be_bytes(digits) {
        0 => return None,
        EFI_SYSTEM => Purpose::EfiSystem,
        GRUB_BOOT | FREEBSD_BOOT => Purpose::BiosBoot,
        _ => Purpose::Data,
    };
    let offset = number(&entry[32..40]).checked_mul(sector_bytes)?;
    let end = number(&entry[40..48]).checked_add(1)?.checked_mul(sector_bytes)?;
    let bytes = end.checked_sub(offset).filter(|bytes| *bytes > 0)?;
    let is_active = number(&entry[48..56]) & LEGACY_BIOS_BOOTABLE != 0;
    Some(Partition { number: position, offset, bytes, purpose, is_active })
}
