//! Reads the partition table of an untrusted disk: MBR with logical partitions, or GPT.
//!
//! The formats follow chapter 5 of the UEFI specification. The caller supplies the bytes. At most
//! [`PARTITIONS_MAX`] partitions are returned, and less than 1 MiB is read.

mod gpt;
mod mbr;
#[cfg(test)]
mod tests;

/// Maximum partitions of a disk, which is also the limit of Linux.
pub const PARTITIONS_MAX: usize = 255;

/// The format of a partition table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// A master boot record.
    Mbr,
    /// A GUID partition table.
    Gpt,
}

/// What the type of a partition says about booting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// An EFI system partition.
    EfiSystem,
    /// The second stage of a BIOS boot loader on a GPT disk.
    BiosBoot,
    /// Anything else.
    Data,
}

/// A partition. It may overlap others or extend past the end of the disk, but `offset + bytes` does not overflow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    /// Its number in Linux: 1 for `vda1`. Logical partitions start at 5.
    pub number: u32,
    /// The offset of its first byte.
    pub offset: u64,
    /// Its size, never zero.
    pub bytes: u64,
    /// Its purpose.
    pub purpose: Purpose,
    /// Whether it is marked as bootable by a BIOS.
    pub is_active: bool,
}

/// A partition table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// Its format.
    pub scheme: Scheme,
    /// The partitions by number, without extended partitions, which only contain others.
    pub partitions: Vec<Partition>,
}

/// Fills a buffer from an offset of the disk.
pub type ReadAt<'a, E> = dyn FnMut(u64, &mut [u8]) -> Result<(), E> + 'a;

/// Reads the partition table; `None` if the disk has no valid one. `read` is called only for ranges within the disk.
///
/// # Errors
/// If `read` fails.
pub fn read_table<E>(disk_bytes: u64, read: &mut ReadAt<'_, E>) -> Result<Option<Table>, E> {
    let mut disk = Disk { bytes: disk_bytes, read };
    let Some(entries) = mbr::entries_at(&mut disk, 0)? else { return Ok(None) };
    if mbr::is_protective(&entries) {
        return Ok(gpt::partitions(&mut disk)?.map(|partitions| Table { scheme: Scheme::Gpt, partitions }));
    }
    let partitions = mbr::partitions(&mut disk, &entries)?;
    Ok((!partitions.is_empty()).then_some(Table { scheme: Scheme::Mbr, partitions }))
}

struct Disk<'a, 'b, E> {
    bytes: u64,
    read: &'a mut ReadAt<'b, E>,
}

impl<E> Disk<'_, '_, E> {
    /// Reads a range; `None` if it is not within the disk.
    fn range(&mut self, offset: u64, bytes: usize) -> Result<Option<Vec<u8>>, E> {
        if offset.checked_add(bytes as u64).is_none_or(|end| end > self.bytes) {
            return Ok(None);
        }
        let mut buffer = vec![0; bytes];
        (self.read)(offset, &mut buffer)?;
        Ok(Some(buffer))
    }
}

/// Decodes a little-endian number of up to eight bytes.
fn number(field: &[u8]) -> u64 {
    field.iter().rev().fold(0, |all, byte| all << 8 | u64::from(*byte))
}
