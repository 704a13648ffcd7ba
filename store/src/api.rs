//! The public [`Store`]: a facade that passes each operation the components it needs.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use sustain_proto::{
    CapabilitySet, ChunkId, Cut, GroupList, GroupValue, KeyId, LostChunks, Manifest, NodeId, PackId,
    PackPage, PackRef, PinName, ServiceName, Sheet, SnapshotId, StoreFormat,
};

use crate::calendar::Calendar;
use crate::error::{ErrorKind, Fault, OpenError, ReadError};
use crate::format::secret::{Secret, Secrets};
use crate::format::service_key::ServiceKey;
use crate::fragments::Fragments;
use crate::fragments::cut_reader::{self, CutReader};
use crate::fragments::encode::FragmentSink;
use crate::fragments::error::FragmentError;
use crate::fragments::sweep::FragmentsFreed;
use crate::gc::collect::{self, PreparedGc, UnlistedReport};
use crate::gc::estimate::{self, RebaseEstimate};
use crate::gc::key_rotation::{self, ChangeKeyError, ServiceKeys};
use crate::gc::named_pins::{self, NamedPin, PinError, RemovedPins};
use crate::gc::policy::Growth;
use crate::gc::prune::{self, LetGo};
use crate::gc::rebase::error::RebaseError;
use crate::gc::rebase::report::RebaseReport;
use crate::gc::rebase::{self, PreparedRebase, RebaseOptions};
use crate::gc::retire::{self, RetireReport};
use crate::gc::{growth, space};
use crate::open::{self, OpenReport, Parts, StoreOptions};
use crate::read::foreign::{self, ForeignDirectory, ForeignError, RecordRun};
use crate::read::loaded::Absent;
use crate::read::query::{self, PackReader, SnapshotInfo};
use crate::read::reader::SnapshotReader;
use crate::read::restore::target::RestoreTarget;
use crate::read::restore::{self, RestoreError, RestoreReport};
use crate::read::selector;
use crate::receive::groups::{self, GroupReceiver};
use crate::receive::import::{self, Extent, ImportError};
use crate::receive::incoming;
use crate::receive::pack::PackReceiver;
use crate::receive::partial::{self, Later, Partial};
use crate::receive::reproduce::Reproduction;
use crate::state::catalog::bad_packs::{self, BadPack};
use crate::state::catalog::expected::SnapshotInUse;
use crate::state::catalog::view::KnownBranches;
use crate::state::keys::key_files;
use crate::state::packs::logged::LoggedChunks;
use crate::state::packs::remote::RemoteChunks;
use crate::sys::disk::Disk;
use crate::sys::parallel::Pace;
use crate::sys::progress::{NoProgress, Progress};
use crate::sys::reserve::with_reserve;
use crate::verify::scrub_log::{self, Scrubbed};
use crate::verify::{VerifyError, VerifyOptions, VerifyReport};
use crate::write::error::PushError;
use crate::write::push::{self, Push};
use crate::write::request::PushRequest;
use crate::{fragments, limits, receive, verify};

/// An open store. Clones are cheap and share one state. The store closes when the last one is dropped.
#[derive(Clone)]
pub struct Store {
    parts: Arc<Parts>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("path", &self.path()).finish_non_exhaustive()
    }
}

/// Opening.
impl Store {
    /// Opens a store, which other processes may also have open.
    ///
    /// Removes the leftovers of dead processes, and rebuilds a lost or damaged journal from packs and manifests;
    /// [`Store::opened`] reports both. On a read-only file system these repairs happen in memory only, and operations
    /// that would change the store fail.
    ///
    /// # Errors
    /// If there is no store, the key is wrong, another process holds the commit lock for too long, or the disk fails.
    pub fn open(dir: &Path, options: StoreOptions) -> Result<Self, OpenError> {
        Self::open_as(dir, options, StoreFormat::V2)
    }

    /// The store's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.parts.catalog.layout.root()
    }

    /// The disk that the store is on, for files that are kept alongside it.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.parts.catalog.disk
    }

    /// The findings from opening the store.
    #[must_use]
    pub fn opened(&self) -> &OpenReport {
        &self.parts.report
    }
}

/// Writing snapshots.
impl Store {
    /// Starts a push, loading the parent's index and the generation's chunk index. A service can have one push at a
    /// time, and none while a rebase is being committed.
    ///
    /// # Errors
    /// If the service is busy, or the parent cannot be read.
    pub fn begin_push(&self, request: PushRequest) -> Result<Push, PushError> {
        push::begin_push(&self.parts.writer, request, push::IfDamaged::Replace)
    }

    /// Like [`Store::begin_push`], but also continues a format 2 parent that has damaged packs. The call copies what is
    /// readable of those, and [`Push::gaps`] lists the rest.
    ///
    /// # Errors
    /// As for [`Store::begin_push`], and if the parent's index or a further pack is damaged.
    pub fn begin_salvage(&self, request: PushRequest) -> Result<Push, PushError> {
        push::begin_push(&self.parts.writer, request, push::IfDamaged::Salvage)
    }

    /// Sets or removes the source from which pushes and rebases of a service fetch the few chunks that they need from
    /// packs that are still on other nodes. A source that refers to the store keeps it open until it is removed.
    pub fn set_remote(&self, service: &ServiceName, source: Option<Arc<dyn RemoteChunks>>) {
        self.parts.catalog.pack_store.remotes.set(service, source);
    }
}

/// Queries.
impl Store {
    /// Lists the services that have snapshots.
    ///
    /// # Errors
    /// None at present.
    pub fn services(&self) -> Result<Vec<ServiceName>, ReadError> {
        Ok(self.parts.catalog.state().services().into_iter().collect())
    }

    /// Lists the complete snapshots of one service, or of each service in turn, oldest first.
    ///
    /// # Errors
    /// None at present.
    pub fn snapshots(&self, service: Option<&ServiceName>) -> Result<Vec<SnapshotInfo>, ReadError> {
        query::snapshots(&self.parts.catalog, service)
    }

    /// Lists all snapshots of a service, oldest first, each with whether it is complete. An incomplete snapshot needs
    /// missing or damaged files; [`Store::bad_packs`] lists the packs concerned.
    #[must_use]
    pub fn snapshots_known(&self, service: &ServiceName) -> Vec<(SnapshotInfo, bool)> {
        query::snapshots_known(&self.parts.catalog, service)
    }

    /// Whether a snapshot is in this store, and is marked as held by enough other nodes.
    #[must_use]
    pub fn is_durable(&self, id: SnapshotId) -> bool {
        self.parts.catalog.state().snapshots.get(&id).is_some_and(|snapshot| snapshot.level.is_some())
    }

    /// Returns a snapshot's manifest, both decoded and encoded.
    ///
    /// # Errors
    /// If the snapshot is absent.
    pub fn manifest(&self, id: SnapshotId) -> Result<(Manifest, Vec<u8>), ReadError> {
        query::manifest(&self.parts.catalog, id)
    }

    /// Returns the encoded manifests that a snapshot needs: its base's, if it is a delta, and then its own.
    ///
    /// # Errors
    /// If one of them is absent.
    pub fn manifests_for(&self, id: SnapshotId) -> Result<Vec<Vec<u8>>, ReadError> {
        query::manifests_for(&self.parts.catalog, id)
    }

    /// Lists the packs that a snapshot needs, starting with its base's.
    ///
    /// # Errors
    /// If the snapshot or its base is absent.
    pub fn packs_needed(&self, id: SnapshotId) -> Result<Vec<PackRef>, ReadError> {
        query::packs_needed(&self.parts.catalog, id)
    }

    /// Whether the store has a snapshot with this id, complete or not.
    #[must_use]
    pub fn has_snapshot(&self, id: &SnapshotId) -> bool {
        self.parts.catalog.state().snapshots.contains_key(id)
    }

    /// The chunks of a snapshot that may have markers of lost data. The call reads no pack.
    #[must_use]
    pub fn lost_chunks(&self, id: SnapshotId) -> Option<LostChunks> {
        LostChunks::of(&self.parts.catalog.state().snapshots.get(&id)?.manifest)
    }

    /// The packs that snapshots list and that are present.
    #[must_use]
    pub fn packs_listed(&self) -> BTreeSet<PackId> {
        query::packs_listed(&self.parts.catalog)
    }

    /// Whether a pack is present.
    #[must_use]
    pub fn has_pack(&self, id: &PackId) -> bool {
        self.pack_bytes(id).is_some()
    }

    /// A pack's size in bytes, if it is present.
    #[must_use]
    pub fn pack_bytes(&self, id: &PackId) -> Option<u64> {
        self.parts.catalog.pack_bytes(id)
    }

    /// Opens a pack for sending.
    ///
    /// # Errors
    /// If the pack is absent.
    pub fn read_pack(&self, id: PackId) -> Result<PackReader, ReadError> {
        query::read_pack(&self.parts.catalog, id)
    }

    /// Opens a pack or its quarantined remains. The consumer must verify each part that it uses.
    ///
    /// # Errors
    /// If neither exists.
    pub fn read_remains(&self, id: PackId) -> Result<PackReader, ReadError> {
        query::read_remains(&self.parts.catalog, id)
    }

    /// Records that enough other nodes hold a snapshot for it to survive `level` node losses.
    ///
    /// # Errors
    /// If the snapshot is absent, or the journal cannot be written.
    pub fn mark_durable(&self, id: SnapshotId, level: u32) -> Result<(), ReadError> {
        query::mark_durable(&self.parts.catalog, id, level)
    }

    /// Resolves a selector: a full id, an id prefix of at least 4 digits, `SERVICE@latest`, or `SERVICE@-1` for the
    /// previous snapshot and so on. An id from before a rebase resolves to the snapshot that now has its contents.
    ///
    /// # Errors
    /// If the selector matches no snapshot, several, or one whose manifest is missing or damaged.
    pub fn resolve(&self, selector: &str) -> Result<SnapshotId, ReadError> {
        selector::resolve(&self.parts.catalog, selector)
    }
}

/// Reading snapshots.
impl Store {
    /// Opens a snapshot for reading individual chunks, after loading and checking its index.
    ///
    /// # Errors
    /// If the snapshot is absent, or its index is damaged.
    pub fn open_snapshot(&self, id: SnapshotId) -> Result<SnapshotReader, ReadError> {
        SnapshotReader::open(&self.parts.catalog, id)
    }

    /// Writes a snapshot's regions to a target. The index is verified against the manifest's content hash, and every
    /// chunk against its id before it is written.
    ///
    /// # Errors
    /// If the snapshot is absent or damaged, or the target cannot be written. The target then removes what was
    /// written, if it can. A pack that is found damaged is quarantined.
    pub fn restore(
        &self,
        id: SnapshotId,
        target: &dyn RestoreTarget,
        progress: &dyn Progress,
    ) -> Result<RestoreReport, RestoreError> {
        restore::restore(&self.parts.catalog, id, target, progress)
    }

    /// Frees the cache that has grown under load, if no snapshot has needed it for a minute.
    pub fn shrink_idle_cache(&self) {
        self.parts.catalog.pack_store.blocks.shrink_if_idle(Instant::now());
    }
}

/// Receiving from other nodes.
impl Store {
    /// Starts to receive a pack of the given size. The same pack can have several receivers at once.
    ///
    /// # Errors
    /// If the size exceeds the limit for packs, or the disk fails.
    pub fn receive_pack(&self, id: PackId, bytes: u64) -> Result<PackReceiver, ImportError> {
        receive::pack::receive_pack(&self.parts.catalog, id, bytes)
    }

    /// Receives a pack from a file on the store's file system, which must never be written again. The two share their
    /// data if the file system has links.
    ///
    /// # Errors
    /// If the file is not that pack, or the disk is full or fails.
    pub fn adopt_pack(&self, pack: PackRef, source: &Path) -> Result<(), ImportError> {
        receive::pack::adopt_pack(&self.parts.catalog, pack, source)
    }

    /// Makes replayed chunks available to [`Store::reproduce_pack`] and to readers of snapshots under this key.
    ///
    /// # Errors
    /// If the store lacks the key.
    pub fn offer_chunks(&self, key: KeyId, chunks: Vec<Arc<Vec<u8>>>) -> Result<LoggedChunks, Fault> {
        let catalog = &self.parts.catalog;
        Ok(catalog.pack_store.logged.add(&catalog.keys.find(key)?, chunks))
    }

    /// Encodes the blocks of an absent pack whose chunks are logged, or are in the service's newest generation.
    ///
    /// # Errors
    /// If the service has no complete snapshot here, or the newest one cannot be opened.
    pub fn reproduce_pack(
        &self,
        service: &ServiceName,
        directory: &ForeignDirectory,
    ) -> Result<Reproduction, ReadError> {
        receive::reproduce::reproduce_pack(&self.parts.catalog, service, directory)
    }

    /// Removes those of these packs that were received and that no snapshot lists.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn discard_received(&self, packs: &BTreeSet<PackId>) -> Result<(), Fault> {
        receive::pack::discard_received(&self.parts.catalog, packs)
    }

    /// Starts or resumes receiving a pack, including a transfer that an earlier process began. Concurrent callers get
    /// the same receiver. Returns `None` if the pack is already stored.
    ///
    /// # Errors
    /// If the size exceeds the limit for packs, the group list does not match, or the disk fails.
    pub fn receive_groups(
        &self,
        pack: PackRef,
        list: GroupList,
    ) -> Result<Option<Arc<GroupReceiver>>, ImportError> {
        groups::receive_groups(&self.parts.incoming, pack, list)
    }

    /// Stores fully received packs durably, after validating the directories of those whose keys are available. Until
    /// a manifest that lists them is imported, they can be evicted by too many later packs.
    ///
    /// # Errors
    /// If a pack is incomplete or has a damaged directory, or the disk is full or fails. A pack that cannot be synced
    /// is discarded and must be received again.
    pub fn keep_received(&self, receivers: &[Arc<GroupReceiver>]) -> Result<(), ImportError> {
        groups::keep_received(&self.parts.catalog, receivers)
    }

    /// Computes the hashes of a pack's groups from its bytes. They are not verified here; the recipient does that.
    ///
    /// # Errors
    /// If the pack is absent or cannot be read.
    pub fn pack_groups(&self, id: PackId) -> Result<Vec<GroupValue>, ReadError> {
        groups::pack_groups(&self.parts.catalog, id)
    }

    /// Removes partly received packs that have no active receiver, unless another process is receiving packs. Files
    /// that cannot be removed are left for a later call.
    pub fn remove_incoming(&self) {
        incoming::remove_incoming(&self.parts.incoming)
    }

    /// Lists the packs that must be received before these manifests can be imported, those of bases first.
    ///
    /// # Errors
    /// If a manifest is invalid, or a delta's base is neither supplied nor in the store.
    pub fn packs_lacking(&self, manifests: &[Vec<u8>]) -> Result<Vec<PackId>, ImportError> {
        Ok(self.packs_missing(manifests)?.into_iter().map(|pack| pack.id).collect())
    }

    /// Imports manifests whose packs are all present. If the key is available, the packs are checked against the
    /// manifests. All snapshots become visible atomically, and the call is idempotent.
    ///
    /// # Errors
    /// If a manifest is invalid, a base or a pack is missing, or the packs do not match.
    pub fn import(&self, manifests: &[Vec<u8>]) -> Result<Vec<SnapshotId>, ImportError> {
        import::import(&self.parts.catalog, manifests, Extent::Complete)
    }

    /// Opens the last snapshot of these received manifests without importing it. `directories` must contain the
    /// directory of each absent pack, except for those of a format 2 base.
    ///
    /// # Errors
    /// If a manifest is invalid, a directory is missing, or the directories or local packs do not match the
    /// manifests.
    pub fn open_partial(
        &self,
        manifests: &[Vec<u8>],
        directories: &[ForeignDirectory],
        later: Later<'_>,
    ) -> Result<Partial, ImportError> {
        partial::open_partial(&self.parts.catalog, manifests, directories, later)
    }

    /// Decrypts a pack's directory from the last bytes of the pack.
    ///
    /// # Errors
    /// If `tail` is too short, holds no valid directory for this pack, or is encrypted under a missing key.
    pub fn open_directory(&self, pack: PackRef, tail: &[u8]) -> Result<ForeignDirectory, ForeignError> {
        foreign::open_directory(&self.parts.catalog.keys, pack, tail)
    }

    /// Decodes the stored bytes of a run, and returns the wanted chunk followed by its neighbours. Each chunk is
    /// verified against its id, and the first mismatch ends the run.
    ///
    /// # Errors
    /// If the wanted chunk does not match its id, which means that the bytes or the directory are wrong.
    pub fn open_records(
        &self,
        run: &RecordRun,
        stored: &[u8],
    ) -> Result<Vec<(ChunkId, Vec<u8>)>, ForeignError> {
        foreign::open_records(run, stored)
    }

    /// Tells the store where a service's terms branched off and which heads were merged, replacing what it was told
    /// before. The store itself knows only what its own snapshots record; without the rest, it may mistake an ancestor
    /// for a head and keep it.
    pub fn know_branches(&self, service: &ServiceName, branches: KnownBranches) {
        self.parts.catalog.know_branches(service, branches);
    }

    /// Declares the snapshots and packs of a service that the caller relies on, replacing the previous declaration.
    /// The snapshots are not retired, and the packs are not evicted when there are too many received packs.
    pub fn expect(&self, service: &ServiceName, snapshots: BTreeSet<SnapshotId>, packs: BTreeSet<PackId>) {
        self.parts.catalog.expected.set(service, snapshots, packs);
    }
}

/// Garbage collection.
impl Store {
    /// Makes a snapshot, by default the newest, the base of a new generation.
    ///
    /// Its ancestors are dropped unless they are pinned. The other snapshots are rewritten with the same contents,
    /// and their former ids resolve to the new ones. In format 2, older snapshots that differ much from the new base
    /// stay as they are instead, with their base. Promoting a base only drops its ancestors. The commit waits briefly
    /// for a running push.
    ///
    /// # Errors
    /// If there is nothing to promote, a snapshot to keep is damaged, or the disk is full or fails. Nothing is
    /// dropped in those cases.
    pub fn rebase(
        &self,
        service: &ServiceName,
        promote: Option<SnapshotId>,
    ) -> Result<RebaseReport, RebaseError> {
        self.prepare_rebase(service, promote, &NoProgress)?.commit(limits::REBASE_PATIENCE)
    }

    /// Performs the slow part of a rebase: verifies the data to keep, in format 2 only what has changed, and writes
    /// the new base. Pushes of the service can run concurrently.
    ///
    /// # Errors
    /// As for [`rebase`](Self::rebase), or if the operation is cancelled.
    pub fn prepare_rebase(
        &self,
        service: &ServiceName,
        promote: Option<SnapshotId>,
        progress: &dyn Progress,
    ) -> Result<PreparedRebase, RebaseError> {
        self.prepare_rebase_with(service, RebaseOptions { promote, ..RebaseOptions::default() }, progress)
    }

    /// Like [`prepare_rebase`](Self::prepare_rebase), with options such as retention rules for older snapshots.
    ///
    /// # Errors
    /// As for [`prepare_rebase`](Self::prepare_rebase).
    pub fn prepare_rebase_with(
        &self,
        service: &ServiceName,
        options: RebaseOptions,
        progress: &dyn Progress,
    ) -> Result<PreparedRebase, RebaseError> {
        rebase::prepare_rebase_with(&self.parts.catalog, service, options, progress)
    }

    /// Like [`Store::prepare_rebase_with`], but frees as much as [`Store::prepare_gc`] would.
    ///
    /// # Errors
    /// As for [`Store::prepare_rebase_with`].
    pub fn prepare_thorough_rebase(
        &self,
        service: &ServiceName,
        options: RebaseOptions,
        progress: &dyn Progress,
    ) -> Result<PreparedRebase, RebaseError> {
        rebase::prepare_for(rebase::Purpose::Collection, &self.parts.catalog, service, options, progress)
    }

    /// Gives a service's newest snapshot a base in the store's format, over the packs that it has. No snapshot is
    /// dropped, and all ids and pins stay valid. Returns `None` if that snapshot already has the store's format.
    ///
    /// Without this call, the service's next rebase changes its format.
    ///
    /// # Errors
    /// As for [`prepare_rebase`](Self::prepare_rebase).
    pub fn upgrade_service(
        &self,
        service: &ServiceName,
        progress: &dyn Progress,
    ) -> Result<Option<RebaseReport>, RebaseError> {
        rebase::upgrade_service(&self.parts.catalog, service, progress)
    }

    /// Measures the generation of a service's newest snapshot. Live data is what would remain if the newest durable
    /// snapshot, or the newest snapshot if none is durable, became the base now.
    ///
    /// # Errors
    /// If the service has no snapshot, or a pin cannot be read.
    pub fn growth(&self, service: &ServiceName, options: &RebaseOptions) -> Result<Growth, ReadError> {
        growth::growth(&self.parts.catalog, service, options)
    }

    /// Estimates what a rebase of a service would cost and save, without reading any file.
    ///
    /// # Errors
    /// If the service has no snapshot, or the base of its newest one is lost.
    pub fn rebase_estimate(&self, service: &ServiceName) -> Result<RebaseEstimate, ReadError> {
        estimate::estimate(&self.parts.catalog, service)
    }

    /// Lists the snapshots of a service's newest generation that do not descend from its base, which a rebase has
    /// kept.
    ///
    /// # Errors
    /// None at present.
    pub fn held(&self, service: &ServiceName) -> Result<Vec<sustain_proto::SnapshotId>, Fault> {
        growth::held(&self.parts.catalog, service)
    }

    /// Prepares a service's garbage collection: decides what to drop and, if that needs a new generation, writes it.
    ///
    /// The new base is the newest durable snapshot, or the newest snapshot if none is durable. If there is no space
    /// for a new generation, the collection drops what the current generation does not need.
    ///
    /// # Errors
    /// If there is no snapshot, a snapshot to keep is damaged, the disk is full or fails, or the operation is
    /// cancelled. Nothing is dropped in those cases.
    pub fn prepare_gc(
        &self,
        service: &ServiceName,
        options: RebaseOptions,
        progress: &dyn Progress,
    ) -> Result<PreparedGc, RebaseError> {
        collect::prepare_gc(&self.parts.catalog, service, options, progress)
    }

    /// Removes the packs that no snapshot lists: leftovers of interrupted operations, and packs received for
    /// snapshots that never arrived. With `dry_run`, only counts them. Nothing is removed while a manifest is
    /// unreadable, because it may list any pack.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove_unlisted(&self, dry_run: bool) -> Result<UnlistedReport, Fault> {
        // Opening the fragments protects the pages that their manifests name.
        let _fragments = self.look_at_fragments().map_err(FragmentError::into_fault)?;
        collect::remove_unlisted(&self.parts.catalog, &self.parts.incoming, dry_run)
    }

    /// Performs a replica's half of a rebase, dropping the generations older than the given base's.
    ///
    /// A snapshot that the primary kept is dropped only once its new form has arrived. A snapshot that only this node
    /// keeps, such as a head or a pinned one, is rewritten against the new base. A durable snapshot is dropped only
    /// once its successor is durable too. The call is idempotent, and should be repeated whenever more of the
    /// generation arrives or becomes durable.
    ///
    /// # Errors
    /// If `base` is incomplete or not a base, a push or a rebase is in progress, or the disk fails.
    pub fn retire_superseded(&self, base: SnapshotId) -> Result<RetireReport, RebaseError> {
        retire::retire_superseded(&self.parts.catalog, base)
    }

    /// Applies [`retire_superseded`](Self::retire_superseded) to a service's newest base, if a rebase has made it.
    /// Waits up to `patience` for a push or a rebase in progress.
    ///
    /// # Errors
    /// If that is still in progress, or the disk fails.
    pub fn retire_older_generations(
        &self,
        service: &ServiceName,
        patience: Duration,
    ) -> Result<RetireReport, RebaseError> {
        let began = Instant::now();
        loop {
            let bases: Vec<_> =
                self.snapshots(Some(service))?.into_iter().filter(|info| info.base.is_none()).collect();
            let newest = bases.iter().rfind(|info| !info.came_from.is_empty()).filter(|_| bases.len() > 1);
            let Some(base) = newest.map(|info| info.id) else { return Ok(RetireReport::default()) };
            match self.retire_superseded(base) {
                Err(error) if error.kind() == ErrorKind::Busy && began.elapsed() < patience => {
                    std::thread::sleep(limits::BUSY_PAUSE);
                }
                Ok(report) if !(report.dropped.is_empty() && report.kept.is_empty()) => {
                    let dropped = report.dropped.len();
                    let kept = report.kept.len();
                    let bytes = report.bytes_freed;
                    tracing::info!(%service, base = %base.short(), dropped, kept, bytes, "pruned an older generation");
                    return Ok(report);
                }
                outcome => return outcome,
            }
        }
    }

    /// Prunes snapshots of a service that other nodes hold, along with the packs that only they list. Keeps pinned
    /// snapshots, snapshots that the node `own` pushed and that are not yet durable, and the bases of all kept
    /// snapshots.
    ///
    /// # Errors
    /// If a push or a rebase of the service is in progress, or the disk is full or fails.
    pub fn let_go(
        &self,
        service: &ServiceName,
        snapshots: &BTreeSet<SnapshotId>,
        own: NodeId,
    ) -> Result<LetGo, RebaseError> {
        prune::let_go(&self.parts.catalog, service, snapshots, own)
    }

    /// Keeps a snapshot and its base from [`Store::retire_superseded`] and [`Store::let_go`]. The call does not block,
    /// so a removal that has begun still completes. A later import of the snapshot waits for that removal.
    pub fn use_snapshot(&self, id: SnapshotId) -> SnapshotInUse {
        self.parts.catalog.expected.use_snapshot(id)
    }

    /// Drops all snapshots of a service that are encrypted under these keys, with their pins and packs. Snapshots under
    /// other keys belong to another service of the same name, and stay. The call is idempotent.
    ///
    /// # Errors
    /// If a push or a rebase of the service is in progress, a pin is damaged, or the disk fails.
    pub fn purge(&self, service: &ServiceName, keys: &BTreeSet<KeyId>) -> Result<LetGo, RebaseError> {
        prune::purge(&self.parts.catalog, service, keys)
    }

    /// Permanently drops the snapshots whose manifests are missing or unreadable, and the deltas of such bases.
    /// Returns their ids; with `dry_run`, does nothing else.
    ///
    /// Their packs are removed at the next open or, if the journal was rebuilt, when unlisted packs are collected.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn forget_lost(&self, dry_run: bool) -> Result<BTreeSet<SnapshotId>, Fault> {
        prune::forget_lost(&self.parts.catalog, dry_run)
    }

    /// Pins a snapshot under a name, so that it is kept until it is unpinned. The call is idempotent.
    ///
    /// # Errors
    /// If the snapshot is absent, another snapshot has a pin with this name, or the disk is full or fails.
    pub fn pin(&self, snapshot: SnapshotId, name: &PinName) -> Result<NamedPin, PinError> {
        named_pins::pin(&self.parts.catalog, snapshot, name)
    }

    /// Removes a pin. Snapshots that only it kept are dropped by the next rebase.
    ///
    /// # Errors
    /// If there is no such pin, or the disk fails.
    pub fn unpin(&self, name: &PinName) -> Result<(), PinError> {
        named_pins::unpin(&self.parts.catalog, name)
    }

    /// Lists the named pins, ordered by name.
    ///
    /// # Errors
    /// If a pin cannot be read.
    pub fn pins(&self) -> Result<Vec<NamedPin>, PinError> {
        named_pins::pins(&self.parts.catalog)
    }

    /// Reads the records of a service's removed pins.
    ///
    /// # Errors
    /// If the directory of the pins cannot be listed.
    pub fn removed_pins(&self, service: &ServiceName) -> Result<RemovedPins, Fault> {
        RemovedPins::read(&self.parts.catalog, service)
    }
}

/// Keys.
impl Store {
    /// Generates a new key for a service and returns its id. The next rebase re-encrypts everything that it keeps
    /// under the new key, and the old key is removed once nothing needs it. Does nothing if a key change is already
    /// waiting for its rebase.
    ///
    /// # Errors
    /// If a cluster manages the keys, the service is unknown, its key is lost, or the disk fails.
    pub fn change_key(&self, service: &ServiceName) -> Result<KeyId, ChangeKeyError> {
        key_rotation::change_key(&self.parts.catalog, service)
    }

    /// Sets the secrets that the cluster distributes for a service, oldest first, replacing earlier ones. `sealing`
    /// names the key for new bases; without it, the key is derived from the cluster's secret. A secret file of the
    /// service takes precedence. The secrets stay in memory.
    pub fn share_keys(&self, service: &ServiceName, secrets: &[Secret], sealing: Option<KeyId>) {
        self.parts.catalog.keys.change(|ring| ring.share(service, secrets, sealing));
    }

    /// Sets the cluster's calendar, by which retention counts days. It stays in memory.
    pub fn set_calendar(&self, calendar: Calendar) {
        *self.parts.catalog.calendar.lock() = calendar;
    }

    /// The calendar that was last set.
    #[must_use]
    pub fn calendar(&self) -> Calendar {
        self.parts.catalog.calendar.lock().clone()
    }

    /// Refuses new snapshots under these keys until the store is closed, because their service is purged.
    pub fn ban_keys(&self, keys: impl IntoIterator<Item = KeyId>) {
        self.parts.catalog.keys.change(|ring| ring.banned.extend(keys));
    }

    /// The keys that were passed to [`Store::ban_keys`].
    #[must_use]
    pub fn banned_keys(&self) -> BTreeSet<KeyId> {
        self.parts.catalog.keys.with(|ring| ring.banned.clone())
    }

    /// Returns a service's secrets for backup, or `None` if the store has no key file for it.
    ///
    /// # Errors
    /// If the key file cannot be read.
    pub fn secrets(&self, service: &ServiceName) -> Result<Option<Secrets>, Fault> {
        key_files::read(self.parts.catalog.disk.as_ref(), &self.parts.catalog.layout, service)
    }

    /// The key that authenticates operators' requests about a service, or `None` if this node lacks the service's
    /// newest key. It reveals nothing about the keys of snapshots.
    #[must_use]
    pub fn control_key(&self, service: &ServiceName) -> Option<[u8; 32]> {
        self.parts.catalog.keys.of_service(service).map(|key| key.control())
    }

    /// The secret that encrypts a checkpoint log under this key of a service, if the store has the key.
    #[must_use]
    pub fn log_secret(&self, key: KeyId) -> Option<[u8; 32]> {
        self.parts.catalog.keys.find(key).ok().map(|key| key.log())
    }

    /// The key with this id, if the store has it.
    #[must_use]
    pub fn service_key(&self, id: KeyId) -> Option<ServiceKey> {
        self.parts.catalog.keys.find(id).ok()
    }

    /// Returns the key of the service's newest snapshot if that key is missing.
    #[must_use]
    pub fn lacks_key(&self, service: &ServiceName) -> Option<KeyId> {
        key_rotation::lacks_key(&self.parts.catalog, service)
    }

    /// Lists the keys of all known services.
    #[must_use]
    pub fn all_keys(&self) -> Vec<ServiceKeys> {
        key_rotation::all_keys(&self.parts.catalog)
    }

    /// Lists a service's keys: those that are available and those that its snapshots name.
    #[must_use]
    pub fn keys(&self, service: &ServiceName) -> ServiceKeys {
        key_rotation::keys(&self.parts.catalog, service)
    }
}

/// Fragments.
impl Store {
    /// Opens the store's fragments for writing, and removes partly written records. This process owns the fragments
    /// until the last handle is dropped.
    ///
    /// # Errors
    /// [`FragmentError::Busy`] if another process owns them, or if the disk fails.
    pub fn fragments(&self) -> Result<Fragments, FragmentError> {
        fragments::open::fragments(&self.parts.fragments)
    }

    /// Opens a read-only view of the store's current fragments, or returns `None` if it has never had any. Another
    /// process may own them; a fragment that it drops later is reported as not found when read.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn look_at_fragments(&self) -> Result<Option<Fragments>, FragmentError> {
        fragments::open::look_at_fragments(&self.parts.fragments)
    }

    /// Drops the fragments that no kept manifest and no snapshot lists; with `dry_run`, only counts them. Returns
    /// `None` if the store has no fragments, or if another process owns them and sweeps them itself.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn sweep_fragments(&self, dry_run: bool) -> Result<Option<FragmentsFreed>, FragmentError> {
        fragments::sweep::sweep_fragments(&self.parts.fragments, dry_run)
    }

    /// Encodes a local pack, passes the wanted fragments to the sink, and returns the fragment manifest that lists
    /// all fragments. The pack is verified against its id along the way.
    ///
    /// # Errors
    /// If the pack is absent or damaged, or the sink fails. A damaged pack is quarantined.
    pub fn cut_pack(
        &self,
        service: &ServiceName,
        pack: PackId,
        cut: Cut,
        wanted: &[u8],
        pace: Pace,
        sink: &mut FragmentSink<'_>,
    ) -> Result<Sheet, FragmentError> {
        fragments::encode::cut_pack(&self.parts.fragments, service, pack, cut, wanted, pace, sink)
    }

    /// Encodes some fragments of a local pack and passes them to the sink. They are verified against the fragment
    /// manifest after the last byte.
    ///
    /// # Errors
    /// If the pack is absent, the result does not match the fragment manifest, or the sink fails.
    pub fn make_fragments(
        &self,
        sheet: &Sheet,
        wanted: &[u8],
        pace: Pace,
        sink: &mut FragmentSink<'_>,
    ) -> Result<(), FragmentError> {
        fragments::encode::make_fragments(&self.parts.fragments, sheet, wanted, pace, sink)
    }

    /// Opens a fragment of a local pack for encoding on demand.
    ///
    /// # Errors
    /// If the pack is absent, or `index` is out of range.
    pub fn open_cut(&self, pack: PackId, cut: Cut, index: u8) -> Result<CutReader, FragmentError> {
        cut_reader::open_cut(&self.parts.fragments, pack, cut, index)
    }
}

/// Verification.
impl Store {
    /// Verifies the entire store without modifying it. This is [`Store::verify_with`] with the default options.
    ///
    /// # Errors
    /// If it is cancelled, or the disk fails.
    pub fn verify(&self, progress: &dyn Progress) -> Result<VerifyReport, VerifyError> {
        self.verify_with(&VerifyOptions::default(), progress)
    }

    /// Verifies what the options select, and reports any damage. If a key is missing, only the hashes of its packs
    /// and manifests are checked. Other operations can run concurrently.
    ///
    /// # Errors
    /// If it is cancelled, the scope matches nothing, or the disk fails.
    pub fn verify_with(
        &self,
        options: &VerifyOptions,
        progress: &dyn Progress,
    ) -> Result<VerifyReport, VerifyError> {
        verify::verify_with(&self.parts.catalog, &self.parts.fragments, options, progress)
    }

    /// Reports when the store was last scrubbed.
    #[must_use]
    pub fn scrubbed(&self) -> Scrubbed {
        scrub_log::scrubbed(&self.parts.catalog, &self.parts.scrubbed)
    }

    /// The total size of all packs, in bytes.
    #[must_use]
    pub fn packs_bytes(&self) -> u64 {
        self.parts.catalog.state().packs.totals().1
    }

    /// Measures what a service's newest snapshot, its history and each of its pins take in this store.
    #[must_use]
    pub fn space(&self, service: &ServiceName) -> space::Space {
        space::measure(&self.parts.catalog, service)
    }

    /// The free space that a node keeps for deletions, a rebase and its own records. The call does not use the disk.
    #[must_use]
    pub fn reserve_bytes(&self) -> u64 {
        space::reserve_bytes(&self.parts.catalog.cached_state())
    }

    /// Reads a pack and quarantines it if its file is missing or damaged. Snapshots that need it are then incomplete
    /// until it is received again.
    ///
    /// Returns whether the pack is now absent although a snapshot lists it or it was present before the call.
    ///
    /// # Errors
    /// If the disk fails in a way that does not indicate damage to the pack.
    pub fn set_aside_if_damaged(&self, id: PackId) -> Result<bool, Fault> {
        bad_packs::set_aside_if_damaged(&self.parts.catalog, id)
    }

    /// Takes a damaged pack out of quarantine, so that the snapshots that need it count as complete until its damage is
    /// found again. Does nothing if a good copy has arrived.
    ///
    /// # Errors
    /// If the disk fails, or the pack is not in quarantine.
    pub fn reinstate(&self, id: PackId) -> Result<(), Fault> {
        bad_packs::reinstate(&self.parts.catalog, id)
    }

    /// Returns the packs that snapshots list and that are known to be missing or damaged.
    #[must_use]
    pub fn bad_packs(&self) -> Vec<BadPack> {
        bad_packs::bad_packs(&self.parts.catalog)
    }
}

/// The store's format.
impl Store {
    /// Like [`Store::open`], which gives a new store format 2, but gives it `format`. An existing store keeps its own.
    ///
    /// # Errors
    /// As for [`Store::open`].
    pub fn open_as(dir: &Path, options: StoreOptions, format: StoreFormat) -> Result<Self, OpenError> {
        Ok(Self { parts: Arc::new(open::open(dir, options, format)?) })
    }

    /// The format of new generations. Older ones keep theirs until they are rebased.
    #[must_use]
    pub fn format(&self) -> StoreFormat {
        self.parts.catalog.try_refresh();
        self.parts.catalog.format()
    }

    /// Switches the store to format 2, after which releases that know only format 1 refuse it. No snapshot changes.
    /// The call is idempotent, and importing a format 2 snapshot has the same effect.
    ///
    /// # Errors
    /// If a process of such a release has the store open, or the disk is full or fails. The store then has either
    /// format.
    pub fn upgrade(&self) -> Result<(), Fault> {
        let catalog = &self.parts.catalog;
        with_reserve(catalog.disk.as_ref(), &catalog.layout, || catalog.begin_commit()?.upgrade())
    }

    /// The capabilities that this node's cluster has enabled. The call does not use the disk.
    #[must_use]
    pub fn capabilities(&self) -> CapabilitySet {
        self.parts.catalog.capabilities.get()
    }

    /// Records that this node's cluster has enabled these capabilities.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn enable_capabilities(&self, capabilities: CapabilitySet) -> io::Result<()> {
        self.parts.catalog.capabilities.enable(capabilities)
    }
}

/// Replicating large snapshots. The cost of these calls does not depend on the number of packs in the store.
impl Store {
    /// Whether a snapshot lists a pack, directly or in a page. The pack need not be present.
    #[must_use]
    pub fn is_listed(&self, id: &PackId) -> bool {
        self.parts.catalog.state().lists(id)
    }

    /// Reads a page of a pack list. No snapshot needs to list it yet.
    ///
    /// # Errors
    /// If it is absent or damaged.
    pub fn pack_page(&self, page: &PackRef) -> Result<Arc<PackPage>, ReadError> {
        if !self.has_pack(&page.id) {
            return Err(ReadError::PackNotFound { id: page.id });
        }
        Ok(self.parts.catalog.pack_store.page(page)?)
    }

    /// Like [`Store::packs_lacking`], with sizes. Absent pages come first; once they are stored, the call also returns
    /// the absent packs that they list.
    ///
    /// # Errors
    /// If a manifest is invalid, a delta's base is neither supplied nor in the store, or a page is damaged.
    pub fn packs_missing(&self, manifests: &[Vec<u8>]) -> Result<Vec<PackRef>, ImportError> {
        import::packs_missing(&self.parts.catalog, manifests)
    }

    /// Lists up to `max` absent packs of a snapshot in this store and of its base.
    ///
    /// # Errors
    /// If the snapshot or its base is absent.
    pub fn packs_absent(&self, id: SnapshotId, max: usize) -> Result<Vec<PackRef>, ReadError> {
        query::packs_absent(&self.parts.catalog, id, max)
    }

    /// Like [`Store::import`], but of a format 2 base only the pages must be present, and its generation is not
    /// checked. The snapshots are incomplete until the other packs have been received, which is not reported as damage.
    ///
    /// # Errors
    /// As for [`Store::import`].
    pub fn import_remote(&self, manifests: &[Vec<u8>]) -> Result<Vec<SnapshotId>, ImportError> {
        import::import(&self.parts.catalog, manifests, Extent::Remote)
    }

    /// Like [`Store::snapshots_known`], but lists only the snapshots that can be continued: those that are complete,
    /// and those that lack only packs of a [remote](Store::import_remote) base.
    #[must_use]
    pub fn snapshots_usable(&self, service: &ServiceName) -> Vec<(SnapshotInfo, bool)> {
        query::snapshots_usable(&self.parts.catalog, service)
    }

    /// Like [`Store::open_snapshot`], but the reader fetches the index nodes and single chunks of a remote base from
    /// the service's [source](Store::set_remote).
    ///
    /// # Errors
    /// As for [`Store::open_snapshot`].
    pub fn open_snapshot_fetching(&self, id: SnapshotId) -> Result<SnapshotReader, ReadError> {
        SnapshotReader::open_with(&self.parts.catalog, id, Absent::Fetched)
    }

    /// Stops and starts expecting packs, in this order and independently of [`Store::expect`]. They are not evicted,
    /// do not count towards the limit of received packs, and stay when the last snapshot that lists them is dropped.
    pub fn expect_packs(&self, add: &[PackId], remove: &[PackId]) {
        self.parts.catalog.expected.change_packs(add, remove);
    }

    /// Like [`Store::mark_durable`] for several snapshots, with at most one write. Returns those that are absent.
    ///
    /// # Errors
    /// If the journal cannot be written.
    pub fn mark_all_durable(&self, levels: &[(SnapshotId, u32)]) -> Result<Vec<SnapshotId>, Fault> {
        query::mark_all_durable(&self.parts.catalog, levels)
    }
}
