//! The membership layer: which nodes belong to the cluster, and which of them are alive.
//!
//! - The [`Roster`] defines the members. It is a set of signed facts that nodes exchange until they agree.
//! - [`Swim`] gives a cluster-wide view of health. Nodes probe one another at random, directly and through others,
//!   and gossip the results.
//! - Direct probes tell whether this node itself can reach a peer.
//! - The [`NeighbourView`] selects the members that form the overlay: all except those that have been down for long.
//!
//! These are pure state machines. The private `driver` module runs them, and implements joining.

pub mod driver;
mod neighbour_view;
pub(crate) mod probe;
pub mod roster;
pub(crate) mod swim;
pub mod witness;

#[cfg(any(test, feature = "testing"))]
pub use {roster::statement::sign, swim::incarnation::Incarnation, swim::packet::Packet};

pub use neighbour_view::NeighbourView;

pub use crate::error::{RosterError, StatementError};
pub use roster::facts::{Digest, Facts, Outline};
pub use roster::{Merged, RemovedNode, Roster};
pub use swim::config::{PACKET_BYTES_MAX, SwimConfig};
pub use swim::{Health, Swim, SwimAction};
