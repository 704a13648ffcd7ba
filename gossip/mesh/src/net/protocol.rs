//! The protocol that a connection negotiated through ALPN.

use quinn::Connection;
use quinn::crypto::rustls::HandshakeData;
use sustain_proto::join::JOIN_ALPN;
use sustain_proto::wire::{Lane, VERSIONS_ALPN};

/// A negotiated protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// A lane and its wire version.
    Lane(Lane, u16),
    /// The join protocol.
    Join,
    /// The two nodes have no wire version in common.
    NoCommonVersion,
}

/// The protocol of a connection, or `None` if it is unknown.
pub fn negotiated(connection: &Connection) -> Option<Protocol> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>().ok()?;
    let protocol = data.protocol?;
    if protocol == JOIN_ALPN {
        return Some(Protocol::Join);
    }
    if protocol == VERSIONS_ALPN {
        return Some(Protocol::NoCommonVersion);
    }
    Lane::of_alpn(&protocol).map(|(lane, version)| Protocol::Lane(lane, version))
}

/// The wire version of a connection, or 0 if it does not carry a lane.
pub fn version(connection: &Connection) -> u16 {
    match negotiated(connection) {
        Some(Protocol::Lane(_, version)) => version,
        _ => 0,
    }
}
