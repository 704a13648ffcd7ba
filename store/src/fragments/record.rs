//! Logic: the encoding of segment and record headers, as specified in docs/reference/format.md.

use sustain_proto::{Cut, FragmentId, PackId, PackRef, Sheet, group_count};

use crate::format::frames::Salt;
use crate::format::truncated;
use crate::limits;

const SEGMENT_MAGIC: [u8; 4] = *b"SUSg";
/// The magic number that starts each record.
pub(crate) const RECORD_MAGIC: [u8; 4] = *b"SUSr";
const VERSION: u16 = 1;

/// The size of a segment header.
pub(crate) const SEGMENT_HEADER_BYTES: usize = 24;
/// The size of a record header.
pub(crate) const RECORD_HEADER_BYTES: usize = 144;
/// The offset of the state byte in a record header. Everything before it is immutable.
pub(crate) const STATE_AT: usize = 136;
const CHECK_AT: usize = 120;
/// Records start at multiples of this.
pub(crate) const ALIGNMENT: u64 = 8;

/// Encodes a segment header. The salt is unique to the segment, so that a fragment's data cannot pass for one of its
/// records.
pub(crate) fn segment_header(salt: Salt) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut header = [0; SEGMENT_HEADER_BYTES];
    header[..4].copy_from_slice(&SEGMENT_MAGIC);
    header[4..6].copy_from_slice(&VERSION.to_le_bytes());
    header[8..].copy_from_slice(&salt.0);
    header
}

/// Parses a segment header.
pub(crate) fn read_segment_header(header: &[u8; SEGMENT_HEADER_BYTES]) -> Result<Salt, String> {
    if header[..4] != SEGMENT_MAGIC {
        return Err("not a fragment segment: wrong magic number".to_owned());
    }
    let version = u16::from_le_bytes([header[4], header[5]]);
    if version != VERSION {
        return Err(format!("it is a segment of version {version}, this build reads version {VERSION}"));
    }
    let mut salt = [0; 16];
    salt.copy_from_slice(&header[8..]);
    Ok(Salt(salt))
}

/// The maximum padding after a mark, which exceeds the size of any segment.
const MARK_BYTES_MAX: u64 = 1 << 40;

/// The type of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// A fragment and its pack's fragment manifest.
    Fragment,
    /// A fragment manifest alone.
    Sheet,
    /// A record of how much of the segment was synced, with optional padding.
    Mark,
}

/// The state of a record. The discriminants are the stored values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    /// It is valid.
    Present = 0,
    /// It is damaged and quarantined.
    Quarantined = 1,
    /// It was dropped.
    Dropped = 2,
    /// It was dropped and its space was freed.
    Free = 3,
}

impl State {
    /// An unknown value is damage. It reads as present, so that no data is lost.
    const fn of(byte: u8) -> Self {
        match byte {
            1 => Self::Quarantined,
            2 => Self::Dropped,
            3 => Self::Free,
            _ => Self::Present,
        }
    }
}

/// Identifies a record by pack, coding parameters and fragment number. Without a number, it is the fragment manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) pack: PackId,
    pub(crate) cut: Cut,
    pub(crate) index: Option<u8>,
}

/// A record header, excluding the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) index: u8,
    pub(crate) cut: Cut,
    pub(crate) pack: PackRef,
    pub(crate) fragment: FragmentId,
    pub(crate) sheet_bytes: u32,
    pub(crate) fragment_bytes: u64,
    /// The first half of the fragment manifest's BLAKE3 hash.
    pub(crate) sheet_check: [u8; 16],
    /// The segment was synced up to this offset when the record was written.
    pub(crate) synced: u64,
}

/// The first half of the BLAKE3 hash.
pub(crate) fn half_hash(bytes: &[u8]) -> [u8; 16] {
    truncated(blake3::hash(bytes).as_bytes())
}

impl Header {
    /// Builds the header for a fragment that the fragment manifest lists or, without an index, for the manifest
    /// alone.
    pub(crate) fn of(sheet: &Sheet, index: Option<u8>, stored_sheet: &[u8], synced: u64) -> Self {
        let fragment = index.and_then(|index| sheet.fragments.get(usize::from(index))).copied();
        Self {
            kind: if fragment.is_some() { Kind::Fragment } else { Kind::Sheet },
            index: index.unwrap_or_default(),
            cut: sheet.cut,
            pack: sheet.pack,
            fragment: fragment.unwrap_or(FragmentId::from_bytes([0; 32])),
            sheet_bytes: u32::try_from(stored_sheet.len()).unwrap_or(u32::MAX),
            fragment_bytes: fragment.map_or(0, |_| sheet.cut.fragment_bytes(sheet.pack.bytes)),
            sheet_check: half_hash(stored_sheet),
            synced,
        }
    }

    /// Builds a mark that is followed by `bytes` of padding.
    pub(crate) fn mark(synced: u64, bytes: u64) -> Self {
        Self {
            kind: Kind::Mark,
            index: 0,
            cut: Cut { needed: 0, total: 0, extent_bytes: 0 },
            pack: PackRef { id: PackId::from_bytes([0; 32]), bytes: 0 },
            fragment: FragmentId::from_bytes([0; 32]),
            sheet_bytes: 0,
            fragment_bytes: bytes,
            sheet_check: [0; 16],
            synced,
        }
    }

    pub(crate) fn key(&self) -> Key {
        let index = (self.kind == Kind::Fragment).then_some(self.index);
        Key { pack: self.pack.id, cut: self.cut, index }
    }

    /// The size of the group list. A fragment with a single group has none.
    pub(crate) fn groups_bytes(&self) -> u64 {
        let groups = group_count(self.fragment_bytes) as u64;
        if groups > 1 && self.kind == Kind::Fragment { groups * 32 } else { 0 }
    }

    /// The offset of the group list, which follows the fragment manifest, in a record that starts at `place`.
    pub(crate) fn groups_at(&self, place: u64) -> u64 {
        place + RECORD_HEADER_BYTES as u64 + u64::from(self.sheet_bytes)
    }

    /// The offset of the fragment's data.
    pub(crate) fn fragment_at(&self, place: u64) -> u64 {
        self.groups_at(place) + self.groups_bytes()
    }

    /// The size of the entire record, including padding.
    pub(crate) fn record_bytes(&self) -> u64 {
        (self.fragment_at(0) + self.fragment_bytes).next_multiple_of(ALIGNMENT)
    }

    /// Encodes the header for a record at this offset.
    pub(crate) fn encode(&self, salt: Salt, place: u64) -> [u8; RECORD_HEADER_BYTES] {
        let mut bytes = Vec::with_capacity(RECORD_HEADER_BYTES);
        bytes.extend_from_slice(&RECORD_MAGIC);
        bytes.extend_from_slice(&[self.kind as u8, self.index, self.cut.needed, self.cut.total]);
        bytes.extend_from_slice(&self.cut.extent_bytes.to_le_bytes());
        bytes.extend_from_slice(&self.sheet_bytes.to_le_bytes());
        bytes.extend_from_slice(&self.fragment_bytes.to_le_bytes());
        bytes.extend_from_slice(&self.pack.bytes.to_le_bytes());
        bytes.extend_from_slice(&self.synced.to_le_bytes());
        bytes.extend_from_slice(self.pack.id.as_bytes());
        bytes.extend_from_slice(self.fragment.as_bytes());
        bytes.extend_from_slice(&self.sheet_check);
        bytes.extend_from_slice(&check(salt, place, &bytes));
        let mut header = [0; RECORD_HEADER_BYTES];
        header[..bytes.len()].copy_from_slice(&bytes);
        header
    }

    /// Parses a header and its state. Returns `None` unless it was written for this offset of this segment.
    pub(crate) fn decode(salt: Salt, place: u64, bytes: &[u8; RECORD_HEADER_BYTES]) -> Option<(Self, State)> {
        if bytes[..4] != RECORD_MAGIC || bytes[CHECK_AT..STATE_AT] != check(salt, place, &bytes[..CHECK_AT]) {
            return None;
        }
        let header = Self {
            kind: match bytes[4] {
                0 => Kind::Fragment,
                1 => Kind::Sheet,
                2 => Kind::Mark,
                _ => return None,
            },
            index: bytes[5],
            cut: Cut { needed: bytes[6], total: bytes[7], extent_bytes: u32::from_le_bytes(part(bytes, 8)) },
            sheet_bytes: u32::from_le_bytes(part(bytes, 12)),
            fragment_bytes: u64::from_le_bytes(part(bytes, 16)),
            pack: PackRef {
                bytes: u64::from_le_bytes(part(bytes, 24)),
                id: PackId::from_bytes(part(bytes, 40)),
            },
            synced: u64::from_le_bytes(part(bytes, 32)),
            fragment: FragmentId::from_bytes(part(bytes, 72)),
            sheet_check: part(bytes, 104),
        };
        header.is_sound().then_some((header, State::of(bytes[STATE_AT])))
    }

    /// Checks the invariants that every writer maintains, so that a forged header cannot waste memory.
    fn is_sound(&self) -> bool {
        if self.kind == Kind::Mark {
            return self.sheet_bytes == 0 && self.fragment_bytes <= MARK_BYTES_MAX;
        }
        self.cut.check().is_ok()
            && self.pack.bytes <= sustain_proto::limits::PACK_BYTES_MAX
            && self.index < self.cut.total
            && self.sheet_bytes as usize <= limits::STORED_SHEET_BYTES_MAX
            && match self.kind {
                Kind::Fragment => self.fragment_bytes == self.cut.fragment_bytes(self.pack.bytes),
                _ => self.fragment_bytes == 0,
            }
    }
}

/// Extracts a fixed-size field of a header.
fn part<const N: usize>(header: &[u8; RECORD_HEADER_BYTES], at: usize) -> [u8; N] {
    let mut part = [0; N];
    part.copy_from_slice(&header[at..at + N]);
    part
}

/// Recomputes the checksum of the first record header, so that fuzzing gets past it.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn with_check(segment: &[u8]) -> Option<Vec<u8>> {
    let (head, record) = segment.split_first_chunk::<SEGMENT_HEADER_BYTES>()?;
    let salt = read_segment_header(head).ok()?;
    let check = check(salt, SEGMENT_HEADER_BYTES as u64, record.get(..CHECK_AT)?);
    let mut segment = segment.to_vec();
    let at = SEGMENT_HEADER_BYTES + CHECK_AT;
    segment.get_mut(at..at + check.len())?.copy_from_slice(&check);
    Some(segment)
}

fn check(salt: Salt, place: u64, header: &[u8]) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&salt.0).update(&place.to_le_bytes()).update(header);
    truncated(hasher.finalize().as_bytes())
}

#[cfg(test)]
mod tests {
    use sustain_proto::ServiceName;

    use super::*;

    const SALT: Salt = Salt([5; 16]);

    fn header() -> Header {
        let cut = Cut { needed: 2, total: 4, extent_bytes: 64 << 10 };
        let sheet = Sheet {
            service: ServiceName::new("mail").unwrap(),
            pack: PackRef { id: PackId::of(b"pack"), bytes: 300_000 },
            cut,
            fragments: (0..4).map(|number| FragmentId::of(&[number])).collect(),
        };
        Header::of(&sheet, Some(3), &sheet.encode().unwrap(), 24)
    }

    #[test]
    fn a_header_is_read_as_it_was_written_and_only_in_its_place() {
        let header = header();
        let mut bytes = header.encode(SALT, 1_000);
        assert_eq!(Header::decode(SALT, 1_000, &bytes), Some((header.clone(), State::Present)));
        assert_eq!(Header::decode(SALT, 1_008, &bytes), None);
        assert_eq!(Header::decode(Salt([6; 16]), 1_000, &bytes), None);
        bytes[STATE_AT] = State::Dropped as u8;
        assert_eq!(Header::decode(SALT, 1_000, &bytes), Some((header.clone(), State::Dropped)));
        for at in 0..STATE_AT {
            let mut bytes = bytes;
            bytes[at] ^= 4;
            assert_eq!(Header::decode(SALT, 1_000, &bytes), None, "byte {at}");
        }
        assert_eq!(header.groups_bytes(), 3 * 32);
        let mark = Header::mark(77, 16);
        assert_eq!(mark.record_bytes(), 160);
        assert_eq!(Header::decode(SALT, 8, &mark.encode(SALT, 8)), Some((mark, State::Present)));
    }

    #[test]
    fn an_inconsistent_header_is_refused() {
        for change in [
            |header: &mut Header| header.fragment_bytes += 1,
            |header: &mut Header| header.index = 4,
            |header: &mut Header| header.cut.needed = 1,
            |header: &mut Header| header.sheet_bytes = u32::MAX,
            |header: &mut Header| header.pack.bytes = u64::MAX,
        ] {
            let mut wrong = header();
            change(&mut wrong);
            assert_eq!(Header::decode(SALT, 0, &wrong.encode(SALT, 0)), None, "{wrong:?}");
        }
    }

    #[test]
    fn segments_of_other_versions_are_refused_by_name() {
        let header = segment_header(SALT);
        assert_eq!(read_segment_header(&header), Ok(SALT));
        let mut newer = header;
        newer[4] = 2;
        assert!(read_segment_header(&newer).unwrap_err().contains("version 2"));
        let mut other = header;
        other[0] = 0;
        assert!(read_segment_header(&other).is_err());
    }
}
