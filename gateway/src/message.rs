//! Logic: the messages on a tunnel.
//!
//! ```text
//! length (u32, little endian) │ message (postcard) │ payload
//! ```
//! Input is what a client sends, and output what the guest sends. Offsets count the bytes of either.

use std::net::{IpAddr, SocketAddr};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::limits::MESSAGE_BYTES_MAX;

/// No stream is this long. Larger offsets are refused, so that sums cannot overflow.
pub(crate) const OFFSET_MAX: u64 = 1 << 60;

/// The origin of a router whose guest was restored without its memory. Other stamps are random.
pub(crate) const ORIGIN_DISK_ONLY: u64 = u64::MAX;

/// Why a tunnel cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TunnelError {
    /// A message is too long or cannot be decoded.
    #[error("a message on the tunnel is malformed")]
    Malformed,
    /// A message contradicts earlier ones, or exceeds a window.
    #[error("a message on the tunnel violates the protocol")]
    Violation,
    /// The VM is paused for good, or a newer tunnel has replaced this one.
    #[error("the tunnel is detached")]
    Detached,
}

/// How a connection has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// Both sides have closed it, and the guest has all input.
    Finished,
    /// The guest has not accepted it.
    Refused,
    /// The guest has reset it.
    Reset,
    /// The service has as many connections as it may.
    Full,
    /// The VM's state does not match what the client has seen and sent, there is no VM, or the guest has stopped
    /// answering.
    Lost,
}

/// The ends of a UDP flow at its entry node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The client's address.
    #[serde(with = "scoped")]
    pub client: SocketAddr,
    /// The address that the client sends to.
    pub local: Option<IpAddr>,
    /// The port inside the guest.
    pub guest_port: u16,
}

/// An address with its interface, without which a link-local client cannot be answered.
mod scoped {
    use std::net::SocketAddr;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(address: &SocketAddr, serializer: S) -> Result<S::Ok, S::Error> {
        let scope = if let SocketAddr::V6(address) = address { address.scope_id() } else { 0 };
        (address, scope).serialize(serializer)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<SocketAddr, D::Error> {
        let (mut address, scope) = Deserialize::deserialize(deserializer)?;
        if let SocketAddr::V6(address) = &mut address {
            address.set_scope_id(scope);
        }
        Ok(address)
    }
}

/// Opens a connection, or resumes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Open {
    /// Connections are numbered from 1, and opened in that order.
    pub(crate) number: u64,
    pub(crate) client: SocketAddr,
    pub(crate) guest_port: u16,
    /// The output that the entry node has, its checksum, and whether that includes its end.
    pub(crate) received: u64,
    pub(crate) checksum: u32,
    pub(crate) has_end: bool,
    pub(crate) credit: u64,
    /// The input that the guest must have already, because it cannot or must not be sent again. Its end counts as
    /// one byte.
    pub(crate) required: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ToRouter {
    Open(Open),
    /// The connections that were not resumed before this message are gone.
    Listed,
    Data {
        number: u64,
        offset: u64,
    },
    End {
        number: u64,
        offset: u64,
    },
    Confirm {
        number: u64,
        received: u64,
        credit: u64,
    },
    /// The entry node has forgotten the connection.
    Close {
        number: u64,
    },
    Datagram(Peer),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ToEntry {
    /// The first message. `origin` is the stamp of the state that the router was restored from, if that was final.
    Welcome {
        run: u64,
        origin: Option<u64>,
    },
    /// The last message: no input has had any effect beyond the state with this stamp.
    Goodbye {
        stamp: u64,
    },
    /// The guest has the input up to `released`. In synchronous mode, so has every later state.
    Progress {
        number: u64,
        released: u64,
        credit: u64,
    },
    Data {
        number: u64,
    },
    End {
        number: u64,
    },
    Closed {
        number: u64,
        ending: Ending,
    },
    Datagram(Peer),
}

impl ToEntry {
    /// Whether an encoded message is a datagram.
    pub(crate) fn is_datagram(encoded: &[u8]) -> bool {
        matches!(encoded.get(4..).map(postcard::take_from_bytes), Some(Ok((Self::Datagram(_), _))))
    }
}

/// Appends a message.
pub(crate) fn put(out: &mut Vec<u8>, message: &impl Serialize, payload: &[u8]) {
    let mut header = [0; 256];
    // Every message fits.
    let header = postcard::to_slice(message, &mut header).map_or(&[][..], |used| &*used);
    out.extend_from_slice(&((header.len() + payload.len()) as u32).to_le_bytes());
    out.extend_from_slice(header);
    out.extend_from_slice(payload);
}

/// The message that ends a tunnel after [`Router::freeze`](crate::Router::freeze).
#[must_use]
pub fn goodbye(stamp: u64) -> Vec<u8> {
    let mut out = Vec::new();
    put(&mut out, &ToEntry::Goodbye { stamp }, &[]);
    out
}

/// Splits a stream into messages.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    /// The start of an incomplete message.
    rest: Vec<u8>,
}

impl Inbox {
    pub(crate) fn push<M: DeserializeOwned>(
        &mut self,
        bytes: &[u8],
        mut handle: impl FnMut(M, &[u8]) -> Result<(), TunnelError>,
    ) -> Result<(), TunnelError> {
        self.rest.extend_from_slice(bytes);
        let mut rest = &self.rest[..];
        while let Some((length, after)) = rest.split_first_chunk::<4>() {
            let length = u32::from_le_bytes(*length) as usize;
            if length > MESSAGE_BYTES_MAX {
                return Err(TunnelError::Malformed);
            }
            let Some((body, after)) = after.split_at_checked(length) else { break };
            let (message, payload) = postcard::take_from_bytes(body).map_err(|_| TunnelError::Malformed)?;
            handle(message, payload)?;
            rest = after;
        }
        let used = self.rest.len() - rest.len();
        self.rest.drain(..used);
        Ok(())
    }
}
