//! The guest's disk: copy-on-write layers over a base, served over NBD by a separate process.
//!
//! ```text
//! node                                     disk server (serve)
//! Disk ── supervisor ═ control ═══════════ engine: freeze, fold, prefetch
//!   ├ stream::server ═ writes, flushes ═══   │
//!   └ blocks::Server ═ blocks ════════════   └ volume: stack of layers over the base
//!                                    QEMU ═══ nbd ┘
//! ```
//! A snapshot freezes the active layer and switches writes to a layer prepared in advance. The node reads the frozen
//! layer directly from its files. The server then *folds* it, that is, merges it into the lowest layer. When
//! space is short, the node *evicts* from that layer and from the base what a stored snapshot has. Bulk data is
//! evicted in place of its fold.
//!
//! **Flush semantics.** A write is acknowledged once it is in the page cache, where it survives the death of the disk
//! server, so a flush needs no sync. A host crash would lose the data, but it also ends the VM, which resumes
//! from a snapshot with that snapshot's disk. [`DiskOptions::syncs`] serves users who want to examine the files of a
//! crashed host. The node hears of each flush, because in disk mode it must commit the flushed writes to its log. It
//! gets those from a stream of writes, so a flush freezes nothing.

pub(crate) mod base_image;
mod blocks;
mod control;
mod eviction;
mod frozen_region;
mod handle;
pub(crate) mod image;
mod nbd;
mod overdue;
mod ranges;
mod server;
mod storage;
pub(crate) mod stream;
mod supervisor;

pub use crate::driver::{BlockRegion, BlockSource, ChunkContent, Unavailable};
pub use crate::error::DiskError;
pub use blocks::{Abandoned, SnapshotBlocks};
pub use control::message::DiskStatus;
pub(crate) use control::message::Traffic;
pub(crate) use handle::remove_dir;
pub use handle::{Disk, DiskOptions, DiskOrigin, FrozenDisk};
pub use image::convert::raw_image;
pub(crate) use nbd::NBD_SOCKET;
#[cfg(any(test, feature = "testing"))]
pub(crate) use nbd::fuzzing::converse as fuzz_nbd;
pub use server::{ServeError, serve};
