//! A pack's header, which identifies the format, and its trailer, which locates the directory and names its key.
//! These are the only unencrypted parts of a pack.

use sustain_proto::KeyId;
use sustain_proto::limits::PACK_BYTES_MAX;
use sustain_seal::NONCE_BYTES;

use super::{directory, truncated};

pub(crate) const HEADER_BYTES: usize = 8;
pub(crate) const TRAILER_BYTES: usize = 36;
const VERSION: u16 = 1;
const MAGIC: [u8; 4] = *b"SPCK";
const TRAILER_MAGIC: [u8; 4] = *b"KCPS";
/// The offset of the trailer's checksum, which covers the preceding bytes and distinguishes damage from a wrong key.
const CHECK_AT: usize = TRAILER_BYTES - 8;

/// A decoded trailer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Trailer {
    /// The offset of the directory, where the blocks end.
    pub(crate) offset: u64,
    /// The directory's encrypted size.
    pub(crate) directory_bytes: usize,
    /// The key that encrypts the entire pack.
    pub(crate) key: KeyId,
    /// The directory's nonce.
    pub(crate) nonce: [u8; NONCE_BYTES],
}

pub(crate) fn header() -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4..6].copy_from_slice(&VERSION.to_le_bytes());
    bytes
}

pub(crate) fn check_header(bytes: &[u8; HEADER_BYTES]) -> Result<(), String> {
    if bytes[..4] != MAGIC {
        return Err("not a pack: wrong magic number".to_owned());
    }
    let found = u16::from_le_bytes([bytes[4], bytes[5]]);
    if found != VERSION {
        return Err(format!("the pack has version {found}, this build reads version {VERSION}"));
    }
    if bytes[6..] == [0, 0] { Ok(()) } else { Err("its header is damaged".to_owned()) }
}

/// A cursor over the bytes that remain to be parsed.
pub(crate) struct Reader<'a> {
    pub(crate) bytes: &'a [u8],
}

impl Reader<'_> {
    pub(crate) fn take<const N: usize>(&mut self) -> Result<[u8; N], String> {
        let (now, later) = self.bytes.split_first_chunk().ok_or("its directory is truncated")?;
        self.bytes = later;
        Ok(*now)
    }

    pub(crate) fn number(&mut self) -> Result<u32, String> {
        self.take().map(u32::from_le_bytes)
    }
}

impl Trailer {
    /// Parses a trailer and checks it against the pack's size.
    pub(crate) fn decode(bytes: &[u8; TRAILER_BYTES], pack_bytes: u64) -> Result<Self, String> {
        let mut reader = Reader { bytes };
        let offset = u64::from_le_bytes(reader.take()?);
        let (key, nonce) = (KeyId::from_bytes(reader.take()?), reader.take()?);
        if reader.take()? != check(bytes) || reader.bytes != TRAILER_MAGIC {
            return Err("its trailer is damaged".to_owned());
        }
        let end = pack_bytes.checked_sub(TRAILER_BYTES as u64);
        let directory_bytes = end.and_then(|end| end.checked_sub(offset));
        match directory_bytes {
            Some(bytes)
                if pack_bytes <= PACK_BYTES_MAX
                    && offset >= HEADER_BYTES as u64
                    && bytes <= directory::ENCRYPTED_BYTES_MAX =>
            {
                // The size is within the limit for packs, so it fits.
                Ok(Self { offset, directory_bytes: bytes as usize, key, nonce })
            }
            _ => Err("its trailer does not match its size".to_owned()),
        }
    }

    /// Encodes the trailer.
    pub(crate) fn encode(&self) -> [u8; TRAILER_BYTES] {
        let mut bytes = [0; TRAILER_BYTES];
        bytes[..8].copy_from_slice(&self.offset.to_le_bytes());
        bytes[8..16].copy_from_slice(self.key.as_bytes());
        bytes[16..CHECK_AT].copy_from_slice(&self.nonce);
        let check = check(&bytes);
        bytes[CHECK_AT..CHECK_AT + 4].copy_from_slice(&check);
        bytes[CHECK_AT + 4..].copy_from_slice(&TRAILER_MAGIC);
        bytes
    }
}

fn check(trailer: &[u8; TRAILER_BYTES]) -> [u8; 4] {
    truncated(blake3::hash(&trailer[..CHECK_AT]).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_name_their_version() {
        assert_eq!(check_header(&header()), Ok(()));
        let mut other = header();
        other[4] = 2;
        assert!(check_header(&other).unwrap_err().contains("version 2"));
    }

    #[test]
    fn trailers_are_read_back_and_fit_their_pack() {
        let key = KeyId::from_bytes([5; 8]);
        let trailer = Trailer { offset: 100, directory_bytes: 39, key, nonce: [7; NONCE_BYTES] };
        let bytes = trailer.encode();
        assert_eq!(Trailer::decode(&bytes, 100 + 39 + TRAILER_BYTES as u64), Ok(trailer));
        for pack_bytes in [0, 99, 100, PACK_BYTES_MAX + 1, u64::MAX] {
            assert!(Trailer::decode(&bytes, pack_bytes).is_err(), "{pack_bytes}");
        }
        for position in 0..TRAILER_BYTES {
            let mut bytes = bytes;
            bytes[position] ^= 1;
            assert!(Trailer::decode(&bytes, 100 + 39 + TRAILER_BYTES as u64).is_err(), "byte {position}");
        }
    }
}
