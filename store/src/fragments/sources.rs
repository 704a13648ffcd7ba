//! The inputs for decoding: fragments of one pack that are held locally or are still arriving.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::{GroupList, Sheet};

use super::FragmentStore;
use super::append::{check_list, fragment_id};
use super::error::FragmentError;
use super::incoming::{FragmentReceiver, Part};
use super::reader::FragmentReader;
use crate::format::coding::{Code, Recipe};
use crate::receive::group_file::Received;

enum Source {
    Held(FragmentReader),
    Incoming(Part),
    /// Being received by a separate [`FragmentReceiver`].
    Received(Arc<Part>),
}

impl Source {
    fn has(&self, range: &Range<u64>) -> bool {
        match self {
            Self::Held(_) => true,
            Self::Incoming(part) => part.groups.has(range),
            Self::Received(part) => part.groups.has(range),
        }
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), FragmentError> {
        match self {
            Self::Held(reader) => reader.read_at(offset, buf),
            Self::Incoming(part) => Ok(part.groups.read_at(offset, buf)?),
            Self::Received(part) => Ok(part.groups.read_at(offset, buf)?),
        }
    }
}

/// The input fragments, by number.
pub(super) struct Sources {
    pub(super) inner: Arc<FragmentStore>,
    pub(super) sheet: Sheet,
    code: Arc<Code>,
    by_index: Mutex<BTreeMap<u8, Arc<Source>>>,
}

/// Buffers that are reused from one extent to the next.
#[derive(Default)]
pub(super) struct Scratch {
    recipe: Option<Recipe>,
    inputs: Vec<u8>,
    /// The output for each wanted fragment, concatenated.
    pub(super) made: Vec<u8>,
}

impl Sources {
    pub(super) fn new(inner: &Arc<FragmentStore>, sheet: &Sheet) -> Result<Self, FragmentError> {
        inner.require_owner()?;
        sheet.check()?;
        let code = inner.codes.of(&sheet.cut);
        Ok(Self { inner: inner.clone(), sheet: sheet.clone(), code, by_index: Mutex::default() })
    }

    /// Adds a fragment that is held.
    pub(super) fn add_held(&self, index: u8) -> Result<(), FragmentError> {
        let id = fragment_id(&self.sheet, index)?;
        let reader = super::Fragments(self.inner.clone()).open(&id)?;
        self.by_index.lock().insert(index, Arc::new(Source::Held(reader)));
        Ok(())
    }

    /// Adds a fragment that arrives group by group. Returns, for each group, whether it is already present.
    pub(super) fn add_incoming(&self, index: u8, list: GroupList) -> Result<Vec<bool>, FragmentError> {
        let id = fragment_id(&self.sheet, index)?;
        check_list(&self.sheet, id, &list)?;
        if let Some(Source::Incoming(part)) = self.by_index.lock().get(&index).map(Arc::as_ref) {
            // The transfer continues from another peer.
            return Ok(part.groups.present());
        }
        let part = Part::open(&self.inner, &self.sheet.service, id, list)?;
        let here = part.groups.present();
        self.by_index.lock().insert(index, Arc::new(Source::Incoming(part)));
        Ok(here)
    }

    /// Adds a fragment that is being received separately.
    pub(super) fn add_received(&self, receiver: &FragmentReceiver) -> Result<(), FragmentError> {
        let index = receiver.index();
        if self.sheet.fragments.get(usize::from(index)) != Some(&receiver.part.id()) {
            return Err(FragmentError::Wrong { id: receiver.part.id() });
        }
        self.by_index.lock().insert(index, Arc::new(Source::Received(receiver.part.clone())));
        Ok(())
    }

    pub(super) fn write(&self, index: u8, group: usize, bytes: &[u8]) -> Result<Received, FragmentError> {
        let source = self.by_index.lock().get(&index).cloned();
        match source.as_deref() {
            Some(Source::Incoming(part)) => Ok(part.groups.write(group, bytes)?),
            Some(Source::Received(part)) => Ok(part.groups.write(group, bytes)?),
            Some(Source::Held(_)) => Ok(Received::Known),
            None => Err(FragmentError::NoIndex { index, total: self.sheet.cut.total }),
        }
    }

    /// The number of extents in the pack.
    pub(super) fn extents(&self) -> u64 {
        self.sheet.pack.bytes.div_ceil(u64::from(self.sheet.cut.extent_bytes))
    }

    /// The number of pack bytes in an extent.
    pub(super) fn extent_bytes(&self, extent: u64) -> u64 {
        let full = u64::from(self.sheet.cut.extent_bytes);
        self.sheet.pack.bytes.saturating_sub(extent * full).min(full)
    }

    /// Decodes one extent of the wanted fragments. Returns `false` if too few inputs have arrived.
    pub(super) fn make(
        &self,
        extent: u64,
        wanted: &[u8],
        scratch: &mut Scratch,
    ) -> Result<bool, FragmentError> {
        let cut = &self.sheet.cut;
        let start = extent * cut.shard_bytes(u64::from(cut.extent_bytes));
        let shard = cut.shard_bytes(self.extent_bytes(extent));
        let range = start..start + shard;
        let needed = usize::from(cut.needed);
        let ready: Vec<(u8, Arc<Source>)> = {
            let by_index = self.by_index.lock();
            let ready = by_index.iter().filter(|(_, source)| source.has(&range));
            // Prefer the lowest numbers: they are the pack's own shards and need no decoding.
            ready.take(needed).map(|(index, source)| (*index, source.clone())).collect()
        };
        if ready.len() < needed {
            return Ok(false);
        }
        let have: Vec<u8> = ready.iter().map(|(index, _)| *index).collect();
        let recipe = match &mut scratch.recipe {
            Some(recipe) if recipe.have() == have => recipe,
            other => other.insert(self.code.recipe(&have, wanted)?),
        };
        let shard = shard as usize;
        scratch.inputs.resize(shard * needed, 0);
        for ((index, source), input) in ready.iter().zip(scratch.inputs.chunks_exact_mut(shard)) {
            if let Err(error) = source.read_at(start, input) {
                // Another fragment may be able to replace it.
                self.by_index.lock().remove(index);
                tracing::debug!(%error, index, "skipping an unreadable fragment");
                return self.make(extent, wanted, scratch);
            }
        }
        scratch.made.resize(shard * wanted.len(), 0);
        let inputs: Vec<&[u8]> = scratch.inputs.chunks_exact(shard).collect();
        let mut outputs: Vec<&mut [u8]> = scratch.made.chunks_exact_mut(shard).collect();
        recipe.apply(&inputs, &mut outputs)?;
        Ok(true)
    }

    /// Removes the files of the received inputs, which are no longer needed.
    pub(super) fn remove_parts(&self) {
        let by_index = std::mem::take(&mut *self.by_index.lock());
        for source in by_index.into_values() {
            if let Source::Incoming(part) = &*source {
                part.remove();
            }
        }
    }
}
