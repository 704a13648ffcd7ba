//! Logic: rate-limits facts that replace earlier facts.
//!
//! A key holder can sign any number of versions of a record, and every node would sync each to disk and forward it.
//! Only a few replacements per signer and minute are therefore accepted. The rest are deferred, and only the newest
//! is kept. Entirely new facts are never deferred, because the roster's size limit bounds them.

use std::collections::BTreeMap;

use sustain_proto::{Fact, NodeId};

use super::facts::Facts;
use super::trust::{signer, validate};
use crate::limits;
use crate::util::rate_limiter::RateLimiter;

/// The deferred facts and the rate limits.
#[derive(Debug, Default)]
pub(crate) struct DeferredFacts {
    /// The newest deferred fact for each key. None of them has been merged.
    held: Facts,
    limiters: BTreeMap<NodeId, RateLimiter>,
}

/// The result of filtering a batch of facts.
#[derive(Debug, Default)]
pub(crate) struct Filtered {
    /// The facts to merge now.
    pub(crate) now: Vec<Fact>,
    /// The number of newly deferred facts that the sender itself signed.
    pub(crate) own_held: usize,
}

impl DeferredFacts {
    /// Defers the facts that exceed their signer's rate. Invalid facts pass through, to be rejected by the merge.
    pub(crate) fn defer_excess(
        &mut self,
        from: NodeId,
        facts: Vec<Fact>,
        known: &Facts,
        now_ms: u64,
    ) -> Filtered {
        let mut filtered = Filtered::default();
        for fact in facts {
            if !known.is_replaced_by(&fact) || validate(&fact).is_err() || self.may(&fact, now_ms) {
                filtered.now.push(fact);
                continue;
            }
            let is_own = signer(&fact) == from;
            if self.held.add(fact) && is_own {
                filtered.own_held += 1;
            }
        }
        filtered
    }

    /// Returns the deferred facts that the rate now allows and that are still new.
    pub(crate) fn due(&mut self, known: &Facts, now_ms: u64) -> Vec<Fact> {
        let held: Vec<Fact> = std::mem::take(&mut self.held).iter().collect();
        let mut due = Vec::new();
        for fact in held.into_iter().filter(|fact| known.is_news(fact)) {
            if self.may(&fact, now_ms) {
                due.push(fact);
            } else {
                self.held.add(fact);
            }
        }
        self.limiters.retain(|_, limiter| !limiter.is_full(now_ms));
        due
    }

    fn may(&mut self, fact: &Fact, now_ms: u64) -> bool {
        let new =
            || RateLimiter::new(limits::FACTS_REPLACED_AT_ONCE, limits::FACTS_REPLACED_PER_MINUTE, now_ms);
        self.limiters.entry(signer(fact)).or_insert_with(new).take(now_ms)
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{Details, Record};

    use super::*;
    use crate::identity::NodeKey;
    use crate::membership::roster::statement::sign;

    fn record(key: &NodeKey, version: u64) -> Fact {
        let address = "192.0.2.1:7411".parse().unwrap();
        let details = Details { name: "north".to_owned(), address, domain: String::new(), priority: 1 };
        Fact::Record(sign(key, Record { node: key.node_id(), version, details }).unwrap())
    }

    fn version(fact: &Fact) -> u64 {
        let Fact::Record(record) = fact else { panic!("{fact:?}") };
        record.body.version
    }

    /// A node re-signs its record a hundred times per second.
    #[test]
    fn a_flood_of_versions_is_rate_limited_and_the_newest_passes_eventually() {
        let (key, calm) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let (mut deferred, mut known) = (DeferredFacts::default(), Facts::default());
        known.add(record(&calm, 1));
        let (mut passed, mut held) = (0, 0);
        let mut take = |known: &mut Facts, now: Vec<Fact>| {
            passed += now.len();
            for fact in now {
                known.add(fact);
            }
        };
        for number in 1..=2_000_u64 {
            let now_ms = number * 10;
            let filtered = deferred.defer_excess(key.node_id(), vec![record(&key, number)], &known, now_ms);
            held += filtered.own_held;
            take(&mut known, filtered.now);
            if number % 300 == 0 {
                let due = deferred.due(&known, now_ms);
                take(&mut known, due);
            }
            assert!(
                deferred.held.len() <= 1 && deferred.limiters.len() <= 1,
                "only the newest fact is deferred"
            );
        }
        // Other signers are not affected.
        let filtered = deferred.defer_excess(key.node_id(), vec![record(&calm, 2)], &known, 20_000);
        assert_eq!((filtered.now.len(), filtered.own_held), (1, 0));
        let due = deferred.due(&known, 80_000);
        take(&mut known, due);
        assert_eq!(known.record(&key.node_id()).unwrap().version, 2_000);
        assert!(passed <= 9, "{passed} versions in 20 s");
        assert!(held > 1_900, "{held}");
        assert!(deferred.due(&known, 10_000_000).is_empty() && deferred.limiters.is_empty());
    }

    #[test]
    fn forged_and_known_facts_do_not_consume_the_rate() {
        let key = NodeKey::generate().unwrap();
        let (mut deferred, mut known) = (DeferredFacts::default(), Facts::default());
        known.add(record(&key, 5));
        let forged = |version| {
            let Fact::Record(mut forged) = record(&key, 1) else { panic!() };
            forged.body.version = version;
            Fact::Record(forged)
        };
        let facts = (10..110).map(forged).chain((0..100).map(|_| record(&key, 5))).collect();
        let filtered = deferred.defer_excess(key.node_id(), facts, &known, 0);
        assert_eq!((filtered.now.len(), filtered.own_held), (200, 0), "the merge rejects or ignores them");
        let filtered = deferred.defer_excess(key.node_id(), vec![record(&key, 6)], &known, 0);
        assert_eq!(filtered.now.iter().map(version).collect::<Vec<_>>(), [6]);
    }
}
