//! The features that a cluster can use only when every member supports them.
//!
//! A node that lacks one could not read a definition, a checkpoint or a snapshot that uses it. Once a cluster has
//! enabled a capability, its nodes therefore refuse the wire versions from before it.

use serde::{Deserialize, Serialize};

use super::version::WIRE_VERSION_MIN;
use crate::bounded;

/// The most names in one list of a [`CapabilityReport`].
const NAMES_MAX: usize = 256;

/// The capabilities of release 0.4 that this build always uses. A node of that release must be told to enable them.
const BASELINE: [&str; 14] = [
    "copies",
    "witness",
    "hostnames",
    "lan",
    "containers",
    "updates",
    "auto-reboot",
    "many-forwards",
    "scsi-drive",
    "disk-mode",
    "lan-health",
    "common-cpu",
    "public-entry",
    "log-format-3",
];

/// A feature that a store uses only once it is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capability {
    /// A key change may proceed in steps, between which a base has packs under several keys. Every node enables this. A
    /// standalone store does not, because nothing would take the further steps.
    KeySteps,
    /// A snapshot may have markers in the place of lost sectors.
    LostChunks,
    /// The cluster may have settings of its own, and retain weeks, months and years.
    ClusterSettings,
}

impl Capability {
    /// Every capability of this build.
    pub const ALL: [Self; 3] = [Self::KeySteps, Self::LostChunks, Self::ClusterSettings];

    /// The name in a [`CapabilityReport`]. It never changes.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::KeySteps => "key-steps",
            Self::LostChunks => "lost-chunks",
            Self::ClusterSettings => "cluster-settings",
        }
    }

    /// The first wire version whose nodes support the capability.
    #[must_use]
    pub const fn since(self) -> u16 {
        match self {
            Self::KeySteps => 8,
            Self::LostChunks | Self::ClusterSettings => 9,
        }
    }
}

/// A set of capabilities.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CapabilitySet(u64);

impl CapabilitySet {
    /// The capabilities that this build supports.
    #[must_use]
    pub fn all() -> Self {
        Capability::ALL.into_iter().collect()
    }

    /// The capabilities that every node which can connect supports.
    #[must_use]
    pub fn baseline() -> Self {
        Capability::ALL.into_iter().filter(|capability| capability.since() <= WIRE_VERSION_MIN).collect()
    }

    /// Whether the set contains the capability.
    #[must_use]
    pub const fn has(self, capability: Capability) -> bool {
        self.0 & (1 << capability as u64) != 0
    }

    /// Whether the set contains every capability of `other`.
    #[must_use]
    pub const fn includes(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// The capabilities that are in both sets.
    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// The members of the set.
    pub fn iter(self) -> impl Iterator<Item = Capability> {
        Capability::ALL.into_iter().filter(move |capability| self.has(*capability))
    }

    /// The capabilities of this set that `other` lacks.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// The names of the members.
    #[must_use]
    pub fn names(self) -> Vec<String> {
        self.iter().map(|capability| capability.name().to_owned()).collect()
    }

    /// The set with these names. It ignores the names that a later release has added.
    #[must_use]
    pub fn of_names(names: &[String]) -> Self {
        let is_named = |capability: &Capability| names.iter().any(|name| name == capability.name());
        Capability::ALL.into_iter().filter(is_named).collect()
    }
}

impl FromIterator<Capability> for CapabilitySet {
    fn from_iter<T: IntoIterator<Item = Capability>>(capabilities: T) -> Self {
        Self(capabilities.into_iter().fold(0, |bits, capability| bits | (1 << capability as u64)))
    }
}

/// What a node supports, and what its cluster has enabled as far as the node knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapabilityReport {
    #[serde(deserialize_with = "bounded::list::<_, _, NAMES_MAX>")]
    supported: Vec<String>,
    #[serde(deserialize_with = "bounded::list::<_, _, NAMES_MAX>")]
    enabled: Vec<String>,
}

impl CapabilityReport {
    /// Creates a report.
    #[must_use]
    pub fn new(supported: CapabilitySet, enabled: CapabilitySet) -> Self {
        let names = |set: CapabilitySet| BASELINE.map(str::to_owned).into_iter().chain(set.names()).collect();
        Self { supported: names(supported), enabled: names(enabled) }
    }

    /// The capabilities that both the sender and this build support.
    #[must_use]
    pub fn supported(&self) -> CapabilitySet {
        CapabilitySet::of_names(&self.supported)
    }

    /// Those capabilities of this build that the sender has enabled.
    #[must_use]
    pub fn enabled(&self) -> CapabilitySet {
        CapabilitySet::of_names(&self.enabled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_capability_reads_back_alone() {
        for capability in Capability::ALL {
            let report = CapabilityReport::new(CapabilitySet::all(), [capability].into_iter().collect());
            assert_eq!(report.enabled().iter().collect::<Vec<_>>(), [capability]);
            assert_eq!(report.supported(), CapabilitySet::all());
        }
    }

    #[test]
    fn the_names_of_a_later_release_are_ignored() {
        let report =
            CapabilityReport { supported: vec!["later".into(), "key-steps".into()], enabled: Vec::new() };
        assert_eq!(report.supported().iter().collect::<Vec<_>>(), [Capability::KeySteps]);
    }
}
