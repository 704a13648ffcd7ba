//! Queries about held fragments, and quarantining of damaged ones.

use std::collections::BTreeMap;

use serde::Serialize;
use sustain_proto::{Cut, FragmentId, PackId, PackRef, ServiceName};

use super::error::FragmentError;
use super::reader::{FragmentReader, check_all, read_sheet};
use super::record::{Header, Key, RECORD_HEADER_BYTES, State};
use super::recovery::write_state;
use super::table::{FragmentTable, Place};
use super::{FragmentStore, Fragments};
use crate::error::{BadFile, Fault};

/// A held fragment, or a standalone fragment manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldFragment {
    /// The pack.
    pub pack: PackRef,
    /// The pack's erasure coding parameters.
    pub cut: Cut,
    /// The fragment's number; `None` for a standalone fragment manifest.
    pub index: Option<u8>,
    /// The fragment's id; all zeros for a standalone fragment manifest.
    pub fragment: FragmentId,
    /// The fragment's size in bytes.
    pub bytes: u64,
    /// The first half of the BLAKE3 hash of the stored fragment manifest.
    pub sheet_check: [u8; 16],
}

/// The space used by a service's fragments.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct FragmentUsage {
    /// The number of held fragments.
    pub fragments: usize,
    /// The stored size of the fragments and all fragment manifests, in bytes.
    pub bytes: u64,
    /// The number of quarantined fragments.
    pub aside: usize,
}

fn describe((key, place): (&Key, &Place)) -> HeldFragment {
    let Place { pack, fragment, fragment_bytes, sheet_check, .. } = *place;
    HeldFragment { pack, cut: key.cut, index: key.index, fragment, bytes: fragment_bytes, sheet_check }
}

impl Fragments {
    /// Lists the held fragments of a service, ordered by pack.
    #[must_use]
    pub fn held(&self, service: &ServiceName) -> Vec<HeldFragment> {
        let tables = self.0.tables();
        tables.get(service).into_iter().flat_map(|table| table.records.iter()).map(describe).collect()
    }

    /// Lists the held fragments of a pack.
    #[must_use]
    pub fn of_pack(&self, service: &ServiceName, pack: &PackId) -> Vec<HeldFragment> {
        let tables = self.0.tables();
        tables.get(service).into_iter().flat_map(|table| table.of_pack(pack)).map(describe).collect()
    }

    /// Reports the space used by each service.
    #[must_use]
    pub fn usage(&self) -> BTreeMap<ServiceName, FragmentUsage> {
        let bytes = |(key, place): (&Key, &Place)| place.header(key).record_bytes();
        let usage = |table: &FragmentTable| FragmentUsage {
            fragments: table.records.keys().filter(|key| key.index.is_some()).count(),
            bytes: table.records.iter().map(bytes).sum(),
            aside: table.quarantined.len(),
        };
        self.0.tables().iter().map(|(service, table)| (service.clone(), usage(table))).collect()
    }

    /// The damaged files found when the fragments were opened.
    #[must_use]
    pub fn bad(&self) -> &[BadFile] {
        &self.0.bad
    }

    /// Opens a held fragment by id.
    ///
    /// # Errors
    /// If the fragment is absent or damaged, or the disk fails.
    pub fn open(&self, id: &FragmentId) -> Result<FragmentReader, FragmentError> {
        let found = self.0.tables().iter().find_map(|(service, table)| {
            let key = table.names.get(id)?;
            Some((service.clone(), *key, *table.records.get(key)?))
        });
        let (service, key, place) = found.ok_or(FragmentError::NotFound { id: *id })?;
        FragmentReader::open(&self.0, &service, (key, place))
    }

    /// Returns a pack's encoded fragment manifest, or `None` if none is stored.
    ///
    /// # Errors
    /// If every stored copy is damaged, or the disk fails.
    pub fn sheet(&self, service: &ServiceName, pack: &PackId) -> Result<Option<Vec<u8>>, FragmentError> {
        let places: Vec<(Key, Place)> = {
            let tables = self.0.tables();
            let found = tables.get(service).into_iter().flat_map(|table| table.of_pack(pack));
            found.map(|(key, place)| (*key, *place)).collect()
        };
        let mut outcome = Ok(None);
        for (key, place) in places {
            match self.0.read_sheet(service, (key, place)) {
                Ok(sheet) => return Ok(Some(sheet)),
                Err(FragmentError::NotFound { .. }) => {}
                Err(FragmentError::Damaged { .. }) => {
                    outcome = Err(FragmentError::SheetDamaged { pack: *pack });
                }
                Err(error) => return Err(error),
            }
        }
        outcome
    }
}

impl FragmentStore {
    fn read_sheet(&self, service: &ServiceName, record: (Key, Place)) -> Result<Vec<u8>, FragmentError> {
        let (key, place) = record;
        let path = self.catalog.layout.segment(service, place.segment);
        let file = self.catalog.disk.open(&path, false).map_err(|error| Fault::reading(&path, error));
        let sheet = file.and_then(|file| read_sheet(&path, file.as_ref(), &place.header(&key), place.at));
        sheet.map_err(|fault| self.classify_failure(service, record, fault))
    }

    /// Classifies a failed read of a record. A record that was dropped concurrently is reported as not found, and a
    /// damaged one is quarantined.
    pub(crate) fn classify_failure(
        &self,
        service: &ServiceName,
        (key, place): (Key, Place),
        fault: Fault,
    ) -> FragmentError {
        let id = place.fragment;
        // A transient read error is not damage.
        if !fault.is_unreadable() || self.check(service, &key, &place).is_ok() {
            return fault.into();
        }
        let mut tables = self.tables();
        let table = tables.get_mut(service);
        let Some(table) = table.filter(|table| table.records.get(&key) == Some(&place)) else {
            return FragmentError::NotFound { id };
        };
        if self.lock.is_none() {
            return if self.is_dropped(service, &place) {
                FragmentError::NotFound { id }
            } else {
                FragmentError::Damaged { id }
            };
        }
        table.hide(&key);
        table.quarantined.push((key, place));
        drop(tables);
        tracing::warn!(fragment = %id, pack = %place.pack.id, %fault, "quarantined a damaged fragment");
        let path = self.catalog.layout.segment(service, place.segment);
        // If the mark cannot be written, the damage is detected again later.
        let noted = self.catalog.disk.open(&path, true).map_err(|error| Fault::reading(&path, error));
        let noted = noted.and_then(|file| write_state(&path, file.as_ref(), place.at, State::Quarantined));
        if let Err(error) = noted {
            tracing::debug!(%error, "cannot mark a fragment as damaged");
        }
        FragmentError::Damaged { id }
    }

    /// Reads and verifies an entire record.
    fn check(&self, service: &ServiceName, key: &Key, place: &Place) -> Result<(), Fault> {
        let path = self.catalog.layout.segment(service, place.segment);
        let file = self.catalog.disk.open(&path, false).map_err(|error| Fault::reading(&path, error))?;
        check_all(&path, file.as_ref(), &place.header(key), place.at, |_| Ok(()))
    }

    /// Whether a record that appeared damaged is still held, as opposed to having been dropped concurrently.
    pub(crate) fn is_held(&self, service: &ServiceName, (key, place): &(Key, Place)) -> bool {
        let known = self.tables().get(service).is_some_and(|table| table.records.get(key) == Some(place));
        known && (self.lock.is_some() || !self.is_dropped(service, place))
    }

    /// Whether the owning process has dropped a record that this process has open read-only.
    fn is_dropped(&self, service: &ServiceName, place: &Place) -> bool {
        let path = self.catalog.layout.segment(service, place.segment);
        let Ok(file) = self.catalog.disk.open(&path, false) else { return true };
        let (mut head, mut header) = ([0; super::record::SEGMENT_HEADER_BYTES], [0; RECORD_HEADER_BYTES]);
        if file.read_at(0, &mut head).is_err() || file.read_at(place.at, &mut header).is_err() {
            return true;
        }
        let salt = super::record::read_segment_header(&head);
        let found = salt.ok().and_then(|salt| Header::decode(salt, place.at, &header));
        found.is_some_and(|(found, state)| found.fragment != place.fragment || state >= State::Dropped)
    }
}
