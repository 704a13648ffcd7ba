//! The node's part of a guest's disk in disk mode: when its writes are admitted, and when its flushes complete.
//!
//! ```text
//! disk server ═▶ stream of writes ─▶ DiskHold: flush ─▶ Cutter ─▶ Recorder: encode, seal ─▶ SharedLog ─▶ voters
//!                                        ▲                                                      │
//!                                        └──────────────────────── commit ──────────────────────┘
//! ```
//! The VM's thread decides whether the [`Cutter`] may take cuts, and how much the guest may write. It takes a cut
//! itself only for a snapshot, or if the stream cannot tell all changes.

mod cutter;
mod hold;

pub(super) use cutter::{CutterThread, Patience};
pub(super) use hold::DiskHold;
