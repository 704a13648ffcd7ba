//! The commit path: what a VM flushes or sends waits until the state that produced it is on a majority of the voters.
//!
//! ```text
//! flush ─▶ SharedLog ─▶ Cutter ─────┐
//!                                   ├─▶ Recorder ─▶ SharedLog::append ─▶ link ─▶ voters
//! reply ─▶ SharedLog ─▶ VM thread ──┘                                              │
//!                                                                                  ▼
//! DiskHold completes the flush, and OutputGate passes the reply ◀─────── SharedLog::replied
//! ```
//!
//! Output passes two barriers. It waits in [`SharedLog`] until a checkpoint that began after it is committed, if the
//! service holds its output. It then waits at the [`OutputGate`] while the primary is unsure that it still leads.
//!
//! The VM's thread owns a [`Recording`], through which it takes checkpoints or leaves the cuts of disk mode to the
//! cutter. It takes a cut itself only for a snapshot, or if the disk's stream cannot tell all changes.

mod coverage;
mod cutter;
mod direct;
mod election;
mod gate;
mod hold;
pub(super) mod link;
mod recorder;
mod recording;
mod shared_log;
mod signals;
mod target;
mod waits;

pub(super) use coverage::Coverage;
pub(super) use election::Network;
pub(super) use gate::OutputGate;
pub(super) use recorder::{Checkpoint, Extent, Failure, FrozenDisk, Recorder};
pub(super) use recording::Recording;
pub(super) use shared_log::{Epoch, SharedLog, TrialHold, is_gate_disabled};
pub(super) use signals::Signals;
pub(super) use target::{NewestSnapshot, Ports, Target, Upstream};
