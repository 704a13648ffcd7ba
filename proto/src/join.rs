//! The join protocol: a new node presents a single-use token to the member that issued it.
//!
//! The protocol has its own connection and consists of two frames: a [`JoinRequest`] and a [`JoinAnswer`].

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, Format};
use crate::{Details, Fact, NodeId, ServiceName, bounded, hex, limits};

/// The protocol's name in the TLS handshake.
pub const JOIN_ALPN: &[u8] = b"sustain-join/2";

const FORMAT: Format = Format { name: "invitation", magic: *b"SUSj", version: 1, bytes_max: 256 };

/// The prefix of a token's text form.
const PREFIX: &str = "sustain-join-";

/// Maximum number of addresses in a token.
pub const ADDRESSES_MAX: usize = 4;

/// An invitation that admits one node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The member that issued the token and admits its bearer.
    pub inviter: NodeId,
    /// That member's UDP addresses, and those of members that relay to it.
    #[serde(deserialize_with = "bounded::list::<_, _, ADDRESSES_MAX>")]
    pub addresses: Vec<SocketAddr>,
    /// The secret that proves the invitation.
    pub secret: [u8; 16],
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token(of {}, ..)", self.inviter.short())
    }
}

/// A string is not a valid token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The prefix or the hexadecimal part is invalid.
    #[error("not an invitation: it must begin with {PREFIX} and be copied in full")]
    Text,
    /// The token is damaged or from another version.
    #[error("the invitation is invalid")]
    Body(#[from] CodecError),
}

impl Token {
    /// The text form that users copy.
    ///
    /// # Errors
    /// If there are too many addresses.
    pub fn to_text(&self) -> Result<String, CodecError> {
        let bytes = codec::encode(FORMAT, self)?;
        Ok(format!("{PREFIX}{}", hex::encode(&bytes)))
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        // Mail and editors wrap long lines and add byte order marks.
        let text: String = text.chars().filter(|it| !it.is_whitespace() && *it != '\u{feff}').collect();
        let digits = text.strip_prefix(PREFIX).ok_or(TokenError::Text)?;
        let bytes = hex::decode_all(digits, FORMAT.bytes_max).ok_or(TokenError::Text)?;
        Ok(codec::decode(FORMAT, &bytes)?)
    }
}

/// The request of a joining node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The token's secret.
    pub secret: [u8; 16],
    /// The node's details. An unspecified address (`0.0.0.0` or `::`) is replaced by the connection's source address.
    pub details: Details,
}

/// The reason for refusing a join request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    /// The member did not issue the token, or the token has expired.
    #[error("the invitation is unknown or has expired")]
    Unknown,
    /// Another node has used the token.
    #[error("the invitation was already used by another node")]
    Used,
    /// Another member has the name.
    #[error("another node has the name {name}")]
    NameTaken {
        /// The name.
        name: String,
    },
    /// The node was removed, which is permanent.
    #[error("this node was permanently removed from the cluster")]
    Removed,
    /// Any other reason.
    #[error("{reason}")]
    Other {
        /// At most [`limits::MESSAGE_TEXT_BYTES_MAX`] bytes.
        reason: String,
    },
}

/// A service as configured on the inviting member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offered {
    /// Its name.
    pub name: ServiceName,
    /// Whether the service has its own secret, which is not sent.
    pub has_own_secret: bool,
    /// The service's section of the configuration, without its secret; at most [`limits::DEFINITION_BYTES_MAX`]
    /// bytes. `None` if it is too long or the new node only stores data.
    pub definition: Option<String>,
}

/// The answer to an admitted node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The cluster's name.
    pub cluster: String,
    /// The details under which the node was admitted.
    pub details: Details,
    /// The contents of the cluster's secrets file, unless the node was invited only to store data.
    pub secrets: Option<String>,
    /// Roster facts, including the node's own admission. The list may be incomplete.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::MESSAGE_FACTS_MAX }>")]
    pub facts: Vec<Fact>,
    /// The services that the member knows, as far as they fit.
    #[serde(deserialize_with = "bounded::list::<_, _, { limits::OFFERED_MAX }>")]
    pub services: Vec<Offered>,
}

impl fmt::Debug for Welcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Welcome(to {}, {} facts, ..)", self.cluster, self.facts.len())
    }
}

/// The answer to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinAnswer {
    /// The node is now a member.
    Welcome(Welcome),
    /// The node was not admitted.
    Refused(JoinRefusal),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        Token {
            inviter: NodeId::from_bytes([7; 32]),
            addresses: vec!["192.0.2.1:7411".parse().unwrap(), "[2001:db8::1]:7411".parse().unwrap()],
            secret: [9; 16],
        }
    }

    #[test]
    fn token_round_trips_and_debug_hides_secret() {
        let text = token().to_text().unwrap();
        assert_eq!(format!(" {text}\n").parse::<Token>().unwrap(), token());
        assert!(!format!("{:?}", token()).contains('9'));
        let largest =
            Token { addresses: vec!["[2001:db8::1]:65535".parse().unwrap(); ADDRESSES_MAX], ..token() };
        assert_eq!(largest.to_text().unwrap().parse::<Token>().unwrap(), largest);
    }

    #[test]
    fn invalid_tokens_are_rejected() {
        let text = token().to_text().unwrap();
        for wrong in [
            "",
            "sustain-join-",
            "sustain-join-zz",
            &text[1..],
            &text[..text.len() - 1],
            &text[..text.len() - 2],
        ] {
            assert!(wrong.parse::<Token>().is_err(), "{wrong}");
        }
        assert!("00".repeat(10_000).parse::<Token>().is_err());
        assert!(format!("{PREFIX}{}", "00".repeat(10_000)).parse::<Token>().is_err());
    }
}
