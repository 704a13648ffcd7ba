//! The admin API: HTTP and JSON on a Unix socket with mode 0600. `snapctl` is its client.
//!
//! `routes.rs` defines each route with its request and response types, and docs/reference/admin-api.md describes them.
//! Push and gather take an optional `?identities=`, built by
//! [`identity_query`](crate::ops::operations::identity_query).
//!
//! An error is a [`Failure`](crate::ops::operations::Failure) with status 400, 404, 409 or 500.

pub mod access;
mod address;
mod archive;
pub(crate) mod capacity;
mod catch_up;
pub(crate) mod common_cpu;
mod copy;
mod current;
mod dispatch;
pub mod doctor;
pub(crate) mod drain;
pub(crate) mod fallback;
mod forecast;
mod gather;
mod keyless;
pub mod lifecycle;
mod losses;
mod membership;
mod move_service;
mod notifications;
mod paths;
mod pins;
pub(crate) mod report;
mod resolve;
pub mod routes;
pub mod secrets;
mod server;
pub mod services;
mod snapshots;
mod socket;
mod state;
mod status;
mod time_zone;
mod types;
mod update;
mod upgrade;
mod upkeep;
mod work;

pub(crate) use gather::Gathers;
pub use paths::PeerPath;
pub use resolve::{PinnedBranch, ResolveCall, Resolved};
pub(crate) use server::{bind, serve};
pub use socket::SocketAddress;
pub(crate) use state::AdminState;
pub(crate) use status::node_report;
pub use types::{
    CopyCall, CopyNode, Copying, DeclareLostCall, EventsQuery, GatherCall, GatherProgress, InviteCall,
    Invited, MoveCall, Moving, PeerView, PushCall, RemoveCall, Removed, RemovedView, ServiceCall,
    ShutOutView,
};
