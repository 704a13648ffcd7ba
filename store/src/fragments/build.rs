//! Building packs, and fragments that are not held, of any `needed` others. Each extent is decoded as soon as enough of
//! it has come, so that little is left to do after the last byte.

use std::convert::Infallible;
use std::fmt;
use std::sync::OnceLock;

use parking_lot::Mutex;
use sustain_proto::{FragmentId, GroupHasher, GroupList, PackRef, Sheet};

use super::append::{Appended, Record};
use super::error::FragmentError;
use super::incoming::FragmentReceiver;
use super::sources::{Gather, Scratch};
use super::{Fragments, StoredSheet};
use crate::error::DiskContext;
use crate::receive::group_file::Received;
use crate::receive::pack::{PackReceiver, SyncedPack, receive_pack};
use crate::sys::parallel::all_at_once;
use crate::sys::temporary::{TemporaryFile, new_name};

/// A pack that is made of its fragments. What came of these is kept when it is dropped before its end.
pub struct PackBuilder {
    gather: Gather,
    /// None after its end.
    done: Mutex<Done<Option<PackReceiver>>>,
}

/// A fragment that is made of others. What came of these is kept when it is dropped before its end.
pub struct FragmentBuilder {
    gather: Gather,
    stored: StoredSheet,
    index: u8,
    id: FragmentId,
    done: Mutex<Done<(TemporaryFile, GroupHasher)>>,
}

/// How far decoding is: the next extent, and what was made.
struct Done<T> {
    extent: u64,
    scratch: Scratch,
    out: T,
}

/// Takes a group of a fragment, and decodes what can be decoded now.
fn take<T>(
    gather: &Gather,
    done: &Mutex<Done<T>>,
    (index, group, bytes): (u8, usize, &[u8]),
    decode: impl FnOnce(&mut Done<T>) -> Result<(), FragmentError>,
) -> Result<Received, FragmentError> {
    let outcome = gather.write(index, group, bytes)?;
    if outcome == Received::New {
        // If another thread is decoding, it does this, too, or whoever comes next.
        if let Some(mut done) = done.try_lock() {
            decode(&mut done)?;
        }
    }
    Ok(outcome)
}

impl fmt::Debug for PackBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PackBuilder").field("pack", &self.gather.sheet.pack.id).finish_non_exhaustive()
    }
}

impl fmt::Debug for FragmentBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FragmentBuilder").field("fragment", &self.id).finish_non_exhaustive()
    }
}

impl Fragments {
    /// Begins to build a pack, of fragments that are added then. Fragments of it that are held are among them already.
    ///
    /// # Errors
    /// If the sheet contradicts itself, or the disk fails.
    pub fn build_pack(&self, sheet: &Sheet) -> Result<PackBuilder, FragmentError> {
        let gather = Gather::new(&self.0, sheet)?;
        self.add_held(&gather);
        let out = receive_pack(&self.0.catalog, sheet.pack.id, sheet.pack.bytes)?;
        let done = Done { extent: 0, scratch: Scratch::default(), out: Some(out) };
        Ok(PackBuilder { gather, done: Mutex::new(done) })
    }

    /// Begins to build a fragment, of others that are added then. Those that are held are among them already.
    ///
    /// # Errors
    /// If the sheet does not name it, or the disk fails.
    pub fn build_fragment(&self, sheet: StoredSheet, index: u8) -> Result<FragmentBuilder, FragmentError> {
        let id = super::append::named(&sheet, index)?;
        let gather = Gather::new(&self.0, &sheet.sheet)?;
        self.add_held(&gather);
        let catalog = &self.0.catalog;
        let path = catalog.layout.temporaries().join(new_name("fragment")?);
        let out = (TemporaryFile::create(&catalog.disk, path)?, GroupHasher::default());
        let done = Mutex::new(Done { extent: 0, scratch: Scratch::default(), out });
        Ok(FragmentBuilder { gather, stored: sheet, index, id, done })
    }

    fn add_held(&self, gather: &Gather) {
        let Sheet { service, pack, cut, .. } = &gather.sheet;
        for held in self.of_pack(service, &pack.id).iter().filter(|held| held.cut == *cut) {
            if let Some(index) = held.index {
                // One that can't be read is not among them.
                let _ = gather.add_held(index);
            }
        }
    }
}

impl PackBuilder {
    /// Adds a fragment whose groups are going to be given. Whether each came before: to an earlier builder, maybe of an
    /// earlier process.
    ///
    /// # Errors
    /// If the sheet does not name it, the list is another piece's, it is being received already, or the disk fails.
    pub fn add(&self, index: u8, list: GroupList) -> Result<Vec<bool>, FragmentError> {
        if self.has_ended() {
            return Ok(vec![true; list.count()]);
        }
        self.gather.add_coming(index, list)
    }

    /// Whether it came to its end: nothing more is needed then.
    fn has_ended(&self) -> bool {
        self.done.lock().out.is_none()
    }

    /// Adds a fragment that is being received by itself. Its groups count as far as they have come.
    ///
    /// # Errors
    /// If the sheet names another one.
    pub fn add_received(&self, receiver: &FragmentReceiver) -> Result<(), FragmentError> {
        self.gather.add_received(receiver)
    }

    /// Takes a group of a fragment that was added, if its bytes are the right ones, and decodes what can be decoded.
    /// From several threads, in any order. What comes after the end is known.
    ///
    /// # Errors
    /// If the fragment was not added, or the disk is full or fails.
    pub fn write(&self, index: u8, group: usize, bytes: &[u8]) -> Result<Received, FragmentError> {
        match take(&self.gather, &self.done, (index, group, bytes), |done| self.decode(done)) {
            Err(FragmentError::NoIndex { .. }) if self.has_ended() => Ok(Received::Known),
            outcome => outcome,
        }
    }

    /// Bytes of the pack that were decoded, from its beginning; 0 after its end.
    #[must_use]
    pub fn decoded(&self) -> u64 {
        self.done.lock().out.as_ref().map_or(0, PackReceiver::written)
    }

    /// Whether enough has come for all of the pack. Decodes what can be decoded.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn is_whole(&self) -> Result<bool, FragmentError> {
        let mut done = self.done.lock();
        self.decode(&mut done)?;
        Ok(done.extent == self.gather.extents())
    }

    fn decode(&self, done: &mut Done<Option<PackReceiver>>) -> Result<(), FragmentError> {
        let shards: Vec<u8> = (0..self.gather.sheet.cut.needed).collect();
        let Some(out) = &mut done.out else { return Ok(()) };
        while done.extent < self.gather.extents() {
            if !self.gather.make(done.extent, &shards, &mut done.scratch)? {
                break;
            }
            let bytes = self.gather.extent_bytes(done.extent) as usize;
            out.write(&done.scratch.made[..bytes])?;
            done.extent += 1;
        }
        Ok(())
    }

    /// Ends as [`PackReceiver::finish`] does: the pack is compared with its id, synced, and here. To be called once.
    ///
    /// # Errors
    /// If not enough has come, the fragments make another pack than the sheet says, or the disk is full or fails.
    pub fn finish(&self) -> Result<PackRef, FragmentError> {
        let outcome = Self::finish_all(&[self])?.pop();
        outcome.unwrap_or(Err(FragmentError::Incomplete { groups: 0 }))
    }

    /// The same for packs of one store, which are synced together. What became of each.
    ///
    /// # Errors
    /// If the disk is full or fails, so that none of them can be kept.
    pub fn finish_all(builders: &[&Self]) -> Result<Vec<Result<PackRef, FragmentError>>, FragmentError> {
        let slots: Vec<_> = builders.iter().map(|builder| (*builder, OnceLock::new())).collect();
        let Ok(()) = all_at_once(&slots, |(builder, slot)| {
            // Nobody else sets it.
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
        SyncedPack::name_all(&packs)?;
        builders.iter().for_each(|builder| builder.gather.remove_parts());
        Ok(outcomes)
    }

    /// Compares the pack with its id, and syncs it.
    fn sync(&self) -> Result<SyncedPack, FragmentError> {
        if !self.is_whole()? {
            let extents = self.gather.extents() - self.done.lock().extent;
            return Err(FragmentError::Incomplete { groups: extents as usize });
        }
        let Some(receiver) = self.done.lock().out.take() else {
            return Err(FragmentError::Incomplete { groups: 0 });
        };
        let outcome = receiver.sync();
        if outcome.as_ref().is_err_and(|error| error.kind() == crate::error::ErrorKind::Corrupt) {
            // It is not what its sheet says: they would make it again.
            self.gather.remove_parts();
        }
        Ok(outcome?)
    }
}

impl FragmentBuilder {
    /// As [`PackBuilder::add`].
    ///
    /// # Errors
    /// As there.
    pub fn add(&self, index: u8, list: GroupList) -> Result<Vec<bool>, FragmentError> {
        self.gather.add_coming(index, list)
    }

    /// As [`PackBuilder::add_received`].
    ///
    /// # Errors
    /// As there.
    pub fn add_received(&self, receiver: &FragmentReceiver) -> Result<(), FragmentError> {
        self.gather.add_received(receiver)
    }

    /// As [`PackBuilder::write`].
    ///
    /// # Errors
    /// As there.
    pub fn write(&self, index: u8, group: usize, bytes: &[u8]) -> Result<Received, FragmentError> {
        take(&self.gather, &self.done, (index, group, bytes), |done| self.decode(done))
    }

    /// As [`PackBuilder::is_whole`].
    ///
    /// # Errors
    /// As there.
    pub fn is_whole(&self) -> Result<bool, FragmentError> {
        let mut done = self.done.lock();
        self.decode(&mut done)?;
        Ok(done.extent == self.gather.extents())
    }

    fn decode(&self, done: &mut Done<(TemporaryFile, GroupHasher)>) -> Result<(), FragmentError> {
        let cut = &self.gather.sheet.cut;
        while done.extent < self.gather.extents() {
            if !self.gather.make(done.extent, &[self.index], &mut done.scratch)? {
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

    /// Appends the fragment to a segment. It is held when that was synced.
    ///
    /// # Errors
    /// If not enough has come, what was made is not what the sheet names, or the disk is full or fails.
    pub fn finish(self) -> Result<Appended, FragmentError> {
        if !self.is_whole()? {
            let extents = self.gather.extents() - self.done.lock().extent;
            return Err(FragmentError::Incomplete { groups: extents as usize });
        }
        let Self { gather, stored, index, id, done } = self;
        let (file, hasher) = done.into_inner().out;
        let list = hasher.finish();
        if list.root() != id.as_bytes() {
            gather.remove_parts();
            return Err(FragmentError::Contradiction { pack: gather.sheet.pack.id });
        }
        let read = |offset: u64, buf: &mut [u8]| {
            file.file().read_at(offset, buf).map_err(|error| crate::error::Fault::reading(file.path(), error))
        };
        let (index, list) = (Some(index), Some(&list));
        let record = Record { sheet: &stored, index, list, read: &read, from_part: false };
        let appended = gather.inner.append(&record)?;
        gather.remove_parts();
        Ok(appended)
    }
}
