//! The checkpoint log of a synchronous service: its entries, their replication and their storage.
//!
//! `docs/design/log.md` explains the protocol. Only [`LogFile`] performs I/O, through the store's `Disk` trait.

mod chain;
mod checkpoint;
mod entry;
mod file;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod limits;
#[cfg(feature = "testing")]
mod memory;
mod piece;
mod protocol;
#[cfg(test)]
mod tests;

pub use chain::Chain;
pub use checkpoint::capture::{Capture, CaptureError};
pub use checkpoint::codec::CheckpointKey;
pub use checkpoint::loose::SharedRegion;
pub use checkpoint::mirror::Mirror;
pub use checkpoint::overlay::{ChangedRegion, Changes, Overlay};
pub use checkpoint::pace::CheckpointPace;
pub use checkpoint::replay::{Base, ReplayError};
pub use checkpoint::sealed::Sealer;
pub use entry::{Entry, Point, Position, Voter};
pub use file::LogFile;
pub use file::packs::packs_folder;
#[cfg(feature = "testing")]
pub use memory::MemoryReplica;
pub use protocol::election::{Election, Head, NoQuorum, Plan};
pub use protocol::leader::{Leader, VoterStatus};
pub use protocol::messages::{MessageError, Reply, Request, Standing, decode, encode};
pub use protocol::replica::{Approach, UnsavedTail};
pub use protocol::route::{Inbox, NamedAppend, Pass, Route, RouteLoad, RouteSample, ToReplica};
pub use protocol::tails::TailSize;
pub use protocol::voters::{Member, WITNESS_SITE};
