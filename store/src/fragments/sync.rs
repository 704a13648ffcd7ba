//! Group commit: one sync makes every caller's appended records durable and visible.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use sustain_proto::ServiceName;

use super::append::Appended;
use super::error::FragmentError;
use super::record::Key;
use super::table::{FragmentTable, Pending};
use super::{FragmentStore, Fragments};
use crate::error::{DiskContext, Fault};
use crate::sys::disk::DiskFile;
use crate::sys::parallel::concurrently;

/// A segment with new records, and its end when the batch was taken.
struct Written {
    service: ServiceName,
    number: u32,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    end: u64,
}

/// The work of one sync.
#[derive(Default)]
struct Batch {
    files: Vec<Written>,
    dirs: Vec<PathBuf>,
    pending: BTreeMap<ServiceName, BTreeMap<Key, Pending>>,
}

impl Fragments {
    /// Makes all appended records durable and visible, including other callers'. On success, those in `appended` are
    /// held. Syncing many fragments costs little more than syncing one.
    ///
    /// # Errors
    /// If the disk fails, or failed while another caller was syncing these records.
    pub fn sync(&self, appended: &[Appended]) -> Result<(), FragmentError> {
        let inner = &self.0;
        inner.require_owner()?;
        let syncing = inner.sync_lock.lock();
        inner.sync_all()?;
        drop(syncing);
        let tables = inner.tables();
        let is_lost = |appended: &&Appended| {
            !tables.get(&appended.service).is_some_and(|table| table.records.contains_key(&appended.key))
        };
        match appended.iter().find(is_lost) {
            Some(lost) => Err(FragmentError::NotDurable { id: lost.fragment }),
            None => Ok(()),
        }
    }
}

impl FragmentStore {
    /// The caller holds `sync_lock`.
    pub(super) fn sync_all(&self) -> Result<(), Fault> {
        let batch = self.take_batch();
        let disk = self.catalog.disk.as_ref();
        let outcome = concurrently(&batch.files, |written| written.file.sync().during("sync", &written.path))
            .and_then(|()| concurrently(&batch.dirs, |dir| disk.sync_dir(dir)));
        match outcome {
            Ok(()) => {
                self.finish(batch);
                Ok(())
            }
            Err(fault) => {
                self.discard_batch(&batch);
                Err(fault)
            }
        }
    }

    fn take_batch(&self) -> Batch {
        let mut batch = Batch::default();
        for (service, table) in self.tables().iter_mut() {
            let pending = std::mem::take(&mut table.pending);
            if pending.is_empty() {
                continue;
            }
            for current in table.full.iter().chain(&table.current) {
                if current.synced < current.end && !current.marked {
                    batch.files.push(Written {
                        service: service.clone(),
                        number: current.number,
                        path: self.catalog.layout.segment(service, current.number),
                        file: current.file.clone(),
                        end: current.end,
                    });
                }
            }
            // A segment created after this point belongs to the next sync.
            if std::mem::take(&mut table.new_names) {
                batch.dirs.push(self.catalog.layout.fragments_of(service));
            }
            batch.pending.insert(service.clone(), pending);
        }
        batch
    }

    fn finish(&self, batch: Batch) {
        let mut parts = Vec::new();
        let mut tables = self.tables();
        for Written { service, number, end, .. } in &batch.files {
            let Some(table) = tables.get_mut(service) else { continue };
            for current in table.full.iter_mut().chain(&mut table.current) {
                if current.number == *number {
                    current.synced = current.synced.max(*end);
                }
            }
            for mut full in std::mem::take(&mut table.full) {
                if full.synced < full.end {
                    table.full.push(full);
                } else {
                    self.mark(service, &mut full);
                }
            }
        }
        for (service, pending) in batch.pending {
            let Some(table) = tables.get_mut(&service) else { continue };
            for (key, Pending { place, from_part }) in pending {
                table.show(key, place);
                if from_part && table.parts.remove(&place.fragment) {
                    parts.push(self.catalog.layout.fragment_part(&service, &place.fragment));
                }
            }
        }
        drop(tables);
        for path in parts {
            // After a failure, the next open removes the file.
            let _ = self.catalog.disk.remove(&path);
        }
    }

    /// Discards a batch whose sync failed.
    fn discard_batch(&self, batch: &Batch) {
        for (service, lost) in &batch.pending {
            self.abandon(service, lost.values().map(|pending| pending.place.segment).collect());
        }
    }

    /// Handles a failed sync. The files' contents are unknown, and another sync would not reveal them, so pending
    /// records are discarded and nothing more is appended to these files. `lost` holds the segment of each record
    /// that was already taken out of `pending`.
    pub(super) fn abandon(&self, service: &ServiceName, lost: Vec<u32>) {
        let mut tables = self.tables();
        let Some(table) = tables.get_mut(service) else { return };
        table.new_names = true;
        let pending = std::mem::take(&mut table.pending);
        let lost = lost.into_iter().chain(pending.values().map(|pending| pending.place.segment));
        lost.for_each(|segment| {
            table.release(segment);
        });
        for left in std::mem::take(&mut table.full).into_iter().chain(table.current.take()) {
            // Best effort: the next open verifies whatever remains.
            let _ = left.file.set_bytes(left.synced);
        }
    }

    /// Marks the synced segments, so that the next open need not verify their records.
    pub(super) fn close(&self) {
        let _syncing = self.sync_lock.lock();
        for (service, table) in self.tables().iter_mut() {
            let FragmentTable { current, full, .. } = table;
            full.iter_mut().chain(current).for_each(|current| self.mark(service, current));
        }
    }
}
