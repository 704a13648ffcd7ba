//! Deep verification: decodes every chunk, assembles every snapshot's index, and checks the key files and the journal
//! against the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{KeyId, PackId, PackRef};

use super::run::Run;
use super::{Scope, VerifyError};
use crate::error::{Fault, ReadError};
use crate::format::secret::Secret;
use crate::gc::named_pins::NamedPins;
use crate::read::chunk_reader::{ChunkReader, Chunks};
use crate::read::loaded::{LoadedSnapshot, base_of};
use crate::state::catalog::manifest_file::read_manifest;
use crate::state::catalog::view::Snapshot;
use crate::state::keys::key_files;
use crate::state::keys::source::read_note;
use crate::state::packs::chunk_index::{BlockPlace, ChunkIndex};
use crate::sys::parallel::for_each_batch;

impl Run<'_> {
    pub(crate) fn contents(&self) -> Result<(), VerifyError> {
        if self.options.scope == Scope::Everything {
            self.key_files();
            match NamedPins::read(self.catalog.disk.as_ref(), &self.catalog.layout) {
                Ok(_) => {}
                Err(fault) => self.judge(fault)?,
            }
        }
        self.packs()?;
        self.manifests()?;
        if self.options.scope == Scope::Everything { self.journal() } else { Ok(()) }
    }

    /// Checks that the key files are readable and hold every key that the store needs.
    fn key_files(&self) {
        let (disk, layout) = (self.catalog.disk.as_ref(), &self.catalog.layout);
        if let Err(fault) = read_note(disk, layout) {
            self.blame(&layout.key(), &fault.to_string());
        }
        if !self.catalog.keys.makes_keys() {
            return;
        }
        for service in self.state.services() {
            let path = layout.service_key(&service);
            let secrets = match key_files::read(disk, layout, &service) {
                Ok(Some(secrets)) => secrets,
                Ok(None) => {
                    self.blame(&path, "the key is missing");
                    continue;
                }
                Err(fault) => {
                    self.blame(&path, &fault.to_string());
                    continue;
                }
            };
            let ids: BTreeSet<KeyId> = secrets.iter().map(Secret::id).collect();
            let of_service = self.state.snapshots.values().filter(|s| s.manifest.service == service);
            if let Some(lost) = of_service.map(|s| s.manifest.key).find(|id| !ids.contains(id)) {
                self.blame(&path, &format!("it lacks key {lost}, under which snapshots are encrypted"));
            }
        }
    }

    fn packs(&self) -> Result<(), VerifyError> {
        let mut chunk_index = ChunkIndex::default();
        let mut scratch = Vec::new();
        let wanted: BTreeSet<PackId> = self.order.iter().map(|(id, _)| *id).collect();
        for (id, bytes) in &self.in_scope {
            let outcome =
                match chunk_index.add(&self.catalog.pack_store, &[PackRef { id: *id, bytes: *bytes }]) {
                    Err(Fault::KeyMissing { .. }) if !wanted.contains(id) => Ok(()),
                    Err(Fault::KeyMissing { .. }) => self.encrypted_pack(id, &mut scratch),
                    outcome => outcome.map_err(VerifyError::from),
                };
            self.unless_dropped(id, outcome)?;
        }
        let numbers: BTreeMap<PackId, u32> =
            (0..).zip(chunk_index.packs()).map(|(n, (p, _))| (p.id, n)).collect();
        let order: Vec<u32> = self.order.iter().filter_map(|(id, _)| numbers.get(id)).copied().collect();
        // An unlisted pack may refer to packs that have not arrived yet.
        let listed = self.state.listed_packs();
        let make = || Ok::<_, VerifyError>((ChunkReader::new()?, Vec::new()));
        for_each_batch(self.options.pace, order.len() as u64, 1, make, |(reader, scratch), range| {
            let number = order[range.start as usize];
            let id = chunk_index.pack(number).id;
            let chunks = listed.contains(&id).then_some(reader);
            self.unless_dropped(&id, self.pack(&chunk_index, number, chunks, scratch))
        })?;
        Ok(())
    }

    /// Verifies a pack by hash alone, because its key is missing.
    fn encrypted_pack(&self, id: &PackId, scratch: &mut Vec<u8>) -> Result<(), VerifyError> {
        let file = self.catalog.pack_store.open(id)?;
        file.check_hash(*id, scratch, |part| self.done(part))?;
        self.good(*id, true);
        Ok(())
    }

    /// Verifies a pack's hash and indexes and, given a reader, all its chunks.
    fn pack(
        &self,
        chunk_index: &ChunkIndex,
        number: u32,
        reader: Option<&mut ChunkReader>,
        scratch: &mut Vec<u8>,
    ) -> Result<(), VerifyError> {
        let (pack, directory) = &chunk_index.packs()[number as usize];
        let file = self.catalog.pack_store.open(&pack.id)?;
        file.check_hash(pack.id, scratch, |part| self.done(part))?;
        for (root, block) in directory.indexes() {
            file.index(directory, *block, root)?;
        }
        if let Some(reader) = reader {
            self.chunks(chunk_index, number, reader)
                .or_else(|error| self.chunks_as_listed(&pack.id, error))?;
        }
        self.good(pack.id, false);
        self.findings.lock().chunks += directory.chunk_count() as u64;
        Ok(())
    }

    /// Verifies a pack's chunks again, using only the packs of a snapshot that lists it.
    ///
    /// Two primaries in a network partition may have stored the same chunk differently, and a page shared with one
    /// copy cannot be read from the other. The packs of a single snapshot never conflict in this way.
    fn chunks_as_listed(&self, id: &PackId, error: VerifyError) -> Result<(), VerifyError> {
        let lists = |snapshot: &&Arc<Snapshot>| snapshot.manifest.packs.iter().any(|pack| pack.id == *id);
        let loaded = self.state.snapshots.values().find(lists).and_then(|snapshot| {
            let base = base_of(&self.catalog.lost, &self.state, snapshot).ok()?;
            LoadedSnapshot::load(&self.catalog.pack_store, &base, snapshot).ok()
        });
        let Some(LoadedSnapshot { chunk_index, .. }) = loaded else { return Err(error) };
        let number = (0..).zip(chunk_index.packs()).find(|(_, (pack, _))| pack.id == *id);
        number.map_or(Err(error), |(number, _)| self.chunks(&chunk_index, number, &mut ChunkReader::new()?))
    }

    fn chunks(
        &self,
        chunk_index: &ChunkIndex,
        pack: u32,
        reader: &mut ChunkReader,
    ) -> Result<(), VerifyError> {
        let from = Chunks { cache: &self.cache, ..Chunks::new(&self.catalog.pack_store, chunk_index) };
        for block in 0..chunk_index.packs()[pack as usize].1.blocks().len() as u32 {
            let block = BlockPlace { pack, block };
            // The block depends on an unreadable pack, which is reported instead.
            if !self.can_read(chunk_index, block) {
                continue;
            }
            for (place, _) in chunk_index.chunks_of(block) {
                reader.chunk(from, place).map_err(|error| match error {
                    ReadError::Fault(fault) => fault,
                    error => Fault::damaged(&self.catalog.layout.pack(&chunk_index.pack(pack).id), error),
                })?;
            }
        }
        Ok(())
    }

    fn can_read(&self, chunk_index: &ChunkIndex, block: BlockPlace) -> bool {
        let mut needed = chunk_index.needed_by(block);
        needed.all(|chunk| {
            let place = chunk_index.chunk(&chunk);
            let block = place.map(|place| chunk_index.block_of(place));
            block.is_some_and(|block| {
                chunk_index.chunks_of(block).all(|(_, chunk)| {
                    chunk.reference.is_none_or(|reference| chunk_index.chunk(&reference).is_some())
                })
            })
        })
    }

    fn manifests(&self) -> Result<(), VerifyError> {
        for snapshot in &self.snapshots {
            let outcome = self.manifest(snapshot);
            if !self.catalog.state().snapshots.contains_key(&snapshot.id) {
                continue;
            }
            if let Err(fault) = outcome {
                self.judge(fault)?;
            }
            self.done(snapshot.encoded.len() as u64)?;
        }
        Ok(())
    }

    fn manifest(&self, snapshot: &Arc<Snapshot>) -> Result<(), Fault> {
        let path = self.catalog.layout.manifest(&snapshot.id);
        read_manifest(self.catalog.disk.as_ref(), &path, snapshot.id)?;
        let loaded = base_of(&self.catalog.lost, &self.state, snapshot)
            .and_then(|base| LoadedSnapshot::load(&self.catalog.pack_store, &base, snapshot));
        match loaded {
            Ok(_) => Ok(()),
            Err(ReadError::Fault(fault)) => Err(fault),
            Err(error) => Err(Fault::damaged(&path, error)),
        }
    }

    /// Checks that the journal lists exactly the visible snapshots.
    fn journal(&self) -> Result<(), VerifyError> {
        let commit = self.catalog.begin_commit()?;
        let path = self.catalog.layout.journal();
        let contents = match commit.journal.load() {
            Ok(contents) => contents,
            Err(reason) => {
                self.blame(&path, &reason);
                return Ok(());
            }
        };
        let state = self.catalog.cached_state();
        let listed: BTreeSet<_> = contents.snapshots.keys().copied().collect();
        let present: BTreeSet<_> = state.snapshots.keys().copied().collect();
        for id in present.difference(&listed) {
            self.blame(&path, &format!("it does not list snapshot {}", id.short()));
        }
        for id in listed.difference(&present) {
            let manifest = self.catalog.layout.manifest(id);
            if !self.catalog.lost.bad_files.iter().any(|bad| bad.path == manifest) {
                self.blame(&path, &format!("it lists snapshot {}, which is missing", id.short()));
            }
        }
        Ok(())
    }
}
