//! Logic: the labels of members that lack the cluster's secret.
//!
//! The released roster has no field for a role, so reserved failure domains stand for one. They are signed, stored and
//! spread with the rest of a statement.
//!
//! | label | meaning |
//! |---|---|
//! | `sustain:witness` | a witness, which votes but stores no snapshots |
//! | `sustain:witness:80,443` | a restricted witness, with the ports to which it may pass clients |
//! | `sustain:keyless:80,443` | a restricted storage-only node, likewise |
//!
//! The list of ports can be empty. An admission with such a label restricts its node for good, whatever the node's own
//! record says. A storage-only node needs a real failure domain, which stays in that record.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

/// The failure domain of a witness.
pub const WITNESS_DOMAIN: &str = "sustain:witness";

const WITNESS_PREFIX: &str = "sustain:witness:";
const HOLDER_PREFIX: &str = "sustain:keyless:";

/// Host ports of services' forwards. Each covers TCP and UDP.
pub type Ports = BTreeSet<NonZeroU16>;

/// What the other nodes allow a member without the cluster's secret, besides its vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restriction {
    /// Whether it is a witness, and so has no part in replication.
    pub is_witness: bool,
    /// The ports to which it may pass clients.
    pub ports: Ports,
}

impl Restriction {
    /// The restriction for which a label stands, if any.
    #[must_use]
    pub fn of_label(label: &str) -> Option<Self> {
        let list = label.strip_prefix(WITNESS_PREFIX).or_else(|| label.strip_prefix(HOLDER_PREFIX))?;
        let ports = list.split(',').filter_map(|port| port.parse().ok()).collect();
        Some(Self { is_witness: is_witness(label), ports })
    }

    /// The label that takes the place of the failure domain in an admission.
    #[must_use]
    pub fn label(&self) -> String {
        let prefix = if self.is_witness { WITNESS_PREFIX } else { HOLDER_PREFIX };
        let ports: Vec<String> = self.ports.iter().map(ToString::to_string).collect();
        format!("{prefix}{}", ports.join(","))
    }

    /// Whether it is a witness that serves the Internet. Such a machine learns nothing about the other hosts, and its
    /// reports are not believed.
    #[must_use]
    pub fn is_public_witness(&self) -> bool {
        self.is_witness && !self.ports.is_empty()
    }
}

/// Whether the member with this failure domain is a witness.
#[must_use]
pub fn is_witness(domain: &str) -> bool {
    domain == WITNESS_DOMAIN || domain.starts_with(WITNESS_PREFIX)
}

/// Whether this failure domain is the label of a [`Restriction`].
pub fn is_restricted(domain: &str) -> bool {
    domain.starts_with(WITNESS_PREFIX) || domain.starts_with(HOLDER_PREFIX)
}

/// The host ports that a failure domain lists, if it is the label of a [`Restriction`].
#[must_use]
pub fn entry_ports(domain: &str) -> Option<Ports> {
    Restriction::of_label(domain).map(|restriction| restriction.ports)
}
