//! The admin API: HTTP and JSON on a Unix socket of mode 0600. `snapctl` is its client.
//!
//! | route | answer |
//! |---|---|
//! | `GET /v1/status` | [`NodeStatus`] and [`NodeHealth`] in one object |
//! | `GET /v1/events?after=N&wait_ms=T` | the events after number N, at once or when there is one |
//! | `POST /v1/push` [`PushCall`] | what was stored; it is kept by all from then on |
//! | `POST /v1/gather` [`GatherCall`] | fetched if need be, and written to a folder, unless the caller goes away |
//! | `GET /v1/gather?watch=N` | the [`GatherProgress`] of the call with this number, or null |
//! | `POST /v1/rebase` [`RebaseCall`](crate::ops::upkeep::RebaseCall) | what was dropped and kept |
//! | `POST /v1/gc` [`GcCall`](crate::ops::upkeep::GcCall) | what was collected |
//! | `POST /v1/pin` [`PinCall`](crate::ops::upkeep::PinCall) | the pin |
//! | `POST /v1/unpin` [`UnpinCall`](crate::ops::upkeep::UnpinCall) | nothing |
//! | `GET /v1/pins` | the pins of this node |
//! | `GET /v1/log?service=NAME` | the snapshots held here, oldest first |
//! | `POST /v1/invite` [`InviteCall`] | a token with which one node may join |
//! | `POST /v1/remove` [`RemoveCall`] | the node that was removed for ever |
//! | `POST /v1/move` [`MoveCall`] | from where to where a service is on its way |
//! | `POST /v1/resolve` [`ResolveCall`] | [`Resolved`]: the branch that continues, and the pins of the others |
//! | `POST /v1/drill` [`ServiceCall`] | a [`DrillReport`](crate::DrillReport): whether the service would go on |
//! | `POST /v1/declare-lost` [`DeclareLostCall`] | the [`Loss`](crate::Loss) that was recorded |
//! | `POST /v1/verify` [`VerifyCall`](crate::ops::verify::VerifyCall) | what was read, and what is damaged |
//!
//! Push and gather take an optional `?identities=`, made by [`identity_query`](crate::ops::operations::identity_query).
//!
//! A failure is a [`Failure`](crate::ops::operations::Failure) with status 400, 404, 409 or 500.

mod api;
mod catch_up;
mod copying;
mod drill;
mod gather;
mod health;
mod losses;
mod membership;
mod moving;
mod resolving;
mod routes;
mod server;
mod upkeep;

pub use api::{
    CopyCall, CopyNode, Copying, DeclareLostCall, EventsQuery, GatherCall, GatherProgress, InviteCall,
    Invited, MoveCall, Moving, NodeStatus, PeerView, PushCall, RemoveCall, Removed, RemovedView, ServiceCall,
    ShutOutView,
};
pub(crate) use gather::Gathers;
pub use health::NodeHealth;
pub(crate) use health::node_health;
pub use resolving::{PinnedBranch, ResolveCall, Resolved};
pub(crate) use routes::AdminState;
pub(crate) use server::{bind, serve};
