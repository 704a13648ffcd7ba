//! The joining node's side of the join protocol.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use quinn::{Connection, ConnectionError, Endpoint};
use sustain_proto::join::{JoinAnswer, JoinRefusal, JoinRequest, Token, Welcome};
use sustain_proto::wire::Lane;
use sustain_proto::{Details, NodeId};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::config::tuning::Tuning;
use crate::identity::NodeKey;
use crate::limits;
use crate::net::{frames, quic, tls};

/// The delay between the dials of a token's addresses.
const HEAD_START: Duration = Duration::from_millis(250);

/// An error from joining a cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// Nothing responds at the inviter's address.
    #[error("cannot reach the inviting node at {address}: {reason}")]
    Unreachable {
        /// The address.
        address: SocketAddr,
        /// The cause.
        reason: String,
    },
    /// A different node responds at the inviter's address.
    #[error("the node at {address} is not the one that issued the invitation")]
    OtherNode {
        /// The address.
        address: SocketAddr,
    },
    /// The inviter currently accepts no unknown nodes.
    #[error("the node at {address} has no open invitation: this one was used, has expired, or was lost")]
    NoInvitation {
        /// The address.
        address: SocketAddr,
    },
    /// The inviter refused, with a reason.
    #[error("the inviting node refused")]
    Refused(#[source] JoinRefusal),
    /// A local problem prevents the connection.
    #[error("cannot connect from this machine: {reason}")]
    Here {
        /// The cause.
        reason: String,
    },
}

/// Joins the cluster that issued `token`, with the given key and details. Must run inside a tokio runtime.
///
/// # Errors
/// Fails if the inviter is unreachable or refuses.
pub async fn join(key: &NodeKey, token: &Token, details: Details) -> Result<Welcome, JoinError> {
    let (mut dials, mut errors) = (JoinSet::new(), BTreeMap::new());
    for (rank, address) in token.addresses.iter().copied().enumerate() {
        let (key, inviter) = (key.clone(), token.inviter);
        dials.spawn(async move {
            // An earlier address is preferred if it answers promptly.
            tokio::time::sleep(HEAD_START * u32::try_from(rank).unwrap_or(0)).await;
            (rank, dial(&key, inviter, address).await)
        });
    }
    while let Some(Ok((rank, dialled))) = dials.join_next().await {
        match dialled {
            Ok((endpoint, connection)) => {
                drop(dials);
                return request(&endpoint, &connection, JoinRequest { secret: token.secret, details }).await;
            }
            // A family that this machine lacks explains least.
            Err(error) => errors.insert((matches!(error, JoinError::Here { .. }), rank), error),
        };
    }
    let none = JoinError::Here { reason: "the invitation contains no address".to_owned() };
    Err(errors.into_values().next().unwrap_or(none))
}

/// Connects to the inviter at one of the token's addresses, which may be that of a relay.
async fn dial(
    key: &NodeKey,
    inviter: NodeId,
    address: SocketAddr,
) -> Result<(Endpoint, Connection), JoinError> {
    let here = |reason: String| JoinError::Here { reason };
    let any: SocketAddr =
        if address.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
    let endpoint = Endpoint::client(any).map_err(|error| here(error.to_string()))?;
    let tuning = Tuning::default();
    let config = quic::join_config(key, inviter, &tuning).map_err(|error| here(error.to_string()))?;
    let connecting =
        endpoint.connect_with(config, address, tls::SERVER_NAME).map_err(|error| here(error.to_string()))?;
    let silent = |reason: &str| JoinError::Unreachable { address, reason: reason.to_owned() };
    let limit = Duration::from_millis(2 * tuning.dial_timeout_ms);
    let connection =
        timeout(limit, connecting).await.map_err(|_| silent("no answer"))?.map_err(|error| match error {
            ConnectionError::TransportError(_) => JoinError::OtherNode { address },
            error => silent(&error.to_string()),
        })?;
    Ok((endpoint, connection))
}

async fn request(
    endpoint: &Endpoint,
    connection: &Connection,
    request: JoinRequest,
) -> Result<Welcome, JoinError> {
    let address = connection.remote_address();
    let silent = |reason: &str| JoinError::Unreachable { address, reason: reason.to_owned() };
    let exchange = async {
        let (mut send, mut receive) = connection.open_bi().await.ok()?;
        frames::write(&mut send, &request, limits::JOIN_REQUEST_BYTES_MAX).await.ok()?;
        // Fails only if the stream is already finished.
        let _ = send.finish();
        frames::read::<JoinAnswer>(&mut receive, Lane::Control.frame_bytes_max()).await.ok()
    };
    let answer =
        timeout(limits::JOIN_TIMEOUT, exchange).await.map_err(|_| silent("the request timed out"))?;
    let Some(answer) = answer else {
        return Err(match connection.close_reason() {
            // The inviter's TLS rejected this node's unknown key.
            Some(ConnectionError::ConnectionClosed(_)) => JoinError::NoInvitation { address },
            Some(error) => silent(&error.to_string()),
            None => silent("invalid response"),
        });
    };
    connection.close(quic::CLOSE_LEAVING, b"joined");
    let _ = timeout(Duration::from_millis(Tuning::default().rtt_guess_ms), endpoint.wait_idle()).await;
    match answer {
        JoinAnswer::Welcome(welcome) => Ok(welcome),
        JoinAnswer::Refused(refusal) => Err(JoinError::Refused(refusal)),
    }
}
