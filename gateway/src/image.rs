//! Logic: a router's state as a region of fixed size, in which a change touches few pages.
//!
//! ```text
//! header (4 KiB) │ 1,024 sessions (64 bytes each) │ 16,384 connections (256 bytes each) │ blocks (512 bytes each)
//! ```
//! The header begins with `SUSTNET1`. Header, sessions and connections are encoded with postcard and padded with zeros.
//! A connection's unconfirmed output is a chain of blocks, each of which begins with the number of the next, in four
//! bytes, little endian. The lowest free slots, blocks and runs of blocks are used first,
//! so most of the region stays zero.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv6Addr;
use std::ops::Range;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::connection::{Connection, Record};
use crate::limits::{CONNECTIONS_MAX, OUTPUT_BYTES_MAX, SESSIONS_MAX};
use crate::queue::Buffer;
use crate::router::Router;
use crate::session::Session;
use crate::tcp::Phase;

const MAGIC: [u8; 8] = *b"SUSTNET1";
const PAGE_BYTES: usize = 4 << 10;
const SESSION_BYTES: usize = 64;
const SLOT_BYTES: usize = 256;
const BLOCK_BYTES: usize = 512;
const LINK_BYTES: usize = 4;
const DATA_BYTES: usize = BLOCK_BYTES - LINK_BYTES;

/// Each chain may have a partly used block at either end.
const BLOCKS: usize = OUTPUT_BYTES_MAX / DATA_BYTES + 2 * CONNECTIONS_MAX + 1;

/// A connection with this much output gets runs of this many adjacent blocks.
const LONG_BYTES: usize = 16 << 10;
const RUN_BLOCKS: u32 = 512;

const SESSIONS_AT: usize = PAGE_BYTES;
const SLOTS_AT: usize = SESSIONS_AT + SESSIONS_MAX * SESSION_BYTES;
pub(crate) const BLOCKS_AT: usize = SLOTS_AT + CONNECTIONS_MAX * SLOT_BYTES;

/// The region cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the saved connections are damaged, or have an unknown format")]
pub struct ImageError;

#[derive(Debug, Serialize, Deserialize)]
struct Header {
    magic: [u8; 8],
    /// Present if the guest stayed paused.
    stamp: Option<u64>,
    card: [u8; 6],
    ipv6: Option<Ipv6Addr>,
    sessions: usize,
    slots: usize,
}

#[derive(Debug, Serialize, Deserialize)]
struct Slot {
    record: Record,
    /// The first block of its output, and the confirmed bytes at the start of that block.
    block: u32,
    skipped: u16,
}

/// The blocks that hold a range of a connection's output.
#[derive(Debug)]
struct Chain {
    blocks: VecDeque<u32>,
    range: Range<u64>,
}

/// The region, as of the last capture.
#[derive(Debug)]
pub struct Image {
    bytes: Vec<u8>,
    changed: BTreeSet<usize>,
    chains: BTreeMap<usize, Chain>,
    /// The free blocks: these, and all from `unused` on.
    free: BTreeSet<u32>,
    unused: u32,
}

impl Default for Image {
    fn default() -> Self {
        Self::of(vec![0; Self::BYTES])
    }
}

const fn block_at(block: u32) -> usize {
    BLOCKS_AT + block as usize * BLOCK_BYTES
}

impl Image {
    /// The size of the region.
    pub const BYTES: usize = (BLOCKS_AT + BLOCKS * BLOCK_BYTES).next_multiple_of(1 << 20);

    pub(crate) const fn of(bytes: Vec<u8>) -> Self {
        Self { bytes, changed: BTreeSet::new(), chains: BTreeMap::new(), free: BTreeSet::new(), unused: 0 }
    }

    /// The region's content.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The pages that have changed since [`Image::committed`].
    #[must_use]
    pub fn changes(&self) -> Vec<Range<u64>> {
        self.changed.iter().map(|page| (page * PAGE_BYTES) as u64..((page + 1) * PAGE_BYTES) as u64).collect()
    }

    /// The content has been stored.
    pub fn committed(&mut self) {
        self.changed.clear();
    }

    /// Records what has changed in the router, which must be the same each time. The guest must be paused: it must have
    /// seen no frame that is later than this state, and the router none that is later than the guest's.
    pub fn capture(&mut self, router: &mut Router) {
        let (sessions, slots) = (router.sessions.len(), router.slots.len());
        let (stamp, card, ipv6) = (router.frozen, router.frames.card, router.lan.ipv6);
        self.encode::<SLOT_BYTES>(0, &Header { magic: MAGIC, stamp, card, ipv6, sessions, slots });
        for index in std::mem::take(&mut router.changed_sessions) {
            self.encode::<SESSION_BYTES>(
                SESSIONS_AT + index * SESSION_BYTES,
                &router.sessions[index].identity,
            );
        }
        let changed = std::mem::take(&mut router.changed);
        // All blocks are freed before any is taken, so that they suffice.
        changed.iter().for_each(|slot| self.trim(*slot, router.slots[*slot].as_deref()));
        for slot in changed {
            let saved = router.slots[slot].as_deref_mut().map(|connection| self.extend(slot, connection));
            self.encode::<SLOT_BYTES>(SLOTS_AT + slot * SLOT_BYTES, &saved);
        }
    }

    fn trim(&mut self, slot: usize, connection: Option<&Connection>) {
        let Some(mut chain) = self.chains.remove(&slot) else { return };
        let same = connection.filter(|it| it.is_saved && it.output.start() < chain.range.end);
        let Some(connection) = same else { return self.free.extend(chain.blocks) };
        while chain.range.start + DATA_BYTES as u64 <= connection.output.start() {
            self.free.extend(chain.blocks.pop_front());
            chain.range.start += DATA_BYTES as u64;
        }
        self.chains.insert(slot, chain);
    }

    /// Chooses the block after `last` in a long chain, if there is room to keep the chain in long runs. Checkpoints
    /// find the pages of a file only in such runs.
    fn block_for_long(&self, last: Option<u32>) -> Option<u32> {
        let unused = ((self.unused as usize) < BLOCKS).then_some(self.unused);
        if let Some(next) = last.map(|last| last + 1)
            && (self.free.contains(&next) || (Some(next) == unused && next % RUN_BLOCKS != 0))
        {
            return Some(next);
        }
        let is_free = |first: &u32| (*first..first + RUN_BLOCKS).all(|block| self.free.contains(&block));
        (0..self.unused).step_by(RUN_BLOCKS as usize).find(is_free).or(unused)
    }

    fn extend(&mut self, slot: usize, connection: &mut Connection) -> Slot {
        connection.is_saved = true;
        let (output, record) = (&connection.output, connection.record());
        let empty = Chain { blocks: VecDeque::new(), range: output.start()..output.start() };
        let mut chain = self.chains.remove(&slot).unwrap_or(empty);
        while chain.range.end < output.end() {
            let used = (chain.range.end - chain.range.start) as usize % DATA_BYTES;
            let block = match chain.blocks.back().copied() {
                Some(last) if used > 0 => last,
                last => {
                    let adjacent = if output.len() >= LONG_BYTES { self.block_for_long(last) } else { None };
                    let block = adjacent.or(self.free.first().copied()).unwrap_or(self.unused);
                    self.free.remove(&block);
                    self.unused = self.unused.max(block + 1);
                    last.into_iter().for_each(|last| self.write(block_at(last), &block.to_le_bytes()));
                    chain.blocks.push_back(block);
                    block
                }
            };
            let piece = output.piece(chain.range.end, DATA_BYTES - used);
            self.write(block_at(block) + LINK_BYTES + used, piece);
            chain.range.end += piece.len() as u64;
        }
        let (block, skipped) = (chain.blocks.front().copied(), (output.start() - chain.range.start) as u16);
        self.chains.extend(block.map(|_| (slot, chain)));
        Slot { record, block: block.unwrap_or(0), skipped }
    }

    fn encode<const BYTES: usize>(&mut self, at: usize, value: &impl Serialize) {
        let mut bytes = [0; BYTES];
        // A test shows that the largest values fit.
        let _ = postcard::to_slice(value, &mut bytes);
        self.write(at, &bytes);
    }

    /// Writes within one page.
    fn write(&mut self, at: usize, bytes: &[u8]) {
        if let Some(place) = self.bytes.get_mut(at..at + bytes.len()).filter(|place| *place != bytes) {
            place.copy_from_slice(bytes);
            self.changed.insert(at / PAGE_BYTES);
        }
    }

    fn decode<T: DeserializeOwned>(&self, at: usize, bytes: usize) -> Result<T, ImageError> {
        postcard::from_bytes(self.bytes.get(at..at + bytes).ok_or(ImageError)?).map_err(|_| ImageError)
    }

    /// Restores a router, without tunnels. `run` must be random.
    ///
    /// # Errors
    /// If the bytes are not a region that [`Image::capture`] has produced.
    pub fn restore(bytes: Vec<u8>, run: u64) -> Result<(Self, Router), ImageError> {
        if bytes.len() == Self::BYTES { Self::of(bytes).read(run) } else { Err(ImageError) }
    }

    pub(crate) fn read(self, run: u64) -> Result<(Self, Router), ImageError> {
        let (mut image, mut router) = (self, Router::new(run));
        let header: Header = image.decode(0, SLOT_BYTES)?;
        if header.magic != MAGIC || header.sessions > SESSIONS_MAX || header.slots > CONNECTIONS_MAX {
            return Err(ImageError);
        }
        (router.origin, router.frames.card, router.lan.ipv6) = (header.stamp, header.card, header.ipv6);
        for index in 0..header.sessions {
            router
                .sessions
                .push(Session::new(image.decode(SESSIONS_AT + index * SESSION_BYTES, SESSION_BYTES)?));
        }
        let mut used = BTreeSet::new();
        for slot in 0..header.slots {
            let Some(saved) = image.decode::<Option<Slot>>(SLOTS_AT + slot * SLOT_BYTES, SLOT_BYTES)? else {
                continue;
            };
            let output = image.read_output(slot, &saved, &mut used).ok_or(ImageError)?;
            if !router.insert(slot, Connection::restore(saved.record, output))
                || router.output_bytes() > OUTPUT_BYTES_MAX
            {
                return Err(ImageError);
            }
        }
        image.unused = used.last().map_or(0, |last| last + 1);
        image.free = (0..image.unused).filter(|block| !used.contains(block)).collect();
        Ok((image, router))
    }

    fn read_output(&mut self, slot: usize, saved: &Slot, used: &mut BTreeSet<u32>) -> Option<Buffer> {
        let Record { owner, tcp, confirmed, .. } = saved.record;
        let (mut block, mut skipped) = (saved.block, usize::from(saved.skipped));
        let is_abandoned =
            matches!(tcp.phase, Phase::Resetting | Phase::Closed(_)) && confirmed == tcp.received;
        if !tcp.is_valid()
            || (owner.is_none() && !is_abandoned)
            || confirmed > tcp.received
            || skipped >= DATA_BYTES
        {
            return None;
        }
        let (mut output, mut blocks) = (Buffer::at(confirmed), VecDeque::new());
        let range = confirmed.checked_sub(skipped as u64)?..tcp.received;
        while output.end() < tcp.received {
            if block as usize >= BLOCKS || !used.insert(block) {
                return None;
            }
            blocks.push_back(block);
            let (next, data) =
                self.bytes.get(block_at(block)..block_at(block + 1))?.split_first_chunk::<LINK_BYTES>()?;
            let data = &data[std::mem::take(&mut skipped)..];
            output.append(&data[..(data.len() as u64).min(tcp.received - output.end()) as usize]);
            block = u32::from_le_bytes(*next);
        }
        if !blocks.is_empty() {
            self.chains.insert(slot, Chain { blocks, range });
        }
        Some(output)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::Identity;

    #[test]
    fn the_largest_records_fit() {
        fn bytes(value: &impl Serialize) -> usize {
            postcard::to_slice(value, &mut [0; 1_024]).unwrap().len()
        }
        let (number, size, ip) = (u64::MAX, usize::MAX, Ipv6Addr::from([0xff; 16]));
        let header = Header {
            magic: MAGIC,
            stamp: Some(number),
            card: [0xff; 6],
            ipv6: Some(ip),
            sessions: size,
            slots: size,
        };
        assert!(bytes(&header) <= SLOT_BYTES);
        assert!(bytes(&Identity { node: [0xff; 32], id: number, opened: number }) <= SESSION_BYTES);
        assert!(
            bytes(&Some(Slot { record: Record::largest(), block: u32::MAX, skipped: u16::MAX }))
                <= SLOT_BYTES
        );
    }
}
