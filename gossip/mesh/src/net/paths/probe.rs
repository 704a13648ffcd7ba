//! Logic: path probes. A signed ping and its pong prove that a route leads to a member, and need no connection.

use std::net::SocketAddr;

use ring::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use sustain_proto::address::Address;
use sustain_proto::limits::NODE_HOST_NAMES_MAX;
use sustain_proto::{Format, NodeId, bounded};

use super::frame::PROBE_PREFIX;
use crate::limits::{DATAGRAM_BYTES_MIN, OBSERVED_ADDRESSES_MAX, OWN_ADDRESSES_MAX};

/// Only a padded echo has the maximum size, which is that of QUIC's smallest datagram.
const FORMAT: Format = Format {
    name: "path probe",
    magic: *b"SUSp",
    version: 1,
    bytes_max: DATAGRAM_BYTES_MIN - PROBE_PREFIX.len() - SIGNATURE_BYTES,
};

const SIGNATURE_BYTES: usize = 64;

/// The padding of a large echo. Before it come the envelope, two IDs, a nonce, the variant and a length.
pub(super) const PADDING_BYTES: usize = FORMAT.bytes_max - (6 + 2 * 32 + 10 + 1 + 2);

/// Set in the nonce of an echo, so that its encoding has a fixed length.
pub(super) const ECHO_NONCE_BIT: u64 = 1 << 63;

/// A ping, an echo, or the answer to one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Probe {
    /// The sender, which signs.
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    /// Random in a ping. Its pong repeats it.
    pub(super) nonce: u64,
    pub(super) body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Body {
    /// Asks for a pong. Unless it is a reply, it also asks for a ping on the same route.
    Ping {
        is_reply: bool,
    },
    Pong {
        /// The random number of the sender's process.
        instance: u64,
        /// The source address of a ping that was not relayed.
        observed: Option<SocketAddr>,
        announcement: Announcement,
    },
    /// Asks for a reply of the same size. Nodes before wire version 9 ignore it.
    Echo {
        padding: Vec<u8>,
    },
    EchoReply {
        padding: Vec<u8>,
    },
}

/// What a node says about where to find it. Only pongs carry it, because a ping can be replayed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Announcement {
    /// Its host names.
    #[serde(deserialize_with = "bounded::list::<_, _, NODE_HOST_NAMES_MAX>")]
    pub(super) names: Vec<Address>,
    /// The addresses that its configuration gives, and those of its interfaces.
    #[serde(deserialize_with = "bounded::list::<_, _, OWN_ADDRESSES_MAX>")]
    pub(super) own: Vec<SocketAddr>,
    /// Other addresses from which its peers receive its packets.
    #[serde(deserialize_with = "bounded::list::<_, _, OBSERVED_ADDRESSES_MAX>")]
    pub(super) observed: Vec<SocketAddr>,
    /// Whether it has an open invitation, so that relays may pass joining nodes on to it.
    pub(super) is_inviting: bool,
}

impl Probe {
    /// The signed datagram. `None` if the probe exceeds its limits.
    pub(super) fn seal(&self, key: &Ed25519KeyPair) -> Option<Vec<u8>> {
        let encoded = sustain_proto::encode(FORMAT, self).ok()?;
        Some([&PROBE_PREFIX, key.sign(&encoded).as_ref(), &encoded].concat())
    }

    /// Decodes what follows the prefix. The signature is checked last, and only if `is_wanted` agrees.
    pub(super) fn open(bytes: &[u8], is_wanted: impl FnOnce(&Self) -> bool) -> Option<Self> {
        let (signature, encoded) = bytes.split_at_checked(SIGNATURE_BYTES)?;
        let probe: Self = sustain_proto::decode(FORMAT, encoded).ok().filter(is_wanted)?;
        UnparsedPublicKey::new(&ED25519, probe.from.as_bytes()).verify(encoded, signature).ok()?;
        Some(probe)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::NodeKey;

    #[test]
    fn a_large_echo_has_the_size_that_quic_needs() {
        let key = NodeKey::generate().unwrap();
        let body = Body::Echo { padding: vec![0; PADDING_BYTES] };
        let probe = Probe { from: key.node_id(), to: key.node_id(), nonce: ECHO_NONCE_BIT, body };
        assert_eq!(probe.seal(&key.pair().unwrap()).unwrap().len(), DATAGRAM_BYTES_MIN);
    }

    #[test]
    fn the_largest_pong_fits_and_no_changed_byte_passes() {
        let (key, address) = (NodeKey::generate().unwrap(), "[2001:db8::1]:65535".parse().unwrap());
        let name = format!("{}b.:65535", "a.".repeat(126)).parse().unwrap();
        let announcement = Announcement {
            names: vec![name; NODE_HOST_NAMES_MAX],
            own: vec![address; OWN_ADDRESSES_MAX],
            observed: vec![address; OBSERVED_ADDRESSES_MAX],
            is_inviting: true,
        };
        let body = Body::Pong { instance: u64::MAX, observed: Some(address), announcement };
        let probe = Probe { from: key.node_id(), to: key.node_id(), nonce: u64::MAX, body };
        let mut bytes = probe.seal(&key.pair().unwrap()).unwrap().split_off(PROBE_PREFIX.len());
        assert!(bytes.len() - SIGNATURE_BYTES <= 1_100, "the limit of wire versions 5 to 8");
        assert_eq!(Probe::open(&bytes, |_| true), Some(probe));
        assert_eq!(Probe::open(&bytes, |_| false), None);
        for at in 0..bytes.len() {
            bytes[at] ^= 1;
            assert_eq!(Probe::open(&bytes, |_| true), None, "byte {at}");
            bytes[at] ^= 1;
        }
    }
}
