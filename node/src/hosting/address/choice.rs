//! Logic: which node holds the cluster's address. Each node decides from the claims of those that it reaches.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use sustain_proto::NodeId;

/// What a node in the address's network tells the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) node: NodeId,
    pub(crate) address: Ipv4Addr,
    /// Whether its helper works.
    pub(crate) is_able: bool,
    /// Whether it is drained, or cannot do its part for some service.
    pub(crate) is_reluctant: bool,
    /// Whether it knows where to send the clients of each service.
    pub(crate) is_settled: bool,
    pub(crate) is_primary: bool,
    /// Present while it holds the address. A node that takes it with a majority exceeds all rounds that it has seen,
    /// and any other has round 0.
    pub(crate) round: Option<u64>,
}

impl Claim {
    const fn rank(&self) -> (bool, bool, bool, NodeId) {
        (!self.is_reluctant, self.is_settled, !self.is_primary, self.node)
    }
}

/// What a node should do about the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Duty {
    Abstain,
    Take,
    Keep,
    /// The address is better placed on another node, but is not worth a broken connection.
    KeepWhileUsed,
}

/// The claim that prevails among those that hold the address.
pub(crate) fn holder<'a>(claims: impl IntoIterator<Item = &'a Claim>) -> Option<&'a Claim> {
    claims.into_iter().filter(|claim| claim.round.is_some()).max_by_key(|claim| (claim.round, claim.node))
}

pub(crate) fn duty(own: &Claim, others: &[Claim]) -> Duty {
    let able = || others.iter().filter(|other| other.is_able);
    match holder(others.iter().chain([own])) {
        _ if !own.is_able => Duty::Abstain,
        None if able().all(|other| other.rank() < own.rank()) => Duty::Take,
        Some(holder) if holder.node == own.node => {
            let mut ready = able().filter(|other| other.is_settled && !other.is_reluctant);
            if own.is_reluctant && ready.next().is_some() {
                Duty::Abstain
            } else if own.is_primary && ready.any(|other| !other.is_primary) {
                Duty::KeepWhileUsed
            } else {
                Duty::Keep
            }
        }
        _ => Duty::Abstain,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn standby(number: u8) -> Claim {
        Claim {
            node: NodeId::from_bytes([number; 32]),
            address: [192, 0, 2, 100].into(),
            is_able: true,
            is_reluctant: false,
            is_settled: true,
            is_primary: false,
            round: None,
        }
    }

    fn duties(all: &[Claim]) -> Vec<Duty> {
        let others = |own: &Claim| Vec::from_iter(all.iter().copied().filter(|other| other.node != own.node));
        all.iter().map(|own| duty(own, &others(own))).collect()
    }

    #[test]
    fn a_standby_takes_the_address_and_a_primary_passes_it_on_when_nobody_notices() {
        let primary = Claim { is_primary: true, ..standby(2) };
        assert_eq!(duties(&[standby(1), primary]), [Duty::Take, Duty::Abstain]);
        let holding = Claim { round: Some(1), ..primary };
        assert_eq!(duties(&[standby(1), holding]), [Duty::Abstain, Duty::KeepWhileUsed]);
        assert_eq!(
            duties(&[Claim { is_settled: false, ..standby(1) }, holding]),
            [Duty::Abstain, Duty::Keep]
        );
        assert_eq!(
            duties(&[Claim { round: Some(0), ..standby(1) }, standby(2)]),
            [Duty::Keep, Duty::Abstain]
        );
    }

    #[test]
    fn a_drained_node_holds_the_address_only_if_no_other_can() {
        let drained = Claim { is_reluctant: true, round: Some(1), ..standby(2) };
        assert_eq!(duties(&[Claim { is_able: false, ..standby(1) }, drained]), [Duty::Abstain, Duty::Keep]);
        assert_eq!(duties(&[standby(1), drained]), [Duty::Abstain, Duty::Abstain]);
    }

    #[test]
    fn the_claim_is_frozen() {
        let text = format!(
            r#"{{"node":"{}","address":"192.0.2.100","is_able":true,"is_reluctant":false,"is_settled":true,{}"#,
            "01".repeat(32),
            r#""is_primary":false,"round":null}"#
        );
        assert_eq!(serde_json::to_string(&standby(1)).unwrap(), text);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn any_claims_settle_on_one_holder(states in prop::collection::vec(any::<([bool; 3], Option<u8>)>(), 1..5)) {
            let claim = |(([is_reluctant, is_settled, is_primary], round), number): (([bool; 3], Option<u8>), u8)| {
                Claim { is_reluctant, is_settled, is_primary, round: round.map(u64::from), ..standby(number) }
            };
            let mut all = Vec::from_iter(states.into_iter().zip(1..).map(claim));
            for _ in 0..3 {
                for (duty, claim) in duties(&all).into_iter().zip(&mut all) {
                    match duty {
                        Duty::Take => claim.round = Some(1),
                        Duty::Abstain | Duty::KeepWhileUsed => claim.round = None,
                        Duty::Keep => {}
                    }
                }
            }
            prop_assert_eq!(Vec::from_iter(duties(&all).into_iter().filter(|it| *it != Duty::Abstain)), [Duty::Keep]);
        }
    }
}
