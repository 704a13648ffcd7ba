//! QUIC transport: one UDP socket, and one connection per peer and lane.

pub(crate) mod bans;
pub(crate) mod connection_ids;
pub(crate) mod duplicate_log;
pub(crate) mod duplicates;
pub(crate) mod exchange;
pub(crate) mod forward;
pub(crate) mod frames;
pub(crate) mod links;
pub(crate) mod peer_score;
pub(crate) mod peers;
pub(crate) mod protocol;
pub(crate) mod pump;
pub(crate) mod quic;
pub(crate) mod tls;
