//! Opens the fragments of a store and recovers from interrupted writes.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sustain_proto::ServiceName;

use super::error::FragmentError;
use super::record::State;
use super::recovery::{drop_doubles, settle};
use super::scan::{Found, scan};
use super::table::{Current, Place, Shelf};
use super::{Fragments, Inner, manifests};
use crate::error::{BadFile, DiskContext, Fault, error_chain};
use crate::format::coding::Codes;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::sys::disk::{Disk, DiskEntry, DiskLock};
use crate::sys::layout::Layout;

/// Opens the fragments of a store on demand, so that all handles in a process share one state.
pub(crate) struct FragmentOpener {
    catalog: Arc<Catalog>,
    pub(crate) codes: Arc<Codes>,
    current: Mutex<Weak<Inner>>,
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
    let folder = catalog.layout.fragments();
    catalog.disk.create_folder(&folder).during("create", &folder)?;
    let root = catalog.layout.root();
    catalog.disk.sync_folder(root).during("sync", root)?;
    let lock = match catalog.disk.lock(&folder) {
        Ok(lock) => lock,
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(FragmentError::Busy { path: folder });
        }
        Err(error) => return Err(crate::sys::lock::fault(&folder, error).into()),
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
    if list(catalog.disk.as_ref(), &catalog.layout.fragments())?.is_none() {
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

/// Lists a directory, or returns `None` if it does not exist.
pub(crate) fn list(disk: &dyn Disk, folder: &std::path::Path) -> Result<Option<Vec<DiskEntry>>, Fault> {
    match disk.list(folder) {
        Ok(entries) => Ok(Some(entries)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Fault::listing(folder, error)),
    }
}

fn open(opener: &FragmentOpener, lock: Option<Box<dyn DiskLock>>) -> Result<Inner, FragmentError> {
    let catalog = &opener.catalog;
    let disk = catalog.disk.as_ref();
    let (mut shelves, mut bad) = (BTreeMap::new(), Vec::new());
    for entry in list(disk, &catalog.layout.fragments())?.unwrap_or_default() {
        let Ok(service) = ServiceName::new(&entry.name) else { continue };
        if entry.folder {
            let shelf = open_shelf(catalog, &service, lock.is_some(), &mut bad)?;
            shelves.insert(service, shelf);
        }
    }
    if lock.is_some() {
        let folder = catalog.layout.fragments();
        disk.sync_folder(&folder).during("sync", &folder)?;
    }
    for bad in &bad {
        tracing::warn!(path = %bad.path.display(), reason = bad.reason, "a fragment file is damaged");
    }
    Ok(Inner {
        catalog: catalog.clone(),
        codes: opener.codes.clone(),
        shelves: Mutex::new(shelves),
        syncing: Mutex::default(),
        bad,
        lock,
    })
}

fn open_shelf(
    catalog: &Arc<Catalog>,
    service: &ServiceName,
    keeps: bool,
    bad: &mut Vec<BadFile>,
) -> Result<Shelf, FragmentError> {
    let (disk, layout) = (catalog.disk.as_ref(), &catalog.layout);
    let mut shelf = Shelf::default();
    manifests::read(catalog, service, keeps, &mut shelf, bad)?;
    let folder = layout.fragments_of(service);
    let entries = list(disk, &folder)?.unwrap_or_default();
    let mut numbers: Vec<u32> =
        entries.iter().filter(|entry| !entry.folder).filter_map(|e| Layout::parse_segment(&e.name)).collect();
    numbers.sort_unstable();
    shelf.last_number = numbers.last().copied().unwrap_or_default();
    let mut doubles = Vec::new();
    for number in &numbers {
        let path = layout.segment(service, *number);
        // Retry once, so that a transient read error does not cost a segment.
        let open = |bad: &mut Vec<BadFile>| open_segment(catalog, service, *number, keeps, bad);
        match open(bad).or_else(|fault| if fault.is_unreadable() { open(bad) } else { Err(fault) }) {
            // The segment has no valid records. Remove it, or records lost by an earlier failed sync could reappear.
            Ok((records, Some(_))) if records.is_empty() => {
                disk.remove(&path).during("remove", &path)?;
                shelf.current = None;
            }
            Ok((records, current)) => {
                shelf.segments.insert(*number, records.len());
                for record in records {
                    take(&mut shelf, *number, &record, &mut doubles);
                }
                shelf.current = current;
            }
            // The owning process has just removed it.
            Err(fault) if fault.is_unreadable() && !keeps && disk.stamp(&path).is_err() => {}
            // Keep the file, because it may become readable again.
            Err(fault) if fault.is_unreadable() => {
                bad.push(bad_file(path, &fault));
                shelf.segments.insert(*number, usize::MAX);
                shelf.current = None;
            }
            Err(fault) => return Err(fault.into()),
        }
    }
    if keeps {
        // Directory entries may exist without being durable.
        disk.sync_folder(&folder).during("sync", &folder)?;
        drop_doubles(catalog, service, &mut shelf, doubles)?;
        find_parts(catalog, service, &mut shelf)?;
    }
    Ok(shelf)
}

/// Scans a segment and recovers its tail. Only an undamaged segment can be appended to.
fn open_segment(
    catalog: &Catalog,
    service: &ServiceName,
    number: u32,
    keeps: bool,
    bad: &mut Vec<BadFile>,
) -> Result<(Vec<Found>, Option<Current>), Fault> {
    let path = catalog.layout.segment(service, number);
    let file = catalog.disk.open(&path, keeps).map_err(|error| Fault::reading(&path, error))?;
    let mut scanned = scan(&path, file.as_ref())?;
    for gap in scanned.damaged() {
        let reason = format!("the record at byte {} is damaged", gap.start);
        bad.push(BadFile { path: path.clone(), reason });
    }
    let is_whole = scanned.damaged().next().is_none();
    if keeps {
        settle(&path, file.as_ref(), &mut scanned)?;
    }
    let current = (keeps && is_whole && scanned.end < limits::SEGMENT_BYTES).then(|| Current {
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

fn take(shelf: &mut Shelf, number: u32, record: &Found, doubles: &mut Vec<Place>) {
    let (key, place) = (record.header.key(), Place::of(number, record));
    if record.state == State::Aside {
        shelf.aside.push((key, place));
    } else if shelf.has(&key) {
        doubles.push(place);
    } else {
        shelf.show(key, place);
    }
}

/// Finds partly received fragments, and removes those that are no longer needed.
fn find_parts(catalog: &Catalog, service: &ServiceName, shelf: &mut Shelf) -> Result<(), Fault> {
    let (disk, layout) = (catalog.disk.as_ref(), &catalog.layout);
    for entry in list(disk, &layout.fragment_parts(service))?.unwrap_or_default() {
        match Layout::parse_fragment_part(&entry.name) {
            Some(id) if !shelf.names.contains_key(&id) => {
                shelf.parts.insert(id);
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
