//! Transfers the chunks of a restored disk from the node to the disk server.
//!
//! ```text
//! node: BlockSource ── Server ══ Unix socket ══ Client ── Lazy (disk server)
//! ```

mod client;
mod server;
mod snapshot;
mod wire;

pub(crate) use client::Client;
pub(crate) use server::Server;
pub use snapshot::SnapshotBlocks;
