//! Connections that peers have dialled.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quinn::{Connection, VarInt};
use sustain_proto::NodeId;

use super::channel::Channel;
use super::quic;

/// The newest inbound connection for each peer and channel.
#[derive(Default)]
pub struct Inbound {
    connections: Mutex<BTreeMap<(NodeId, Channel), InboundConnection>>,
}

/// An inbound connection, numbered in order of arrival.
pub struct InboundConnection {
    pub number: u64,
    pub connection: Connection,
}

impl Inbound {
    /// Registers a connection and closes the older of the two. A peer that dials again has abandoned its old
    /// connection, even if this side has not noticed. The old one may be admitted after the new one.
    pub fn replace(&self, peer: NodeId, channel: Channel, call: InboundConnection) {
        let mut connections = self.connections.lock();
        let old = match connections.get(&(peer, channel)) {
            Some(newer) if newer.number > call.number => Some(call),
            _ => connections.insert((peer, channel), call),
        };
        drop(connections);
        if let Some(old) = old {
            old.connection.close(quic::CLOSE_REPLACED, b"replaced by a newer connection");
        }
    }

    pub fn remove(&self, peer: NodeId, channel: Channel, number: u64) {
        let mut connections = self.connections.lock();
        if connections.get(&(peer, channel)).is_some_and(|call| call.number == number) {
            connections.remove(&(peer, channel));
        }
    }

    /// The connection that a peer has dialled, if there is one.
    pub fn live(&self, peer: NodeId, channel: impl Into<Channel>) -> Option<Connection> {
        self.connections.lock().get(&(peer, channel.into())).map(|call| call.connection.clone())
    }

    /// Closes the connections of a peer.
    pub fn close(&self, peer: NodeId, code: VarInt, reason: &[u8]) {
        for channel in Channel::ALL {
            let old = self.connections.lock().remove(&(peer, channel));
            if let Some(old) = old {
                old.connection.close(code, reason);
            }
        }
    }

    /// Closes all connections with the code for leaving, and forgets them.
    ///
    /// Closing only the endpoint is not enough: it defers the work to tasks, and a connection whose last handle is
    /// dropped before they run ends without that code.
    pub fn leave(&self) {
        for call in std::mem::take(&mut *self.connections.lock()).into_values() {
            call.connection.close(quic::CLOSE_LEAVING, b"leaving");
        }
    }
}
