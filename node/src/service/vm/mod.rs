//! The VM thread: boots or restores a service's VM, takes its snapshots into the store, and rebases them. The driver
//! sends it a [`VmCommand`] and receives [`VmReport`]s. Jobs start further VMs through [`auxiliary`].

pub(super) mod auxiliary;
mod backfill;
mod boot;
mod cancel;
mod errors;
mod generation;
mod healing;
mod hot;
mod ingest;
mod lazy;
mod messages;
mod pins;
pub(super) mod proof;
mod push;
mod rebase;
mod replay;
mod restore;
mod revert;
mod running;
mod steps;
mod thread;
mod trial;

pub(super) use backfill::Remainder;
pub(super) use cancel::CancelOnDrop;
pub(super) use errors::is_out_of_space;
pub(super) use hot::HotLink;
pub(super) use ingest::ingest_unsaved;
pub(super) use messages::{ColdBoot, OpenChannel, SnapshotReport, Start, Started, VmCommand, VmReport};
pub(super) use push::begin_push;
pub(super) use replay::Tail;
pub(super) use restore::{PrepareError, Restorer};
pub(super) use thread::VmThread;
