//! Extended attributes, which are at the end of an inode and in one further block.

use super::fields::{le16, le32};
use super::{Ext4Fault, damaged};

const MAGIC: u32 = 0xEA02_0000;
const BLOCK_HEADER_BYTES: usize = 32;
const ENTRY_HEADER_BYTES: usize = 16;

/// The name of the attribute in which inline data continues.
pub(super) const INLINE_DATA: &[u8] = b"system.data";

/// The names of a file's ACL, and of the one that a directory gives to new files.
pub(crate) const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
pub(crate) const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

/// An extended attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Attribute {
    /// Its full name, such as `user.mime_type`.
    pub(crate) name: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

/// An entry of a table of attributes.
pub(super) struct StoredAttribute<'a> {
    pub(super) name: Vec<u8>,
    pub(super) value: StoredValue<'a>,
}

pub(super) enum StoredValue<'a> {
    Here(&'a [u8]),
    /// The value is the contents of this inode.
    Inode(u32),
}

/// Parses the space after the fields of an inode.
pub(super) fn in_inode(space: &[u8]) -> Result<Vec<StoredAttribute<'_>>, Ext4Fault> {
    match space.strip_prefix(&MAGIC.to_le_bytes()) {
        Some(table) => parse(table, 0),
        None => Ok(Vec::new()),
    }
}

/// Parses a block of attributes.
pub(super) fn in_block(block: &[u8]) -> Result<Vec<StoredAttribute<'_>>, Ext4Fault> {
    if le32(block, 0) != MAGIC {
        return Err(invalid());
    }
    parse(block, BLOCK_HEADER_BYTES)
}

/// Parses the entries from an offset on. The offsets of the values are relative to `table`.
fn parse(table: &[u8], mut at: usize) -> Result<Vec<StoredAttribute<'_>>, Ext4Fault> {
    let mut all = Vec::new();
    let mut value_bytes = 0;
    while le32(table, at) != 0 {
        let entry = &table[at..];
        let name_end = ENTRY_HEADER_BYTES + usize::from(entry[0]);
        let suffix = entry.get(ENTRY_HEADER_BYTES..name_end).ok_or_else(invalid)?;
        let value = match le32(entry, 4) {
            0 => {
                let from_value = table.get(usize::from(le16(entry, 2))..).unwrap_or_default();
                let value = from_value.get(..le32(entry, 8) as usize).ok_or_else(invalid)?;
                value_bytes += value.len();
                StoredValue::Here(value)
            }
            inode => StoredValue::Inode(inode),
        };
        // Values do not overlap.
        if value_bytes > table.len() {
            return Err(invalid());
        }
        all.push(StoredAttribute { name: [prefix(entry[1]), suffix].concat(), value });
        at += name_end.next_multiple_of(4);
    }
    Ok(all)
}

/// The beginning of a name, for which an entry has only a number.
const fn prefix(number: u8) -> &'static [u8] {
    match number {
        1 => b"user.",
        2 => ACCESS_ACL,
        3 => DEFAULT_ACL,
        4 => b"trusted.",
        6 => b"security.",
        7 => b"system.",
        _ => b"",
    }
}

pub(super) fn invalid() -> Ext4Fault {
    damaged("the extended attributes are invalid")
}
