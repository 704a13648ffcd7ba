//! Logic: the witness, a member that votes but stores no snapshots.
//!
//! The released roster has no field for a role. A witness has no use for a failure domain, so a reserved label there
//! marks it, and is signed, stored and spread with the rest of its record.

/// The failure domain of a witness.
pub const WITNESS_DOMAIN: &str = "sustain:witness";

/// Whether the member with this failure domain is a witness.
#[must_use]
pub fn is_witness(domain: &str) -> bool {
    domain == WITNESS_DOMAIN
}
