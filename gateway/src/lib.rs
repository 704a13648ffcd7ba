//! Client connections that are part of a VM's state.
//!
//! ```text
//! client ══ TCP, UDP ══ Entry ── tunnel ── Router ══ Ethernet frames ══ guest
//!                     any node             primary
//!                                             └── Image: the region `network` of each snapshot
//! ```
//! The [`Router`] speaks TCP with the guest under each client's address. An [`Entry`] keeps what the router may lose,
//! and resumes its connections at whichever router runs the VM next. Nothing here performs I/O or reads a clock.
//! `docs/design/network.md` describes the protocol.

mod address;
mod connection;
mod entry;
mod flows;
mod fragments;
mod frame;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod image;
mod lan;
pub mod limits;
mod message;
mod queue;
#[cfg(any(test, feature = "testing"))]
mod rig;
mod router;
mod session;
mod tcp;
#[cfg(test)]
mod tests;
mod udp_ports;
mod window;

pub use entry::{Entry, News, Received};
pub use image::{Image, ImageError};
pub use lan::Uplink;
pub use message::{Ending, Peer, TunnelError, goodbye};
pub use router::{Moment, Router, Settings, Tunnel};
pub use session::GuestPorts;
