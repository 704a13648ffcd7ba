//! The cluster: who is in it and can be reached, and how snapshots get from node to node.
//!
//! *Logic* (no I/O, no tasks, no clock): [`audit`], `probe`, `conduct`, `pace`, `overlay`, `code`, `holdings`, `study`
//! and its rules, `plan`, `rebuilding::schedule`, `sources`, `backoff`, [`membership`], [`keeper`] and its simulator
//! [`sim`]. *Drivers* turn what it decides into connections, transfers and files, and what comes of these into events:
//! `transport`, `control` and `serve` below, `prober`, `healths` and `registry` for the membership, `keeping` and
//! `depot` for the keeper, `auditing`, `gathering`, `rebuilding` and `start` for what is fetched. [`Cluster`] starts
//! them all.
//!
//! Requirement numbers (P1–P41) refer to `docs/paper.md`.

mod capacity;
mod cluster;
mod config;
mod error;
mod identity;
pub mod limits;
pub mod membership;
mod net;
mod placement;
mod recovery;
mod replication;
#[cfg(any(test, feature = "testing"))]
pub mod sim;
#[cfg(test)]
mod tests;
mod transfer;
mod util;

pub use capacity::study::{Answer, Lines, Question, Study};
pub use cluster::Cluster;
pub use cluster::handler::{BoxFuture, Handler};
pub use cluster::peer_status::PeerStatus;
pub use config::tuning::Tuning;
pub use config::{ClusterConfig, Peer, Share};
pub use error::{
    ChunkError, ErrorKind, GatherError, MembershipError, RequestError, RosterFileError, StartError, TlsError,
    TuningError,
};
pub use identity::{KeyError, NodeKey};
pub use membership::driver::join_client::{JoinError, join};
pub use membership::roster::file::{replace_file, save_roster};
pub use net::forward::{ForwardStream, IncomingForward};
pub use placement::code::Code;
pub use placement::holdings::{Fragment, Holdings, Move, View};
pub use placement::overlay::{Members, Overlay};
pub use recovery::gather::GatherReport;
pub use recovery::remote::RemoteSnapshot;
pub use recovery::start::Started;
pub use replication::driver::{BranchView, NewestKept, ReplicationStatus, Retain, SnapshotLevel};
pub use transfer::SharedProgress;

pub use replication::{audit, logic as keeper};

// Names under which these types were first released.
pub use replication::driver::{BranchView as LineView, ReplicationStatus as KeepingStatus};
