//! Logic: frames, the records of append-only files such as the journal. A frame holds one change, and its checksum
//! also covers its offset.
//!
//! An incomplete frame was never acknowledged and ends the file. A frame that is followed by another one was
//! acknowledged, so losing it is damage.

use serde::Serialize;
use serde::de::DeserializeOwned;
use sustain_proto::StoreFormat;

use super::truncated;
use crate::v1::{Capabilities, READABLE_FORMATS};

/// The size of the journal header: magic number, version, two zero bytes and the salt.
pub(crate) const HEADER_BYTES: usize = 24;
const MAGIC: [u8; 4] = *b"SUSj";

/// The size of a frame header: magic number, body length and checksum.
const FRAME_HEADER_BYTES: usize = 24;
const FRAME_MAGIC: [u8; 4] = *b"SUSf";
/// Frames start at multiples of this, so that they can be found after a damaged frame.
const ALIGNMENT: usize = 8;

/// Random bytes unique to a file, so that a frame is valid only in the file it was written for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Salt(pub [u8; 16]);

/// Encodes a journal header. Its version is the format of the store.
pub(crate) fn header(format: StoreFormat, salt: Salt) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend_from_slice(&format.number().to_le_bytes());
    bytes.extend_from_slice(&[0; 2]);
    bytes.extend_from_slice(&salt.0);
    bytes
}

/// Parses a journal header.
pub(crate) fn read_header(bytes: &[u8]) -> Result<(StoreFormat, Salt), String> {
    let header = bytes.get(..HEADER_BYTES).ok_or("it is truncated")?;
    if header[..4] != MAGIC {
        return Err("it is not a journal".to_owned());
    }
    let version = u16::from_le_bytes([header[4], header[5]]);
    let Some(format) = READABLE_FORMATS.into_iter().find(|format| format.number() == version) else {
        return Err(format!("it has version {version}, this build reads versions 1 and 2"));
    };
    let mut salt = [0; 16];
    salt.copy_from_slice(&header[8..HEADER_BYTES]);
    Ok((format, Salt(salt)))
}

/// Encodes a frame for the offset `place`. Returns `None` if the body is too large.
#[must_use]
pub fn frame(salt: Salt, place: u64, value: &impl Serialize) -> Option<Vec<u8>> {
    let body = postcard::to_vec(value).ok()?;
    let mut bytes = FRAME_MAGIC.to_vec();
    bytes.extend_from_slice(&u32::try_from(body.len()).ok()?.to_le_bytes());
    bytes.extend_from_slice(&check(salt, place, &body));
    bytes.extend_from_slice(&body);
    bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
    Some(bytes)
}

/// Decodes the frame at the offset `place`, and returns it with its size. Returns `None` if there is no valid frame.
#[must_use]
pub fn read_frame<T: DeserializeOwned>(salt: Salt, place: u64, bytes: &[u8]) -> Option<(T, usize)> {
    let (header, rest) = bytes.split_at_checked(FRAME_HEADER_BYTES)?;
    if header[..4] != FRAME_MAGIC {
        return None;
    }
    let length = u32::from_le_bytes([header[4], header[5], header[6], header[7]]) as usize;
    let body = rest.get(..length)?;
    if header[8..] != check(salt, place, body) {
        return None;
    }
    let (value, unused) = postcard::take_from_bytes(body).ok()?;
    let frame_bytes = (FRAME_HEADER_BYTES + length).next_multiple_of(ALIGNMENT);
    (unused.is_empty() && frame_bytes <= bytes.len()).then_some((value, frame_bytes))
}

/// Whether a valid frame follows anywhere after an offset that has none.
pub fn follows<T: DeserializeOwned>(salt: Salt, place: u64, bytes: &[u8]) -> bool {
    let places = (ALIGNMENT..bytes.len()).step_by(ALIGNMENT);
    places.into_iter().any(|at| read_frame::<T>(salt, place + at as u64, &bytes[at..]).is_some())
}

fn check(salt: Salt, place: u64, body: &[u8]) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(&salt.0)
        .update(&place.to_le_bytes())
        .update(&(body.len() as u64).to_le_bytes())
        .update(body);
    truncated(hasher.finalize().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: Salt = Salt([7; 16]);

    fn journal() -> (Vec<u8>, usize) {
        let mut bytes = header(StoreFormat::V1, SALT);
        bytes.extend(frame(SALT, bytes.len() as u64, &"one").unwrap());
        let second = bytes.len();
        bytes.extend(frame(SALT, second as u64, &"two").unwrap());
        (bytes, second)
    }

    #[test]
    fn frames_are_read_back_at_their_place_only() {
        let (bytes, second) = journal();
        assert_eq!(read_header(&bytes), Ok((StoreFormat::V1, SALT)));
        let (first, length) =
            read_frame::<String>(SALT, HEADER_BYTES as u64, &bytes[HEADER_BYTES..]).unwrap();
        assert_eq!((first.as_str(), HEADER_BYTES + length), ("one", second));
        let read = |salt, place| read_frame::<String>(salt, place, &bytes[second..]).map(|(text, _)| text);
        assert_eq!(read(SALT, second as u64).as_deref(), Some("two"));
        assert_eq!((read(SALT, second as u64 + 8), read(Salt([8; 16]), second as u64)), (None, None));
    }

    #[test]
    fn a_torn_or_changed_frame_is_refused() {
        let (bytes, second) = journal();
        for end in second..bytes.len() {
            assert!(read_frame::<String>(SALT, second as u64, &bytes[second..end]).is_none(), "{end}");
        }
        // Padding carries no information and is not checked.
        for at in second..second + FRAME_HEADER_BYTES + 4 {
            let mut changed = bytes.clone();
            changed[at] ^= 0x20;
            assert!(read_frame::<String>(SALT, second as u64, &changed[second..]).is_none(), "{at}");
        }
    }

    #[test]
    fn a_frame_after_a_damaged_one_is_found() {
        let (mut bytes, second) = journal();
        assert!(!follows::<String>(SALT, second as u64, &bytes[second..]));
        bytes[HEADER_BYTES + 30] ^= 1;
        assert!(follows::<String>(SALT, HEADER_BYTES as u64, &bytes[HEADER_BYTES..]));
    }
}
