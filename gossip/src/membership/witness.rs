//! Logic: the witness, a member that votes but stores no snapshots.
//!
//! The released roster has no field for a role. A witness has no use for a failure domain, so a reserved label there
//! marks it, and is signed, stored and spread with the rest of its record.
//!
//! The label of a *restricted* witness also lists ports, as in `sustain:witness:80,443`. Such a member is a public
//! entry node that the others do not trust. Its admission fixes that label, whatever its own record says.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

/// The failure domain of a witness.
pub const WITNESS_DOMAIN: &str = "sustain:witness";

const RESTRICTED_PREFIX: &str = "sustain:witness:";

/// Whether the member with this failure domain is a witness.
#[must_use]
pub fn is_witness(domain: &str) -> bool {
    domain == WITNESS_DOMAIN || is_restricted(domain)
}

/// Whether the member with this failure domain is a restricted witness.
#[must_use]
pub fn is_restricted(domain: &str) -> bool {
    domain.starts_with(RESTRICTED_PREFIX)
}

/// The host ports to which the member with this failure domain may pass clients, if it is restricted.
#[must_use]
pub fn entry_ports(domain: &str) -> Option<BTreeSet<NonZeroU16>> {
    Some(domain.strip_prefix(RESTRICTED_PREFIX)?.split(',').filter_map(|port| port.parse().ok()).collect())
}

/// The failure domain of a witness that is restricted to these ports.
#[must_use]
pub fn entry_domain(ports: &BTreeSet<NonZeroU16>) -> String {
    let ports: Vec<String> = ports.iter().map(ToString::to_string).collect();
    format!("{RESTRICTED_PREFIX}{}", ports.join(","))
}
