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

/// The socket on which the disk server requests chunks from the node.
pub(crate) const BLOCK_SOCKET: &str = "blocks.sock";
