//! Logic: the encoding of control requests and replies, and the primary's defence against replays.
//!
//! ```text
//! request = term tag (8) · primary's clock in ms (8) · random id (16) · sealed(topic (1) · payload)
//! reply   = SEALED · sealed(payload)  |  CLOCK · primary's clock in ms (8)  |  NO_KEY  |  OTHER_KEY
//! note    = recipient's tag (8) · random id (16) · sealed(sender (32) · payload)
//! ```
//!
//! Each exchange has a key of its own, derived from the service's key, the term and the header. A term belongs to one
//! process, which remembers the ids of recent requests and rejects older ones by its own monotonic clock.

use std::collections::BTreeSet;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use sustain_proto::{NodeId, Term};

/// The largest payload in either direction. The rest of a control frame is left to the headers.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 60 * 1024;

/// How far a request's time may differ from the primary's clock.
const WINDOW_MS: u64 = 30_000;

/// Request ids that a primary remembers. Beyond that, the window shrinks.
const SEEN_MAX: usize = 1 << 15;

const SEALED: u8 = 0;
const CLOCK: u8 = 1;
const NO_KEY: u8 = 2;
const OTHER_KEY: u8 = 3;

/// The part of the primary that a request is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topic {
    Lifecycle = 0,
    Access = 1,
}

/// The key of one request and its reply.
pub(crate) struct Exchange([u8; 32]);

#[derive(Clone, Copy)]
enum Direction {
    Request = 0,
    Reply = 1,
}

fn term_bytes(term: Term) -> Vec<u8> {
    [&term.counter.to_le_bytes()[..], term.node.as_bytes(), &term.nonce.to_le_bytes()].concat()
}

fn term_tag(term: Term) -> [u8; 8] {
    let mut tag = [0; 8];
    blake3::Hasher::new().update(&term_bytes(term)).finalize_xof().fill(&mut tag);
    tag
}

impl Exchange {
    fn new(key: &[u8; 32], term: Term, time_ms: u64, id: &[u8; 16]) -> Self {
        let header = [&term_bytes(term)[..], &time_ms.to_le_bytes(), id].concat();
        Self(blake3::keyed_hash(key, &header).into())
    }

    fn cipher(&self, direction: Direction) -> Option<(LessSafeKey, Nonce)> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.0).ok()?;
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([direction as u8; 12])))
    }

    /// Fails only for lengths far beyond a frame's, and then yields nothing, which no peer accepts.
    fn seal(&self, direction: Direction, mut bytes: Vec<u8>) -> Vec<u8> {
        let sealed = self
            .cipher(direction)
            .and_then(|(key, nonce)| key.seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes).ok());
        sealed.map(|()| bytes).unwrap_or_default()
    }

    fn open(&self, direction: Direction, sealed: &[u8]) -> Option<Vec<u8>> {
        let ((key, nonce), mut bytes) = (self.cipher(direction)?, sealed.to_vec());
        let length = key.open_in_place(nonce, Aad::empty(), &mut bytes).ok()?.len();
        bytes.truncate(length);
        Some(bytes)
    }

    /// Encodes a request to the primary of `term`, whose clock reads about `time_ms`.
    pub(super) fn request(
        key: &[u8; 32],
        (term, time_ms): (Term, u64),
        id: [u8; 16],
        topic: Topic,
        payload: &[u8],
    ) -> (Self, Vec<u8>) {
        let exchange = Self::new(key, term, time_ms, &id);
        let sealed = exchange.seal(Direction::Request, [&[topic as u8], payload].concat());
        (exchange, [&term_tag(term)[..], &time_ms.to_le_bytes(), &id, &sealed].concat())
    }

    /// Encodes the reply.
    pub(crate) fn reply(self, payload: Vec<u8>) -> Vec<u8> {
        [&[SEALED], &self.seal(Direction::Reply, payload)[..]].concat()
    }

    /// Decodes the reply. An error means that the primary did not act on the request, or is not authentic.
    pub(super) fn read_reply(&self, reply: &[u8]) -> Result<Vec<u8>, Rejection> {
        match reply.split_first() {
            Some((&SEALED, sealed)) => self.open(Direction::Reply, sealed).ok_or(Rejection::OtherKey),
            Some((&CLOCK, time)) => Err(time
                .try_into()
                .map_or(Rejection::OtherKey, |time| Rejection::Clock(u64::from_le_bytes(time)))),
            Some((&NO_KEY, _)) => Err(Rejection::NoKey),
            Some(_) => Err(Rejection::OtherKey),
            None => Err(Rejection::OtherTerm),
        }
    }
}

/// A message between any two holders of the key. It has no defence against replays, so a repetition must be harmless.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Note {
    pub(super) from: NodeId,
    pub(super) payload: Vec<u8>,
}

impl Note {
    /// No primary has this term, so a release without notes rejects one as a request for another term.
    const fn term(to: NodeId) -> Term {
        Term { counter: 0, node: to, nonce: 0 }
    }

    pub(crate) fn is_for(node: NodeId, bytes: &[u8]) -> bool {
        bytes.starts_with(&term_tag(Self::term(node)))
    }

    pub(super) fn seal(&self, key: &[u8; 32], to: NodeId, id: [u8; 16]) -> Vec<u8> {
        let plain = [&self.from.as_bytes()[..], &self.payload].concat();
        let sealed = Exchange::new(key, Self::term(to), 0, &id).seal(Direction::Request, plain);
        [&term_tag(Self::term(to))[..], &id, &sealed].concat()
    }

    pub(super) fn open(key: &[u8; 32], to: NodeId, bytes: &[u8]) -> Option<Self> {
        let (id, sealed) = bytes.strip_prefix(&term_tag(Self::term(to)))?.split_first_chunk()?;
        let plain = Exchange::new(key, Self::term(to), 0, id).open(Direction::Request, sealed)?;
        let (from, payload) = plain.split_first_chunk()?;
        Some(Self { from: NodeId::from_bytes(*from), payload: payload.to_vec() })
    }
}

/// Why a node does not act on a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// It is not the primary of the request's term.
    OtherTerm,
    /// The request is too old or was seen before. The node's clock has this value.
    Clock(u64),
    /// It lacks the service's key.
    NoKey,
    /// The request is malformed or was not made with the node's newest key.
    OtherKey,
}

impl Rejection {
    pub(crate) fn reply(self) -> Vec<u8> {
        match self {
            Self::OtherTerm => Vec::new(),
            Self::Clock(now_ms) => [&[CLOCK], &now_ms.to_le_bytes()[..]].concat(),
            Self::NoKey => vec![NO_KEY],
            Self::OtherKey => vec![OTHER_KEY],
        }
    }
}

/// An authentic request that has not been seen before.
pub(crate) struct Accepted {
    pub(crate) topic: Topic,
    pub(crate) payload: Vec<u8>,
    pub(crate) exchange: Exchange,
}

/// The primary's record of recent requests.
#[derive(Debug, Default)]
pub(crate) struct ControlServer {
    seen: BTreeSet<(u64, [u8; 16])>,
    /// Requests with an earlier time may have been forgotten.
    floor_ms: u64,
}

impl ControlServer {
    /// Checks a request. `term` is the one that this node leads, if any.
    pub(crate) fn accept(
        &mut self,
        now_ms: u64,
        key: Option<[u8; 32]>,
        term: Option<Term>,
        request: &[u8],
    ) -> Result<Accepted, Rejection> {
        let key = key.ok_or(Rejection::NoKey)?;
        let (tag, rest) = request.split_first_chunk::<8>().ok_or(Rejection::OtherKey)?;
        let (time, rest) = rest.split_first_chunk().ok_or(Rejection::OtherKey)?;
        let (id, sealed) = rest.split_first_chunk().ok_or(Rejection::OtherKey)?;
        let term = term.filter(|term| term_tag(*term) == *tag).ok_or(Rejection::OtherTerm)?;
        let time_ms = u64::from_le_bytes(*time);
        let exchange = Exchange::new(&key, term, time_ms, id);
        let plain = exchange.open(Direction::Request, sealed).ok_or(Rejection::OtherKey)?;
        let (topic, payload) = match plain.split_first() {
            Some((0, payload)) => (Topic::Lifecycle, payload.to_vec()),
            Some((1, payload)) => (Topic::Access, payload.to_vec()),
            _ => return Err(Rejection::OtherKey),
        };
        self.floor_ms = self.floor_ms.max(now_ms.saturating_sub(WINDOW_MS));
        while let Some(&(oldest_ms, _)) = self.seen.first() {
            if oldest_ms >= self.floor_ms && self.seen.len() < SEEN_MAX {
                break;
            }
            self.seen.pop_first();
            self.floor_ms = self.floor_ms.max(oldest_ms + 1);
        }
        // A request from the future must stay invalid, because its sender is told that it had no effect.
        let is_new = time_ms >= self.floor_ms && self.seen.insert((time_ms.min(u64::MAX - 1), *id));
        if !is_new || time_ms > now_ms + WINDOW_MS {
            return Err(Rejection::Clock(now_ms.max(self.floor_ms)));
        }
        Ok(Accepted { topic, payload, exchange })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: [u8; 32] = [7; 32];
    const TERM: Term = Term { counter: 3, node: NodeId::from_bytes([1; 32]), nonce: 9 };

    fn request(time_ms: u64, id: u128) -> (Exchange, Vec<u8>) {
        Exchange::request(&KEY, (TERM, time_ms), id.to_le_bytes(), Topic::Access, b"stop the shop")
    }

    fn rejection(server: &mut ControlServer, now_ms: u64, request: &[u8]) -> Option<Rejection> {
        server.accept(now_ms, Some(KEY), Some(TERM), request).err()
    }

    #[test]
    fn a_request_and_its_reply_are_private_and_round_trip() {
        let (sent, bytes) = request(5, 1);
        assert!(!bytes.windows(4).any(|window| window == b"shop"));
        let accepted = ControlServer::default().accept(9, Some(KEY), Some(TERM), &bytes).unwrap();
        assert_eq!((accepted.topic, &accepted.payload[..]), (Topic::Access, &b"stop the shop"[..]));
        let reply = accepted.exchange.reply(b"done".to_vec());
        assert_eq!(sent.read_reply(&reply).unwrap(), b"done");
        assert_eq!(request(5, 2).0.read_reply(&reply), Err(Rejection::OtherKey));
    }

    #[test]
    fn a_request_needs_the_key_and_the_term() {
        let (sent, bytes) = request(5, 1);
        let later = Term { counter: 4, ..TERM };
        for (key, term, expected) in [
            (None, Some(TERM), Rejection::NoKey),
            (Some([8; 32]), Some(TERM), Rejection::OtherKey),
            (Some(KEY), Some(later), Rejection::OtherTerm),
            (Some(KEY), None, Rejection::OtherTerm),
        ] {
            assert_eq!(ControlServer::default().accept(9, key, term, &bytes).err(), Some(expected));
            assert_eq!(sent.read_reply(&expected.reply()), Err(expected));
        }
        let relabelled = [&term_tag(later)[..], &bytes[8..]].concat();
        let outcome = ControlServer::default().accept(9, Some(KEY), Some(later), &relabelled);
        assert_eq!(outcome.err(), Some(Rejection::OtherKey));
    }

    #[test]
    fn a_request_is_accepted_once_even_after_it_is_forgotten() {
        let (mut server, (_, first)) = (ControlServer::default(), request(5, 0));
        assert_eq!(rejection(&mut server, 5, &first), None);
        assert_eq!(rejection(&mut server, 6, &first), Some(Rejection::Clock(6)));
        for id in 1..=SEEN_MAX as u128 {
            assert_eq!(rejection(&mut server, 7, &request(7, id).1), None);
        }
        assert_eq!(server.seen.len(), SEEN_MAX);
        assert!(matches!(rejection(&mut server, 8, &first), Some(Rejection::Clock(_))));
        assert_eq!(rejection(&mut server, 99_000, &first), Some(Rejection::Clock(99_000)));
        assert!(server.seen.is_empty());
        let (_, early) = request(200_000, 0);
        assert_eq!(rejection(&mut server, 99_000, &early), Some(Rejection::Clock(99_000)));
        assert_eq!(rejection(&mut server, 200_000, &early), Some(Rejection::Clock(200_000)));
    }

    #[test]
    fn a_note_needs_the_key_and_opens_only_for_its_recipient() {
        let note = Note { from: NodeId::from_bytes([2; 32]), payload: b"pins".to_vec() };
        let bytes = note.seal(&KEY, TERM.node, [3; 16]);
        assert_eq!(Note::open(&[8; 32], TERM.node, &bytes), None);
        let relabelled = [&term_tag(Note::term(note.from))[..], &bytes[8..]].concat();
        assert_eq!(Note::open(&KEY, note.from, &relabelled), None);
        for length in 0..bytes.len() {
            assert_eq!(Note::open(&KEY, TERM.node, &bytes[..length]), None);
        }
        assert_eq!(rejection(&mut ControlServer::default(), 5, &bytes), Some(Rejection::OtherTerm));
        assert_eq!(Note::open(&KEY, TERM.node, &bytes), Some(note));
    }

    proptest! {
        #[test]
        fn a_changed_or_truncated_request_is_rejected(at in 0..62_usize, bit in 0..8_u8, cut: bool) {
            let (sent, mut bytes) = request(5, 1);
            if cut { bytes.truncate(at) } else { bytes[at] ^= 1 << bit }
            prop_assert!(rejection(&mut ControlServer::default(), 5, &bytes).is_some());
            prop_assert!(sent.read_reply(&bytes).is_err());
        }
    }
}
