//! The signed statements that make up the roster: node records, admissions and removals.
//!
//! A node's key signs the encoding of each statement. Every kind has its own magic number, so a signature for one
//! kind is never valid for another.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, Format};
use crate::{NodeId, limits};

/// The public attributes of a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Details {
    /// Its display name.
    pub name: String,
    /// Its UDP address.
    pub address: SocketAddr,
    /// Its failure domain, such as a site or a power circuit; empty if it has none.
    pub domain: String,
    /// Its static election priority; higher wins.
    pub priority: u32,
}

/// Invalid node details.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DetailsError {
    /// The name or the domain is too long.
    #[error("the node's {what} is too long: {bytes} bytes (limit {bytes_max})")]
    Long {
        /// The field.
        what: &'static str,
        /// Its length.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// The node has no name.
    #[error("the node's name is empty")]
    Unnamed,
    /// The name or the domain has control characters, which would corrupt a terminal or a log.
    #[error("the node's {what} has control characters")]
    Control {
        /// The field.
        what: &'static str,
    },
    /// The IP address is unspecified or the port is 0.
    #[error("the node's address {address} is not connectable")]
    Address {
        /// The address.
        address: SocketAddr,
    },
}

/// The site that a failure domain's label names. Labels are typed on different machines, so case and surrounding
/// space do not distinguish sites.
#[must_use]
pub fn site_of(domain: &str) -> String {
    domain.trim().to_lowercase()
}

impl Details {
    /// Checks lengths, characters and the address.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn check(&self) -> Result<(), DetailsError> {
        if self.name.is_empty() {
            return Err(DetailsError::Unnamed);
        }
        for (what, text, bytes_max) in [
            ("name", &self.name, limits::NODE_NAME_BYTES_MAX),
            ("failure domain", &self.domain, limits::DOMAIN_BYTES_MAX),
        ] {
            if text.len() > bytes_max {
                return Err(DetailsError::Long { what, bytes: text.len(), bytes_max });
            }
            if text.chars().any(char::is_control) {
                return Err(DetailsError::Control { what });
            }
        }
        if self.address.port() == 0 || self.address.ip().is_unspecified() {
            return Err(DetailsError::Address { address: self.address });
        }
        Ok(())
    }
}

/// A node's statement about itself. The record with the higher version wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Record {
    /// The node, which signs.
    pub node: NodeId,
    /// Starts at 1 and increases with each change.
    pub version: u64,
    /// The node's current details.
    pub details: Details,
}

/// A member's statement that a node belongs to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Admission {
    /// The node.
    pub node: NodeId,
    /// The member, which signs.
    pub by: NodeId,
    /// The details to use until the node's own record is known.
    pub details: Details,
}

/// A member's statement that a node is permanently removed from the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Removal {
    /// The node.
    pub node: NodeId,
    /// The member, which signs.
    pub by: NodeId,
}

/// A statement that a node signs.
pub trait Statement: Serialize + Sized {
    /// The format in which it is signed.
    const FORMAT: Format;

    /// The node whose key signs it.
    fn signer(&self) -> NodeId;

    /// The bytes that are signed.
    ///
    /// # Errors
    /// If the statement is too large, which requires details that [`Details::check`] rejects.
    fn signed_bytes(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode(Self::FORMAT, self)
    }
}

const fn format(name: &'static str, magic: [u8; 4]) -> Format {
    Format { name, magic, version: 1, bytes_max: limits::STATEMENT_BYTES_MAX }
}

impl Statement for Record {
    const FORMAT: Format = format("node record", *b"SURr");

    fn signer(&self) -> NodeId {
        self.node
    }
}

impl Statement for Admission {
    const FORMAT: Format = format("node admission", *b"SURa");

    fn signer(&self) -> NodeId {
        self.by
    }
}

impl Statement for Removal {
    const FORMAT: Format = format("node removal", *b"SURx");

    fn signer(&self) -> NodeId {
        self.by
    }
}

/// An Ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Signature([[u8; 32]; 2]);

impl Signature {
    /// Creates a signature from its bytes.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; 64]) -> Self {
        let mut halves = [[0; 32]; 2];
        halves[0].copy_from_slice(&bytes[..32]);
        halves[1].copy_from_slice(&bytes[32..]);
        Self(halves)
    }

    /// Its bytes.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 64] {
        let mut bytes = [0; 64];
        bytes[..32].copy_from_slice(&self.0[0]);
        bytes[32..].copy_from_slice(&self.0[1]);
        bytes
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signature(..)")
    }
}

/// A statement with its signature.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Signed<T> {
    /// The statement.
    pub body: T,
    /// The signature by [`Statement::signer`].
    pub signature: Signature,
}

/// A roster entry, as exchanged between nodes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fact {
    /// A node's statement about itself.
    Record(Signed<Record>),
    /// A node was admitted.
    Admission(Signed<Admission>),
    /// A node was removed.
    Removal(Signed<Removal>),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn details() -> Details {
        Details {
            name: "n".repeat(limits::NODE_NAME_BYTES_MAX),
            address: "[2001:db8:ffff:ffff:ffff:ffff:ffff:ffff]:65535".parse().unwrap(),
            domain: "d".repeat(limits::DOMAIN_BYTES_MAX),
            priority: u32::MAX,
        }
    }

    #[test]
    fn invalid_details_are_rejected() {
        assert_eq!(details().check(), Ok(()));
        let refused = |change: fn(&mut Details)| {
            let mut details = details();
            change(&mut details);
            details.check().unwrap_err().to_string()
        };
        assert!(refused(|it| it.name.push('x')).contains("64 bytes"));
        assert!(refused(|it| it.name.clear()).contains("empty"));
        assert!(refused(|it| it.domain = "a\u{1b}[2J".to_owned()).contains("control"));
        assert!(refused(|it| it.address.set_port(0)).contains("not connectable"));
        assert!(refused(|it| it.address = "0.0.0.0:7411".parse().unwrap()).contains("not connectable"));
    }

    #[test]
    fn the_largest_facts_fit_a_message() {
        let node = NodeId::from_bytes([0xff; 32]);
        let admission = Admission { node, by: node, details: details() };
        assert!(admission.signed_bytes().unwrap().len() <= limits::STATEMENT_BYTES_MAX);
        let record = Record { node, version: u64::MAX, details: details() };
        assert!(record.signed_bytes().unwrap().len() <= limits::STATEMENT_BYTES_MAX);
        let signature = Signature::from_bytes(&[7; 64]);
        let fact = Fact::Admission(Signed { body: admission, signature });
        let facts = vec![fact; limits::MESSAGE_FACTS_MAX];
        let bytes = crate::encode_frame(&facts, limits::CONTROL_FRAME_BYTES_MAX).unwrap().len();
        assert!(bytes <= limits::CONTROL_FRAME_BYTES_MAX, "{bytes}");
        let outline = vec![[0xff_u8; 8]; limits::OUTLINE_FACTS_MAX];
        crate::encode_frame(&outline, limits::CONTROL_FRAME_BYTES_MAX).unwrap();
    }

    #[test]
    fn signed_bytes_distinguish_kinds() {
        let node = NodeId::from_bytes([1; 32]);
        let removal = Removal { node, by: node }.signed_bytes().unwrap();
        let admission = Admission { node, by: node, details: details() }.signed_bytes().unwrap();
        assert_ne!(removal[..4], admission[..4]);
    }

    #[test]
    fn signature_round_trips() {
        let mut bytes = [0; 64];
        for (byte, number) in bytes.iter_mut().zip(0..) {
            *byte = number;
        }
        assert_eq!(Signature::from_bytes(&bytes).to_bytes(), bytes);
    }
}
