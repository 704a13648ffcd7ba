//! The path of a disk's writes and flushes from the disk server to the node.
//!
//! ```text
//! disk server                                        node
//! write ─▶ layer ─▶ client: record                   server: one thread for each request in progress
//! flush, or a need for credit ═ request + batch ═══▶   ├─▶ receiver: checks the batch, and merges its writes
//!                             ◀═══════════ reply ═══   └─▶ OutputHold: takes a cut, or grants credit
//! ```
//! Each layer has a stream of its own, which the node orders when it freezes the layer before. If a stream has a gap,
//! for example because the disk server was restarted, the node freezes the layer and reads the changes from there.

pub(crate) mod client;
pub(crate) mod receiver;
pub(crate) mod server;
#[cfg(test)]
mod tests;
pub(crate) mod wire;
