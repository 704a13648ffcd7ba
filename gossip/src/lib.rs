//! The cluster: membership, replication of snapshots between nodes, and recovery of snapshots from peers.
//!
//! [`Cluster`] is the entry point. It starts these layers, each of which uses only those before it:
//!
//! | module | responsibility |
//! |---|---|
//! | [`sustain_mesh`] | connections, membership and placement |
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
mod error;
pub mod limits;
mod recovery;
mod replication;
#[cfg(any(test, feature = "testing"))]
pub mod sim;
#[cfg(test)]
mod tests;
mod transfer;

pub use capacity::study::{Answer, Lines, Question, Study};
pub use cluster::Cluster;
pub use cluster::control::service_of;
pub use cluster::handler::{BoxFuture, Handler};
pub use cluster::peer_status::PeerStatus;
pub use error::{ChunkError, GatherError, PurgeError};
pub use recovery::remote::RemoteSnapshot;
pub use recovery::report::GatherReport;
pub use recovery::start::Started;
pub use replication::driver::reproduction::{InLog, LogSource};
pub use replication::driver::{BranchView, NewestKept, ReplicationStatus, Retain, SnapshotLevel};
pub use replication::logic::progress::{ReplicaProgress, ReplicationProgress};
pub use sustain_mesh::config::tuning::Tuning;
pub use sustain_mesh::config::{ClusterConfig, PathConfig, Peer, Share};
pub use sustain_mesh::error::{
    ErrorKind, MembershipError, RequestError, RosterFileError, StartError, TlsError, TuningError,
};
pub use sustain_mesh::identity::{KeyError, NodeKey};
pub use sustain_mesh::membership;
pub use sustain_mesh::membership::driver::addresses::save_addresses;
pub use sustain_mesh::membership::driver::copies::{Departure, SecretFile};
pub use sustain_mesh::membership::driver::join_client::{JoinError, join};
pub use sustain_mesh::membership::roster::file::save_roster;
pub use sustain_mesh::membership::witness::{Ports, Restriction, WITNESS_DOMAIN, entry_ports, is_witness};
pub use sustain_mesh::net::discovery::search::search_lan;
pub use sustain_mesh::net::forward::{ForwardStream, Grant, IncomingForward};
pub use sustain_mesh::net::paths::Path;
pub use sustain_mesh::net::paths::echo::PacketSizes;
#[cfg(any(test, feature = "testing"))]
pub use sustain_mesh::net::paths::fuzzing as path_fuzzing;
pub use sustain_mesh::net::paths::host::{bind, is_local, resolve};
pub use sustain_mesh::net::quic::SocketBuffers;
pub use sustain_mesh::placement::code::Code;
pub use sustain_mesh::placement::holdings::{Fragment, Holdings, Move, View};
pub use sustain_mesh::placement::overlay::{Members, Overlay};
pub use transfer::SharedProgress;

pub use replication::{audit, logic as replicator};
