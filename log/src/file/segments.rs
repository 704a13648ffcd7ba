//! The file of log format 3: frames in recycled, preallocated segments (see the [table](super::table)).
//!
//! An append overwrites blocks that the file already has, so its sync changes no metadata unless the file also grows.
//! Each frame is synced before the next is written. A frame names its own address, which tells it from the stale ones
//! in a recycled segment.
//!
//! ```text
//! frame:  magic (8) · address (8) · length (4) · postcard head · payloads · BLAKE3 of all before (16)
//! ```

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_proto::{Term, bounded};
use sustain_store::disk::DiskFile;

use super::frame::{CHECKSUM_BYTES, COPIED, DAMAGED, seal, unseal};
use super::renewal::Renewal;
use super::table::{MAGIC, TABLE_BYTES, Table};
use crate::chain::Chain;
use crate::entry::{Entry, Header, Point, StoredPayload};
use crate::limits::{BATCH_ENTRIES_MAX, MESSAGE_BYTES_MAX, PAYLOAD_BYTES_MAX, SEGMENT_BYTES, SLOTS_MAX};
use crate::protocol::replica::{Record, Replica};

/// The size of a frame's magic and address, and of those with its length.
const PREFIX_BYTES: usize = 16;
const LEAD_BYTES: usize = PREFIX_BYTES + 4;

/// A record without its payloads.
#[derive(Debug, Serialize, Deserialize)]
struct Head {
    promised: Option<Term>,
    start: Option<Point>,
    /// Each entry's header, and the size of its payload.
    #[serde(deserialize_with = "bounded::list::<_, _, BATCH_ENTRIES_MAX>")]
    entries: Vec<(Header, usize)>,
}

/// The parts of a file that hold a payload.
#[derive(Debug)]
struct Parts {
    file: AssertUnwindSafe<Arc<dyn DiskFile>>,
    parts: Vec<Range<u64>>,
}

impl StoredPayload for Parts {
    fn bytes(&self) -> usize {
        self.parts.iter().map(|part| (part.end - part.start) as usize).sum()
    }

    fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.bytes()];
        let mut rest = bytes.as_mut_slice();
        for part in &self.parts {
            let (buffer, later) = rest.split_at_mut((part.end - part.start) as usize);
            self.file.read_at(part.start, buffer)?;
            rest = later;
        }
        Ok(bytes)
    }
}

/// The bytes with which the frame at an address begins.
pub(crate) fn prefix(address: u64) -> Vec<u8> {
    [*MAGIC, address.to_le_bytes()].concat()
}

pub(crate) fn encode_frame(address: u64, record: &Record) -> io::Result<Vec<u8>> {
    let entries = record.entries.iter().map(Entry::loaded).collect::<io::Result<Vec<_>>>()?;
    let headers = entries.iter().map(|entry| (entry.header().clone(), entry.payload_bytes())).collect();
    let head = Head { promised: record.promised, start: record.start.clone(), entries: headers };
    let head = postcard::to_allocvec(&head).map_err(io::Error::other)?;
    let body_bytes = head.len() + entries.iter().map(Entry::payload_bytes).sum::<usize>();
    if body_bytes > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("the record is too large"));
    }
    let mut bytes = prefix(address);
    bytes.reserve(4 + body_bytes + CHECKSUM_BYTES);
    bytes.extend((body_bytes as u32).to_le_bytes());
    bytes.extend(head);
    for entry in &entries {
        bytes.extend_from_slice(entry.payload());
    }
    Ok(seal(bytes))
}

fn decode_body(body: &[u8]) -> Option<Record> {
    let (head, mut rest): (Head, _) = postcard::take_from_bytes(body).ok()?;
    let mut entries = Vec::new();
    for (header, bytes) in head.entries {
        if bytes > PAYLOAD_BYTES_MAX {
            return None;
        }
        let (payload, later) = rest.split_at_checked(bytes)?;
        entries.push(Entry::new(header, payload.to_vec()));
        rest = later;
    }
    rest.is_empty().then_some(Record { promised: head.promised, start: head.start, entries })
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
}

impl Segments {
    /// Applies a file, whose frames must reach the address `end`, to an empty replica. The inner error says why the
    /// replica cannot keep its incarnation.
    pub(crate) fn read(
        file: Box<dyn DiskFile>,
        replica: &mut Replica,
        place: u64,
        end: u64,
    ) -> io::Result<Result<Self, &'static str>> {
        let file_bytes = file.bytes()?;
        let mut tables = vec![0; file_bytes.min(2 * TABLE_BYTES) as usize];
        file.read_at(0, &mut tables)?;
        // The first table is written first, so it is never the older one.
        let table = tables.chunks(TABLE_BYTES as usize).find_map(Table::from_frame);
        let Some(table) = table.filter(|table| table.file_bytes() <= file_bytes) else {
            return Ok(Err(DAMAGED));
        };
        replica.apply(Record { promised: table.promised, start: table.start.clone(), entries: Vec::new() });
        let last = table.begin..table.begin;
        let mut segments = Self { file: file.into(), table, last, frames: VecDeque::new(), renewal: None };
        while let Some((record, bytes)) = segments.read_frame()? {
            if !segments.apply(record, bytes, replica) {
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

    fn parts(&self, addresses: Range<u64>) -> Parts {
        Parts { file: AssertUnwindSafe(self.file.clone()), parts: self.table.locate(addresses) }
    }

    /// Reads up to this many bytes from an address on.
    fn read_at(&self, address: u64, bytes: usize) -> io::Result<Vec<u8>> {
        self.parts(address..self.table.limit().min(address + bytes as u64)).read()
    }

    fn write_at(&self, address: u64, mut bytes: &[u8]) -> io::Result<()> {
        for part in self.table.locate(address..address + bytes.len() as u64) {
            let (written, later) = bytes.split_at((part.end - part.start) as usize);
            self.file.write_at(part.start, written)?;
            bytes = later;
        }
        Ok(())
    }

    /// Returns the record and the size of the next frame, if that is intact.
    fn read_frame(&self) -> io::Result<Option<(Record, usize)>> {
        let address = self.last.end;
        let prefix = prefix(address);
        let lead = self.read_at(address, LEAD_BYTES)?;
        let length = lead.strip_prefix(prefix.as_slice()).and_then(|rest| rest.first_chunk::<4>());
        let body_bytes = length.map(|length| u32::from_le_bytes(*length) as usize);
        let Some(body_bytes) = body_bytes.filter(|bytes| *bytes <= MESSAGE_BYTES_MAX) else {
            return Ok(None);
        };
        let frame = self.read_at(address, LEAD_BYTES + body_bytes + CHECKSUM_BYTES)?;
        let record = unseal(&frame, &prefix).and_then(|(body, _)| decode_body(body));
        Ok(record.map(|record| (record, frame.len())))
    }

    /// Whether a frame begins after the one that could not be read. That one was then synced, and no crash has torn it.
    fn has_later_frame(&self) -> io::Result<bool> {
        for first in (self.last.end + 1..self.table.limit()).step_by(SEGMENT_BYTES as usize) {
            let bytes = self.read_at(first, SEGMENT_BYTES as usize + PREFIX_BYTES)?;
            let mut windows = bytes.windows(PREFIX_BYTES).zip(first..);
            if windows.any(|(window, address)| window.starts_with(MAGIC) && window == prefix(address)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Applies the record in the next frame, which has this size. The replica keeps only the places of its payloads.
    /// Returns false if the record does not continue the log.
    fn apply(&mut self, mut record: Record, frame_bytes: usize, replica: &mut Replica) -> bool {
        self.last = self.last.end..self.last.end + frame_bytes as u64;
        let mut end = self.last.end - CHECKSUM_BYTES as u64;
        for entry in record.entries.iter_mut().rev() {
            let start = end - entry.payload_bytes() as u64;
            *entry = entry.stored_at(Box::new(self.parts(start..end)));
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
        let last = self.parts(self.last.clone()).read()?;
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
        let mut segments =
            Self { file: file.into(), table, last: 0..0, frames: VecDeque::new(), renewal: None };
        for entries in replica.chain.iter().flat_map(Chain::batches) {
            segments.append(Record { entries, ..Record::default() }, &mut copy)?;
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
        Ok(())
    }

    /// Appends a record, syncs it, and applies it to the replica. After an error, the file must be read again.
    pub(crate) fn append(&mut self, record: Record, replica: &mut Replica) -> io::Result<()> {
        let frame = encode_frame(self.last.end, &record)?;
        let end = self.last.end + frame.len() as u64;
        let reserve_end = end + self.table.reserve_bytes(frame.len() as u64);
        while end > self.table.limit() {
            self.begin_renewal(reserve_end, replica)?;
            self.write_and_sync(&[])?;
        }
        if reserve_end > self.table.limit() {
            self.begin_renewal(reserve_end, replica)?;
        }
        self.write_and_sync(&frame)?;
        if self.apply(record, frame.len(), replica) {
            Ok(())
        } else {
            Err(io::Error::other("a record does not continue the log"))
        }
    }
}
