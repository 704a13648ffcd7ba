//! What audits find, of whom.

use rand::SeedableRng;
use sustain_proto::{Cut, PackId, ServiceName, Signature, SnapshotId, Term};

use super::*;
use crate::replication::logic::{Catalog, Entry, Report, Version};

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

/// A pack of so many groups.
fn pack(number: u8, groups: u64, cut: Option<Cut>) -> Pack {
    let id = PackId::from_bytes([number; 32]);
    let bytes = groups * sustain_proto::limits::GROUP_BYTES;
    Pack { id, bytes, cut, sheet: cut.map(|_| [number; 32]), added: number.into() }
}

fn cut(number: u8) -> Pack {
    pack(number, 20, Some(Cut { needed: 2, total: 9, extent_bytes: 131_072 }))
}

/// A server's line that retains these packs, and what nodes say: who, which fragments, up to which pack.
fn said(packs: &[Pack], reports: &[(u8, u8, u64)]) -> Acknowledgements {
    let service = ServiceName::new("mail").unwrap();
    let term = Term { counter: 1, node: node(0), nonce: 0 };
    let manifest = std::sync::Arc::from(&b"manifest"[..]);
    let id = SnapshotId::of_manifest(b"manifest");
    let packs = packs.to_vec();
    let catalog = Catalog {
        service: service.clone(),
        version: Version { term, number: 99 },
        inherits: None,
        server: term.node,
        tolerance: 1,
        warm: [].into(),
        encoders: [].into(),
        spread_to: 0,
        terms: [].into(),
        merged: [].into(),
        entries: vec![Entry { id, term, origin: None, seq: 9, added: 9, base: None, manifest, packs }],
        signature: Signature::from_bytes(&[0; 64]),
    };
    let report = |(of, index, to): &(u8, u8, u64)| {
        let (service, is_whole, index) = (service.clone(), false, Some(*index));
        let (life, number, is_capped) = (1, 1, false);
        (
            node(*of),
            Report { service, term, node: node(*of), life, number, is_whole, index, to: *to, is_capped },
        )
    };
    Acknowledgements { lines: vec![(catalog.into(), reports.iter().map(report).collect())] }
}

/// A node's audits, and the time.
struct Auditor {
    audits: Audits,
    now_ms: u64,
}

impl Auditor {
    fn new(seed: u64) -> Self {
        Self { audits: Audits::new(StdRng::seed_from_u64(seed)), now_ms: 0 }
    }

    fn next(&mut self, said: &Acknowledgements) -> Vec<Audit> {
        self.audits.next(said, &(0..200).map(node).collect(), self.now_ms)
    }

    /// Lets time pass until a node is to be asked.
    fn ask(&mut self, said: &Acknowledgements) -> Audit {
        for _ in 0..1_000 {
            self.now_ms += 15_000;
            if let Some(audit) = self.next(said).pop() {
                return audit;
            }
        }
        panic!("nobody is asked");
    }

    fn found(&mut self, finding: Finding) {
        self.audits.found(node(1), finding, self.now_ms);
    }

    fn counts(&self) -> bool {
        self.audits.counts(&node(1))
    }
}

#[test]
fn every_group_of_all_that_is_claimed_is_asked_for_in_time_and_nothing_else() {
    let packs = [pack(1, 1, None), cut(2), pack(3, 0, None), pack(4, 3, None), pack(7, 5, None)];
    let claimed = said(&packs, &[(1, 5, 6)]).parts(&node(1));
    let parts: Vec<Part> = [packs[0].whole(), packs[1].share(5), packs[2].whole(), packs[3].whole()].into();
    assert!(claimed.keys().eq(&parts), "up to what it says, and of what is cut its fragment: {claimed:?}");
    let (mut random, mut seen) = (StdRng::seed_from_u64(1), BTreeSet::new());
    for _ in 0..200 {
        let samples = choose(&claimed, &mut random);
        assert!((1..=GROUPS_ASKED).contains(&samples.len()));
        assert!(samples.is_sorted_by_key(|sample| (sample.part, sample.group)));
        seen.extend(samples.iter().map(|sample| (sample.part, sample.group)));
    }
    let groups = [(parts[0], 1), (parts[1], 10), (parts[3], 3)];
    let all = groups.into_iter().flat_map(|(part, count)| (0..count).map(move |group| (part, group)));
    assert_eq!(seen, all.collect());
    assert!(choose(&BTreeMap::new(), &mut random).is_empty());
}

#[test]
fn who_fails_does_not_count_until_it_has_passed_again_and_again() {
    let (mut auditor, said) = (Auditor::new(3), said(&[cut(1), cut(2)], &[(1, 5, 9)]));
    let first = auditor.ask(&said);
    assert!(auditor.now_ms <= RETRY_MS + 15_000, "the first time comes soon");
    auditor.found(Finding::Wrong(first.samples[0].part));
    assert!(!auditor.counts() && auditor.audits.counts(&node(2)));
    for passes in 1..=PASSES_NEEDED {
        let before_ms = auditor.now_ms;
        assert_ne!(auditor.ask(&said).samples, first.samples, "others each time");
        assert!(auditor.now_ms - before_ms <= RETRY_MS * 3 / 2 + 15_000, "soon");
        auditor.found(Finding::Sound);
        assert_eq!(auditor.counts(), passes == PASSES_NEEDED);
    }
}

#[test]
fn who_never_answers_does_not_count_and_who_does_now_and_then_counts() {
    let (mut auditor, said) = (Auditor::new(4), said(&[pack(1, 9, None)], &[(1, 5, 9)]));
    for round in 0..40 {
        auditor.ask(&said);
        auditor.found(if round % 4 == 3 { Finding::Sound } else { Finding::Silent });
        assert!(auditor.counts());
    }
    // Now it is the clock that tells.
    let mut count = 0;
    while auditor.counts() {
        auditor.ask(&said);
        count += 1;
        assert!(count <= SILENCES_MAX + 1);
    }
}

#[test]
fn who_lacks_what_it_goes_on_claiming_fails() {
    let (mut auditor, said) = (Auditor::new(5), said(&[cut(1)], &[(1, 5, 9)]));
    let audit = auditor.ask(&said);
    auditor.found(Finding::Absent(audit.samples[0].part));
    assert!(auditor.counts(), "what it says may be on its way");
    let again = auditor.ask(&said);
    assert!(again.samples.iter().all(|sample| sample.part == audit.samples[0].part));
    auditor.found(Finding::Absent(again.samples[0].part));
    assert!(!auditor.counts());
}

/// Its disk had been lost and was full again when it was looked at next: it failed for telling the truth.
#[test]
fn who_has_fetched_again_what_it_lacked_passes() {
    let (mut auditor, said) = (Auditor::new(10), said(&[cut(1), cut(2)], &[(1, 5, 9)]));
    for _ in 0..5 {
        let audit = auditor.ask(&said);
        auditor.found(Finding::Absent(audit.samples[0].part));
        auditor.ask(&said);
        auditor.found(Finding::Sound);
        assert!(auditor.counts());
    }
}

/// It was asked for what it had just dropped, as the server knew, or was about to hear.
#[test]
fn who_holds_another_fragment_by_now_or_dropped_what_is_not_retained_passes() {
    let packs = [cut(1), cut(2)];
    let mut auditor = Auditor::new(6);
    for round in 0..50 {
        // It moves on each time it was asked.
        let audit = auditor.ask(&said(&packs, &[(1, round, 9)]));
        auditor.found(Finding::Absent(audit.samples[0].part));
        auditor.ask(&said(&packs, &[(1, round + 1, 9)]));
        auditor.found(Finding::Sound);
        // The packs are retained no longer.
        let audit = auditor.ask(&said(&[cut(round + 3)], &[(1, 5, 99)]));
        auditor.found(Finding::Absent(audit.samples[0].part));
        assert!(auditor.counts(), "round {round}");
    }
}

/// A liar could lack everything, and say so for a moment whenever it was found out.
#[test]
fn who_takes_back_what_it_says_whenever_it_is_asked_fails() {
    let packs = [cut(1), cut(2)];
    let mut auditor = Auditor::new(7);
    for _ in 0..=SILENCES_MAX {
        let audit = auditor.ask(&said(&packs, &[(1, 5, 9)]));
        let lacks = audit.samples[0].part;
        auditor.found(Finding::Absent(lacks));
        auditor.ask(&said(&packs, &[(1, 6, 9)]));
        auditor.found(Finding::Absent(packs[0].share(6)));
    }
    assert!(!auditor.counts());
}

/// A node that had failed had only to say nothing for a moment, and counted again.
#[test]
fn who_has_failed_and_is_away_for_a_while_has_still_failed() {
    let (mut auditor, claims) = (Auditor::new(8), said(&[cut(1)], &[(1, 5, 9)]));
    let audit = auditor.ask(&claims);
    auditor.found(Finding::Wrong(audit.samples[0].part));
    auditor.now_ms += INTERVAL_MS;
    assert!(auditor.next(&said(&[cut(1)], &[])).is_empty());
    assert!(!auditor.counts());
    // It is a member no more, and forgotten.
    auditor.audits.next(&claims, &BTreeSet::new(), auditor.now_ms);
    assert!(auditor.counts());
    auditor.found(Finding::Silent);
    assert!(auditor.counts());
}

#[test]
fn few_are_asked_at_once() {
    let reports: Vec<(u8, u8, u64)> = (0..100).map(|number| (number, 5, 9)).collect();
    let (mut auditor, said) = (Auditor::new(9), said(&[cut(1)], &reports));
    assert!(auditor.next(&said).len() <= UNDER_WAY_MAX);
    auditor.now_ms = RETRY_MS;
    assert_eq!(auditor.next(&said).len(), UNDER_WAY_MAX);
    auditor.now_ms += 1;
    assert_eq!(auditor.next(&said), []);
}
