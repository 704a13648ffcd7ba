//! Scans a segment for its records, its end and any damage, without modifying it.

use std::io;
use std::ops::Range;
use std::path::Path;

use super::record::{
    ALIGNMENT, Header, Kind, RECORD_HEADER_BYTES, RECORD_MAGIC, SEGMENT_HEADER_BYTES, State,
    read_segment_header,
};
use crate::error::Fault;
use crate::format::frames::Salt;
use crate::sys::disk::DiskFile;

/// A record found by a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) place: u64,
    pub(crate) header: Header,
    pub(crate) state: State,
}

impl Scanned {
    /// The gaps in the synced part of the segment, which are damage. Other gaps were never acknowledged.
    pub(crate) fn damaged(&self) -> impl Iterator<Item = &Range<u64>> {
        self.gaps.iter().filter(|gap| gap.start < self.synced)
    }
}

impl Found {
    pub(crate) fn end(&self) -> u64 {
        self.place + self.header.record_bytes()
    }
}

/// The result of scanning a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Scanned {
    pub(crate) salt: Salt,
    /// Fragments and fragment manifests, in file order.
    pub(crate) records: Vec<Found>,
    /// The segment is known to have been synced up to this offset.
    pub(crate) synced: u64,
    /// The end of the last complete record.
    pub(crate) end: u64,
    /// Whether the segment ends with a mark.
    pub(crate) marked: bool,
    /// The file size.
    pub(crate) bytes: u64,
    /// Unreadable ranges that are followed by a readable record.
    pub(crate) gaps: Vec<Range<u64>>,
}

/// The number of bytes read at a time when searching for a record.
const SEARCH_BYTES: usize = 1 << 20;

/// Reads all headers of a segment.
pub(crate) fn scan(path: &Path, file: &dyn DiskFile) -> Result<Scanned, Fault> {
    let reading = |error| Fault::reading(path, error);
    let bytes = file.bytes().map_err(reading)?;
    let mut header = [0; SEGMENT_HEADER_BYTES];
    file.read_at(0, &mut header).map_err(reading)?;
    let salt = read_segment_header(&header).map_err(|reason| Fault::damaged(path, reason))?;
    let start = SEGMENT_HEADER_BYTES as u64;
    let mut scanned = Scanned {
        salt,
        records: Vec::new(),
        synced: start,
        end: start,
        marked: true,
        bytes,
        gaps: Vec::new(),
    };
    let mut at = start;
    while at < bytes {
        let record = match read_record(file, salt, at, bytes).map_err(reading)? {
            Some(record) => record,
            None => match search(file, salt, at, bytes).map_err(reading)? {
                Some(record) => {
                    scanned.gaps.push(at..record.place);
                    record
                }
                None => break,
            },
        };
        at = record.end();
        scanned.end = at;
        scanned.synced = scanned.synced.max(record.header.synced.min(record.place));
        scanned.marked = record.header.kind == Kind::Mark;
        if !scanned.marked {
            scanned.records.push(record);
        }
    }
    Ok(scanned)
}

/// Reads the record at an offset, if there is one and it is complete.
fn read_record(file: &dyn DiskFile, salt: Salt, place: u64, bytes: u64) -> io::Result<Option<Found>> {
    if bytes - place < RECORD_HEADER_BYTES as u64 {
        return Ok(None);
    }
    let mut header = [0; RECORD_HEADER_BYTES];
    file.read_at(place, &mut header)?;
    let found = Header::decode(salt, place, &header);
    Ok(found.map(|(header, state)| Found { place, header, state }).filter(|found| found.end() <= bytes))
}

/// Finds the next record after an offset that has none.
fn search(file: &dyn DiskFile, salt: Salt, from: u64, bytes: u64) -> io::Result<Option<Found>> {
    let mut buffer = Vec::new();
    let mut at = from + ALIGNMENT;
    while bytes.saturating_sub(at) >= RECORD_HEADER_BYTES as u64 {
        let length = (bytes - at).min(SEARCH_BYTES as u64) as usize;
        buffer.resize(length, 0);
        file.read_at(at, &mut buffer)?;
        let last = length - RECORD_HEADER_BYTES;
        for start in (0..=last).step_by(ALIGNMENT as usize) {
            // The magic number rules out most offsets.
            if !buffer[start..].starts_with(&RECORD_MAGIC) {
                continue;
            }
            let found = read_record(file, salt, at + start as u64, bytes)?;
            if found.is_some() {
                return Ok(found);
            }
        }
        at += (last as u64 / ALIGNMENT + 1) * ALIGNMENT;
    }
    Ok(None)
}
