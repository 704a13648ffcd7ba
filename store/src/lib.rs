//! The local snapshot store: push, restore, rebase, verification, and the local half of replication. It is
//! synchronous and does not use the network. Start at [`Store`].
//!
//! On disk: `DIR/{key, keys/SERVICE, journal, checked, packs/<2 hex>/<id>.pack, aside/<id>.pack, incoming/<id>.pack,
//! manifests/<id>.manifest, fragments/SERVICE/, pins/NAME, processes/, tmp/, reserve}`. Packs and manifests are the
//! source of truth. Apart from the durable marks, the journal holds only what can be rebuilt from them. Every change
//! follows the same order: write to `tmp/`, sync, rename, sync the directory, and append one journal entry.
//!
//! Each module imports only those above it in this table:
//!
//! | Module | Contents |
//! |---|---|
//! | `limits`, `error` | Constants and shared error types |
//! | `sys` | Disk access, file layout, locks and threads |
//! | `format` | Encodings of blocks, packs, frames, secrets and fragments |
//! | `state` | The stateful components: keys, packs, the journal and the catalog |
//! | `read` | Queries, chunk reads and restore |
//! | `write` | Push |
//! | `receive` | Receiving packs and importing snapshots |
//! | `gc` | Retention, rebase, collection and key rotation |
//! | `fragments` | Erasure-coded fragments |
//! | `verify` | Verification and scrubbing |
//! | `open` | Recovery, and assembly of the components |
//! | `api` | The [`Store`] facade |

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod fuzzing;
pub mod limits;

mod api;
mod error;
mod format;
mod fragments;
mod gc;
mod open;
mod read;
mod receive;
mod state;
mod sys;
mod v1;
mod verify;
mod write;

pub use api::Store;
pub use error::{BadFile, ErrorKind, Fault, OpenError, ReadError, error_chain};
pub use format::coding::CodingError;
pub use format::frames;
pub use format::secret::{Secret, Secrets, TooManySecrets};
pub use format::service_key::ServiceKey;
pub use fragments::append::Appended;
pub use fragments::build::{FragmentBuilder, PackBuilder};
pub use fragments::cut_reader::CutReader;
pub use fragments::encode::FragmentSink;
pub use fragments::error::FragmentError;
pub use fragments::held::{FragmentUsage, HeldFragment};
pub use fragments::incoming::FragmentReceiver;
pub use fragments::reader::FragmentReader;
pub use fragments::sweep::FragmentsFreed;
pub use fragments::table::KeptManifest;
pub use fragments::{Fragments, StoredSheet};
pub use gc::collect::{Collected, GcReport, NewGeneration, PreparedGc, UnlistedReport};
pub use gc::estimate::RebaseEstimate;
pub use gc::holds::Reason;
pub use gc::key_rotation::{ChangeKeyError, KeyInfo, ServiceKeys};
pub use gc::named_pins::{NamedPin, PinError};
pub use gc::policy::{Growth, RebasePolicy, Trigger};
pub use gc::prune::LetGo;
pub use gc::rebase::error::RebaseError;
pub use gc::rebase::report::RebaseReport;
pub use gc::rebase::{PreparedRebase, RebaseOptions};
pub use gc::retention::{Dated, Retention, Rule};
pub use gc::retire::RetireReport;
pub use open::{OpenReport, StoreOptions};
pub use read::foreign::{ForeignDirectory, ForeignError, RecordRun};
pub use read::query::{PackReader, SnapshotInfo};
pub use read::reader::{ChunkRead, SnapshotReader};
pub use read::restore::target::{DirectoryTarget, RestoreTarget};
pub use read::restore::{RestoreError, RestoreReport};
pub use receive::group_file::Received;
pub use receive::groups::GroupReceiver;
pub use receive::import::ImportError;
pub use receive::pack::PackReceiver;
pub use receive::partial::{Later, Partial};
pub use state::catalog::bad_packs::BadPack;
pub use state::keys::source::{ClusterKeys, KeySource};
pub use state::packs::remote::RemoteChunks;
pub use sustain_proto::StoreFormat;
pub use sys::close::{close_file, finish_file};
pub use sys::disk;
pub use sys::parallel::Pace;
pub use sys::progress::{NoProgress, Progress};
pub use sys::rate::Bucket;
pub use verify::plan::Sample;
pub use verify::scrub_log::Scrubbed;
pub use verify::{DamagedSnapshot, Depth, Scope, VerifyError, VerifyOptions, VerifyReport};
pub use write::error::PushError;
#[cfg(any(test, feature = "testing"))]
pub use write::generated::Generated;
pub use write::push::Push;
pub use write::request::{PushLineage, PushReport, PushRequest};
pub use write::source::{FileSource, RegionSource};

/// Items for the other crates of this workspace. They may change in any release.
#[doc(hidden)]
pub mod internal {
    use std::path::{Path, PathBuf};
    use std::sync::Arc;

    use sustain_proto::internal::{CapabilitySet, LostChunks};
    use sustain_proto::{KeyId, PackRef, RegionName, ServiceName, SnapshotId};

    pub use crate::format::sealer::{PackSealer, SealedChunk};
    pub use crate::gc::named_pins::RemovedPins;
    use crate::gc::rebase::{Purpose, prepare_for};
    pub use crate::limits::RESERVE_BYTES_MIN;
    pub use crate::read::lost::LostRange;
    pub use crate::receive::reproduce::Reproduction;
    pub use crate::state::catalog::bad_packs::damaged_pack;
    pub use crate::state::catalog::expected::SnapshotInUse;
    pub use crate::state::packs::logged::LoggedChunks;
    pub use crate::sys::parallel::behind;
    pub use crate::v1::{ASSUMED_FORMAT, Capabilities};
    use crate::write::push::IfDamaged;
    use crate::{
        Fault, ForeignDirectory, ImportError, PreparedRebase, Progress, Push, PushError, PushRequest,
        ReadError, RebaseError, RebaseOptions, ServiceKey, SnapshotReader, Store,
    };

    /// Like [`Store::prepare_rebase_with`], but frees as much as [`Store::prepare_gc`] would.
    ///
    /// # Errors
    /// As for [`Store::prepare_rebase_with`].
    pub fn prepare_thorough_rebase(
        store: &Store,
        service: &ServiceName,
        options: RebaseOptions,
        progress: &dyn Progress,
    ) -> Result<PreparedRebase, RebaseError> {
        prepare_for(Purpose::Collection, store.shared_catalog(), service, options, progress)
    }

    /// Like [`Store::begin_push`], but also continues a format 2 parent that has damaged packs. The call copies what is
    /// readable of those, and [`Push::gaps`] lists the rest.
    ///
    /// # Errors
    /// As for [`Store::begin_push`], and if the parent's index or a further pack is damaged.
    pub fn begin_salvage(store: &Store, request: PushRequest) -> Result<Push, PushError> {
        store.begin_push_with(request, IfDamaged::Salvage)
    }

    /// The chunks of a snapshot that may have markers of lost data. The call reads no pack.
    #[must_use]
    pub fn lost_chunks(store: &Store, id: SnapshotId) -> Option<LostChunks> {
        LostChunks::of(&store.shared_catalog().state().snapshots.get(&id)?.manifest)
    }

    /// The free space that a node keeps for deletions, a rebase and its own records. The call does not use the disk.
    #[must_use]
    pub fn reserve_bytes(store: &Store) -> u64 {
        crate::gc::space::reserve_bytes(store.shared_catalog())
    }

    /// Frees the cache that has grown under load, if no snapshot has needed it for a minute.
    pub fn shrink_idle_cache(store: &Store) {
        store.shared_catalog().pack_store.blocks.shrink_if_idle(std::time::Instant::now());
    }

    /// Keeps a snapshot and its base from [`Store::retire_superseded`] and [`Store::let_go`]. The call does not block,
    /// so a removal that has begun still completes. A later import of the snapshot waits for that removal.
    pub fn use_snapshot(store: &Store, id: SnapshotId) -> SnapshotInUse {
        store.shared_catalog().expected.use_snapshot(id)
    }

    /// Reads the records of a service's removed pins.
    ///
    /// # Errors
    /// If the directory of the pins cannot be listed.
    pub fn removed_pins(store: &Store, service: &ServiceName) -> Result<RemovedPins, Fault> {
        RemovedPins::read(store.shared_catalog(), service)
    }

    /// Makes replayed chunks available to [`reproduce_pack`] and to readers of snapshots under this key.
    ///
    /// # Errors
    /// If the store lacks the key.
    pub fn offer_chunks(store: &Store, key: KeyId, chunks: Vec<Arc<Vec<u8>>>) -> Result<LoggedChunks, Fault> {
        let catalog = store.shared_catalog();
        Ok(catalog.pack_store.logged.add(&catalog.keys.find(key)?, chunks))
    }

    /// Encodes the blocks of an absent pack whose chunks are logged, or are in the service's newest generation.
    ///
    /// # Errors
    /// If the service has no complete snapshot here, or the newest one cannot be opened.
    pub fn reproduce_pack(
        store: &Store,
        service: &ServiceName,
        directory: &ForeignDirectory,
    ) -> Result<Reproduction, ReadError> {
        crate::receive::reproduce::reproduce_pack(store.shared_catalog(), service, directory)
    }

    /// The key with this id, if the store has it.
    #[must_use]
    pub fn service_key(store: &Store, id: KeyId) -> Option<ServiceKey> {
        store.shared_catalog().keys.find(id).ok()
    }

    /// Receives a pack from a file on the store's file system, which must never be written again. The two share their
    /// data if the file system has links.
    ///
    /// # Errors
    /// If the file is not that pack, or the disk is full or fails.
    pub fn adopt_pack(store: &Store, pack: PackRef, source: &Path) -> Result<(), ImportError> {
        crate::receive::pack::adopt_pack(store.shared_catalog(), pack, source)
    }

    /// Lets a push find its chunks in such files. The snapshot lists those of the packs that it needs.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn offer_packs(push: &mut Push, packs: &[(PackRef, PathBuf)]) -> Result<(), PushError> {
        push.adopt(packs)
    }

    /// Whether the chunk at a position is in a local pack, and reading it decodes no other chunk.
    #[must_use]
    pub fn is_read_alone(reader: &SnapshotReader, region: &RegionName, position: u64) -> bool {
        reader.is_read_alone(region, position)
    }

    /// The capabilities that this node's cluster has enabled. The call does not use the disk.
    #[must_use]
    pub fn capabilities(store: &Store) -> CapabilitySet {
        store.capabilities().get()
    }

    /// Records that this node's cluster has enabled these capabilities.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn enable_capabilities(store: &Store, capabilities: CapabilitySet) -> std::io::Result<()> {
        store.capabilities().enable(capabilities)
    }
}
