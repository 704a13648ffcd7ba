//! The admin API: HTTP and JSON on a Unix socket with mode 0600. `snapctl` is its client.
//!
//! | route | response |
//! |---|---|
//! | `GET /v1/status` | [`NodeStatus`] and [`NodeHealth`] in one object; `?restore_points=true` adds those |
//! | `GET /v1/events?after=N&wait_ms=T` | the events after number N; waits up to T for the first |
//! | `POST /v1/push` [`PushCall`] | the stored snapshot, which is then replicated |
//! | `POST /v1/gather` [`GatherCall`] | the restored snapshot; cancelled if the caller disconnects |
//! | `GET /v1/gather?watch=N` | the [`GatherProgress`] of the call with this number, or null |
//! | `POST /v1/rebase` [`RebaseCall`](crate::ops::upkeep::RebaseCall) | the dropped and retained snapshots |
//! | `POST /v1/gc` [`GcCall`](crate::ops::upkeep::GcCall) | the collection report |
//! | `POST /v1/pin` [`PinCall`](crate::ops::upkeep::PinCall) | the pin |
//! | `POST /v1/unpin` [`UnpinCall`](crate::ops::upkeep::UnpinCall) | null |
//! | `GET /v1/pins` | the pins of this node |
//! | `GET /v1/keys` | the keys of each service |
//! | `GET /v1/log?service=NAME` | the snapshots on this node, oldest first |
//! | `POST /v1/invite` [`InviteCall`] | a single-use join token |
//! | `POST /v1/remove` [`RemoveCall`] | the permanently removed node |
//! | `POST /v1/move` [`MoveCall`] | the old and the new primary |
//! | `POST /v1/copy` [`CopyCall`] | the nodes whose copies start or stop |
//! | `POST /v1/resolve` [`ResolveCall`] | [`Resolved`]: the branch that continues, and the pins of the others |
//! | `POST /v1/drill` [`ServiceCall`] | a [`DrillReport`](crate::DrillReport): whether this node could take over |
//! | `POST /v1/declare-lost` [`DeclareLostCall`] | the recorded [`Loss`](crate::Loss) |
//! | `POST /v1/upgrade` [`UpgradeCall`](crate::ops::upgrade::UpgradeCall) | the formats of the nodes and services |
//! | `POST /v1/verify` [`VerifyCall`](crate::ops::verify::VerifyCall) | the amount verified, and any damage |
//!
//! [`services`] lists the routes for created services. Push and gather take an optional `?identities=`, built by
//! [`identity_query`](crate::ops::operations::identity_query).
//!
//! An error is a [`Failure`](crate::ops::operations::Failure) with status 400, 404, 409 or 500.

pub mod access;
mod catch_up;
mod copy;
mod current;
pub mod doctor;
mod gather;
mod health;
pub mod lifecycle;
mod losses;
mod membership;
mod move_service;
mod paths;
mod resolve;
mod routes;
pub mod secrets;
mod server;
pub mod services;
mod socket;
mod state;
mod types;
mod upgrade;
mod upkeep;

pub(crate) use gather::Gathers;
pub use health::NodeHealth;
pub(crate) use health::node_vitals;
pub use paths::PeerPath;
pub use resolve::{PinnedBranch, ResolveCall, Resolved};
pub(crate) use server::{bind, serve};
pub use socket::SocketAddress;
pub(crate) use state::AdminState;
pub use types::{
    CopyCall, CopyNode, Copying, DeclareLostCall, EventsQuery, GatherCall, GatherProgress, InviteCall,
    Invited, MoveCall, Moving, NodeStatus, PeerView, PushCall, RemoveCall, Removed, RemovedView, ServiceCall,
    ShutOutView,
};
