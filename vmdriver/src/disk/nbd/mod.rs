//! The NBD server: fixed newstyle negotiation, structured replies and block status.
//!
//! | module | role |
//! |---|---|
//! | `wire`, `handshake`, `request`, `reply` | the protocol, as pure functions |
//! | `budget`, `slots`, `timeouts` | limits on memory, connections and time |
//! | `connection`, `execute` | one client: a reader thread and workers |
//! | `server` | the accept loop |

mod budget;
mod connection;
mod fuzzing;
mod handshake;
mod patient;
mod places;
mod reply;
mod request;
mod serve_request;
mod server;
mod wire;

pub(crate) use fuzzing::converse;
pub(crate) use reply::Extent;
pub(crate) use server::serve;
