//! Tracks how long the heads of lost branches have been unavailable (Δf in the paper).

use serde::{Deserialize, Serialize};
use sustain_proto::Held;

use super::Head;

/// The heads that no reachable node can rebuild, each with the milliseconds spent trying.
///
/// Only the time between checks counts, and not the wall clock: a machine that was off for a month, or whose clock
/// jumps, abandons nothing because of that.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missing(Vec<(Held, u64)>);

impl Missing {
    /// Records the heads that are missing `passed_ms` after the previous check. Returns one whose timeout has
    /// expired.
    pub fn look(&mut self, passed_ms: u64, missing: &[Head], timeout_ms: u64) -> Option<Head> {
        let before = std::mem::take(&mut self.0);
        let waited_ms = |head: &Head| {
            let known = before.iter().find(|(held, _)| *held == head.held);
            known.map_or(0, |(_, ms)| ms.saturating_add(passed_ms))
        };
        self.0 = missing.iter().map(|head| (head.held, waited_ms(head))).collect();
        missing.iter().copied().find(|head| waited_ms(head) >= timeout_ms)
    }

    /// Whether nothing is missing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, SnapshotId, Term};

    use super::*;

    #[test]
    fn only_continuously_missing_heads_are_abandoned() {
        let head = |seq: u8| {
            let term = Term { counter: 1, node: NodeId::from_bytes([1; 32]), nonce: 0 };
            Head {
                snapshot: SnapshotId::from_bytes([seq; 32]),
                held: Held { term, seq: seq.into() },
                time_ms: 0,
            }
        };
        let mut missing = Missing::default();
        assert_eq!(missing.look(50, &[head(1), head(2)], 100), None, "they were only just found missing");
        assert_eq!(missing.look(60, &[head(2)], 100), None);
        let mut kept: Missing = serde_json::from_str(&serde_json::to_string(&missing).unwrap()).unwrap();
        assert_eq!(
            kept.look(60, &[head(1), head(2)], 100),
            Some(head(2)),
            "the first one was available in between"
        );
        assert_eq!(kept.look(60, &[], 100), None);
        assert!(kept.is_empty());
    }
}
