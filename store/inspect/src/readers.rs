//! A bounded table of open snapshots. Each is opened once and closed when idle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use sustain_proto::SnapshotId;
use sustain_store::{ReadError, SnapshotReader, Store};

use crate::limits;

#[derive(Debug)]
struct Open {
    reader: Arc<SnapshotReader>,
    used: Instant,
}

impl Open {
    /// Whether only the table holds the reader.
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.reader) == 1
    }
}

/// A snapshot cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenFault {
    /// The store returned an error.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Too many other snapshots have open files.
    #[error("too many snapshots have open files (limit {})", limits::OPEN_SNAPSHOTS_MAX)]
    TooMany,
}

/// Open snapshots by id. An open snapshot pins its packs, so it stays readable across rebases.
#[derive(Debug)]
pub(crate) struct Readers {
    store: Store,
    open: Mutex<BTreeMap<SnapshotId, Open>>,
}

impl Readers {
    pub(crate) fn new(store: Store) -> Self {
        Self { store, open: Mutex::default() }
    }

    pub(crate) const fn store(&self) -> &Store {
        &self.store
    }

    /// The reader of a snapshot, or of its replacement if a rebase has renamed it.
    pub(crate) fn get(&self, id: SnapshotId, now: Instant) -> Result<Arc<SnapshotReader>, OpenFault> {
        if let Some(reader) = self.cached(id, now) {
            return Ok(reader);
        }
        // Open without the lock: reading a large index is slow.
        let (mut current, mut tries) = (id, 1);
        let reader = loop {
            match self.store.open_snapshot(current) {
                // A rebase renamed the snapshot, possibly again since the last lookup.
                Err(ReadError::NotFound { .. }) if tries < limits::CHOICES_MAX => {
                    current = self.store.resolve(&id.to_string())?;
                    if let Some(reader) = self.cached(current, now) {
                        return Ok(reader);
                    }
                    tries += 1;
                }
                other => break other?,
            }
        };
        let reader = Arc::new(reader);
        let mut table = self.open.lock();
        // Another thread may have opened it in the meantime.
        let open = table.entry(reader.snapshot()).or_insert(Open { reader, used: now });
        open.used = now;
        let reader = open.reader.clone();
        let busy = table.values().filter(|open| !open.is_idle()).count();
        let room = limits::OPEN_SNAPSHOTS_MAX.saturating_sub(busy);
        close_idle(&mut table, limits::IDLE_SNAPSHOTS_MAX.min(room));
        if table.len() > limits::OPEN_SNAPSHOTS_MAX {
            let id = reader.snapshot();
            drop(reader);
            if table.get(&id).is_some_and(Open::is_idle) {
                table.remove(&id);
            }
            return Err(OpenFault::TooMany);
        }
        Ok(reader)
    }

    fn cached(&self, id: SnapshotId, now: Instant) -> Option<Arc<SnapshotReader>> {
        let mut table = self.open.lock();
        let open = table.get_mut(&id)?;
        open.used = now;
        Some(open.reader.clone())
    }

    /// Closes snapshots that have been idle for [`limits::IDLE_SNAPSHOT`].
    pub(crate) fn expire(&self, now: Instant) {
        self.open.lock().retain(|_, open| {
            !open.is_idle() || now.saturating_duration_since(open.used) < limits::IDLE_SNAPSHOT
        });
    }

    /// The number of open snapshots.
    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.open.lock().len()
    }
}

/// Closes the least recently used idle snapshots until at most `idle_max` remain.
fn close_idle(table: &mut BTreeMap<SnapshotId, Open>, idle_max: usize) {
    let mut idle: Vec<(Instant, SnapshotId)> =
        table.iter().filter(|(_, open)| open.is_idle()).map(|(id, open)| (open.used, *id)).collect();
    idle.sort_unstable();
    for (_, id) in idle.iter().take(idle.len().saturating_sub(idle_max)) {
        table.remove(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sustain_proto::{NodeId, ServiceName};
    use sustain_store::{PushLineage, PushRequest, StoreOptions};

    #[test]
    fn idle_snapshots_are_bounded_and_expire() {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions { create: true, ..StoreOptions::default() };
        let store = Store::open(&directory.path().join("store"), options).unwrap();
        let push = |time_ms| {
            let lineage = PushLineage::ContinueNewest { node: NodeId::from_bytes([1; 32]), nonce: 1 };
            let request = PushRequest { service: ServiceName::new("s").unwrap(), lineage, time_ms };
            store.begin_push(request).unwrap().commit().unwrap().snapshot
        };
        let ids: Vec<SnapshotId> = (0..limits::IDLE_SNAPSHOTS_MAX as u64 + 5).map(push).collect();
        let readers = Readers::new(store);
        let now = Instant::now();
        let held = readers.get(ids[0], now).unwrap();
        for id in &ids[1..] {
            readers.get(*id, now).unwrap();
        }
        // The last snapshot counted as in use while it was being returned.
        assert_eq!(readers.count(), 1 + limits::IDLE_SNAPSHOTS_MAX + 1);
        readers.expire(now + limits::IDLE_SNAPSHOT / 2);
        assert_eq!(readers.count(), 1 + limits::IDLE_SNAPSHOTS_MAX + 1);
        readers.expire(now + limits::IDLE_SNAPSHOT);
        assert_eq!(readers.count(), 1, "one is held");
        drop(held);
        readers.expire(now + limits::IDLE_SNAPSHOT);
        assert_eq!(readers.count(), 0);
    }
}
