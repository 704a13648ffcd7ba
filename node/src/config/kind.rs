//! The types of services (P29–P33): what a service may be put through when the cluster is cut in two.

use std::fmt;
use std::str::FromStr;

use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};

/// What a service may be put through.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum ServiceType {
    /// Type 0: its data never changes, so copies of it do no harm.
    Unchanging,
    /// Type 1: it works with a part of its data, and what others added may come late.
    #[default]
    Mergeable,
    /// Type 2: it works with a part of its data, but what it can't say in time it must not say.
    Prompt,
    /// Type 3: it needs all of its data, and its clients can wait for it.
    Whole,
}

/// Why a text is no type of a service that can be sustained.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TypeError {
    /// P33.
    #[error(
        "a service that needs all of its data at once and can't bear a delay, as a file server for programs that lock \
         files, can't be sustained: while the cluster is cut in two, one side would answer wrongly or not at all"
    )]
    Cannot,
    /// Nothing that the paper names.
    #[error("the types are 0, 1, 2 and 3, and `cannot`; there is no type {found}")]
    Unknown {
        /// What was given.
        found: String,
    },
}

impl ServiceType {
    /// All that can be sustained.
    pub const ALL: [Self; 4] = [Self::Unchanging, Self::Mergeable, Self::Prompt, Self::Whole];

    /// The paper's number.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Unchanging => 0,
            Self::Mergeable => 1,
            Self::Prompt => 2,
            Self::Whole => 3,
        }
    }

    /// In plain words what a service of this type bears, and what happens to it while the cluster is cut in two and
    /// once it meets again.
    #[must_use]
    pub const fn words(self) -> &'static str {
        match self {
            Self::Unchanging => {
                "its data never changes, as that of a static web site: every side of a cut serves on, and one server \
                 is left afterwards"
            }
            Self::Mergeable => {
                "a part of its data is enough and delays are acceptable, as for mail or a file server: every side of a \
                 cut serves on, and what they did is merged by a helper"
            }
            Self::Prompt => {
                "a part of its data is enough but nothing may come late, as for messages that are to be delivered at \
                 once: a side of a cut that reaches no more than half of the nodes refuses its clients"
            }
            Self::Whole => {
                "it needs all of its data and can wait, as an office that registers names: a side of a cut that \
                 reaches no more than half of the nodes stands still, and clients wait until all is merged"
            }
        }
    }

    /// Whether serving changes the service's state.
    #[must_use]
    pub const fn changes(self) -> bool {
        !matches!(self, Self::Unchanging)
    }

    /// Whether two servers must not serve at the same time.
    #[must_use]
    pub const fn wants_one_server(self) -> bool {
        matches!(self, Self::Prompt | Self::Whole)
    }

    /// What is to be known of it when nothing merges what two servers did, as the service has no helper.
    #[must_use]
    pub const fn unmerged(self) -> Option<&'static str> {
        match self {
            Self::Unchanging => None,
            Self::Mergeable => Some(
                "it has no merge helper (`--merge-helper`): after a partition, the branch that had client traffic \
                 continues. If both had traffic, one is kept unmerged: that is a conflict, which every node reports \
                 and `snapctl resolve` settles (docs/failover.md)",
            ),
            Self::Prompt | Self::Whole => Some(
                "it has no merge helper (`--merge-helper`): after a partition, the majority's branch continues. If \
                 the isolated primary had client traffic before it stopped, its branch is kept unmerged: that is a \
                 conflict, which every node reports and `snapctl resolve` settles (docs/failover.md)",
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
                f.write_str("a type of a service: 0, 1, 2 or 3")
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
    fn whoever_has_no_helper_is_told_what_that_means() {
        assert_eq!(ServiceType::Unchanging.unmerged(), None);
        for kind in ServiceType::ALL.into_iter().skip(1) {
            assert!(kind.unmerged().unwrap().contains("unmerged"));
        }
    }

    #[test]
    fn types_are_numbers_and_cannot_says_why() {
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
