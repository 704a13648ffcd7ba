//! Opens the fragments of a store and recovers from interrupted writes.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sustain_base::error_chain;
use sustain_proto::ServiceName;

use super::error::FragmentError;
use super::record::State;
use super::recovery::{drop_duplicates, settle};
use super::scan::{Found, scan};
use super::table::{Current, FragmentTable, Place};
use super::{FragmentStore, Fragments, manifests};
use crate::error::{BadFile, DiskContext, Fault};
use crate::format::coding::Codes;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::sys::disk::{DiskLock, list_if_exists};
use crate::sys::layout::Layout;

/// Opens the fragments of a store on demand, so that all handles in a process share one state.
pub(crate) struct FragmentOpener {
    pub(super) catalog: Arc<Catalog>,
    pub(super) codes: Arc<Codes>,
    current: Mutex<Weak<FragmentStore>>,
}

impl FragmentOpener {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        Self { catalog, codes: Arc::default(), current: Mutex::default() }
    }
}

/// Implements [`Store::fragments`](crate::Store::fragments).
pub(crate) fn fragments(opener: &FragmentOpener) -> Result<Fragments, FragmentError> {
    let catalog = &opener.catalog;
    let mut known = opener.current.lock();
    if let Some(inner) = known.upgrade() {
        return Ok(Fragments(inner));
    }
    let dir = catalog.layout.fragments();
    catalog.disk.create_dir(&dir)?;
    catalog.disk.sync_dir(catalog.layout.root())?;
    let lock = match catalog.disk.lock(&dir) {
        Ok(lock) => lock,
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(FragmentError::Busy { path: dir });
        }
        Err(error) => return Err(crate::sys::lock::fault(&dir, error).into()),
    };
    let inner = Arc::new(open(opener, Some(lock))?);
    *known = Arc::downgrade(&inner);
    Ok(Fragments(inner))
}

/// Implements [`Store::look_at_fragments`](crate::Store::look_at_fragments).
pub(crate) fn look_at_fragments(opener: &FragmentOpener) -> Result<Option<Fragments>, FragmentError> {
    let catalog = &opener.catalog;
    let known = opener.current.lock().upgrade();
    if let Some(inner) = known {
        return Ok(Some(Fragments(inner)));
    }
    if list_if_exists(catalog.disk.as_ref(), &catalog.layout.fragments())?.is_none() {
        return Ok(None);
    }
    Ok(Some(Fragments(Arc::new(open(opener, None)?))))
}

/// Describes an unreadable file.
pub(crate) fn bad_file(path: PathBuf, fault: &Fault) -> BadFile {
    let reason = match fault {
        Fault::Damaged { reason, .. } => reason.clone(),
        other => error_chain(other),
    };
    BadFile { path, reason }
}

fn open(opener: &FragmentOpener, lock: Option<Box<dyn DiskLock>>) -> Result<FragmentStore, FragmentError> {
    let catalog = &opener.catalog;
    let disk = catalog.disk.as_ref();
    let (mut tables, mut bad) = (BTreeMap::new(), Vec::new());
    for entry in list_if_exists(disk, &catalog.layout.fragments())?.unwrap_or_default() {
        let Ok(service) = ServiceName::new(&entry.name) else { continue };
        if entry.folder {
            let table = open_table(catalog, &service, lock.is_some(), &mut bad)?;
            tables.insert(service, table);
        }
    }
    if lock.is_some() {
        disk.sync_dir(&catalog.layout.fragments())?;
    }
    for bad in &bad {
        tracing::warn!(path = %bad.path.display(), reason = bad.reason, "a fragment file is damaged");
    }
    Ok(FragmentStore {
        catalog: catalog.clone(),
        codes: opener.codes.clone(),
        tables: Mutex::new(tables),
        sync_lock: Mutex::default(),
        bad,
        lock,
    })
}

fn open_table(
    catalog: &Arc<Catalog>,
    service: &ServiceName,
    is_owner: bool,
    bad: &mut Vec<BadFile>,
) -> Result<FragmentTable, FragmentError> {
    let (disk, layout) = (catalog.disk.as_ref(), &catalog.layout);
    let mut table = FragmentTable::default();
    manifests::read(catalog, service, is_owner, &mut table, bad)?;
    table.protect_pages(catalog, service);
    let dir = layout.fragments_of(service);
    let entries = list_if_exists(disk, &dir)?.unwrap_or_default();
    let mut numbers: Vec<u32> =
        entries.iter().filter(|entry| !entry.folder).filter_map(|e| Layout::parse_segment(&e.name)).collect();
    numbers.sort_unstable();
    table.last_number = numbers.last().copied().unwrap_or_default();
    let mut duplicates = Vec::new();
    for number in &numbers {
        let path = layout.segment(service, *number);
        // Retry once, so that a transient read error does not cost a segment.
        let open = |bad: &mut Vec<BadFile>| open_segment(catalog, service, *number, is_owner, bad);
        match open(bad).or_else(|fault| if fault.is_unreadable() { open(bad) } else { Err(fault) }) {
            // The segment has no valid records. Remove it, or records lost by an earlier failed sync could reappear.
            Ok((records, Some(_))) if records.is_empty() => {
                disk.remove(&path).during("remove", &path)?;
                table.current = None;
            }
            Ok((records, current)) => {
                table.segments.insert(*number, records.len());
                for record in records {
                    take(&mut table, *number, &record, &mut duplicates);
                }
                table.current = current;
            }
            // The owning process has just removed it.
            Err(fault) if fault.is_unreadable() && !is_owner && disk.stamp(&path).is_err() => {}
            // Keep the file, because it may become readable again.
            Err(fault) if fault.is_unreadable() => {
                bad.push(bad_file(path, &fault));
                table.segments.insert(*number, usize::MAX);
                table.current = None;
            }
            Err(fault) => return Err(fault.into()),
        }
    }
    if is_owner {
        // Directory entries may exist without being durable.
        disk.sync_dir(&dir)?;
        drop_duplicates(catalog, service, &mut table, duplicates)?;
        find_parts(catalog, service, &mut table)?;
    }
    Ok(table)
}

/// Scans a segment and recovers its tail. Only an undamaged segment can be appended to.
fn open_segment(
    catalog: &Catalog,
    service: &ServiceName,
    number: u32,
    is_owner: bool,
    bad: &mut Vec<BadFile>,
) -> Result<(Vec<Found>, Option<Current>), Fault> {
    let path = catalog.layout.segment(service, number);
    let file = catalog.disk.open(&path, is_owner).map_err(|error| Fault::reading(&path, error))?;
    let mut scanned = scan(&path, file.as_ref())?;
    for gap in scanned.damaged() {
        let reason = format!("the record at byte {} is damaged", gap.start);
        bad.push(BadFile { path: path.clone(), reason });
    }
    let is_intact = scanned.damaged().next().is_none();
    if is_owner {
        settle(&path, file.as_ref(), &mut scanned)?;
    }
    let current = (is_owner && is_intact && scanned.end < limits::SEGMENT_BYTES).then(|| Current {
        number,
        file: file.into(),
        salt: scanned.salt,
        end: scanned.end,
        synced: scanned.synced,
        marked: scanned.marked,
    });
    let mut records = scanned.records;
    records.retain(|record| record.state < State::Dropped);
    Ok((records, current))
}

fn take(table: &mut FragmentTable, number: u32, record: &Found, duplicates: &mut Vec<Place>) {
    let (key, place) = (record.header.key(), Place::of(number, record));
    if record.state == State::Quarantined {
        table.quarantined.push((key, place));
        table.doubtful.insert(key.pack);
    } else if table.has(&key) {
        duplicates.push(place);
    } else {
        table.show(key, place);
    }
}

/// Finds partly received fragments, and removes those that are no longer needed.
fn find_parts(catalog: &Catalog, service: &ServiceName, table: &mut FragmentTable) -> Result<(), Fault> {
    let (disk, layout) = (catalog.disk.as_ref(), &catalog.layout);
    for entry in list_if_exists(disk, &layout.fragment_parts(service))?.unwrap_or_default() {
        match Layout::parse_fragment_part(&entry.name) {
            Some(id) if !table.names.contains_key(&id) => {
                table.parts.insert(id);
            }
            _ if !entry.folder => {
                let path = layout.fragment_parts(service).join(&entry.name);
                disk.remove(&path).during("remove", &path)?;
            }
            _ => {}
        }
    }
    Ok(())
}
