//! Connections that peers have dialled.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quinn::{Connection, VarInt};
use sustain_proto::NodeId;
use sustain_proto::wire::Lane;

use super::quic;

/// The served connections: the newest for each peer and lane.
#[derive(Default)]
pub(crate) struct Served {
    connections: Mutex<BTreeMap<(NodeId, Lane), Call>>,
}

/// A connection that a peer has dialled, and its number: calls are numbered as they come.
pub(crate) struct Call {
    pub(crate) number: u64,
    pub(crate) connection: Connection,
}

impl Served {
    /// A peer that dials anew has given up its old connection, even if this side hasn't noticed. The old one may be
    /// admitted after the new one.
    pub(crate) fn replace(&self, peer: NodeId, lane: Lane, call: Call) {
        let mut connections = self.connections.lock();
        let old = match connections.get(&(peer, lane)) {
            Some(newer) if newer.number > call.number => Some(call),
            _ => connections.insert((peer, lane), call),
        };
        drop(connections);
        if let Some(old) = old {
            old.connection.close(quic::CLOSE_REPLACED, b"replaced by a newer connection");
        }
    }

    pub(crate) fn remove(&self, peer: NodeId, lane: Lane, number: u64) {
        let mut connections = self.connections.lock();
        if connections.get(&(peer, lane)).is_some_and(|call| call.number == number) {
            connections.remove(&(peer, lane));
        }
    }

    /// The connection that a peer has dialled, if there is one.
    pub(crate) fn live(&self, peer: NodeId, lane: Lane) -> Option<Connection> {
        self.connections.lock().get(&(peer, lane)).map(|call| call.connection.clone())
    }

    /// Closes the connections of a peer.
    pub(crate) fn close(&self, peer: NodeId, code: VarInt, reason: &[u8]) {
        for lane in Lane::ALL {
            let old = self.connections.lock().remove(&(peer, lane));
            if let Some(old) = old {
                old.connection.close(code, reason);
            }
        }
    }

    /// Says on all connections that the node leaves, and forgets them. Said here and not by the endpoint alone, which
    /// leaves it to tasks that may be late: a connection of which the last handle goes first ends without a word.
    pub(crate) fn leave(&self) {
        for call in std::mem::take(&mut *self.connections.lock()).into_values() {
            call.connection.close(quic::CLOSE_LEAVING, b"leaving");
        }
    }
}
