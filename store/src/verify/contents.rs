//! Deep verification: decodes every chunk, assembles every snapshot's index, and checks the key files and the journal
//! against the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{KeyId, PackId, PackPage, PackRef, needed_keys};

use super::run::Run;
use super::{Scope, VerifyError};
use crate::error::Fault;
use crate::format::secret::Secret;
use crate::gc::named_pins::NamedPins;
use crate::read::check::{check_pack, check_snapshot, fault_of};
use crate::read::chunk_reader::ChunkReader;
use crate::read::loaded::{Absent, LoadedSnapshot, base_of};
use crate::read::view::View;
use crate::state::catalog::manifest_file::read_manifest;
use crate::state::catalog::view::Snapshot;
use crate::state::keys::key_files;
use crate::state::keys::source::read_note;
use crate::sys::parallel::for_each_batch;

/// A thread's buffers, and the snapshot through which it last read chunks that depend on others.
struct Worker {
    reader: ChunkReader,
    scratch: Vec<u8>,
    view: Option<View>,
}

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
            if let Some(lost) = of_service.flat_map(|s| needed_keys(&s.manifest)).find(|id| !ids.contains(id))
            {
                self.blame(&path, &format!("it lacks key {lost}, under which snapshots are encrypted"));
            }
        }
    }

    fn packs(&self) -> Result<(), VerifyError> {
        let make =
            || Ok::<_, VerifyError>(Worker { reader: ChunkReader::new()?, scratch: Vec::new(), view: None });
        let order = self.in_order_of_snapshots();
        for_each_batch(self.options.pace, order.len() as u64, 1, make, |worker, range| {
            let (id, bytes) = order[range.start as usize];
            self.unless_dropped(&id, self.pack(PackRef { id, bytes }, worker))
        })?;
        Ok(())
    }

    /// The packs to read, each generation in the order in which it was written. A delta's chunks depend on earlier
    /// packs, so any other order would load a snapshot's index and decode those packs again for almost every pack.
    fn in_order_of_snapshots(&self) -> Vec<(PackId, u64)> {
        let mut snapshots: Vec<_> = self.snapshots.iter().collect();
        snapshots.sort_by_key(|snapshot| (snapshot.generation(), snapshot.manifest.seq));
        let mut ranks = BTreeMap::new();
        for (rank, snapshot) in snapshots.into_iter().enumerate() {
            for pack in &snapshot.manifest.packs {
                ranks.entry(pack.id).or_insert(rank);
            }
        }
        let mut order = self.order.clone();
        order.sort_by_key(|(id, _)| ranks.get(id).copied());
        order
    }

    /// Verifies a pack's hash and, as far as its key is available, its indexes and chunks.
    fn pack(&self, pack: PackRef, worker: &mut Worker) -> Result<(), VerifyError> {
        let file = self.catalog.pack_store.open(&pack.id)?;
        file.check_hash(pack.id, &mut worker.scratch, |part| self.done(part))?;
        let mut magic = [0; 4];
        if file.read_at(0, &mut magic).is_ok() && PackPage::is_page(&magic) {
            self.good(pack.id, false);
            return Ok(());
        }
        let directory = match self.catalog.pack_store.directory(&pack) {
            Err(Fault::KeyMissing { .. }) => {
                self.good(pack.id, true);
                return Ok(());
            }
            directory => directory?,
        };
        for (root, block) in directory.indexes() {
            file.index(&directory, *block, root)?;
        }
        if !directory.is_all_self_contained() {
            self.load_listing(&pack, &mut worker.view);
        }
        check_pack(self.catalog, pack, worker.view.as_ref(), &self.cache, &mut worker.reader)
            .map_err(|error| fault_of(error, file.path()))?;
        self.good(pack.id, false);
        self.findings.lock().chunks += directory.chunk_count() as u64;
        Ok(())
    }

    /// Makes `view` that of a snapshot that lists a pack, if one can be loaded. Why it cannot is reported elsewhere.
    fn load_listing(&self, pack: &PackRef, view: &mut Option<View>) {
        let lists = |snapshot: &Snapshot| snapshot.manifest.packs.contains(pack);
        if view.as_ref().is_some_and(|view| lists(&view.snapshot)) {
            return;
        }
        // The one with the most packs is the most likely to serve again.
        let listing = self.state.snapshots.values().filter(|snapshot| lists(snapshot));
        let listing = listing.max_by_key(|snapshot| snapshot.manifest.packs.len());
        let load = |snapshot| LoadedSnapshot::of(self.catalog, &self.state, snapshot, Absent::Damage).ok();
        *view = listing
            .filter(|snapshot| !self.state.is_remote(snapshot))
            .and_then(load)
            .map(|loaded| loaded.view);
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
        // The index of a remote snapshot is checked once its packs have arrived.
        if self.state.is_remote(snapshot) {
            return Ok(());
        }
        base_of(&self.catalog.lost, &self.state, snapshot)
            .and_then(|base| check_snapshot(self.catalog, &base, snapshot))
            .map_err(|error| fault_of(error, &path))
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
