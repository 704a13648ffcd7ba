//! Transfers the chunks of a stored snapshot from the node to the disk server.
//!
//! ```text
//! node: BlockSource ── Server ══ Unix socket ══ Client ── Fetcher (disk server)
//! ```

mod abandoned;
mod client;
mod newest;
mod server;
mod snapshot;
mod wire;

pub use abandoned::Abandoned;
pub(crate) use client::Client;
pub(crate) use newest::Newest;
pub(crate) use server::Server;
pub use snapshot::SnapshotBlocks;

/// The socket on which the disk server requests chunks from the node.
pub(crate) const BLOCK_SOCKET: &str = "blocks.sock";
