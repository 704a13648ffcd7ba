//! Logic: what a node knows about identities that two processes use, and whether it is the duplicate itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use sustain_proto::NodeId;

/// The addresses of two processes that use one key, as a peer sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Duplicate {
    /// The process that keeps the identity.
    pub(crate) incumbent: SocketAddr,
    /// The process that is refused.
    pub(crate) copy: SocketAddr,
}

impl Duplicate {
    pub(crate) fn encode(&self) -> Vec<u8> {
        format!("duplicate {} {}", self.incumbent, self.copy).into_bytes()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (incumbent, copy) =
            std::str::from_utf8(bytes).ok()?.strip_prefix("duplicate ")?.split_once(' ')?;
        Some(Self { incumbent: incumbent.parse().ok()?, copy: copy.parse().ok()? })
    }
}

/// Findings and refusals, each with its expiry time. There is at most one of each per member.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    lifetime_ms: u64,
    withdrawal_ms: u64,
    found: BTreeMap<NodeId, (Duplicate, u64)>,
    refusers: BTreeMap<NodeId, u64>,
    withdrawn: Option<(Duplicate, u64)>,
}

impl Findings {
    /// A finding lasts for `lifetime_ms` unless it is repeated, a withdrawal for `withdrawal_ms`.
    pub(crate) fn new(lifetime_ms: u64, withdrawal_ms: u64) -> Self {
        Self { lifetime_ms, withdrawal_ms, ..Self::default() }
    }

    /// Records that two processes use the key of `node`. Returns true if that is new.
    pub(crate) fn record(&mut self, node: NodeId, duplicate: Duplicate, now_ms: u64) -> bool {
        let before = self.found.insert(node, (duplicate, now_ms.saturating_add(self.lifetime_ms)));
        before.is_none_or(|(_, until_ms)| until_ms <= now_ms)
    }

    pub(crate) fn current(&self, now_ms: u64) -> BTreeMap<NodeId, Duplicate> {
        let current = self.found.iter().filter(|(_, (_, until_ms))| *until_ms > now_ms);
        current.map(|(node, (duplicate, _))| (*node, *duplicate)).collect()
    }

    /// Records that a peer refused this process. Returns true if the process must now withdraw from the cluster.
    ///
    /// Peers can disagree when both processes start together. The process with fewer peers then withdraws; in a
    /// tie the peer with the greatest id decides.
    pub(crate) fn refused(
        &mut self,
        by: NodeId,
        duplicate: Duplicate,
        mut accepting: BTreeSet<NodeId>,
        now_ms: u64,
    ) -> bool {
        self.refusers.retain(|_, until_ms| *until_ms > now_ms);
        self.refusers.insert(by, now_ms.saturating_add(self.lifetime_ms));
        accepting.retain(|peer| !self.refusers.contains_key(peer));
        let is_outvoted =
            (self.refusers.len(), self.refusers.keys().next_back()) > (accepting.len(), accepting.last());
        let was_withdrawn = self.withdrawn(now_ms).is_some();
        if is_outvoted || was_withdrawn {
            self.withdrawn = Some((duplicate, now_ms.saturating_add(self.withdrawal_ms)));
        }
        is_outvoted && !was_withdrawn
    }

    /// The reason why this process is excluded from the cluster, if it is.
    pub(crate) fn withdrawn(&self, now_ms: u64) -> Option<Duplicate> {
        self.withdrawn.filter(|(_, until_ms)| *until_ms > now_ms).map(|(duplicate, _)| duplicate)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn duplicate() -> Duplicate {
        Duplicate::decode(b"duplicate 192.0.2.1:7411 192.0.2.2:7411").unwrap()
    }

    #[test]
    fn exactly_one_process_withdraws_however_the_peers_are_divided() {
        let withdraws = |refusing: &BTreeSet<NodeId>, accepting: &BTreeSet<NodeId>| {
            let mut findings = Findings::new(10, 30);
            refusing.iter().any(|by| findings.refused(*by, duplicate(), accepting.clone(), 0))
        };
        for peers in 1..=6 {
            for mask in 0..1_u8 << peers {
                let side = |bit| (0..peers).filter(|peer| mask >> peer & 1 == bit).map(node).collect();
                assert_ne!(
                    withdraws(&side(0), &side(1)),
                    withdraws(&side(1), &side(0)),
                    "{mask:b} of {peers}"
                );
            }
        }
    }

    #[test]
    fn findings_and_withdrawals_are_reported_once_and_expire() {
        let mut findings = Findings::new(10, 30);
        assert_eq!([0, 9, 19].map(|now| findings.record(node(1), duplicate(), now)), [true, false, true]);
        assert_eq!([28, 29].map(|now| findings.current(now).len()), [1, 0]);
        assert_eq!([0, 20].map(|now| findings.refused(node(2), duplicate(), [].into(), now)), [true, false]);
        assert_eq!([49, 50].map(|now| findings.withdrawn(now)), [Some(duplicate()), None]);
    }

    #[test]
    fn notices_round_trip_and_corrupt_ones_are_rejected() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..1_000 {
            let incumbent = random.random::<([u8; 4], u16)>().into();
            let duplicate = Duplicate { incumbent, copy: random.random::<([u8; 16], u16)>().into() };
            let mut bytes = duplicate.encode();
            assert_eq!(Duplicate::decode(&bytes), Some(duplicate));
            let at = random.random_range(0..bytes.len());
            assert_ne!(Duplicate::decode(&bytes[..at]), Some(duplicate));
            bytes[at] = random.random_range(0..32);
            assert_eq!(Duplicate::decode(&bytes), None);
        }
    }
}
