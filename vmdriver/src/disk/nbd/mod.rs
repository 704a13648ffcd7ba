//! The NBD server: fixed newstyle negotiation, structured replies and block status.
//!
//! | module | role |
//! |---|---|
//! | `wire`, `handshake`, `request`, `reply` | the protocol, as pure functions |
//! | `budget`, `slots`, `timeouts` | limits on memory, connections and time |
//! | `connection`, `queue`, `execute` | one client: a reader thread and workers |
//! | `server` | the accept loop |

mod budget;
mod connection;
mod execute;
#[cfg(any(test, feature = "testing"))]
pub(super) mod fuzzing;
mod handshake;
mod queue;
mod reply;
mod request;
mod server;
mod slots;
mod timeouts;
mod wire;

pub(crate) use server::serve;

/// The NBD socket, in the disk's directory.
pub(crate) const NBD_SOCKET: &str = "nbd.sock";
