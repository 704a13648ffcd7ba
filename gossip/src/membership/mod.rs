//! Who belongs to the cluster, and who of them is alive.
//!
//! The *roster* says who belongs: a set of signed facts that nodes exchange until all have the same
//! (`facts`, `roster`). *SWIM* says who is alive: nodes probe one another at random, directly and through others, and
//! tell what they find (`swim`). The *circle* is whom the overlay is made of: all members but those that have been
//! dead for long (`circle`). All of it is logic.

pub(crate) mod driver;
mod neighbour_view;
pub(crate) mod probe;
pub(crate) mod roster;
pub(crate) mod swim;

#[cfg(test)]
pub(crate) use {roster::statement::sign, swim::incarnation::Incarnation, swim::packet::Packet};

pub use neighbour_view::{NeighbourView, NeighbourView as Circle};
pub(crate) use roster::deferred::Waiting;
pub(crate) use swim::packet::{Fault, fault};

pub use crate::error::{RosterError, StatementError};
pub use roster::facts::{Digest, Facts, Outline};
pub use roster::{Merged, RemovedNode, Roster};
pub use swim::config::{PACKET_BYTES_MAX, SwimConfig};
pub use swim::{Health, Swim, SwimAction};
