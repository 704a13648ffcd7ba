//! Erasure-coded fragments of packs: encoding, storage in append-only segments, and decoding.
//!
//! ```text
//!  receive ─▶ fragments/SERVICE/incoming/ID.fragment ─┐
//!                                                     ├─▶ appended to a segment ─▶ sync ─▶ held
//!  put ───────────────────────────────────────────────┘
//!  held ─▶ open ─▶ read_at       held or arriving fragments ───▶ PackBuilder ─▶ pack
//!  pack ─▶ cut_pack ─▶ fragment manifest, fragments               FragmentBuilder ─▶ fragment
//! ```
//!
//! One process at a time owns a store's fragments and holds the lock on their directory. Other processes may open
//! them read-only. An appended fragment counts only after a sync, and one sync covers any number of fragments. A
//! fragment is dropped only when no kept manifest and no snapshot lists its pack, and the pack is not expected.

pub(crate) mod append;
pub(crate) mod build;
pub(crate) mod cut_reader;
pub(crate) mod encode;
pub(crate) mod error;
pub(crate) mod held;
pub(crate) mod incoming;
pub(crate) mod manifests;
mod needs;
pub(crate) mod open;
pub(crate) mod reader;
pub(crate) mod record;
pub(crate) mod recovery;
pub(crate) mod scan;
pub(crate) mod sources;
pub(crate) mod sweep;
pub(crate) mod sync;
pub(crate) mod table;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use sustain_proto::{ServiceName, Sheet};

use crate::error::BadFile;
use crate::format::coding::Codes;
use crate::state::catalog::Catalog;
use crate::sys::disk::DiskLock;
use error::FragmentError;
use table::FragmentTable;

/// A fragment manifest together with its signed encoding. The caller must have verified the signature and that the
/// two agree; the store checks neither.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSheet {
    /// The decoded fragment manifest.
    pub sheet: Sheet,
    /// The bytes that are stored and returned.
    pub bytes: Vec<u8>,
}

/// The fragments of a store. Clones are cheap and share one state.
#[derive(Clone)]
pub struct Fragments(pub(crate) Arc<FragmentStore>);

impl fmt::Debug for Fragments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fragments").field("path", &self.0.catalog.layout.fragments()).finish_non_exhaustive()
    }
}

/// The state behind [`Fragments`]. `sync_lock` is taken before `tables`, which is never held during a sync.
pub(crate) struct FragmentStore {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) codes: Arc<Codes>,
    pub(crate) tables: Mutex<BTreeMap<ServiceName, FragmentTable>>,
    pub(crate) sync_lock: Mutex<()>,
    /// The damaged files found when the fragments were opened.
    pub(crate) bad: Vec<BadFile>,
    /// The directory lock; `None` if the fragments are open read-only.
    pub(crate) lock: Option<Box<dyn DiskLock>>,
}

impl FragmentStore {
    pub(crate) fn tables(&self) -> MutexGuard<'_, BTreeMap<ServiceName, FragmentTable>> {
        self.tables.lock()
    }

    /// Fails if the fragments are open read-only.
    pub(crate) fn require_owner(&self) -> Result<(), FragmentError> {
        if self.lock.is_some() { Ok(()) } else { Err(FragmentError::ReadOnly) }
    }
}

impl Drop for FragmentStore {
    fn drop(&mut self) {
        if self.lock.is_some() {
            self.close();
        }
    }
}
