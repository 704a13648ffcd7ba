//! The file of log format 3: frames in recycled, preallocated segments (see the [table](super::table)).
//!
//! An append overwrites blocks that the file already has, so its sync changes no metadata unless the file also grows.
//! Each frame is synced before the next is written. A frame names its own address, which tells it from the stale ones
//! in a recycled segment.
//!
//! ```text
//! frame:  magic (8) · address (8) · length (4) · postcard head · payloads · BLAKE3 of all before (16)
//! ```
//! A payload lacks its piece of a pack if one of the log's [pack files](super::packs) has that.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_proto::{PackId, Term, bounded};
use sustain_store::disk::DiskFile;

use super::bad_blocks::{bad_block, is_bad_block, read_around};
use super::frame::{CHECKSUM_BYTES, COPIED, DAMAGED, seal, unseal};
use super::packs::Packs;
use super::parts::Parts;
use super::renewal::Renewal;
use super::table::{MAGIC, TABLE_BYTES, Table};
use crate::chain::Chain;
use crate::entry::{Entry, Hash, Header, Point};
use crate::limits::{BATCH_ENTRIES_MAX, MESSAGE_BYTES_MAX, PAYLOAD_BYTES_MAX, SEGMENT_BYTES, SLOTS_MAX};
use crate::piece::{HEAD_BYTES, PackPiece};
use crate::protocol::replica::{Record, Replica};

/// The size of a frame's magic and address, and of those with its length.
const PREFIX_BYTES: usize = 16;
const LEAD_BYTES: usize = PREFIX_BYTES + 4;

/// A record without its payloads.
#[derive(Debug, Serialize, Deserialize)]
struct Head {
    promised: Option<Term>,
    start: Option<Point>,
    /// Each entry's header, the size of its payload in the frame, and its hash if that lacks a piece.
    #[serde(deserialize_with = "bounded::list::<_, _, BATCH_ENTRIES_MAX>")]
    entries: Vec<(Header, usize, Option<Hash>)>,
}

/// The contents of a frame.
struct Frame {
    record: Record,
    /// For each entry, whether a pack file has its piece.
    is_split: Vec<bool>,
    bytes: usize,
}

/// What lies at the address of the next frame.
enum Next {
    Frame(Box<Frame>),
    End,
    /// An intact frame, of which a piece is missing or damaged.
    Incomplete,
}

/// The bytes with which the frame at an address begins.
pub(crate) fn prefix(address: u64) -> Vec<u8> {
    [*MAGIC, address.to_le_bytes()].concat()
}

/// Encodes a record of loaded entries, without the pieces of those that `is_split` marks.
pub(crate) fn encode_frame(address: u64, record: &Record, is_split: &[bool]) -> io::Result<Vec<u8>> {
    let mut head = Head { promised: record.promised, start: record.start.clone(), entries: Vec::new() };
    let mut payloads = Vec::new();
    for (number, entry) in record.entries.iter().enumerate() {
        let piece = if is_split.get(number) == Some(&true) { entry.piece() } else { None };
        let omitted = piece.map_or(0..0, |piece| piece.in_payload());
        let payload = entry.payload();
        head.entries.push((
            entry.header().clone(),
            payload.len() - omitted.len(),
            piece.map(|_| entry.hash()),
        ));
        payloads.extend([&payload[..omitted.start], &payload[omitted.end..]]);
    }
    let head = postcard::to_vec(&head).map_err(io::Error::other)?;
    let body_bytes = head.len() + payloads.iter().map(|payload| payload.len()).sum::<usize>();
    if body_bytes > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("the record is too large"));
    }
    let mut bytes = prefix(address);
    bytes.reserve(4 + body_bytes + CHECKSUM_BYTES);
    bytes.extend((body_bytes as u32).to_le_bytes());
    bytes.extend(head);
    for payload in payloads {
        bytes.extend_from_slice(payload);
    }
    Ok(seal(bytes))
}

/// Decodes the body of an intact frame at an address, and adds the pieces that it has left out.
fn decode_body(body: &[u8], address: u64, packs: &mut Packs) -> io::Result<Next> {
    let Ok((head, mut rest)) = postcard::take_from_bytes::<Head>(body) else { return Ok(Next::End) };
    let mut record = Record { promised: head.promised, start: head.start, entries: Vec::new() };
    let mut is_split = Vec::new();
    let mut pieces_bytes = 0_usize;
    for (header, bytes, hash) in head.entries {
        let Some((payload, later)) = rest.split_at_checked(bytes) else { return Ok(Next::End) };
        rest = later;
        if bytes > PAYLOAD_BYTES_MAX {
            return Ok(Next::End);
        }
        is_split.push(hash.is_some());
        let Some(hash) = hash else {
            record.entries.push(Entry::new(header, payload.to_vec()));
            continue;
        };
        let Some(piece) = PackPiece::decode(payload) else { return Ok(Next::Incomplete) };
        pieces_bytes = pieces_bytes.saturating_add(piece.bytes as usize);
        let read = if pieces_bytes <= MESSAGE_BYTES_MAX { packs.read(piece, address)? } else { None };
        let Some(read) = read else { return Ok(Next::Incomplete) };
        let entry = Entry::new(header, [&payload[..HEAD_BYTES], &read, &payload[HEAD_BYTES..]].concat());
        if entry.hash() != hash {
            return Ok(Next::Incomplete);
        }
        record.entries.push(entry);
    }
    let bytes = LEAD_BYTES + body.len() + CHECKSUM_BYTES;
    Ok(if rest.is_empty() { Next::Frame(Box::new(Frame { record, is_split, bytes })) } else { Next::End })
}

/// An open file whose frames yield the replica.
#[derive(Debug)]
pub(crate) struct Segments {
    file: Arc<dyn DiskFile>,
    table: Table,
    /// The addresses of the last frame. The next one follows them.
    last: Range<u64>,
    /// The first index and the address of each frame that may have entries of the replica.
    frames: VecDeque<(u64, u64)>,
    renewal: Option<Renewal>,
    packs: Packs,
    /// Whether some blocks could not be read, although the replica is complete without them.
    pub(super) has_bad_blocks: bool,
}

impl Segments {
    fn new(file: Box<dyn DiskFile>, table: Table, packs: Packs) -> Self {
        let last = table.begin..table.begin;
        Self {
            file: file.into(),
            table,
            last,
            frames: VecDeque::new(),
            renewal: None,
            packs,
            has_bad_blocks: false,
        }
    }

    /// Applies a file, whose frames must reach the address `end`, to an empty replica. The inner error says why the
    /// replica cannot keep its incarnation. An `end` of 0 is unknown.
    pub(crate) fn read(
        file: Box<dyn DiskFile>,
        packs: Packs,
        replica: &mut Replica,
        place: u64,
        end: u64,
    ) -> io::Result<Result<Self, &'static str>> {
        let file_bytes = file.bytes()?;
        let mut tables = vec![0; file_bytes.min(2 * TABLE_BYTES) as usize];
        let has_bad_blocks = read_around(&*file, 0, &mut tables)?.is_some();
        // The first table is written first, so it is never the older one.
        let table = tables.chunks(TABLE_BYTES as usize).find_map(Table::from_frame);
        let Some(table) = table.filter(|table| table.file_bytes() <= file_bytes) else {
            return if has_bad_blocks { Err(bad_block()) } else { Ok(Err(DAMAGED)) };
        };
        replica.apply(Record { promised: table.promised, start: table.start.clone(), entries: Vec::new() });
        let mut segments = Self { has_bad_blocks, ..Self::new(file, table, packs) };
        loop {
            let is_applied = match segments.read_frame() {
                Ok(Next::Frame(frame)) => segments.apply(*frame, replica),
                Ok(Next::Incomplete) => false,
                Ok(Next::End) => break,
                // The append of this frame has failed, so the replica has not acknowledged it.
                Err(error) if is_bad_block(&error) && end > 0 && segments.last.end >= end => {
                    segments.has_bad_blocks = true;
                    break;
                }
                Err(error) => return Err(error),
            };
            if !is_applied {
                return Ok(Err(DAMAGED));
            }
        }
        if segments.last.end < segments.table.synced.max(end) || segments.has_later_frame()? {
            return Ok(Err(DAMAGED));
        }
        if segments.table.place != place {
            return Ok(Err(COPIED));
        }
        replica.incarnation = segments.table.incarnation;
        Ok(Ok(segments))
    }

    /// The address that follows the last frame.
    pub(super) const fn end(&self) -> u64 {
        self.last.end
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.table.file_bytes()
    }

    /// The file that has all pieces of a pack.
    pub(super) fn complete_pack(&self, id: PackId) -> Option<PathBuf> {
        self.packs.complete(id)
    }

    /// Removes the pack files that no frame names. The file must be durable under its name.
    pub(super) fn remove_unused_packs(&self) {
        self.packs.remove_unused();
    }

    fn parts(&self, addresses: Range<u64>) -> Parts {
        let mut parts = Parts::default();
        parts.add(&self.file, self.table.locate(addresses));
        parts
    }

    /// The places of a payload that has these addresses without its piece.
    fn parts_around(&self, addresses: Range<u64>, piece: PackPiece) -> Option<Parts> {
        let middle = addresses.start + HEAD_BYTES as u64;
        let mut parts = self.parts(addresses.start..middle);
        parts.add(self.packs.file(piece)?, [piece.in_pack()]);
        parts.add(&self.file, self.table.locate(middle..addresses.end));
        Some(parts)
    }

    /// Reads up to this many bytes from an address on.
    fn read_at(&self, address: u64, bytes: usize) -> io::Result<Vec<u8>> {
        self.parts(address..self.table.limit().min(address + bytes as u64)).read_all()
    }

    fn write_at(&self, address: u64, mut bytes: &[u8]) -> io::Result<()> {
        for part in self.table.locate(address..address + bytes.len() as u64) {
            let (written, later) = bytes.split_at((part.end - part.start) as usize);
            self.file.write_at(part.start, written)?;
            bytes = later;
        }
        Ok(())
    }

    fn read_frame(&mut self) -> io::Result<Next> {
        let address = self.last.end;
        let prefix = prefix(address);
        let lead = self.read_at(address, LEAD_BYTES)?;
        let length = lead.strip_prefix(prefix.as_slice()).and_then(|rest| rest.first_chunk::<4>());
        let body_bytes = length.map(|length| u32::from_le_bytes(*length) as usize);
        let Some(body_bytes) = body_bytes.filter(|bytes| *bytes <= MESSAGE_BYTES_MAX) else {
            return Ok(Next::End);
        };
        let frame = self.read_at(address, LEAD_BYTES + body_bytes + CHECKSUM_BYTES)?;
        unseal(&frame, &prefix).map_or(Ok(Next::End), |(body, _)| decode_body(body, address, &mut self.packs))
    }

    /// Reads up to this many bytes from an address after the last frame, with zeros in place of bad blocks.
    fn read_unused(&mut self, address: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let mut read = Vec::new();
        for part in self.table.locate(address..self.table.limit().min(address + bytes as u64)) {
            let start = read.len();
            read.resize(start + (part.end - part.start) as usize, 0);
            self.has_bad_blocks |= read_around(&*self.file, part.start, &mut read[start..])?.is_some();
        }
        Ok(read)
    }

    /// Whether a frame begins after the one that could not be read. That one was then synced, and no crash has torn it.
    fn has_later_frame(&mut self) -> io::Result<bool> {
        for first in (self.last.end + 1..self.table.limit()).step_by(SEGMENT_BYTES as usize) {
            let bytes = self.read_unused(first, SEGMENT_BYTES as usize + PREFIX_BYTES)?;
            let mut windows = bytes.windows(PREFIX_BYTES).zip(first..);
            if windows.any(|(window, address)| window.starts_with(MAGIC) && window == prefix(address)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Applies the next frame. The replica keeps only the places of its payloads. Returns false if its record does not
    /// continue the log.
    fn apply(&mut self, Frame { mut record, is_split, bytes }: Frame, replica: &mut Replica) -> bool {
        self.last = self.last.end..self.last.end + bytes as u64;
        let mut end = self.last.end - CHECKSUM_BYTES as u64;
        for (entry, is_split) in record.entries.iter_mut().zip(is_split).rev() {
            let piece = if is_split { entry.piece() } else { None };
            let start = end - (entry.payload_bytes() as u64 - piece.map_or(0, |piece| piece.bytes.into()));
            let parts = match piece {
                Some(piece) => self.parts_around(start..end, piece),
                None => Some(self.parts(start..end)),
            };
            let Some(parts) = parts else { return false };
            *entry = entry.stored_at(Box::new(parts));
            end = start;
        }
        if record.start.is_some() {
            self.frames.clear();
        } else if let Some(chain) = &replica.chain {
            // The log may have come to begin in the middle of its first frame.
            record.entries.retain(|entry| entry.position().index > chain.start().position.index);
        }
        if let Some(index) = record.entries.first().map(|entry| entry.position().index) {
            self.frames.truncate(self.frames.partition_point(|(first, _)| *first < index));
            self.frames.push_back((index, self.last.start));
        }
        replica.apply(record)
    }

    /// Makes what was read durable. A killed process may not have synced the last frame or the tables. After a failed
    /// sync, only writing them again brings them from the cache to the disk.
    pub(super) fn settle(&self) -> io::Result<()> {
        let last = self.parts(self.last.clone()).read_all()?;
        self.write_at(self.last.start, &last)?;
        self.write_tables(&self.table)
    }

    /// Writes one table after the other, so that a crash leaves at least one intact.
    fn write_tables(&self, table: &Table) -> io::Result<()> {
        let frame = table.to_frame().map_err(io::Error::other)?;
        for offset in [0, TABLE_BYTES] {
            self.file.write_at(offset, &frame)?;
            self.file.sync()?;
        }
        Ok(())
    }

    /// Fills an empty file with a replica's present contents, and syncs it. The returned replica refers to that file.
    pub(crate) fn create(
        file: Box<dyn DiskFile>,
        packs: Packs,
        replica: &Replica,
        place: u64,
        segment_bytes: u64,
    ) -> io::Result<(Self, Replica)> {
        let start = replica.chain.as_ref().map(|chain| chain.start().clone());
        let mut copy = Replica { chain: start.clone().map(Chain::new), ..*replica };
        let Replica { incarnation, promised, .. } = copy;
        let table = Table {
            incarnation,
            place,
            promised,
            start,
            begin: 0,
            synced: 0,
            segment_bytes,
            slots: Vec::new(),
        };
        file.write_at(0, &[0; 2 * TABLE_BYTES as usize])?;
        let mut segments = Self::new(file, table, packs);
        for entries in replica.chain.iter().flat_map(Chain::batches) {
            // The pack files still belong to the file that this one will replace.
            let entries = entries.iter().map(Entry::loaded).collect::<io::Result<Vec<_>>>()?;
            let is_split = vec![false; entries.len()];
            segments.append_frame(Record { entries, ..Record::default() }, is_split, &mut copy)?;
        }
        segments.renewal = None;
        segments.table.synced = segments.last.end;
        segments.write_tables(&segments.table)?;
        Ok((segments, copy))
    }

    /// The address of the first frame that has an entry of the replica, or else that of the next frame.
    fn first_needed(&self, replica: &Replica) -> u64 {
        let Some(first) = replica.chain.iter().flat_map(Chain::entries).next() else { return self.last.end };
        let count = self.frames.partition_point(|(index, _)| *index <= first.position().index);
        self.frames.range(..count).next_back().map_or(self.table.begin, |(_, address)| *address)
    }

    /// Whether replaced entries lie between so many others that the table could overflow.
    pub(super) fn is_cluttered(&self, replica: &Replica) -> bool {
        (self.last.end - self.first_needed(replica)) / self.table.segment_bytes > SLOTS_MAX as u64 / 2
    }

    /// Begins a renewal, unless one is in progress. Its table recycles the segments that the replica no longer needs,
    /// and has slots up to the address `end`.
    fn begin_renewal(&mut self, end: u64, replica: &Replica) -> io::Result<()> {
        if self.renewal.is_some() {
            return Ok(());
        }
        let begin = self.first_needed(replica);
        let slots = self.table.plan(begin..end);
        let table = Table {
            promised: replica.promised,
            start: replica.chain.as_ref().map(|chain| chain.start().clone()),
            begin,
            synced: self.last.end,
            slots: slots.ok_or_else(|| io::Error::other("the log has too many segments"))?,
            ..self.table
        };
        self.renewal = Some(Renewal::new(&self.table, table));
        Ok(())
    }

    /// Writes the next step of a renewal, if there is one, and these bytes after the last frame. One sync serves both.
    fn write_and_sync(&mut self, bytes: &[u8]) -> io::Result<()> {
        if let Some(renewal) = &mut self.renewal {
            renewal.write_step(&*self.file)?;
        }
        self.write_at(self.last.end, bytes)?;
        self.file.sync()?;
        let Some(renewal) = self.renewal.take_if(|renewal| renewal.is_written()) else { return Ok(()) };
        self.table = renewal.finish(&*self.file)?;
        self.frames.retain(|(_, address)| *address >= self.table.begin);
        self.packs.remove_before(self.table.begin);
        Ok(())
    }

    /// Appends a record, syncs it, and applies it to the replica. After an error, the file must be read again.
    pub(crate) fn append(&mut self, mut record: Record, replica: &mut Replica) -> io::Result<()> {
        record.entries = record.entries.iter().map(Entry::loaded).collect::<io::Result<_>>()?;
        // A witness stores no snapshot that could use a pack.
        let is_split = if replica.chain.as_ref().is_some_and(|chain| chain.start().is_bookmark()) {
            vec![false; record.entries.len()]
        } else {
            self.packs.write(&record.entries, self.last.end)?
        };
        self.append_frame(record, is_split, replica)
    }

    fn append_frame(&mut self, record: Record, is_split: Vec<bool>, replica: &mut Replica) -> io::Result<()> {
        let frame = encode_frame(self.last.end, &record, &is_split)?;
        let end = self.last.end + frame.len() as u64;
        let reserve_end = end + self.table.reserve_bytes(frame.len() as u64);
        while end > self.table.limit() {
            self.begin_renewal(reserve_end, replica)?;
            self.write_and_sync(&[])?;
        }
        if reserve_end > self.table.limit() || self.packs.has_file_before(self.first_needed(replica)) {
            self.begin_renewal(reserve_end, replica)?;
        }
        self.write_and_sync(&frame)?;
        if self.apply(Frame { record, is_split, bytes: frame.len() }, replica) {
            Ok(())
        } else {
            Err(io::Error::other("a record does not continue the log"))
        }
    }
}
