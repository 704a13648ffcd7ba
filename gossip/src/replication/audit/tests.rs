//! The scheduling and the verdicts of audits.

use rand::SeedableRng;
use sustain_proto::{Cut, PackId, ServiceName, Signature, SnapshotId, Term};

use super::*;
use crate::replication::logic::{Catalog, Entry, Report, Version};

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

/// A pack with `groups` groups.
fn pack(number: u8, groups: u64, cut: Option<Cut>) -> Pack {
    let id = PackId::from_bytes([number; 32]);
    let bytes = groups * sustain_proto::limits::GROUP_BYTES;
    Pack { id, bytes, cut, sheet: cut.map(|_| [number; 32]), added: number.into() }
}

fn cut(number: u8) -> Pack {
    pack(number, 20, Some(Cut { needed: 2, total: 9, extent_bytes: 131_072 }))
}

/// A branch that retains these packs, with reports of the form (node, fragment index, newest pack).
fn acks(packs: &[Pack], reports: &[(u8, u8, u64)]) -> Acknowledgements {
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

/// A node's audits and their virtual clock.
struct Auditor {
    audits: Audits,
    now_ms: u64,
}

impl Auditor {
    fn new(seed: u64) -> Self {
        Self { audits: Audits::new(StdRng::seed_from_u64(seed)), now_ms: 0 }
    }

    fn next(&mut self, acks: &Acknowledgements) -> Vec<Audit> {
        self.audits.next(acks, &(0..200).map(node).collect(), self.now_ms)
    }

    /// Advances time until an audit is due.
    fn ask(&mut self, acks: &Acknowledgements) -> Audit {
        for _ in 0..1_000 {
            self.now_ms += 15_000;
            if let Some(audit) = self.next(acks).pop() {
                return audit;
            }
        }
        panic!("no audit became due");
    }

    fn found(&mut self, finding: Finding) {
        self.audits.found(node(1), finding, self.now_ms);
    }

    fn counts(&self) -> bool {
        self.audits.counts(&node(1))
    }
}

#[test]
fn samples_eventually_cover_exactly_the_claimed_groups() {
    let packs = [pack(1, 1, None), cut(2), pack(3, 0, None), pack(4, 3, None), pack(7, 5, None)];
    let claimed = acks(&packs, &[(1, 5, 6)]).parts(&node(1));
    let parts: Vec<Part> = [packs[0].whole(), packs[1].share(5), packs[2].whole(), packs[3].whole()].into();
    assert!(
        claimed.keys().eq(&parts),
        "the claim covers the reported packs, as fragments where encoded: {claimed:?}"
    );
    let (mut random, mut seen) = (StdRng::seed_from_u64(1), BTreeSet::new());
    for _ in 0..200 {
        let samples = choose(&claimed, GROUPS_ASKED, &mut random);
        assert!((1..=GROUPS_ASKED).contains(&samples.len()));
        assert!(samples.is_sorted_by_key(|sample| (sample.part, sample.group)));
        seen.extend(samples.iter().map(|sample| (sample.part, sample.group)));
    }
    let groups = [(parts[0], 1), (parts[1], 10), (parts[3], 3)];
    let all = groups.into_iter().flat_map(|(part, count)| (0..count).map(move |group| (part, group)));
    assert_eq!(seen, all.collect());
    assert!(choose(&BTreeMap::new(), GROUPS_ASKED, &mut random).is_empty());
}

#[test]
fn a_failed_node_counts_again_only_after_several_passes() {
    let (mut auditor, acks) = (Auditor::new(3), acks(&[cut(1), cut(2)], &[(1, 5, 9)]));
    let first = auditor.ask(&acks);
    assert!(auditor.now_ms <= RETRY_MS + 15_000, "the first audit comes soon");
    auditor.found(Finding::Wrong(first.samples[0].part));
    assert!(!auditor.counts() && auditor.audits.counts(&node(2)));
    for passes in 1..=PASSES_NEEDED {
        let before_ms = auditor.now_ms;
        assert_ne!(auditor.ask(&acks).samples, first.samples, "each audit samples different groups");
        assert!(
            auditor.now_ms - before_ms <= RETRY_MS * 3 / 2 + 15_000,
            "a failed node is audited again soon"
        );
        auditor.found(Finding::Sound);
        assert_eq!(auditor.counts(), passes == PASSES_NEEDED);
    }
}

#[test]
fn only_consecutive_silences_fail_a_node() {
    let (mut auditor, acks) = (Auditor::new(4), acks(&[pack(1, 9, None)], &[(1, 5, 9)]));
    for round in 0..40 {
        auditor.ask(&acks);
        auditor.found(if round % 4 == 3 { Finding::Sound } else { Finding::Silent });
        assert!(auditor.counts());
    }
    // From here on, the audits time out instead of reporting a finding.
    let mut count = 0;
    while auditor.counts() {
        auditor.ask(&acks);
        count += 1;
        assert!(count <= SILENCES_MAX + 1);
    }
}

#[test]
fn a_node_that_keeps_claiming_a_missing_part_fails() {
    let (mut auditor, acks) = (Auditor::new(5), acks(&[cut(1)], &[(1, 5, 9)]));
    let audit = auditor.ask(&acks);
    auditor.found(Finding::Absent(audit.samples[0].part));
    assert!(auditor.counts(), "its updated report may be in transit");
    let again = auditor.ask(&acks);
    assert!(again.samples.iter().all(|sample| sample.part == audit.samples[0].part));
    auditor.found(Finding::Absent(again.samples[0].part));
    assert!(!auditor.counts());
}

/// Regression: a node lost its disk and had refilled it by the second check, and failed although its claim was true.
#[test]
fn a_node_that_refetched_a_missing_part_passes() {
    let (mut auditor, acks) = (Auditor::new(10), acks(&[cut(1), cut(2)], &[(1, 5, 9)]));
    for _ in 0..5 {
        let audit = auditor.ask(&acks);
        auditor.found(Finding::Absent(audit.samples[0].part));
        auditor.ask(&acks);
        auditor.found(Finding::Sound);
        assert!(auditor.counts());
    }
}

/// Regression: a node failed for data that it had just dropped, as the primary knew or was about to learn.
#[test]
fn a_node_that_moved_or_dropped_unretained_data_passes() {
    let packs = [cut(1), cut(2)];
    let mut auditor = Auditor::new(6);
    for round in 0..50 {
        // The node moves to another fragment after each audit.
        let audit = auditor.ask(&acks(&packs, &[(1, round, 9)]));
        auditor.found(Finding::Absent(audit.samples[0].part));
        auditor.ask(&acks(&packs, &[(1, round + 1, 9)]));
        auditor.found(Finding::Sound);
        // The packs are no longer retained.
        let audit = auditor.ask(&acks(&[cut(round + 3)], &[(1, 5, 99)]));
        auditor.found(Finding::Absent(audit.samples[0].part));
        assert!(auditor.counts(), "round {round}");
    }
}

/// Otherwise a liar could store nothing, and briefly withdraw its claim whenever it was caught.
#[test]
fn a_node_that_withdraws_every_audited_claim_fails() {
    let packs = [cut(1), cut(2)];
    let mut auditor = Auditor::new(7);
    for _ in 0..=SILENCES_MAX {
        let audit = auditor.ask(&acks(&packs, &[(1, 5, 9)]));
        let lacks = audit.samples[0].part;
        auditor.found(Finding::Absent(lacks));
        auditor.ask(&acks(&packs, &[(1, 6, 9)]));
        auditor.found(Finding::Absent(packs[0].share(6)));
    }
    assert!(!auditor.counts());
}

/// Regression: a failed node counted again after staying silent for a moment.
#[test]
fn a_failure_survives_a_temporary_absence() {
    let (mut auditor, claims) = (Auditor::new(8), acks(&[cut(1)], &[(1, 5, 9)]));
    let audit = auditor.ask(&claims);
    auditor.found(Finding::Wrong(audit.samples[0].part));
    auditor.now_ms += INTERVAL_MS;
    assert!(auditor.next(&acks(&[cut(1)], &[])).is_empty());
    assert!(!auditor.counts());
    // The node is no longer a member, so its history is dropped.
    auditor.audits.next(&claims, &BTreeSet::new(), auditor.now_ms);
    assert!(auditor.counts());
    auditor.found(Finding::Silent);
    assert!(auditor.counts());
}

#[test]
fn concurrent_audits_are_bounded() {
    let reports: Vec<(u8, u8, u64)> = (0..100).map(|number| (number, 5, 9)).collect();
    let (mut auditor, acks) = (Auditor::new(9), acks(&[cut(1)], &reports));
    assert!(auditor.next(&acks).len() <= UNDER_WAY_MAX);
    auditor.now_ms = RETRY_MS;
    assert_eq!(auditor.next(&acks).len(), UNDER_WAY_MAX);
    auditor.now_ms += 1;
    assert_eq!(auditor.next(&acks), []);
}
