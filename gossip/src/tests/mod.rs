//! Tests of complete clusters in one process, with real loopback sockets and real stores.

mod auditing;
mod authentication;
mod bans;
mod connections;
mod duplicates;
mod format_2;
mod forwarding;
#[path = "../../../testdata/frozen/mod.rs"]
pub(crate) mod frozen;
mod gathering;
mod golden;
mod harness;
mod liars;
mod lost_packs;
mod malformed_input;
mod membership;
mod memory;
mod paths;
mod probing;
mod rebuilding;
mod replication;
mod spreading;
mod starting;
mod statements;
mod versions;
