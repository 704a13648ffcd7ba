//! Builds a pack, or a missing fragment, from any `needed` fragments. Each extent is decoded as soon as enough of it
//! has arrived, so little work remains after the last byte.

use std::convert::Infallible;
use std::fmt;
use std::sync::OnceLock;

use parking_lot::Mutex;
use sustain_proto::{FragmentId, GroupHasher, GroupList, PackRef, Sheet};

use super::append::{Appended, Record};
use super::error::FragmentError;
use super::incoming::FragmentReceiver;
use super::sources::{Scratch, Sources};
use super::{Fragments, StoredSheet};
use crate::error::DiskContext;
use crate::receive::group_file::Received;
use crate::receive::pack::{PackReceiver, SyncedPack, receive_pack};
use crate::sys::parallel::concurrently;
use crate::sys::temporary::TemporaryFile;

/// Builds a pack from its fragments. Dropping it early keeps the fragment data received so far.
pub struct PackBuilder {
    sources: Sources,
    /// The receiver is `None` once the pack is finished.
    done: Mutex<Decoding<Option<PackReceiver>>>,
}

/// Builds a fragment from other fragments. Dropping it early keeps the fragment data received so far.
pub struct FragmentBuilder {
    sources: Sources,
    stored: StoredSheet,
    index: u8,
    id: FragmentId,
    done: Mutex<Decoding<(TemporaryFile, GroupHasher)>>,
}

/// Decoding progress: the next extent and the output so far.
struct Decoding<T> {
    extent: u64,
    scratch: Scratch,
    out: T,
}

/// Writes a group of a fragment, and decodes whatever has become decodable.
fn take<T>(
    sources: &Sources,
    done: &Mutex<Decoding<T>>,
    (index, group, bytes): (u8, usize, &[u8]),
    decode: impl FnOnce(&mut Decoding<T>) -> Result<(), FragmentError>,
) -> Result<Received, FragmentError> {
    let outcome = sources.write(index, group, bytes)?;
    if outcome == Received::New {
        // If another thread is decoding, that thread or the next caller picks this group up.
        if let Some(mut done) = done.try_lock() {
            decode(&mut done)?;
        }
    }
    Ok(outcome)
}

impl fmt::Debug for PackBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PackBuilder").field("pack", &self.sources.sheet.pack.id).finish_non_exhaustive()
    }
}

impl fmt::Debug for FragmentBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FragmentBuilder").field("fragment", &self.id).finish_non_exhaustive()
    }
}

impl Fragments {
    /// Starts to build a pack. Locally held fragments are used automatically, and the caller adds the rest.
    ///
    /// # Errors
    /// If the fragment manifest is inconsistent, or the disk fails.
    pub fn build_pack(&self, sheet: &Sheet) -> Result<PackBuilder, FragmentError> {
        let sources = Sources::new(&self.0, sheet)?;
        self.add_held(&sources);
        let out = receive_pack(&self.0.catalog, sheet.pack.id, sheet.pack.bytes)?;
        let done = Decoding { extent: 0, scratch: Scratch::default(), out: Some(out) };
        Ok(PackBuilder { sources, done: Mutex::new(done) })
    }

    /// Starts to build a fragment. Locally held fragments are used automatically, and the caller adds the rest.
    ///
    /// # Errors
    /// If the fragment manifest does not list the fragment, or the disk fails.
    pub fn build_fragment(&self, sheet: StoredSheet, index: u8) -> Result<FragmentBuilder, FragmentError> {
        let id = super::append::named(&sheet, index)?;
        let sources = Sources::new(&self.0, &sheet.sheet)?;
        self.add_held(&sources);
        let catalog = &self.0.catalog;
        let file = TemporaryFile::create(&catalog.disk, &catalog.layout.temporaries(), "fragment")?;
        let out = (file, GroupHasher::default());
        let done = Mutex::new(Decoding { extent: 0, scratch: Scratch::default(), out });
        Ok(FragmentBuilder { sources, stored: sheet, index, id, done })
    }

    fn add_held(&self, sources: &Sources) {
        let Sheet { service, pack, cut, .. } = &sources.sheet;
        for held in self.of_pack(service, &pack.id).iter().filter(|held| held.cut == *cut) {
            if let Some(index) = held.index {
                // An unreadable fragment is skipped.
                let _ = sources.add_held(index);
            }
        }
    }
}

impl PackBuilder {
    /// Adds a fragment whose groups will be written. Returns, for each group, whether an earlier builder or process
    /// has already received it.
    ///
    /// # Errors
    /// If the fragment manifest does not list the fragment, the group list does not match it, it is already being
    /// received, or the disk fails.
    pub fn add(&self, index: u8, list: GroupList) -> Result<Vec<bool>, FragmentError> {
        if self.has_ended() {
            return Ok(vec![true; list.count()]);
        }
        self.sources.add_incoming(index, list)
    }

    /// Whether the pack is finished, so that no more input is needed.
    fn has_ended(&self) -> bool {
        self.done.lock().out.is_none()
    }

    /// Adds a fragment that is being received separately. Its groups are used as they arrive.
    ///
    /// # Errors
    /// If the fragment manifest lists a different fragment.
    pub fn add_received(&self, receiver: &FragmentReceiver) -> Result<(), FragmentError> {
        self.sources.add_received(receiver)
    }

    /// Verifies and writes a group of an added fragment, and decodes whatever has become decodable. Groups may come
    /// from several threads in any order. Once the pack is finished, every group is reported as known.
    ///
    /// # Errors
    /// If the fragment was not added, or the disk is full or fails.
    pub fn write(&self, index: u8, group: usize, bytes: &[u8]) -> Result<Received, FragmentError> {
        match take(&self.sources, &self.done, (index, group, bytes), |done| self.decode(done)) {
            Err(FragmentError::NoIndex { .. }) if self.has_ended() => Ok(Received::Known),
            outcome => outcome,
        }
    }

    /// The number of leading bytes of the pack that have been decoded; 0 once it is finished.
    #[must_use]
    pub fn decoded(&self) -> u64 {
        self.done.lock().out.as_ref().map_or(0, PackReceiver::written)
    }

    /// Decodes whatever is decodable, and returns whether the pack is complete.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn is_whole(&self) -> Result<bool, FragmentError> {
        let mut done = self.done.lock();
        self.decode(&mut done)?;
        Ok(done.extent == self.sources.extents())
    }

    fn decode(&self, done: &mut Decoding<Option<PackReceiver>>) -> Result<(), FragmentError> {
        let shards: Vec<u8> = (0..self.sources.sheet.cut.needed).collect();
        let Some(out) = &mut done.out else { return Ok(()) };
        while done.extent < self.sources.extents() {
            if !self.sources.make(done.extent, &shards, &mut done.scratch)? {
                break;
            }
            let bytes = self.sources.extent_bytes(done.extent) as usize;
            out.write(&done.scratch.made[..bytes])?;
            done.extent += 1;
        }
        Ok(())
    }

    /// Verifies, syncs and stores the pack, like [`PackReceiver::finish`]. Call it only once.
    ///
    /// # Errors
    /// If data is missing, the result does not match the fragment manifest, or the disk is full or fails.
    pub fn finish(&self) -> Result<PackRef, FragmentError> {
        let outcome = Self::finish_all(&[self])?.pop();
        outcome.unwrap_or(Err(FragmentError::Incomplete { groups: 0 }))
    }

    /// Finishes several packs of one store and syncs them together. Returns the outcome for each.
    ///
    /// # Errors
    /// If the disk is full or fails, so that none of them can be stored.
    pub fn finish_all(builders: &[&Self]) -> Result<Vec<Result<PackRef, FragmentError>>, FragmentError> {
        let slots: Vec<_> = builders.iter().map(|builder| (*builder, OnceLock::new())).collect();
        let Ok(()) = concurrently(&slots, |(builder, slot)| {
            // Each slot is set only here.
            let _ = slot.set(builder.sync());
            Ok::<_, Infallible>(())
        });
        let (mut synced, mut outcomes) = (Vec::new(), Vec::with_capacity(builders.len()));
        for (builder, slot) in slots {
            let outcome = slot.into_inner().unwrap_or(Err(FragmentError::Incomplete { groups: 0 }));
            outcomes.push(outcome.map(|pack| {
                let reference = pack.pack;
                synced.push((builder, pack));
                reference
            }));
        }
        let (builders, packs): (Vec<&Self>, Vec<SyncedPack>) = synced.into_iter().unzip();
        SyncedPack::commit_all(&packs)?;
        builders.iter().for_each(|builder| builder.sources.remove_parts());
        Ok(outcomes)
    }

    /// Verifies the pack against its id and syncs it.
    fn sync(&self) -> Result<SyncedPack, FragmentError> {
        if !self.is_whole()? {
            let extents = self.sources.extents() - self.done.lock().extent;
            return Err(FragmentError::Incomplete { groups: extents as usize });
        }
        let Some(receiver) = self.done.lock().out.take() else {
            return Err(FragmentError::Incomplete { groups: 0 });
        };
        let outcome = receiver.sync();
        if outcome.as_ref().is_err_and(|error| error.kind() == crate::error::ErrorKind::Corrupt) {
            // The fragments do not decode to this pack, and a retry with them would fail again.
            self.sources.remove_parts();
        }
        Ok(outcome?)
    }
}

impl FragmentBuilder {
    /// See [`PackBuilder::add`].
    ///
    /// # Errors
    /// As for that method.
    pub fn add(&self, index: u8, list: GroupList) -> Result<Vec<bool>, FragmentError> {
        self.sources.add_incoming(index, list)
    }

    /// See [`PackBuilder::add_received`].
    ///
    /// # Errors
    /// As for that method.
    pub fn add_received(&self, receiver: &FragmentReceiver) -> Result<(), FragmentError> {
        self.sources.add_received(receiver)
    }

    /// See [`PackBuilder::write`].
    ///
    /// # Errors
    /// As for that method.
    pub fn write(&self, index: u8, group: usize, bytes: &[u8]) -> Result<Received, FragmentError> {
        take(&self.sources, &self.done, (index, group, bytes), |done| self.decode(done))
    }

    /// See [`PackBuilder::is_whole`].
    ///
    /// # Errors
    /// As for that method.
    pub fn is_whole(&self) -> Result<bool, FragmentError> {
        let mut done = self.done.lock();
        self.decode(&mut done)?;
        Ok(done.extent == self.sources.extents())
    }

    fn decode(&self, done: &mut Decoding<(TemporaryFile, GroupHasher)>) -> Result<(), FragmentError> {
        let cut = &self.sources.sheet.cut;
        while done.extent < self.sources.extents() {
            if !self.sources.make(done.extent, &[self.index], &mut done.scratch)? {
                break;
            }
            let (file, hasher) = &mut done.out;
            let at = done.extent * cut.shard_bytes(u64::from(cut.extent_bytes));
            file.file().write_at(at, &done.scratch.made).during("write", file.path())?;
            hasher.update(&done.scratch.made);
            done.extent += 1;
        }
        Ok(())
    }

    /// Appends the fragment to a segment. It is held once it has been synced.
    ///
    /// # Errors
    /// If data is missing, the result does not match the fragment manifest, or the disk is full or fails.
    pub fn finish(self) -> Result<Appended, FragmentError> {
        if !self.is_whole()? {
            let extents = self.sources.extents() - self.done.lock().extent;
            return Err(FragmentError::Incomplete { groups: extents as usize });
        }
        let Self { sources, stored, index, id, done } = self;
        let (file, hasher) = done.into_inner().out;
        let list = hasher.finish();
        if list.root() != id.as_bytes() {
            sources.remove_parts();
            return Err(FragmentError::Contradiction { pack: sources.sheet.pack.id });
        }
        let read = |offset: u64, buf: &mut [u8]| {
            file.file().read_at(offset, buf).map_err(|error| crate::error::Fault::reading(file.path(), error))
        };
        let (index, list) = (Some(index), Some(&list));
        let record = Record { sheet: &stored, index, list, read: &read, from_part: false };
        let appended = sources.inner.append(&record)?;
        sources.remove_parts();
        Ok(appended)
    }
}
