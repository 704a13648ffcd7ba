//! Verifies held fragments as part of a verification run.

use sustain_proto::ServiceName;

use super::plan::shuffled;
use super::run::Run;
use super::{Depth, Scope, VerifyError, VerifyOptions};
use crate::error::Fault;
use crate::fragments::error::FragmentError;
use crate::fragments::open::{FragmentOpener, fragments, look_at_fragments};
use crate::fragments::reader::check_all;
use crate::fragments::record::Key;
use crate::fragments::table::Place;
use crate::fragments::{FragmentStore, Fragments};
use crate::sys::parallel::for_each_batch;

/// The fragment records that a run reads.
pub(crate) struct ToVerify {
    fragments: Fragments,
    records: Vec<(ServiceName, Key, Place)>,
}

impl ToVerify {
    /// Selects the records in the run's scope, if the store has any fragments.
    pub(crate) fn choose(
        opener: &FragmentOpener,
        options: &VerifyOptions,
    ) -> Result<Option<Self>, VerifyError> {
        let service = match &options.scope {
            Scope::Everything => None,
            Scope::Service(service) => Some(service),
            Scope::Snapshot(_) => return Ok(None),
        };
        let Some(view) = look_at_fragments(opener).map_err(FragmentError::into_fault)? else {
            return Ok(None);
        };
        let fragments = if options.set_aside {
            match fragments(opener) {
                // The owning process quarantines damaged fragments when it reads them.
                Err(FragmentError::Busy { .. }) => view,
                kept => kept.map_err(FragmentError::into_fault)?,
            }
        } else {
            view
        };
        let mut records = Vec::new();
        for (name, table) in fragments.0.tables().iter() {
            if service.is_none_or(|service| service == name) {
                records.extend(table.records.iter().map(|(key, place)| (name.clone(), *key, *place)));
            }
        }
        if let Depth::Sample(how_many) = options.depth {
            let count = how_many.of(records.len() as u64) as usize;
            records.sort_by_cached_key(|(_, _, place)| shuffled(place.fragment.as_bytes(), options.seed));
            records.truncate(count);
        }
        Ok(Some(Self { fragments, records }))
    }

    /// The number of bytes that will be read.
    pub(crate) fn bytes(&self) -> u64 {
        self.records.iter().map(|(_, key, place)| bytes_read(key, place)).sum()
    }
}

/// The size of a record as [`check_all`] counts it.
fn bytes_read(key: &Key, place: &Place) -> u64 {
    if key.index.is_some() { place.fragment_bytes } else { u64::from(place.sheet_bytes) }
}

impl Run<'_> {
    /// Verifies fragments against their ids, and quarantines damaged ones.
    pub(crate) fn fragments(&self, what: &ToVerify) -> Result<(), VerifyError> {
        for bad in what.fragments.bad().iter().filter(|_| self.options.scope == Scope::Everything) {
            self.blame(&bad.path, &bad.reason);
        }
        let count = what.records.len() as u64;
        let make = || Ok::<_, VerifyError>(());
        for_each_batch(self.options.pace, count, 1, make, |(), range| {
            let (service, key, place) = &what.records[range.start as usize];
            self.fragment(&what.fragments.0, service, (*key, *place))
        })?;
        Ok(())
    }

    fn fragment(
        &self,
        inner: &FragmentStore,
        service: &ServiceName,
        record: (Key, Place),
    ) -> Result<(), VerifyError> {
        let (key, place) = record;
        let path = self.catalog.layout.segment(service, place.segment);
        let opened = self.catalog.disk.open(&path, false).map_err(|error| Fault::reading(&path, error));
        let read = opened.map_err(VerifyError::from).and_then(|file| {
            check_all(&path, file.as_ref(), &place.header(&key), place.at, |part| self.done(part))
        });
        match read {
            Ok(()) => {
                self.findings.lock().fragments += 1;
                Ok(())
            }
            Err(VerifyError::Fault(fault)) if fault.is_unreadable() => {
                // The record may have been dropped concurrently.
                if inner.is_held(service, &record) {
                    let what = match key.index {
                        Some(index) => format!("fragment {index}, {}", place.fragment.short()),
                        None => "the fragment manifest".to_owned(),
                    };
                    self.blame_also(&path, &format!("{what}, of pack {} is damaged", place.pack.id.short()));
                    if self.options.set_aside {
                        inner.classify_failure(service, record, fault);
                    }
                }
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}
