//! Output commit: what a VM sends stays on its node until the state that produced it is safe.
//!
//! Output passes two barriers. It waits in [`SharedLog`] until a checkpoint that began after it is committed, if the
//! service holds its output. It then waits at the [`OutputGate`] while the primary is unsure that it still leads.

mod direct;
mod gate;
mod shared_log;
mod signals;
mod target;
mod waits;

pub(super) use gate::OutputGate;
pub(super) use shared_log::{Epoch, Link, SharedLog, TrialHold, is_gate_disabled};
pub(super) use signals::Signals;
pub(super) use target::{NewestSnapshot, Ports, Target, Upstream};
