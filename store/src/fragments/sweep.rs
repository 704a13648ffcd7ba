//! Drops the fragments that no kept manifest and no snapshot lists. Records are marked as dropped and synced before
//! their space is freed, so a power cut leaves each one either intact or dropped.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use sustain_proto::{PackId, ServiceName};

use super::error::FragmentError;
use super::open::{FragmentOpener, fragments, look_at_fragments};
use super::record::{Key, RECORD_HEADER_BYTES, State};
use super::recovery::write_state;
use super::table::{FragmentTable, Place};
use super::{FragmentStore, Fragments};
use crate::error::{DiskContext, Fault};

/// A summary of what was dropped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct FragmentsFreed {
    /// The number of fragments and standalone fragment manifests.
    pub fragments: usize,
    /// Their size in bytes.
    pub bytes: u64,
    /// Services with an unreadable manifest, an absent page or an unknown base. None of their fragments is considered
    /// unneeded.
    pub uncertain: BTreeSet<ServiceName>,
}

/// The records of a service to drop, by segment.
type ToDrop = BTreeMap<u32, Vec<(Key, Place)>>;

/// Some packs, and a test that selects among their records.
type Matching<'a> = (&'a BTreeSet<PackId>, &'a dyn Fn(&Key) -> bool);

impl Fragments {
    /// Drops the fragments that no kept manifest and no snapshot lists.
    ///
    /// # Errors
    /// If the disk fails. The next sweep drops the rest.
    pub fn sweep(&self) -> Result<FragmentsFreed, FragmentError> {
        let inner = &self.0;
        inner.require_owner()?;
        let _syncing = inner.sync_lock.lock();
        inner.sweep()
    }

    /// Drops specific fragments of a service even if they are listed, because this node is to hold different ones.
    /// Each is identified by its pack and its number.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn discard(
        &self,
        service: &ServiceName,
        fragments: &BTreeSet<(PackId, u8)>,
    ) -> Result<FragmentsFreed, FragmentError> {
        let inner = &self.0;
        inner.require_owner()?;
        let is_dropped = |key: &Key| key.index.is_some_and(|index| fragments.contains(&(key.pack, index)));
        let _syncing = inner.sync_lock.lock();
        let is_pending = |table: &FragmentTable| table.pending.keys().any(is_dropped);
        if inner.tables().get(service).is_some_and(is_pending) {
            inner.sync_all()?;
        }
        let mut freed = FragmentsFreed::default();
        let packs = fragments.iter().map(|(pack, _)| *pack).collect();
        inner.drop_matching(service, (&packs, &is_dropped), &mut freed)?;
        Ok(freed)
    }

    /// Reports what a sweep would drop.
    #[must_use]
    pub fn unlisted(&self) -> FragmentsFreed {
        let inner = &self.0;
        let mut freed = FragmentsFreed::default();
        for service in self.services() {
            let Some(unneeded) = inner.unneeded(&service) else {
                freed.uncertain.insert(service);
                continue;
            };
            let tables = inner.tables();
            let Some(table) = tables.get(&service) else { continue };
            for (key, place) in unneeded.iter().flat_map(|pack| table.of_pack(pack)) {
                freed.fragments += 1;
                freed.bytes += place.header(key).record_bytes();
            }
        }
        freed
    }

    /// The packs that a service's kept manifests or snapshots list, or `None` if that is uncertain.
    #[must_use]
    pub fn listed(&self, service: &ServiceName) -> Option<BTreeSet<PackId>> {
        if !self.0.is_certain(service) {
            return None;
        }
        let mut listed = self.0.catalog.state().listed_packs();
        if let Some(table) = self.0.tables().get(service) {
            listed.extend(table.named_packs().into_iter().chain(table.paged.packs()));
        }
        Some(listed)
    }
}

/// Implements [`Store::sweep_fragments`](crate::Store::sweep_fragments).
pub(crate) fn sweep_fragments(
    opener: &FragmentOpener,
    dry_run: bool,
) -> Result<Option<FragmentsFreed>, FragmentError> {
    let Some(view) = look_at_fragments(opener)? else { return Ok(None) };
    if dry_run {
        return Ok(Some(view.unlisted()));
    }
    drop(view);
    match fragments(opener) {
        Err(FragmentError::Busy { .. }) => Ok(None),
        fragments => fragments?.sweep().map(Some),
    }
}

impl FragmentStore {
    /// The caller holds `sync_lock`.
    pub(super) fn sweep(&self) -> Result<FragmentsFreed, FragmentError> {
        self.sync_all()?;
        let mut freed = FragmentsFreed::default();
        let services: Vec<ServiceName> = self.tables().keys().cloned().collect();
        for service in services {
            let Some(unneeded) = self.unneeded(&service) else {
                freed.uncertain.insert(service);
                continue;
            };
            self.drop_matching(&service, (&unneeded, &|key| unneeded.contains(&key.pack)), &mut freed)?;
        }
        Ok(freed)
    }

    /// The caller holds `sync_lock`.
    fn drop_matching(
        &self,
        service: &ServiceName,
        matching: Matching<'_>,
        freed: &mut FragmentsFreed,
    ) -> Result<(), FragmentError> {
        let (to_drop, emptied) = self.hide(service, matching);
        if to_drop.is_empty() {
            return Ok(());
        }
        for (number, records) in &to_drop {
            let outcome = if emptied.contains(number) {
                let path = self.catalog.layout.segment(service, *number);
                self.catalog.disk.remove(&path).during("remove", &path)
            } else {
                self.drop_from(service, *number, records)
            };
            if let Err(fault) = outcome {
                // The failed sync may have covered a file with pending records.
                self.abandon(service, Vec::new());
                return Err(fault.into());
            }
            freed.fragments += records.len();
            freed.bytes += records.iter().map(|(key, place)| place.header(key).record_bytes()).sum::<u64>();
        }
        if !emptied.is_empty() {
            self.catalog.disk.sync_dir(&self.catalog.layout.fragments_of(service))?;
        }
        Ok(())
    }

    /// Hides the records to drop, so that no new read starts. Also returns the segments that hold nothing else.
    fn hide(&self, service: &ServiceName, (packs, is_dropped): Matching<'_>) -> (ToDrop, BTreeSet<u32>) {
        let (mut to_drop, mut emptied) = (ToDrop::new(), BTreeSet::new());
        let mut tables = self.tables();
        let Some(table) = tables.get_mut(service) else { return (to_drop, emptied) };
        let keys = packs.iter().flat_map(|pack| table.of_pack(pack)).map(|(key, _)| *key);
        let gone: Vec<Key> = keys.filter(is_dropped).collect();
        let gone = gone.into_iter().filter_map(|key| table.hide(&key).map(|place| (key, place)));
        let mut gone: Vec<(Key, Place)> = gone.collect();
        let FragmentTable { quarantined, records, .. } = table;
        // A quarantined record is also dropped once it has been replaced.
        quarantined.retain(|(key, place)| {
            let is_kept = !is_dropped(key) && !records.contains_key(key);
            if !is_kept {
                gone.push((*key, *place));
            }
            is_kept
        });
        for (key, place) in gone {
            if table.release(place.segment) {
                emptied.insert(place.segment);
            }
            to_drop.entry(place.segment).or_default().push((key, place));
        }
        for number in &emptied {
            table.segments.remove(number);
            if table.current.as_ref().is_some_and(|current| current.number == *number) {
                table.current = None;
            }
        }
        (to_drop, emptied)
    }

    fn drop_from(&self, service: &ServiceName, number: u32, records: &[(Key, Place)]) -> Result<(), Fault> {
        let path = self.catalog.layout.segment(service, number);
        let file = self.catalog.disk.open(&path, true).during("open", &path)?;
        for (_, place) in records {
            write_state(&path, file.as_ref(), place.at, State::Dropped)?;
        }
        file.sync().during("sync", &path)?;
        for (key, place) in records {
            let body = place.at + RECORD_HEADER_BYTES as u64;
            let bytes = place.header(key).record_bytes() - RECORD_HEADER_BYTES as u64;
            file.punch(body, bytes).during("free space in", &path)?;
            // This only records that nothing is left to free, so it needs no sync.
            write_state(&path, file.as_ref(), place.at, State::Free)?;
        }
        Ok(())
    }
}
