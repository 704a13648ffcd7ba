//! Finds out which firmware can boot a disk or an ISO image.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use sustain_proto::partitions::{Partition, Purpose, Scheme, Table, read_table};

use crate::disk::image::kind::{FileKind, has, identify, length, little_endian, read_up_to};

/// Bytes of code at the start of a master boot record.
const BOOT_CODE_BYTES: usize = 440;

const ISO_BLOCK_BYTES: u64 = 2_048;

/// The firmware for which a medium has a boot loader. A blank or data disk has neither.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BootSupport {
    /// It has boot code for a PC BIOS.
    pub bios: bool,
    /// It has an EFI system partition or boot image.
    pub uefi: bool,
}

/// Examines a raw disk or an ISO image.
///
/// # Errors
/// If the file cannot be read.
pub fn boot_support(file: &File) -> io::Result<BootSupport> {
    if identify(file)? == FileKind::Iso {
        return of_iso(file);
    }
    Ok(of_disk(&read_up_to(file, 0, 512)?, partition_table(file)?.as_ref()))
}

pub(super) fn partition_table(file: &File) -> io::Result<Option<Table>> {
    read_table(length(file)?, &mut |offset, buffer| file.read_exact_at(buffer, offset))
}

fn of_disk(sector: &[u8], table: Option<&Table>) -> BootSupport {
    let code = sector.get(..BOOT_CODE_BYTES).filter(|_| has(sector, 510, b"\x55\xaa")).unwrap_or_default();
    let any = |wanted: fn(&Partition) -> bool| table.is_some_and(|table| table.partitions.iter().any(wanted));
    let uefi = any(|partition| partition.purpose == Purpose::EfiSystem);
    // Windows and parted also write boot code to disks that only UEFI can boot, so the code needs something to load.
    let has_next_stage = any(|partition| partition.purpose == Purpose::BiosBoot)
        || any(|partition| partition.is_active && partition.purpose == Purpose::Data)
        || code.windows(4).any(|word| word == b"GRUB")
        || !uefi && table.is_none_or(|table| table.scheme == Scheme::Mbr);
    BootSupport { bios: has_next_stage && code.iter().any(|byte| *byte != 0), uefi }
}

/// Reads the boot catalog of the El Torito specification.
fn of_iso(file: &File) -> io::Result<BootSupport> {
    let mut support = BootSupport::default();
    let record = read_up_to(file, 17 * ISO_BLOCK_BYTES, 128)?;
    if !record.starts_with(b"\0CD001\x01EL TORITO") {
        return Ok(support);
    }
    let catalog =
        read_up_to(file, little_endian(&record, 71, 4) * ISO_BLOCK_BYTES, ISO_BLOCK_BYTES as usize)?;
    let mut platform = None;
    for entry in catalog.as_chunks::<32>().0 {
        match (entry[0], platform) {
            // The validation entry and section headers give the platform of the entries after them.
            (0x01 | 0x90 | 0x91, _) => platform = Some(entry[1]),
            (0x88, Some(0x00)) => support.bios = true,
            (0x88, Some(0xef)) => support.uefi = true,
            _ => {}
        }
    }
    Ok(support)
}
