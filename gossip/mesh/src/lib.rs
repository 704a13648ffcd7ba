//! The mesh of nodes on which replication runs. Each layer uses only those before it:
//!
//! | module | responsibility |
//! |---|---|
//! | [`placement`] | the overlay graph, the erasure code, and which node holds which fragment |
//! | [`net`] | paths to peers, authenticated QUIC connections, requests, and bans |
//! | [`membership`] | the signed roster, probes, SWIM, and joining |
//!
//! A file whose header starts with `Logic:` does no I/O, spawns no tasks and reads no clock.

#![expect(
    missing_docs,
    reason = "only this workspace uses the crate, and a name that says all has no comment"
)]

pub mod config;
pub mod error;
#[cfg(test)]
#[path = "../../../testdata/frozen/mod.rs"]
mod frozen;
pub mod identity;
pub mod limits;
pub mod membership;
pub mod net;
pub mod placement;
pub mod util;
