//! The joining node's side of the join protocol.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use quinn::{ConnectionError, Endpoint};
use sustain_proto::Details;
use sustain_proto::join::{JoinAnswer, JoinRefusal, JoinRequest, Token, Welcome};
use sustain_proto::wire::Lane;
use tokio::time::timeout;

use crate::config::tuning::Tuning;
use crate::identity::NodeKey;
use crate::limits;
use crate::net::tls;
use crate::net::{frames, quic};

/// An error from joining a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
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
    let mut last = JoinError::Here { reason: "the invitation contains no address".to_owned() };
    for address in &token.addresses {
        match join_at(key, token, *address, details.clone()).await {
            Err(error @ (JoinError::Unreachable { .. } | JoinError::OtherNode { .. })) => last = error,
            outcome => return outcome,
        }
    }
    Err(last)
}

async fn join_at(
    key: &NodeKey,
    token: &Token,
    address: SocketAddr,
    details: Details,
) -> Result<Welcome, JoinError> {
    let here = |reason: String| JoinError::Here { reason };
    let any: SocketAddr =
        if address.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
    let endpoint = Endpoint::client(any).map_err(|error| here(error.to_string()))?;
    let tuning = Tuning::default();
    let config = quic::join_config(key, token.inviter, &tuning).map_err(|error| here(error.to_string()))?;
    let connecting =
        endpoint.connect_with(config, address, tls::SERVER_NAME).map_err(|error| here(error.to_string()))?;
    let silent = |reason: &str| JoinError::Unreachable { address, reason: reason.to_owned() };
    let dial = Duration::from_millis(2 * tuning.dial_timeout_ms);
    let connection =
        timeout(dial, connecting).await.map_err(|_| silent("no answer"))?.map_err(|error| match error {
            ConnectionError::TransportError(_) => JoinError::OtherNode { address },
            error => silent(&error.to_string()),
        })?;
    let exchange = async {
        let (mut send, mut receive) = connection.open_bi().await.ok()?;
        let request = JoinRequest { secret: token.secret, details };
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
    let _ = timeout(Duration::from_millis(tuning.rtt_guess_ms), endpoint.wait_idle()).await;
    match answer {
        JoinAnswer::Welcome(welcome) => Ok(welcome),
        JoinAnswer::Refused(refusal) => Err(JoinError::Refused(refusal)),
    }
}
