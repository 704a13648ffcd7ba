//! The master boot record, and the chain of extended boot records that describes logical partitions.

use super::{Disk, PARTITIONS_MAX, Partition, Purpose, number};

const SECTOR_BYTES: u64 = 512;
const ENTRIES_AT: usize = 446;
const FIRST_LOGICAL: u32 = 5;

/// One of the four entries of a boot record.
pub(super) struct Entry {
    is_active: bool,
    kind: u8,
    /// In bytes, from a base that depends on the record and the kind.
    offset: u64,
    bytes: u64,
}

impl Entry {
    fn is_extended(&self) -> bool {
        self.bytes > 0 && matches!(self.kind, 0x05 | 0x0f | 0x85)
    }

    fn is_data(&self) -> bool {
        self.bytes > 0 && !self.is_extended()
    }

    fn partition(&self, number: u32, base: u64) -> Partition {
        let purpose = if self.kind == 0xef { Purpose::EfiSystem } else { Purpose::Data };
        Partition {
            number,
            offset: base + self.offset,
            bytes: self.bytes,
            purpose,
            is_active: self.is_active,
        }
    }
}

/// Reads a boot record; `None` if the sector is something else.
pub(super) fn entries_at<E>(disk: &mut Disk<'_, '_, E>, offset: u64) -> Result<Option<Vec<Entry>>, E> {
    let Some(sector) = disk.range(offset, SECTOR_BYTES as usize)? else { return Ok(None) };
    let entries = sector[ENTRIES_AT..].as_chunks::<16>().0.iter();
    // The boot sector of a file system has the same signature, but code or text in place of the flags.
    if !sector.ends_with(&[0x55, 0xaa]) || entries.clone().any(|entry| entry[0] & 0x7f != 0) {
        return Ok(None);
    }
    let entry = |entry: &[u8; 16]| Entry {
        is_active: entry[0] != 0,
        kind: entry[4],
        offset: number(&entry[8..12]) * SECTOR_BYTES,
        bytes: number(&entry[12..16]) * SECTOR_BYTES,
    };
    Ok(Some(entries.map(entry).collect()))
}

/// Whether the record only announces a GPT.
pub(super) fn is_protective(entries: &[Entry]) -> bool {
    entries.iter().any(|entry| entry.kind == 0xee)
}

pub(super) fn partitions<E>(disk: &mut Disk<'_, '_, E>, primary: &[Entry]) -> Result<Vec<Partition>, E> {
    let numbered = (1..).zip(primary).filter(|(_, entry)| entry.is_data());
    let mut partitions: Vec<_> = numbered.map(|(number, entry)| entry.partition(number, 0)).collect();
    let Some(extended) = primary.iter().find(|entry| entry.is_extended()) else { return Ok(partitions) };
    let (mut record, mut number) = (extended.offset, FIRST_LOGICAL);
    let mut visited = vec![0];
    while !visited.contains(&record) && visited.len() + primary.len() <= PARTITIONS_MAX {
        visited.push(record);
        let Some(entries) = entries_at(disk, record)? else { break };
        // A partition is relative to its record, and the next record to the extended partition.
        if let Some(entry) = entries.iter().find(|entry| entry.is_data()) {
            partitions.push(entry.partition(number, record));
            number += 1;
        }
        let Some(next) = entries.iter().find(|entry| entry.is_extended()) else { break };
        record = extended.offset + next.offset;
    }
    Ok(partitions)
}
