//! The guest's disk: copy-on-write layers over a base, served over NBD by a separate process.
//!
//! ```text
//! node                                     disk server (serve)
//! Disk ── supervisor ═ control ═══════════ engine: freeze, fold, prefetch
//!   └ blocks::Server ═ blocks ════════════   └ volume: stack of layers over the base
//!                                    QEMU ═══ nbd ┘
//! ```
//! A snapshot freezes the active layer and switches writes to a layer prepared in advance. The node reads the frozen
//! layer directly from its files. The server then *folds* it, that is, merges it into the lowest layer.
//!
//! **Flush semantics.** A write is acknowledged once it is in the page cache, where it survives the death of the disk
//! server, so a flush has nothing to do. A host crash would lose the data, but it also ends the VM, which resumes
//! from a snapshot with that snapshot's disk. [`DiskOptions::syncs`] serves users who want to examine the files of a
//! crashed host.

mod base;
mod blocks;
mod channel;
mod control;
mod description;
mod engine;
mod error;
mod frozen;
mod handle;
mod image;
mod layer;
mod lazy;
mod map;
mod nbd;
mod ranges;
mod read_patience;
mod reserve;
mod serve;
mod snapshot_blocks;
mod stack;
mod stamp;
mod supervisor;
mod view;
mod volume;

pub use blocks::{BlockSource, ChunkContent, Unavailable};
pub use control::DiskStatus;
pub use error::DiskError;
pub(crate) use handle::remove_folder;
pub use handle::{Disk, DiskOptions, DiskOrigin, FrozenDisk};
pub use image::raw_image;
pub(crate) use nbd::converse as fuzz_nbd;
pub use serve::{ServeError, serve};
pub use snapshot_blocks::SnapshotBlocks;
pub(crate) use stamp::Stamp;

/// The NBD socket, in the disk's directory.
const NBD_SOCKET: &str = "nbd.sock";
/// The socket on which the disk server requests chunks from the node.
const BLOCK_SOCKET: &str = "blocks.sock";
