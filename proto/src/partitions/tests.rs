//! Generated and damaged tables. The tests of `diff` read tables that sfdisk wrote.

use std::convert::Infallible;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const SECTORS: usize = 64;

/// Parses a disk, and checks the promised bounds.
fn parse(disk: &[u8]) -> Option<Table> {
    let mut read_bytes = 0;
    let mut read = |offset: u64, buffer: &mut [u8]| {
        read_bytes += buffer.len();
        buffer.copy_from_slice(&disk[offset as usize..][..buffer.len()]);
        Ok::<(), Infallible>(())
    };
    let table = read_table(disk.len() as u64, &mut read).unwrap();
    assert!(read_bytes < 1 << 20);
    let partitions = table.as_ref().map_or(&[][..], |table| &table.partitions);
    assert!(partitions.len() <= PARTITIONS_MAX);
    assert!(partitions.iter().all(|one| one.bytes > 0 && one.offset.checked_add(one.bytes).is_some()));
    table
}

fn layout(disk: &[u8]) -> Vec<(u32, u64, u64)> {
    let partitions = parse(disk).map(|table| table.partitions).unwrap_or_default();
    partitions.iter().map(|one| (one.number, one.offset / 512, one.bytes / 512)).collect()
}

fn put(disk: &mut [u8], at: usize, bytes: &[u8]) {
    disk[at..at + bytes.len()].copy_from_slice(bytes);
}

/// Writes a boot record with entries of type, first sector and sector count.
fn put_record(disk: &mut [u8], sector: usize, entries: &[(u8, u32, u32)]) {
    for (index, (kind, first, count)) in entries.iter().enumerate() {
        let at = sector * 512 + 446 + index * 16;
        disk[at + 4] = *kind;
        put(disk, at + 8, &[first.to_le_bytes(), count.to_le_bytes()].concat());
    }
    put(disk, sector * 512 + 510, &[0x55, 0xaa]);
}

/// A disk with both copies of a GPT. `edit` changes each header before its checksum is computed.
fn gpt_disk(ranges: &[(u64, u64)], edit: impl Fn(&mut [u8])) -> Vec<u8> {
    let mut disk = vec![0; SECTORS * 512];
    put_record(&mut disk, 0, &[(0xee, 1, u32::MAX)]);
    let mut array = [0; 512];
    for (index, (first, last)) in ranges.iter().enumerate() {
        array[index * 128] = 1;
        put(&mut array, index * 128 + 32, &[first.to_le_bytes(), last.to_le_bytes()].concat());
    }
    for (sector, array_sector) in [(1, 2), (SECTORS - 1, SECTORS - 2)] {
        let mut header = [0; 92];
        put(&mut header, 0, b"EFI PART\0\0\x01\0\x5c");
        put(&mut header, 24, &(sector as u64).to_le_bytes());
        put(&mut header, 72, &(array_sector as u64).to_le_bytes());
        put(&mut header, 80, &[4, 128, crc32fast::hash(&array)].map(u32::to_le_bytes).concat());
        edit(&mut header);
        let checksum = crc32fast::hash(&header);
        put(&mut header, 16, &checksum.to_le_bytes());
        put(&mut disk, sector * 512, &header);
        put(&mut disk, array_sector * 512, &array);
    }
    disk
}

#[test]
fn a_cyclic_chain_lists_each_logical_partition_once() {
    let mut disk = vec![0; SECTORS * 512];
    put_record(&mut disk, 0, &[(0x83, 1, 9), (0x05, 10, 50)]);
    put_record(&mut disk, 10, &[(0x83, 2, 8), (0x05, 10, 10)]);
    put_record(&mut disk, 20, &[(0x83, 1, 5), (0x05, 0, 10)]);
    assert_eq!(layout(&disk), [(1, 1, 9), (5, 12, 8), (6, 21, 5)]);
}

#[test]
fn a_long_chain_ends_at_the_limit() {
    let mut disk = vec![0; 1_000 * 512];
    put_record(&mut disk, 0, &[(0x0f, 1, 999)]);
    (1..1_000).for_each(|sector| put_record(&mut disk, sector, &[(0x83, 1, 1), (0x05, sector as u32, 1)]));
    assert_eq!(layout(&disk).last().unwrap().0 as usize, PARTITIONS_MAX);
}

/// An entry that often links to one of the first sectors.
fn any_entry() -> impl Strategy<Value = (u8, u32, u32)> {
    (prop_oneof![Just(5), any::<u8>()], prop_oneof![0..9_u32, any::<u32>()], any::<u32>())
}

proptest! {
    #[test]
    fn one_damaged_gpt_copy_changes_nothing(
        ranges in vec((3_u64..30, 30_u64..60), 1..=4),
        at in 512_usize..1_536,
        flip in 1_u8..,
    ) {
        let mut disk = gpt_disk(&ranges, |_| ());
        disk[at] ^= flip;
        let expected = (1..).zip(ranges).map(|(number, (first, last))| (number, first, last + 1 - first));
        prop_assert_eq!(layout(&disk), expected.collect::<Vec<_>>());
    }

    #[test]
    fn any_gpt_with_valid_checksums_stays_in_bounds(
        ranges in vec((any::<u64>(), any::<u64>(), 0..64_u32), 0..=4),
        edits in vec((12_usize..92, any::<u8>()), 0..3),
    ) {
        let ranges: Vec<_> = ranges.iter().map(|(first, last, shift)| (first >> shift, last >> shift)).collect();
        parse(&gpt_disk(&ranges, |header| edits.iter().for_each(|(at, byte)| header[*at] = *byte)));
    }

    #[test]
    fn any_mbr_stays_in_bounds(
        records in vec(vec(any_entry(), 4), 8),
        bytes in 0..=8 * 512_usize,
    ) {
        let mut disk = vec![0; 8 * 512];
        records.iter().enumerate().for_each(|(sector, entries)| put_record(&mut disk, sector, entries));
        parse(&disk[..bytes]);
    }
}
