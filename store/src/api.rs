//! The public [`Store`]: a facade that passes each operation the components it needs.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::{
    ChunkId, Cut, GroupList, GroupValue, KeyId, Lineage, Manifest, NodeId, PackId, PackRef, PinName,
    ServiceName, Sheet, SnapshotId,
};

use crate::error::{Fault, OpenError, ReadError};
use crate::format::secret::Secrets;
use crate::fragments::Fragments;
use crate::fragments::cut_reader::{self, CutReader};
use crate::fragments::encode::FragmentSink;
use crate::fragments::error::FragmentError;
use crate::fragments::sweep::FragmentsFreed;
use crate::gc::collect::{self, PreparedGc, UnlistedReport};
use crate::gc::growth;
use crate::gc::key_rotation::{self, ChangeKeyError, ServiceKeys};
use crate::gc::named_pins::{self, NamedPin, PinError};
use crate::gc::policy::Growth;
use crate::gc::prune::{self, LetGo};
use crate::gc::rebase::error::RebaseError;
use crate::gc::rebase::report::RebaseReport;
use crate::gc::rebase::{self, PreparedRebase, RebaseOptions};
use crate::gc::retire::{self, RetireReport};
use crate::open::{self, OpenReport, Parts, StoreOptions};
use crate::read::foreign::{self, ForeignDirectory, ForeignError, RecordRun};
use crate::read::query::{self, PackReader, SnapshotInfo};
use crate::read::reader::SnapshotReader;
use crate::read::restore::target::RestoreTarget;
use crate::read::restore::{self, RestoreError, RestoreReport};
use crate::read::selector;
use crate::receive::groups::{self, GroupReceiver};
use crate::receive::import::{self, ImportError};
use crate::receive::incoming;
use crate::receive::pack::PackReceiver;
use crate::receive::partial::{self, Later, Partial};
use crate::state::catalog::quarantine::{self, BadPack};
use crate::state::keys::key_files;
use crate::sys::disk::Disk;
use crate::sys::parallel::Pace;
use crate::sys::progress::{NoProgress, Progress};
use crate::verify::scrub_log::{self, Scrubbed};
use crate::verify::{VerifyError, VerifyOptions, VerifyReport};
use crate::write::error::PushError;
use crate::write::push::{self, Push};
use crate::write::request::PushRequest;
use crate::{fragments, limits, receive, verify};

/// An open store. Cheap to clone; all clones are one store, which closes when the last one is dropped.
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
    /// Opens a store, beside other processes that have it open. What dead ones left is removed; a database that is
    /// lost or damaged is made anew from packs and manifests, which [`Store::opened`] then says. On a read-only file
    /// system both happen in memory only, and what would change the store fails.
    ///
    /// # Errors
    /// If there is none, if the key is not its key, if another process does not come to the end of a commit, or if
    /// the disk fails.
    pub fn open(dir: &Path, options: StoreOptions) -> Result<Self, OpenError> {
        Ok(Self { parts: Arc::new(open::open(dir, options)?) })
    }

    /// Its folder.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.parts.catalog.layout.root()
    }

    /// The disk that it is on, for what is to be kept beside it.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.parts.catalog.disk
    }

    /// What opening found.
    #[must_use]
    pub fn opened(&self) -> &OpenReport {
        &self.parts.report
    }
}

/// Writing snapshots.
impl Store {
    /// Begins a push: reads the parent's index and what the generation has stored. One push of a service at a
    /// time, and none in the moment in which a rebase is committed.
    ///
    /// # Errors
    /// Busy, or if what the push continues can't be read.
    pub fn begin_push(&self, request: PushRequest) -> Result<Push, PushError> {
        push::begin_push(&self.parts.writer, request)
    }
}

/// Queries.
impl Store {
    /// The services that have snapshots here.
    ///
    /// # Errors
    /// None at present.
    pub fn services(&self) -> Result<Vec<ServiceName>, ReadError> {
        Ok(self.parts.catalog.state().services().into_iter().collect())
    }

    /// The snapshots that are whole here, oldest first, of one service or of all, one after the other.
    ///
    /// # Errors
    /// None at present.
    pub fn snapshots(&self, service: Option<&ServiceName>) -> Result<Vec<SnapshotInfo>, ReadError> {
        query::snapshots(&self.parts.catalog, service)
    }

    /// All snapshots of a service that are known here, oldest first, and whether each can be read whole: files that it
    /// needs may be missing or damaged. [`Store::bad_packs`] says which packs these are.
    #[must_use]
    pub fn snapshots_known(&self, service: &ServiceName) -> Vec<(SnapshotInfo, bool)> {
        query::snapshots_known(&self.parts.catalog, service)
    }

    /// A snapshot's manifest, decoded and as the bytes that its id names.
    ///
    /// # Errors
    /// If it is not here.
    pub fn manifest(&self, id: SnapshotId) -> Result<(Manifest, Vec<u8>), ReadError> {
        query::manifest(&self.parts.catalog, id)
    }

    /// The encoded manifests that a snapshot needs: its base's, then its own; or its own if it is a base.
    ///
    /// # Errors
    /// If one is not here.
    pub fn manifests_for(&self, id: SnapshotId) -> Result<Vec<Vec<u8>>, ReadError> {
        query::manifests_for(&self.parts.catalog, id)
    }

    /// The packs that a snapshot needs: its base's, then its own.
    ///
    /// # Errors
    /// If its manifest or its base's is not here.
    pub fn packs_needed(&self, id: SnapshotId) -> Result<Vec<PackRef>, ReadError> {
        query::packs_needed(&self.parts.catalog, id)
    }

    /// Whether a snapshot is known here by this id, whole or not.
    #[must_use]
    pub fn has_snapshot(&self, id: &SnapshotId) -> bool {
        self.parts.catalog.state().snapshots.contains_key(id)
    }

    /// The packs that snapshots list and that are here.
    #[must_use]
    pub fn packs_listed(&self) -> BTreeSet<PackId> {
        query::packs_listed(&self.parts.catalog)
    }

    /// Whether a pack is here.
    #[must_use]
    pub fn has_pack(&self, id: &PackId) -> bool {
        self.parts.catalog.state().packs.contains_key(id)
    }

    /// Bytes of a pack, if it is here.
    #[must_use]
    pub fn pack_bytes(&self, id: &PackId) -> Option<u64> {
        self.parts.catalog.state().packs.get(id).copied()
    }

    /// Opens a pack to send it somewhere.
    ///
    /// # Errors
    /// If it is not here.
    pub fn read_pack(&self, id: PackId) -> Result<PackReader, ReadError> {
        query::read_pack(&self.parts.catalog, id)
    }

    /// Opens a pack, or what is left of one that was set aside as damaged: for single parts of it, each of which is
    /// checked by whoever uses it.
    ///
    /// # Errors
    /// If there is nothing of it here.
    pub fn read_remains(&self, id: PackId) -> Result<PackReader, ReadError> {
        query::read_remains(&self.parts.catalog, id)
    }

    /// Notes that enough other nodes have a snapshot to survive so many losses.
    ///
    /// # Errors
    /// If it is not here, or the database fails.
    pub fn mark_durable(&self, id: SnapshotId, level: u32) -> Result<(), ReadError> {
        query::mark_durable(&self.parts.catalog, id, level)
    }

    /// The snapshot that a text names: a whole id, the beginning of one (at least 4 digits),
    /// `SERVICE@latest`, or `SERVICE@-1` for the one before, and so on. An id from before a rebase names
    /// the snapshot that holds its contents now.
    ///
    /// # Errors
    /// If the text names none, or several, or one whose manifest is missing or damaged.
    pub fn resolve(&self, selector: &str) -> Result<SnapshotId, ReadError> {
        selector::resolve(&self.parts.catalog, selector)
    }
}

/// Reading snapshots.
impl Store {
    /// Opens a snapshot for reading single chunks. Its index is read and checked here.
    ///
    /// # Errors
    /// If the snapshot is not here, or its index is damaged.
    pub fn open_snapshot(&self, id: SnapshotId) -> Result<SnapshotReader, ReadError> {
        SnapshotReader::open(&self.parts.catalog, id)
    }

    /// Writes a snapshot's regions. Every chunk is compared with its id before it is written, and the
    /// index with the manifest's hash of the contents.
    ///
    /// # Errors
    /// If the snapshot is not here, is damaged, or the target can't be written. A target that can do so
    /// has then removed what was written. A pack that is found to be damaged is set aside.
    pub fn restore(
        &self,
        id: SnapshotId,
        target: &dyn RestoreTarget,
        progress: &dyn Progress,
    ) -> Result<RestoreReport, RestoreError> {
        restore::restore(&self.parts.catalog, id, target, progress)
    }
}

/// Receiving from other nodes.
impl Store {
    /// Begins to receive a pack of so many bytes. Several may receive the same one at a time.
    ///
    /// # Errors
    /// If it is larger than packs may be, or the disk fails.
    pub fn receive_pack(&self, id: PackId, bytes: u64) -> Result<PackReceiver, ImportError> {
        receive::pack::receive_pack(&self.parts.catalog, id, bytes)
    }

    /// Removes packs that were received and that no snapshot lists. Others stay.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn discard_received(&self, packs: &BTreeSet<PackId>) -> Result<(), Fault> {
        receive::pack::discard_received(&self.parts.catalog, packs)
    }

    /// Begins to receive a pack whose groups are known, or goes on where somebody has stopped, be it an earlier
    /// process. Who receives it at the same time gets the same receiver. None if the pack is here already.
    ///
    /// # Errors
    /// If it is larger than packs may be, the list is another piece's, or the disk fails.
    pub fn receive_groups(
        &self,
        pack: PackRef,
        list: GroupList,
    ) -> Result<Option<Arc<GroupReceiver>>, ImportError> {
        groups::receive_groups(&self.parts.incoming, pack, list)
    }

    /// Gives packs their names, of which all groups are here: checks the directories of those whose keys are here, and
    /// syncs. They are kept until a manifest that lists them is imported, or until too many others came after them.
    ///
    /// # Errors
    /// If a pack is not whole or its directory is damaged, or the disk is full or fails. One that could not be synced
    /// is discarded, and has to come again.
    pub fn keep_received(&self, receivers: &[Arc<GroupReceiver>]) -> Result<(), ImportError> {
        groups::keep_received(&self.parts.catalog, receivers)
    }

    /// The values of a pack's groups, computed from its bytes. They are not checked: whoever gets them does.
    ///
    /// # Errors
    /// If it is not here, or can't be read.
    pub fn pack_groups(&self, id: PackId) -> Result<Vec<GroupValue>, ReadError> {
        groups::pack_groups(&self.parts.catalog, id)
    }

    /// Removes what came of packs that nobody receives any more, unless another process receives some. What can't be
    /// removed now is another time.
    pub fn remove_incoming(&self) {
        incoming::remove_incoming(&self.parts.incoming)
    }

    /// Which packs are still to be received before these manifests can be imported, bases' first.
    ///
    /// # Errors
    /// If they don't decode, or a delta's base is neither among them nor here.
    pub fn packs_lacking(&self, manifests: &[Vec<u8>]) -> Result<Vec<PackId>, ImportError> {
        import::packs_lacking(&self.parts.catalog, manifests)
    }

    /// Makes snapshots of manifests whose packs are all here. If their keys are here too, checks that the packs hold
    /// what the manifests say; then all become visible at once, or none. May be repeated.
    ///
    /// # Errors
    /// If they don't decode, a base or a pack is missing, or the packs hold something else.
    pub fn import(&self, manifests: &[Vec<u8>]) -> Result<Vec<SnapshotId>, ImportError> {
        import::import(&self.parts.catalog, manifests)
    }

    /// Opens the last snapshot of these manifests, as they came from elsewhere, without importing it. For each of its
    /// packs that is not here, its directory is given.
    ///
    /// # Errors
    /// If the manifests don't decode, a directory is missing, or the directories and what is here contradict them.
    pub fn open_partial(
        &self,
        manifests: &[Vec<u8>],
        directories: &[ForeignDirectory],
        later: Later<'_>,
    ) -> Result<Partial, ImportError> {
        partial::open_partial(&self.parts.catalog, manifests, directories, later)
    }

    /// Takes the last bytes of a pack, and opens the directory in them.
    ///
    /// # Errors
    /// If they are too few, hold no directory of such a pack, or are sealed under a key that is not here.
    pub fn open_directory(&self, pack: PackRef, tail: &[u8]) -> Result<ForeignDirectory, ForeignError> {
        foreign::open_directory(&self.parts.catalog.keys, pack, tail)
    }

    /// The plain bytes of the chunk that a run is for, and then of others in it, from its stored bytes. Each is
    /// compared with its id; one that is something else ends the run.
    ///
    /// # Errors
    /// If the chunk is not what its id says: the bytes or the directory are false.
    pub fn open_records(
        &self,
        run: &RecordRun,
        stored: &[u8],
    ) -> Result<Vec<(ChunkId, Vec<u8>)>, ForeignError> {
        foreign::open_records(run, stored)
    }

    /// Where a service's terms branched off, instead of what was given before. The store knows of those whose snapshots
    /// are here; without the others it may take an ancestor for a head, which stays.
    pub fn know_lineage(&self, service: &ServiceName, lineage: Lineage) {
        self.parts.catalog.know_lineage(service, lineage);
    }

    /// Counts on these snapshots of a service, and on these packs, instead of those that were given before: retiring
    /// leaves the snapshots, and received packs are not dropped for being too many.
    pub fn expect(&self, service: &ServiceName, snapshots: BTreeSet<SnapshotId>, packs: BTreeSet<PackId>) {
        self.parts.catalog.expected.set(service, snapshots, packs);
    }
}

/// Garbage collection.
impl Store {
    /// Makes a snapshot, by default the newest one, the base of a new generation. Its ancestors are
    /// dropped, but for pinned ones; the others are described anew and keep their contents. Ids
    /// from before lead to the new ones. Promoting a base changes nothing but dropping its ancestors.
    /// A push that goes on at the end of it is waited for, but not for long.
    ///
    /// # Errors
    /// If there is nothing to promote, if something that must be kept is damaged, or if the disk is full
    /// or fails. Nothing is dropped then.
    pub fn rebase(
        &self,
        service: &ServiceName,
        promote: Option<SnapshotId>,
    ) -> Result<RebaseReport, RebaseError> {
        self.prepare_rebase(service, promote, &NoProgress)?.commit(limits::REBASE_PATIENCE)
    }

    /// Does all of a rebase that takes long: reads and checks what is to be kept, and writes the new base.
    /// Pushes of the service may go on beside it.
    ///
    /// # Errors
    /// As [`rebase`](Self::rebase), or if it was stopped.
    pub fn prepare_rebase(
        &self,
        service: &ServiceName,
        promote: Option<SnapshotId>,
        progress: &dyn Progress,
    ) -> Result<PreparedRebase, RebaseError> {
        self.prepare_rebase_with(service, RebaseOptions { promote, ..RebaseOptions::default() }, progress)
    }

    /// The same, with older snapshots kept by a retention.
    ///
    /// # Errors
    /// As [`prepare_rebase`](Self::prepare_rebase).
    pub fn prepare_rebase_with(
        &self,
        service: &ServiceName,
        options: RebaseOptions,
        progress: &dyn Progress,
    ) -> Result<PreparedRebase, RebaseError> {
        rebase::prepare_rebase_with(&self.parts.catalog, service, options, progress)
    }

    /// How far the generation of a service's newest snapshot has grown. What is needed of it is what would stay if its
    /// newest durable snapshot became a base now, or the newest one if none is durable.
    ///
    /// # Errors
    /// If there is no snapshot of the service, or a pin can't be read.
    pub fn growth(&self, service: &ServiceName, options: &RebaseOptions) -> Result<Growth, ReadError> {
        growth::growth(&self.parts.catalog, service, options)
    }

    /// The snapshots of a service's newest generation that don't follow its base: those that a rebase has kept.
    ///
    /// # Errors
    /// None at present.
    pub fn held(&self, service: &ServiceName) -> Result<Vec<sustain_proto::SnapshotId>, Fault> {
        growth::held(&self.parts.catalog, service)
    }

    /// Prepares the collection of a service: decides what goes, and does what takes long if that needs a new
    /// generation. Its base is the newest durable snapshot, or the newest one if none is durable. Where the disk has no
    /// room for a new generation, it lets go of what the present one can do without.
    ///
    /// # Errors
    /// If there is no snapshot, if something that stays is damaged, if the disk is full or fails, or if it was stopped.
    /// Nothing is dropped then.
    pub fn prepare_gc(
        &self,
        service: &ServiceName,
        options: RebaseOptions,
        progress: &dyn Progress,
    ) -> Result<PreparedGc, RebaseError> {
        collect::prepare_gc(&self.parts.catalog, service, options, progress)
    }

    /// Packs that no snapshot lists: what interrupted work left, and what was received for snapshots that never came.
    /// Removes them, unless it is only to say which. With a manifest that can't be read none is known to be unneeded.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove_unlisted(&self, dry_run: bool) -> Result<UnlistedReport, Fault> {
        collect::remove_unlisted(&self.parts.catalog, &self.parts.incoming, dry_run)
    }

    /// A follower's half of a rebase: older generations than the given base's go. What the base's server has kept is
    /// waited for, and goes when it is here in its new form. What only this node has a reason to keep (a head, a pin)
    /// is described by the new base here. Nothing durable goes before what supersedes it is durable too. May be
    /// repeated, and is to be, when more of the generation has come or has become durable.
    ///
    /// # Errors
    /// If the base is not whole here or is no base, if a push or rebase is going on, or if the disk fails.
    pub fn retire_superseded(&self, base: SnapshotId) -> Result<RetireReport, RebaseError> {
        retire::retire_superseded(&self.parts.catalog, base)
    }

    /// Lets go of those of a service's snapshots that somebody else was said to hold, with the packs that only they
    /// list. What is pinned stays, what this node pushed and nobody else was said to have, and bases that something
    /// that stays needs.
    ///
    /// # Errors
    /// If a push or rebase of the service is going on, or the disk is full or fails.
    pub fn let_go(
        &self,
        service: &ServiceName,
        snapshots: &BTreeSet<SnapshotId>,
        own: NodeId,
    ) -> Result<LetGo, RebaseError> {
        prune::let_go(&self.parts.catalog, service, snapshots, own)
    }

    /// Lets go, for good, of the snapshots whose manifests are missing or can't be read, and of what can't be read
    /// without them: the deltas of such a base. Their packs go at the next opening, or when what no snapshot lists is
    /// collected if the journal was made anew. Which these are; with `dry_run` that is all.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn forget_lost(&self, dry_run: bool) -> Result<BTreeSet<SnapshotId>, Fault> {
        prune::forget_lost(&self.parts.catalog, dry_run)
    }

    /// Keeps a snapshot, under this name, until it is unpinned. Doing it again changes nothing.
    ///
    /// # Errors
    /// If the snapshot is not here, another one has a pin of this name, or the disk is full or fails.
    pub fn pin(&self, snapshot: SnapshotId, name: &PinName) -> Result<NamedPin, PinError> {
        named_pins::pin(&self.parts.catalog, snapshot, name)
    }

    /// Takes a pin away. What only it kept goes at the next rebase.
    ///
    /// # Errors
    /// If there is none of this name, or the disk fails.
    pub fn unpin(&self, name: &PinName) -> Result<(), PinError> {
        named_pins::unpin(&self.parts.catalog, name)
    }

    /// The pins that people have set, by name.
    ///
    /// # Errors
    /// If one can't be read.
    pub fn pins(&self) -> Result<Vec<NamedPin>, PinError> {
        named_pins::pins(&self.parts.catalog)
    }
}

/// Keys.
impl Store {
    /// Has a service's next rebase seal everything that stays of it under a new key, whose id is returned. The old one
    /// opens what it sealed until then, and goes by itself when nothing is left of that. If a change is waiting for
    /// its rebase already, nothing is done.
    ///
    /// # Errors
    /// If the keys are a cluster's, if nothing of the service is here, if its key is lost, or if the disk fails.
    pub fn change_key(&self, service: &ServiceName) -> Result<KeyId, ChangeKeyError> {
        key_rotation::change_key(&self.parts.catalog, service)
    }

    /// The secrets of a service, to be kept in a safe place; none if the store has none of its own.
    ///
    /// # Errors
    /// If the file can't be read.
    pub fn secrets(&self, service: &ServiceName) -> Result<Option<Secrets>, Fault> {
        key_files::read(self.parts.catalog.disk.as_ref(), &self.parts.catalog.layout, service)
    }

    /// The key that the newest snapshot of a service here is sealed under, if it is not here.
    #[must_use]
    pub fn lacks_key(&self, service: &ServiceName) -> Option<KeyId> {
        key_rotation::lacks_key(&self.parts.catalog, service)
    }

    /// The keys of all services that are known here.
    #[must_use]
    pub fn all_keys(&self) -> Vec<ServiceKeys> {
        key_rotation::all_keys(&self.parts.catalog)
    }

    /// The keys of a service: those that snapshots here name, and those that are here.
    #[must_use]
    pub fn keys(&self, service: &ServiceName) -> ServiceKeys {
        key_rotation::keys(&self.parts.catalog, service)
    }
}

/// Fragments.
impl Store {
    /// The fragments of this store, which this process keeps from now on, until the last handle is dropped. What an
    /// interruption has left half written is removed.
    ///
    /// # Errors
    /// [`FragmentError::Busy`] if another process keeps them; else if the disk fails.
    pub fn fragments(&self) -> Result<Fragments, FragmentError> {
        fragments::open::fragments(&self.parts.fragments)
    }

    /// The fragments of this store as they are now, only to be looked at: another process may keep them. What it drops
    /// later is found to be gone when it is read. None if there never were any.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn look_at_fragments(&self) -> Result<Option<Fragments>, FragmentError> {
        fragments::open::look_at_fragments(&self.parts.fragments)
    }

    /// Drops fragments that no kept manifest and no snapshot lists, or says which would go. None if there are none, or
    /// another process keeps them, which does it by itself.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn sweep_fragments(&self, dry_run: bool) -> Result<Option<FragmentsFreed>, FragmentError> {
        fragments::sweep::sweep_fragments(&self.parts.fragments, dry_run)
    }

    /// Cuts a pack that is here: gives those fragments that are wanted to the sink, and returns the sheet that names
    /// all. The pack is compared with its id on the way.
    ///
    /// # Errors
    /// If the pack is not here, is damaged (which sets it aside), or the sink fails.
    pub fn cut_pack(
        &self,
        service: &ServiceName,
        pack: PackId,
        cut: Cut,
        wanted: &[u8],
        pace: Pace,
        sink: &mut FragmentSink<'_>,
    ) -> Result<Sheet, FragmentError> {
        fragments::encode::cut_pack(
            &self.parts.catalog,
            &self.parts.fragments.codes,
            service,
            pack,
            cut,
            wanted,
            pace,
            sink,
        )
    }

    /// Makes some fragments of a pack that is here, whose sheet is known, and gives their bytes to the sink. They are
    /// compared with the sheet when all have come.
    ///
    /// # Errors
    /// If the pack is not here, what is made is not what the sheet names, or the sink fails.
    pub fn make_fragments(
        &self,
        sheet: &Sheet,
        wanted: &[u8],
        pace: Pace,
        sink: &mut FragmentSink<'_>,
    ) -> Result<(), FragmentError> {
        fragments::encode::make_fragments(
            &self.parts.catalog,
            &self.parts.fragments.codes,
            sheet,
            wanted,
            pace,
            sink,
        )
    }

    /// Opens a fragment of a pack that is here.
    ///
    /// # Errors
    /// If the pack is not here, or the cut has no such fragment.
    pub fn open_cut(&self, pack: PackId, cut: Cut, index: u8) -> Result<CutReader, FragmentError> {
        cut_reader::open_cut(&self.parts.catalog, &self.parts.fragments.codes, pack, cut, index)
    }
}

/// Verification.
impl Store {
    /// Reads everything, and changes nothing: [`Store::verify_with`] as it is unless told otherwise.
    ///
    /// # Errors
    /// Only if it was stopped, or the disk fails.
    pub fn verify(&self, progress: &dyn Progress) -> Result<VerifyReport, VerifyError> {
        self.verify_with(&VerifyOptions::default(), progress)
    }

    /// Reads what the options say, and names what is damaged. Of what is sealed under a key that is not here, the
    /// hashes of packs and manifests are checked. Work goes on beside it.
    ///
    /// # Errors
    /// If it was stopped, the scope names nothing, or the disk fails.
    pub fn verify_with(
        &self,
        options: &VerifyOptions,
        progress: &dyn Progress,
    ) -> Result<VerifyReport, VerifyError> {
        verify::verify_with(&self.parts.catalog, &self.parts.fragments, options, progress)
    }

    /// When the store was last scrubbed.
    #[must_use]
    pub fn scrubbed(&self) -> Scrubbed {
        scrub_log::scrubbed(&self.parts.catalog)
    }

    /// Bytes of all packs that are here.
    #[must_use]
    pub fn packs_bytes(&self) -> u64 {
        self.parts.catalog.state().packs.values().sum()
    }

    /// Reads a pack, and sets it aside if its file is missing or damaged: what needs it is then not whole here until
    /// it is received again. Whether the pack is lacking now: not here, though a snapshot lists it or it has been here
    /// up to now.
    ///
    /// # Errors
    /// If the disk fails in a way that says nothing about the pack.
    pub fn set_aside_if_damaged(&self, id: PackId) -> Result<bool, Fault> {
        quarantine::set_aside_if_damaged(&self.parts.catalog, id)
    }

    /// The packs that snapshots list and that are missing or damaged here, as far as it was noticed.
    #[must_use]
    pub fn bad_packs(&self) -> Vec<BadPack> {
        quarantine::bad_packs(&self.parts.catalog)
    }
}
