//! Logic: the UDP flows of a router, by which the guest's replies find their clients. Snapshots do not hold them.

use std::collections::BTreeMap;

use crate::address::Ends;
use crate::limits::{FLOW_MS, FLOWS_MAX};
use crate::message::Peer;

/// The ports that are tried for a client whose own is taken by another's flow.
const PORTS_TRIED: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Flow {
    pub(crate) session: usize,
    pub(crate) peer: Peer,
}

/// Two generations of flows. A client's datagram moves its flow to the young one.
#[derive(Debug, Default)]
pub(crate) struct Flows {
    young: BTreeMap<Ends, Flow>,
    old: BTreeMap<Ends, Flow>,
    begun_ms: u64,
}

impl Flows {
    /// Records a client's datagram. Returns its ends: `wanted`, unless another client has those.
    pub(crate) fn enter(&mut self, wanted: Ends, flow: Flow, now_ms: u64) -> Option<Ends> {
        self.age(now_ms);
        let find = |holder: Option<&Flow>| {
            let mut candidates = wanted.candidates(flow.peer.client).take(PORTS_TRIED);
            candidates.find(|ends| self.young.get(ends).or_else(|| self.old.get(ends)) == holder)
        };
        // A flow keeps its ends when better ones become free.
        let ends = find(Some(&flow)).or_else(|| find(None))?;
        self.young.insert(ends, flow);
        Some(ends)
    }

    pub(crate) fn find(&mut self, ends: &Ends, now_ms: u64) -> Option<Flow> {
        self.age(now_ms);
        self.young.get(ends).or(self.old.get(ends)).copied()
    }

    fn age(&mut self, now_ms: u64) {
        let age_ms = now_ms.saturating_sub(self.begun_ms);
        if age_ms >= FLOW_MS || self.young.len() >= FLOWS_MAX / 2 {
            (self.old, self.begun_ms) = (std::mem::take(&mut self.young), now_ms);
        }
        if age_ms >= 2 * FLOW_MS {
            self.old.clear();
        }
    }
}
