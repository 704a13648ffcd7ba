//! Logic: the entries of a directory block. Hash tree index blocks parse as unused entries.

use super::fields::{le16, le32};
use super::{Ext4Fault, damaged};

const HEADER_BYTES: usize = 8;

/// A directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub(crate) inode: u32,
    pub(crate) name: &'a [u8],
    /// False only if the entry records another type, which old file systems never do.
    pub(crate) may_be_directory: bool,
}

/// The entries of a block, except `.` and `..`. Iteration ends after an error.
pub(crate) fn entries(block: &[u8]) -> impl Iterator<Item = Result<Entry<'_>, Ext4Fault>> {
    let mut rest = block;
    let block_bytes = block.len();
    std::iter::from_fn(move || {
        while rest.len() >= HEADER_BYTES {
            let (entry, inode, length) = (rest, le32(rest, 0), usize::from(le16(rest, 4)));
            // A length of 64 KiB does not fit in the field.
            let length = if block_bytes == 1 << 16 && (length == 0 || length == 0xFFFF) {
                block_bytes
            } else {
                length
            };
            let name_end = HEADER_BYTES + if inode == 0 { 0 } else { usize::from(entry[6]) };
            if length < name_end || length % 4 != 0 || length > rest.len() {
                rest = &[];
                return Some(Err(damaged("invalid directory entry length")));
            }
            rest = &rest[length..];
            let name = &entry[HEADER_BYTES..name_end];
            if inode != 0 && !matches!(name, b"." | b"..") {
                return Some(Ok(Entry { inode, name, may_be_directory: matches!(entry[7], 0 | 2) }));
            }
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn entry(inode: u32, length: u16, name: &[u8]) -> Vec<u8> {
        let mut entry = inode.to_le_bytes().to_vec();
        entry.extend(length.to_le_bytes());
        entry.extend([name.len() as u8, 1]);
        entry.extend(name);
        entry.resize(usize::from(length), 0);
        entry
    }

    #[test]
    fn skips_deleted_and_dot_entries_and_stops_at_zero_length() {
        let block =
            [entry(2, 12, b"."), entry(2, 12, b".."), entry(0, 16, b"gone"), entry(9, 12, b"abc")].concat();
        let found: Vec<_> = entries(&block).map(|name| name.unwrap()).collect();
        assert_eq!(found, [Entry { inode: 9, name: b"abc", may_be_directory: false }]);
        let broken = [entry(9, 12, b"abc"), vec![0; 20]].concat();
        assert!(entries(&broken).nth(1).unwrap().is_err());
        assert_eq!(entries(&broken).count(), 2);
    }

    proptest! {
        #[test]
        fn terminates_on_any_input(block in proptest::collection::vec(any::<u8>(), 0..300)) {
            prop_assert!(entries(&block).count() <= 300 / HEADER_BYTES + 1);
        }
    }
}
