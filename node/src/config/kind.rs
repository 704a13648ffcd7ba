//! Service types, which determine how a service behaves during a network partition.

use std::fmt;
use std::str::FromStr;

use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};

/// The consistency and latency requirements of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum ServiceType {
    /// Type 0: its data never changes, so it can run as several copies.
    Unchanging,
    /// Type 1: it works with part of its data, and other nodes' changes may arrive late.
    #[default]
    Mergeable,
    /// Type 2: it works with part of its data, but must refuse requests that it cannot serve promptly.
    Prompt,
    /// Type 3: it needs all of its data, and its clients can wait.
    Whole,
}

/// An error from parsing a service type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TypeError {
    /// The service needs both all of its data and prompt responses, which is impossible during a partition.
    #[error(
        "a service that needs all of its data and tolerates no delay, such as a file server with locking, \
         is not supported: during a partition, one side would answer wrongly or not at all"
    )]
    Cannot,
    /// The text is not a known type.
    #[error("the types are 0, 1, 2 and 3, and `cannot`; there is no type {found}")]
    Unknown {
        /// The given text.
        found: String,
    },
}

impl ServiceType {
    /// All supported types.
    pub const ALL: [Self; 4] = [Self::Unchanging, Self::Mergeable, Self::Prompt, Self::Whole];

    /// The type's number, as in the configuration and the paper.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Unchanging => 0,
            Self::Mergeable => 1,
            Self::Prompt => 2,
            Self::Whole => 3,
        }
    }

    /// Describes the type's requirements and its behaviour during and after a partition.
    #[must_use]
    pub const fn words(self) -> &'static str {
        match self {
            Self::Unchanging => {
                "its data never changes, like a static web site: every side of a partition keeps serving, \
                 and one primary remains afterwards"
            }
            Self::Mergeable => {
                "it works with part of its data and tolerates delays, like mail or a file server: every \
                 side of a partition keeps serving, and a helper merges the branches"
            }
            Self::Prompt => {
                "it works with part of its data but tolerates no delay, like instant messaging: a side of a \
                 partition without a majority of the nodes refuses clients"
            }
            Self::Whole => {
                "it needs all of its data and can wait, like a name registry: a side of a partition without \
                 a majority of the nodes pauses, and clients wait until the branches are merged"
            }
        }
    }

    /// Whether serving changes the service's state.
    #[must_use]
    pub const fn changes(self) -> bool {
        !matches!(self, Self::Unchanging)
    }

    /// Whether two primaries must never serve at the same time.
    #[must_use]
    pub const fn wants_one_server(self) -> bool {
        matches!(self, Self::Prompt | Self::Whole)
    }

    /// The warning for a service of this type that has no merge helper.
    #[must_use]
    pub const fn unmerged(self) -> Option<&'static str> {
        match self {
            Self::Unchanging => None,
            Self::Mergeable => Some(
                "it has no merge helper (`--merge-helper`): after a partition, the branch that had client traffic \
                 continues. If both had traffic, one is kept unmerged: that is a conflict, which every node reports \
                 and `snapctl resolve` settles (docs/operations/failover.md)",
            ),
            Self::Prompt | Self::Whole => Some(
                "it has no merge helper (`--merge-helper`): after a partition, the majority's branch continues. If \
                 the isolated primary had client traffic before it stopped, its branch is kept unmerged: that is a \
                 conflict, which every node reports and `snapctl resolve` settles (docs/operations/failover.md)",
            ),
        }
    }
}

impl FromStr for ServiceType {
    type Err = TypeError;

    fn from_str(text: &str) -> Result<Self, TypeError> {
        if text == "cannot" {
            return Err(TypeError::Cannot);
        }
        let known = Self::ALL.into_iter().find(|kind| text.parse() == Ok(kind.number()));
        known.ok_or_else(|| TypeError::Unknown { found: text.chars().take(20).collect() })
    }
}

impl fmt::Display for ServiceType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.number())
    }
}

impl Serialize for ServiceType {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u8(self.number())
    }
}

impl<'de> Deserialize<'de> for ServiceType {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Read;
        impl Visitor<'_> for Read {
            type Value = ServiceType;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a service type: 0, 1, 2 or 3")
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<ServiceType, E> {
                number.to_string().parse().map_err(E::custom)
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<ServiceType, E> {
                number.to_string().parse().map_err(E::custom)
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<ServiceType, E> {
                text.parse().map_err(E::custom)
            }
        }
        deserializer.deserialize_any(Read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writable_types_warn_without_a_merge_helper() {
        assert_eq!(ServiceType::Unchanging.unmerged(), None);
        for kind in ServiceType::ALL.into_iter().skip(1) {
            assert!(kind.unmerged().unwrap().contains("unmerged"));
        }
    }

    #[test]
    fn types_round_trip_as_numbers_and_cannot_is_rejected() {
        for kind in ServiceType::ALL {
            assert_eq!(kind.to_string().parse(), Ok(kind));
            assert_eq!(serde_json::to_string(&kind).unwrap(), kind.to_string());
            assert_eq!(serde_json::from_str::<ServiceType>(&kind.to_string()).unwrap(), kind);
        }
        assert_eq!("cannot".parse::<ServiceType>(), Err(TypeError::Cannot));
        for other in ["4", "-1", "", "+1x", "one"] {
            assert!(matches!(other.parse::<ServiceType>(), Err(TypeError::Unknown { .. })), "{other:?}");
        }
        assert!(serde_json::from_str::<ServiceType>("4").is_err());
    }
}
