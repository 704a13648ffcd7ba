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
pub mod fuzzing;
pub mod limits;

mod api;
mod calendar;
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
pub use calendar::{Calendar, ZoneChange};
pub use error::{BadFile, ErrorKind, Fault, OpenError, ReadError};
pub use format::coding::CodingError;
pub use format::frames;
pub use format::sealer::{PackSealer, SealedChunk};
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
pub use gc::named_pins::{NamedPin, PinError, RemovedPins};
pub use gc::policy::{Growth, RebasePolicy, Trigger};
pub use gc::prune::LetGo;
pub use gc::rebase::error::RebaseError;
pub use gc::rebase::report::RebaseReport;
pub use gc::rebase::{PreparedRebase, RebaseOptions};
pub use gc::retention::{Dated, Retention, Rule};
pub use gc::retire::RetireReport;
pub use gc::space::{PinSpace, Space};
pub use limits::RESERVE_BYTES_MIN;
pub use open::{OpenReport, StoreOptions};
pub use read::foreign::{ForeignDirectory, ForeignError, RecordRun};
pub use read::lost::LostRange;
pub use read::query::{PackReader, SnapshotInfo};
pub use read::reader::{ChunkRead, SnapshotReader};
pub use read::restore::target::{DirectoryTarget, RestoreTarget};
pub use read::restore::{RestoreError, RestoreReport};
pub use receive::group_file::Received;
pub use receive::groups::GroupReceiver;
pub use receive::import::ImportError;
pub use receive::pack::PackReceiver;
pub use receive::partial::{Later, Partial};
pub use receive::reproduce::Reproduction;
pub use state::catalog::bad_packs::{BadPack, damaged_pack};
pub use state::catalog::expected::SnapshotInUse;
pub use state::catalog::view::KnownBranches;
pub use state::keys::source::{ClusterKeys, KeySource};
pub use state::packs::logged::LoggedChunks;
pub use state::packs::remote::RemoteChunks;
pub use sustain_proto::StoreFormat;
pub use sys::disk;
pub use sys::parallel::{Pace, behind};
pub use sys::progress::{NoProgress, Progress};
pub use v1::{ASSUMED_FORMAT, Capabilities};
pub use verify::plan::Sample;
pub use verify::scrub_log::Scrubbed;
pub use verify::{DamagedSnapshot, Depth, Scope, VerifyError, VerifyOptions, VerifyReport};
pub use write::error::PushError;
#[cfg(any(test, feature = "testing"))]
pub use write::generated::Generated;
pub use write::push::Push;
pub use write::request::{PushLineage, PushReport, PushRequest};
pub use write::source::{FileSource, RegionSource};
