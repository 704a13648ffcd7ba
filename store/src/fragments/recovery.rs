//! Recovers the tail of a segment that its previous owner may not have synced.

use std::path::Path;

use sustain_proto::ServiceName;

use super::reader::check_record;
use super::record::{Header, RECORD_HEADER_BYTES, STATE_AT, State};
use super::scan::{Found, Scanned};
use super::table::{FragmentTable, Place};
use crate::error::{DiskContext, Fault};
use crate::state::catalog::Catalog;
use crate::sys::disk::DiskFile;

/// Truncates incomplete records and rewrites complete ones. The rewrite is needed because they may exist only in the
/// page cache, and a sync that failed earlier would not fail again.
pub(super) fn settle(path: &Path, file: &dyn DiskFile, scanned: &mut Scanned) -> Result<(), Fault> {
    let is_known = |record: &Found| record.place < scanned.synced;
    let known = scanned.records.iter().take_while(|record| is_known(record)).count();
    let mut doubtful = scanned.records.split_off(known);
    for record in doubtful.iter_mut().filter(|record| record.state < State::Dropped) {
        // Retry once, so that a transient read error does not cost a record.
        match check_record(path, file, record).or_else(|_| check_record(path, file, record)) {
            Ok(()) => rewrite(path, file, record)?,
            Err(fault) if fault.is_unreadable() => record.state = State::Quarantined,
            Err(fault) => return Err(fault),
        }
    }
    let gaps = scanned.gaps.iter().filter(|gap| gap.start >= scanned.synced).cloned();
    let gaps: Vec<_> = gaps.collect();
    if doubtful.is_empty() && scanned.bytes == scanned.end {
        return Ok(());
    }
    // A power cut during a write damages the last records.
    let intact =
        doubtful.iter().rposition(|record| record.state != State::Quarantined).map_or(0, |last| last + 1);
    doubtful.truncate(intact);
    if !(doubtful.is_empty() && scanned.marked) {
        let end = doubtful.last().or(scanned.records.last()).map_or(scanned.synced, Found::end);
        (scanned.end, scanned.marked) = (end.max(scanned.synced), false);
    }
    // The disk may have written a later record first. The torn one is no more a sign of damage than a torn last one.
    for record in doubtful.iter_mut().filter(|record| record.state == State::Quarantined) {
        record.state = State::Dropped;
        write_state(path, file, record.place, State::Dropped)?;
    }
    for gap in gaps.iter().filter(|gap| gap.end <= scanned.end) {
        // Cover the gap with a mark, so that later scans do not report it as damage.
        let bytes = (gap.end - gap.start).saturating_sub(RECORD_HEADER_BYTES as u64);
        let mark = Header::mark(scanned.synced, bytes).encode(scanned.salt, gap.start);
        file.write_at(gap.start, &mark).during("write", path)?;
    }
    scanned.records.append(&mut doubtful);
    if scanned.bytes > scanned.end && scanned.damaged().next().is_none() {
        file.set_bytes(scanned.end).during("truncate", path)?;
    }
    file.sync().during("sync", path)?;
    scanned.synced = scanned.synced.max(scanned.end);
    Ok(())
}

/// The number of bytes copied at a time.
const COPY_BYTES: u64 = 1 << 20;

fn rewrite(path: &Path, file: &dyn DiskFile, record: &Found) -> Result<(), Fault> {
    let mut buffer = Vec::new();
    let mut at = record.place;
    while at < record.end() {
        let part = (record.end() - at).min(COPY_BYTES);
        buffer.resize(part as usize, 0);
        file.read_at(at, &mut buffer).map_err(|error| Fault::reading(path, error))?;
        file.write_at(at, &buffer).during("write", path)?;
        at += part;
    }
    Ok(())
}

/// Writes a record's state into its header. The caller syncs.
pub(super) fn write_state(path: &Path, file: &dyn DiskFile, place: u64, state: State) -> Result<(), Fault> {
    file.write_at(place + STATE_AT as u64, &[state as u8]).during("write", path)
}

/// Drops duplicate records, which a failed sync can leave.
pub(super) fn drop_duplicates(
    catalog: &Catalog,
    service: &ServiceName,
    table: &mut FragmentTable,
    duplicates: Vec<Place>,
) -> Result<(), Fault> {
    for place in duplicates {
        let path = catalog.layout.segment(service, place.segment);
        let file = catalog.disk.open(&path, true).during("open", &path)?;
        write_state(&path, file.as_ref(), place.at, State::Dropped)?;
        // Without the sync, the duplicate could reappear after the other copy is dropped.
        file.sync().during("sync", &path)?;
        table.release(place.segment);
    }
    Ok(())
}
