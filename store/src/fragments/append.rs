//! Appends records to segments. A record counts only after it has been synced.

use sustain_proto::limits::GROUP_BYTES;
use sustain_proto::{FragmentId, GroupHasher, GroupList, ServiceName, Sheet};

use super::error::FragmentError;
use super::record::{Header, Key, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, segment_header};
use super::scan::Found;
use super::table::{Current, FragmentTable, Pending, Place};
use super::{FragmentStore, Fragments, StoredSheet};
use crate::error::{DiskContext, Fault};
use crate::format::frames::Salt;
use crate::limits;
use crate::sys::random;
use crate::sys::temporary::TemporaryFile;

/// An appended fragment or fragment manifest. It does not count until it is passed to [`Fragments::sync`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Appended {
    pub(super) service: ServiceName,
    pub(super) key: Key,
    pub(super) fragment: FragmentId,
}

impl Appended {
    /// The fragment's id; all zeros for a fragment manifest alone.
    #[must_use]
    pub fn fragment(&self) -> FragmentId {
        self.fragment
    }
}

/// Fills a buffer from an offset of a fragment.
pub(super) type ReadAt<'a> = dyn Fn(u64, &mut [u8]) -> Result<(), Fault> + 'a;

/// A record to append.
pub(super) struct Record<'a> {
    pub(super) sheet: &'a StoredSheet,
    pub(super) index: Option<u8>,
    pub(super) list: Option<&'a GroupList>,
    /// Reads the fragment's bytes.
    pub(super) read: &'a ReadAt<'a>,
    pub(super) from_part: bool,
}

/// The number of fragment bytes copied at a time.
const COPY_BYTES: usize = 1 << 20;

impl Fragments {
    /// Appends a fragment from memory.
    ///
    /// # Errors
    /// If the bytes do not match the fragment manifest, or the disk is full or fails.
    pub fn put(&self, sheet: &StoredSheet, index: u8, bytes: &[u8]) -> Result<Appended, FragmentError> {
        let id = named(sheet, index)?;
        let mut hasher = GroupHasher::default();
        hasher.update(bytes);
        let list = hasher.finish();
        check_list(&sheet.sheet, id, &list)?;
        let read = |offset: u64, buf: &mut [u8]| {
            buf.copy_from_slice(&bytes[offset as usize..][..buf.len()]);
            Ok(())
        };
        let (index, list) = (Some(index), Some(&list));
        self.0.append(&Record { sheet, index, list, read: &read, from_part: false })
    }

    /// Appends a fragment manifest alone, for a node that holds the pack itself.
    ///
    /// # Errors
    /// If the manifest is inconsistent, or the disk is full or fails.
    pub fn put_sheet(&self, sheet: &StoredSheet) -> Result<Appended, FragmentError> {
        check_sheet(sheet)?;
        let read = |_: u64, _: &mut [u8]| Ok(());
        self.0.append(&Record { sheet, index: None, list: None, read: &read, from_part: false })
    }
}

pub(super) fn check_sheet(sheet: &StoredSheet) -> Result<(), FragmentError> {
    sheet.sheet.check()?;
    if sheet.bytes.len() > limits::STORED_SHEET_BYTES_MAX {
        return Err(FragmentError::SheetTooLarge { bytes: sheet.bytes.len() });
    }
    Ok(())
}

/// Validates a fragment manifest, and looks up a fragment's id in it.
pub(super) fn named(sheet: &StoredSheet, index: u8) -> Result<FragmentId, FragmentError> {
    check_sheet(sheet)?;
    fragment_id(&sheet.sheet, index)
}

pub(super) fn fragment_id(sheet: &Sheet, index: u8) -> Result<FragmentId, FragmentError> {
    let found = sheet.fragments.get(usize::from(index));
    found.copied().ok_or(FragmentError::NoIndex { index, total: sheet.cut.total })
}

/// Fails unless the group list has the root and the size of the fragment `id`.
pub(super) fn check_list(sheet: &Sheet, id: FragmentId, list: &GroupList) -> Result<(), FragmentError> {
    let matches = list.root() == id.as_bytes() && list.bytes() == sheet.cut.fragment_bytes(sheet.pack.bytes);
    if matches { Ok(()) } else { Err(FragmentError::Wrong { id }) }
}

impl FragmentStore {
    /// Appends a record, unless it is already stored.
    pub(super) fn append(&self, record: &Record<'_>) -> Result<Appended, FragmentError> {
        self.require_owner()?;
        let sheet = &record.sheet.sheet;
        let header = Header::of(sheet, record.index, &record.sheet.bytes, 0);
        let (service, key) = (sheet.service.clone(), header.key());
        let appended = Appended { service: service.clone(), key, fragment: header.fragment };
        let mut tables = self.tables();
        let count: usize = tables.values().map(|table| table.records.len() + table.pending.len()).sum();
        if !tables.contains_key(&service) {
            self.create_service_dir(&service)?;
        }
        let table = tables.entry(service.clone()).or_default();
        if table.has(&key) {
            return Ok(appended);
        }
        if count >= limits::FRAGMENTS_MAX {
            return Err(FragmentError::TooMany);
        }
        self.make_space(&service, table)?;
        let place = self.write(&service, table, header, record)?;
        table.pending.insert(key, Pending { place, from_part: record.from_part });
        Ok(appended)
    }

    /// Creates a service's directory durably.
    pub(super) fn create_service_dir(&self, service: &ServiceName) -> Result<(), Fault> {
        let (disk, dir) = (self.catalog.disk.as_ref(), self.catalog.layout.fragments_of(service));
        disk.create_dir(&dir)?;
        disk.sync_dir(&self.catalog.layout.fragments())
    }

    /// Starts a new segment, unless the current one has space.
    fn make_space(&self, service: &ServiceName, table: &mut FragmentTable) -> Result<(), Fault> {
        if table.current.as_ref().is_some_and(|current| current.end < limits::SEGMENT_BYTES) {
            return Ok(());
        }
        let salt = Salt(random()?);

        // The header is written before the rename, because a segment without one would be unreadable.
        let header = segment_header(salt);
        let temporary = TemporaryFile::write(&self.catalog.disk, &self.catalog.layout, "segment", &header)?;
        let number = table.next_number();
        let file = temporary.share();
        temporary.rename(&self.catalog.layout.segment(service, number))?;
        let end = SEGMENT_HEADER_BYTES as u64;
        let next = Current { number, file, salt, end, synced: end, marked: true };
        table.full.extend(table.current.replace(next));
        table.segments.insert(number, 0);
        table.new_names = true;
        Ok(())
    }

    fn write(
        &self,
        service: &ServiceName,
        table: &mut FragmentTable,
        header: Header,
        record: &Record<'_>,
    ) -> Result<Place, FragmentError> {
        let Some(current) = &mut table.current else { return Err(FragmentError::ReadOnly) };
        let path = self.catalog.layout.segment(service, current.number);
        let (header, at) = (Header { synced: current.synced, ..header }, current.end);
        let found = Found { place: at, header, state: super::record::State::Present };
        let file = current.file.clone();
        let outcome = write_record(current.salt, &found, record, &mut |at, bytes| {
            file.write_at(at, bytes).during("write", &path)
        });
        if let Err(error) = outcome {
            // Discard the partial record. If that fails, stop appending to this segment.
            if current.file.set_bytes(at).is_err() {
                table.current = None;
            }
            return Err(error.into());
        }
        (current.end, current.marked) = (found.end(), false);
        let number = current.number;
        *table.segments.entry(number).or_default() += 1;
        Ok(Place::of(number, &found))
    }

    /// Appends a mark, which states that everything before it is synced. Does nothing if that is not yet true.
    pub(super) fn mark(&self, service: &ServiceName, current: &mut Current) {
        if current.marked || current.synced < current.end {
            return;
        }
        let mark = Header::mark(current.end, 0).encode(current.salt, current.end);
        // Without the mark, the next open verifies the last records in full.
        if let Err(error) = current.file.write_at(current.end, &mark) {
            let path = self.catalog.layout.segment(service, current.number);
            tracing::debug!(path = %path.display(), %error, "cannot mark the end of a segment");
            return;
        }
        current.end += RECORD_HEADER_BYTES as u64;
        current.marked = true;
    }
}

/// Writes bytes at an offset of a segment.
type WriteAt<'a> = dyn FnMut(u64, &[u8]) -> Result<(), Fault> + 'a;

/// Writes a record in pieces.
fn write_record(
    salt: Salt,
    found: &Found,
    record: &Record<'_>,
    write: &mut WriteAt<'_>,
) -> Result<(), Fault> {
    let mut bytes = found.header.encode(salt, found.place).to_vec();
    bytes.extend_from_slice(&record.sheet.bytes);
    record.list.into_iter().flat_map(GroupList::values).for_each(|value| bytes.extend_from_slice(value));
    let mut at = found.place;
    let fragment_bytes = found.header.fragment_bytes;
    let mut offset = 0;
    loop {
        let start = bytes.len();
        let part = (fragment_bytes - offset).min(COPY_BYTES as u64);
        bytes.resize(start + part as usize, 0);
        (record.read)(offset, &mut bytes[start..])?;
        offset += part;
        if offset == fragment_bytes {
            bytes.resize((found.end() - at) as usize, 0);
        }
        write(at, &bytes)?;
        at += bytes.len() as u64;
        bytes.clear();
        if offset == fragment_bytes {
            return Ok(());
        }
    }
}

/// Builds a segment with one fragment and a mark in memory.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn example(
    salt: [u8; 16],
    sheet: &StoredSheet,
    index: u8,
    fragment: &[u8],
) -> Result<Vec<u8>, FragmentError> {
    named(sheet, index)?;
    let (salt, place) = (Salt(salt), SEGMENT_HEADER_BYTES as u64);
    let mut segment = segment_header(salt).to_vec();
    let mut hasher = GroupHasher::default();
    hasher.update(fragment);
    let list = hasher.finish();
    let header = Header::of(&sheet.sheet, Some(index), &sheet.bytes, place);
    let found = Found { place, header, state: super::record::State::Present };
    let read = |offset: u64, buf: &mut [u8]| {
        let start = fragment.len().min(offset as usize);
        let end = fragment.len().min(start + buf.len());
        buf[..end - start].copy_from_slice(&fragment[start..end]);
        Ok(())
    };
    let record = Record { sheet, index: Some(index), list: Some(&list), read: &read, from_part: false };
    write_record(salt, &found, &record, &mut |_, bytes| {
        segment.extend_from_slice(bytes);
        Ok(())
    })?;
    let end = found.end();
    segment.extend_from_slice(&Header::mark(end, 0).encode(salt, end));
    Ok(segment)
}

const _: () = assert!((COPY_BYTES as u64).is_multiple_of(GROUP_BYTES));
