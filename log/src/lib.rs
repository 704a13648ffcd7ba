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
mod protocol;
#[cfg(test)]
mod tests;

pub use chain::Chain;
pub use checkpoint::capture::{Capture, CaptureError};
pub use checkpoint::codec::{Base, CheckpointKey, ReplayError};
pub use checkpoint::overlay::{ChangedRegion, Changes, Overlay};
pub use checkpoint::pace::CheckpointPace;
pub use entry::{Entry, Point, Position, Voter};
pub use file::LogFile;
pub use protocol::election::{Election, NoQuorum, Plan};
pub use protocol::leader::{Leader, VoterStatus};
pub use protocol::messages::{MessageError, Reply, Request, Standing, decode, encode};
pub use protocol::voters::Member;
