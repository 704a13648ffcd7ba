//! Connections that peers have dialled: who calls, on which lane, and what becomes of its streams.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::{Connection, Endpoint, Incoming, VarInt};
use rustls::pki_types::CertificateDer;
use sustain_proto::NodeId;
use sustain_proto::wire::Lane;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::cluster::control;
use crate::cluster::member::Member;
use crate::cluster::serve;
use crate::limits;
use crate::membership::driver::join_server;
use crate::net::duplicates;
use crate::net::forward;
use crate::net::protocol::{Spoken, spoken};
use crate::net::quic;
use crate::net::tls;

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
            old.connection.close(quic::CLOSE_REPLACED, b"dialled anew");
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

/// Takes calls until the cluster stops.
pub(crate) async fn run(member: Arc<Member>, endpoint: Endpoint) {
    let handshakes = Arc::new(Semaphore::new(limits::HANDSHAKES_MAX));
    for number in 0.. {
        let Some(incoming) = endpoint.accept().await else { return };
        let Ok(permit) = handshakes.clone().try_acquire_owned() else {
            incoming.ignore();
            continue;
        };
        let under_way = limits::HANDSHAKES_MAX - handshakes.available_permits();
        let doubtful = under_way > limits::HANDSHAKES_UNVALIDATED_MAX && !incoming.remote_address_validated();
        if doubtful && incoming.may_retry() {
            // Fails only where `may_retry` is false.
            let _ = incoming.retry();
            continue;
        }
        let known = member.clone();
        member.tasks.spawn(async move { admit(&known, incoming, number, permit).await });
    }
}

async fn admit(member: &Arc<Member>, incoming: Incoming, number: u64, permit: OwnedSemaphorePermit) {
    let address = incoming.remote_address();
    let connecting = match incoming.accept() {
        Ok(connecting) => connecting,
        Err(error) => {
            tracing::debug!(%address, %error, "a call was refused");
            return;
        }
    };
    let connection = match tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            tracing::debug!(%address, %error, "a call was refused");
            return;
        }
        Err(_) => {
            tracing::debug!(%address, "a caller did not finish its handshake");
            return;
        }
    };
    let (Some(peer), Some(spoken)) = (caller(&connection), spoken(&connection)) else {
        connection.close(quic::CLOSE_REFUSED, b"not in this cluster");
        return;
    };
    if spoken == Spoken::Join {
        drop(permit);
        return join_server::serve(member, peer, &connection).await;
    }
    if refuse(member, peer, &connection) {
        return;
    }
    let Spoken::Lane(lane, version) = spoken else {
        connection.close(quic::CLOSE_VERSION, member.tuning.versions.to_text().as_bytes());
        return;
    };
    if duplicates::refuse(member, peer, &connection).await {
        return;
    }
    // Held until here, so that it also bounds the calls that wait for the check above.
    drop(permit);
    tracing::debug!(peer = %peer.short(), ?lane, version, "a peer has connected");
    member.served.replace(peer, lane, Call { number, connection: connection.clone() });
    // It may have been removed or shut out just before it was there to be closed.
    if refuse(member, peer, &connection) {
        member.served.remove(peer, lane, number);
        return;
    }
    quic::admit(&connection, lane);
    match lane {
        Lane::Control => control::serve(member, peer, &connection).await,
        Lane::Bulk => serve::serve(member, peer, &connection).await,
        Lane::Forward => forward::serve(member, peer, &connection).await,
    }
    member.served.remove(peer, lane, number);
    member.look_at_end(peer, &connection);
}

/// Closes the connection of who may not say anything here. TLS lets removed nodes through, too, and strangers while
/// there is an invitation.
fn refuse(member: &Member, peer: NodeId, connection: &Connection) -> bool {
    if !member.peers.contains(&peer) {
        member.registry.speak_of_call(peer);
        let (code, reason) = member.registry.refusal(peer);
        connection.close(code, &reason);
        return true;
    }
    if let Some(shut_out) = member.shut_out(&peer) {
        connection.close(quic::CLOSE_SHUT_OUT, shut_out.what.words().as_bytes());
        return true;
    }
    false
}

/// The node that is at the other end.
fn caller(connection: &Connection) -> Option<NodeId> {
    let identity = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    tls::node_of(identity.first()?)
}
