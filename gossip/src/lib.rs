//! The cluster: membership, replication of snapshots between nodes, and recovery of snapshots from peers.
//!
//! [`Cluster`] is the entry point. It starts these layers, each of which uses only those before it:
//!
//! | module | responsibility |
//! |---|---|
//! | `placement` | the overlay graph, the erasure code, and which node holds which fragment |
//! | `net` | paths to peers, authenticated QUIC connections, requests, and bans |
//! | [`membership`] | the signed roster, probes, SWIM, and joining |
//! | `transfer` | verified byte ranges from and to peers, and fan-out queries |
//! | `replication` | what each node stores ([`replicator`]), its disk, and [`audit`]s |
//! | `recovery` | fetching a snapshot on demand, from complete packs or from fragments |
//! | `cluster` | the public handle, and dispatch of inbound streams |
//!
//! `capacity` estimates the cost of a cluster by running the placement and recovery logic. With the `testing`
//! feature, `sim` runs a cluster of replicators in virtual time.
//!
//! A file whose header starts with `Logic:` does no I/O, spawns no tasks and reads no clock. Drivers turn its
//! decisions into connections, transfers and files, and feed the results back as events.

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
pub use cluster::control::service_of;
pub use cluster::handler::{BoxFuture, Handler};
pub use cluster::peer_status::PeerStatus;
pub use config::tuning::Tuning;
pub use config::{ClusterConfig, PathConfig, Peer, Share};
pub use error::{
    ChunkError, ErrorKind, GatherError, MembershipError, PurgeError, RequestError, RosterFileError,
    StartError, TlsError, TuningError,
};
pub use identity::{KeyError, NodeKey};
pub use membership::driver::addresses::save_addresses;
pub use membership::driver::copies::{Departure, SecretFile};
pub use membership::driver::join_client::{JoinError, join};
pub use membership::roster::file::save_roster;
pub use membership::witness::{Ports, Restriction, WITNESS_DOMAIN, entry_ports, is_witness};
pub use net::discovery::search::search_lan;
pub use net::forward::{ForwardStream, Grant, IncomingForward};
pub use net::paths::Path;
pub use net::paths::echo::PacketSizes;
#[cfg(any(test, feature = "testing"))]
pub use net::paths::fuzzing as path_fuzzing;
pub use net::paths::host::{bind, is_local, resolve};
pub use net::quic::SocketBuffers;
pub use placement::code::Code;
pub use placement::holdings::{Fragment, Holdings, Move, View};
pub use placement::overlay::{Members, Overlay};
pub use recovery::remote::RemoteSnapshot;
pub use recovery::report::GatherReport;
pub use recovery::start::Started;
pub use replication::driver::reproduction::LogSource;
pub use replication::driver::{BranchView, NewestKept, ReplicationStatus, Retain, SnapshotLevel};
pub use replication::logic::progress::{ReplicaProgress, ReplicationProgress};
pub use transfer::SharedProgress;

pub use replication::{audit, logic as replicator};
