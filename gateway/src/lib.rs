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

/// Items for the other crates of this workspace. They may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::session::GuestPorts;

    /// Limits the ports to which a tunnel's further connections and datagrams may go.
    pub fn limit_ports(router: &mut crate::Router, tunnel: crate::Tunnel, ports: GuestPorts) {
        if let Ok(link) = router.link(tunnel) {
            link.ports = Some(ports);
        }
    }

    /// Tells a router that its guest boots from a disk which may have the effects of any unanswered request. Its entry
    /// nodes then repeat none of those.
    pub const fn forbid_replay(router: &mut crate::Router) {
        router.origin = Some(crate::message::ORIGIN_DISK_ONLY);
    }

    /// Limits the input that each client of a router may send ahead of the commits, or removes that limit.
    pub const fn limit_input(router: &mut crate::Router, window_bytes_max: Option<u64>) {
        router.limit_input(window_bytes_max);
    }
}
