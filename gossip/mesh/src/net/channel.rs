//! The connections that a node keeps to each peer.

use quinn::ConnectionId;
use rand::Rng;
use sustain_proto::NodeId;
use sustain_proto::wire::Lane;

use crate::limits;
use crate::net::paths::Side;

/// The first wire version in which logs have a connection of their own, and voters pass entries on.
pub(crate) const LOGS_SINCE: u16 = 6;

/// Ends the first connection id of the connection for logs. The called node must choose its windows before the
/// handshake tells it the lane.
const LOGS_MARK: &[u8; 8] = b"sustlogs";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Channel {
    Lane(Lane),
    /// A second connection of the forward lane, for checkpoint logs. All streams of a connection have the same window,
    /// and thousands of stalled clients must not each fill one that suits a log.
    Logs,
}

impl From<Lane> for Channel {
    fn from(lane: Lane) -> Self {
        Self::Lane(lane)
    }
}

impl Channel {
    pub(crate) const ALL: [Self; 4] =
        [Self::Lane(Lane::Control), Self::Lane(Lane::Bulk), Self::Lane(Lane::Forward), Self::Logs];

    pub(crate) const fn lane(self) -> Lane {
        match self {
            Self::Lane(lane) => lane,
            Self::Logs => Lane::Forward,
        }
    }

    pub(crate) const fn stream_window_bytes(self) -> u32 {
        match self {
            Self::Lane(Lane::Forward) => limits::FORWARD_STREAM_WINDOW_BYTES,
            Self::Lane(_) => limits::STREAM_WINDOW_BYTES,
            Self::Logs => limits::LOG_STREAM_WINDOW_BYTES,
        }
    }

    /// The channel of an inbound connection with this first id, if its lane turns out to be the forward lane.
    pub fn of_forward(first_id: &ConnectionId) -> Self {
        if first_id.ends_with(LOGS_MARK) { Self::Logs } else { Self::Lane(Lane::Forward) }
    }
}

/// A first connection id with which to dial a peer's connection for logs.
pub fn first_id_for_logs(peer: NodeId, random: &mut impl Rng) -> ConnectionId {
    ConnectionId::new(&[&Side::Server.tag(peer)[..], &random.next_u64().to_le_bytes(), LOGS_MARK].concat())
}
