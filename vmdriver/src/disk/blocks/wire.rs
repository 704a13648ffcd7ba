//! Logic: the protocol by which the disk server requests chunks from the node. Both ends are the same program, but
//! either may briefly be an older version, and neither is trusted.
//!
//! ```text
//! both, first:  8 bytes, magic and version
//! request:      u8 kind (0 demand · 1 prefetch · 2 next data · 3 may be lost) · u64 chunk number
//! reply:        u8 kind (0 zeros · 1 data · 2 unavailable · 3 later · 4 quick data) · u32 length · data or reason
//! to next data: u64 chunk number
//! to may be lost: u64, 0 or 1
//! ```
//! Numbers are little endian.

use crate::disk::storage::fetcher::Supplied;
use crate::driver::Unavailable;
use crate::limits::BLOCK_REASON_BYTES_MAX;

/// The first message from each side: a magic number and the version.
pub(crate) const HELLO: [u8; 8] = *b"SUSTBLK\x05";
pub(crate) const REQUEST_BYTES: usize = 9;
pub(crate) const REPLY_HEAD_BYTES: usize = 5;

const ZERO: u8 = 0;
const DATA: u8 = 1;
const UNAVAILABLE: u8 = 2;
const LATER: u8 = 3;
const QUICK_DATA: u8 = 4;

/// The method of [`BlockSource`](crate::driver::BlockSource) that a request calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Demand = 0,
    Prefetch = 1,
    NextData = 2,
    MayBeLost = 3,
}

/// A request about one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) chunk: u64,
    pub(crate) kind: Kind,
}

impl Request {
    pub(crate) fn encode(self) -> [u8; REQUEST_BYTES] {
        let mut bytes = [self.kind as u8; REQUEST_BYTES];
        bytes[1..].copy_from_slice(&self.chunk.to_le_bytes());
        bytes
    }

    pub(crate) fn decode([kind, chunk @ ..]: [u8; REQUEST_BYTES]) -> Option<Self> {
        let kind = *[Kind::Demand, Kind::Prefetch, Kind::NextData, Kind::MayBeLost].get(usize::from(kind))?;
        Some(Self { chunk: u64::from_le_bytes(chunk), kind })
    }
}

/// A decoded reply header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Head {
    /// The chunk's bytes follow, if this says that it has data.
    Supplied(Supplied),
    /// A reason of this length follows.
    Unavailable(usize),
}

/// Encodes a reply.
pub(crate) fn reply(result: Result<Supplied, Unavailable>, chunk: &[u8]) -> Vec<u8> {
    let (kind, data) = match &result {
        Ok(Supplied::Zero) => (ZERO, [].as_slice()),
        Ok(Supplied::Data) => (DATA, chunk),
        Ok(Supplied::QuickData) => (QUICK_DATA, chunk),
        Ok(Supplied::Later) => (LATER, [].as_slice()),
        Err(error) => {
            let bytes = error.reason.as_bytes();
            (UNAVAILABLE, &bytes[..bytes.len().min(BLOCK_REASON_BYTES_MAX)])
        }
    };
    let mut bytes = vec![kind];
    bytes.extend((data.len() as u32).to_le_bytes());
    bytes.extend(data);
    bytes
}

/// Decodes a reply header. Returns `None` if it is invalid for a chunk of this size.
pub(crate) fn parse_head(head: [u8; REPLY_HEAD_BYTES], chunk_bytes: usize) -> Option<Head> {
    let [kind, b0, b1, b2, b3] = head;
    let bytes = u32::from_le_bytes([b0, b1, b2, b3]) as usize;
    match kind {
        ZERO if bytes == 0 => Some(Head::Supplied(Supplied::Zero)),
        DATA if bytes == chunk_bytes => Some(Head::Supplied(Supplied::Data)),
        QUICK_DATA if bytes == chunk_bytes => Some(Head::Supplied(Supplied::QuickData)),
        LATER if bytes == 0 => Some(Head::Supplied(Supplied::Later)),
        UNAVAILABLE if bytes <= BLOCK_REASON_BYTES_MAX => Some(Head::Unavailable(bytes)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_format_is_fixed() {
        assert_eq!(reply(Ok(Supplied::Zero), b"abc"), [0, 0, 0, 0, 0]);
        assert_eq!(reply(Ok(Supplied::Data), b"abc"), b"\x01\x03\0\0\0abc");
        assert_eq!(reply(Ok(Supplied::Later), b"abc"), [3, 0, 0, 0, 0]);
        let request = Request { chunk: 0x0102, kind: Kind::Prefetch };
        assert_eq!(request.encode(), [1, 2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(Request::decode(request.encode()), Some(request));
        assert_eq!(Request::decode([4; REQUEST_BYTES]), None);
        assert_eq!(reply(Err(Unavailable::new("gone")), b"abc"), b"\x02\x04\0\0\0gone");
    }

    proptest! {
        #[test]
        fn only_valid_reply_headers_are_accepted(head in any::<[u8; 5]>(), small in any::<bool>()) {
            let head = if small { [head[0] % 5, head[1], 0, 0, 0] } else { head };
            match parse_head(head, 9) {
                Some(Head::Supplied(Supplied::Zero)) => prop_assert_eq!(head, [0; 5]),
                Some(Head::Supplied(Supplied::Later)) => prop_assert_eq!(head, [3, 0, 0, 0, 0]),
                Some(Head::Supplied(Supplied::Data)) => prop_assert_eq!(head, [1, 9, 0, 0, 0]),
                Some(Head::Supplied(Supplied::QuickData)) => prop_assert_eq!(head, [4, 9, 0, 0, 0]),
                Some(Head::Unavailable(bytes)) => prop_assert!(bytes <= BLOCK_REASON_BYTES_MAX),
                None => {}
            }
        }
    }

    #[test]
    fn a_long_reason_is_truncated() {
        let bytes = reply(Err(Unavailable::new("x".repeat(1 << 20))), &[]);
        assert_eq!(bytes.len(), REPLY_HEAD_BYTES + BLOCK_REASON_BYTES_MAX);
        let head = bytes[..REPLY_HEAD_BYTES].try_into().unwrap();
        assert_eq!(parse_head(head, 1), Some(Head::Unavailable(BLOCK_REASON_BYTES_MAX)));
    }
}
