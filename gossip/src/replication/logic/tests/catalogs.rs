//! The propagation and validation of catalogs and claims.

use super::*;

#[test]
fn catalog_is_sent_in_pages_then_as_deltas() {
    let (mut primary, mut node) =
        (Node::new(9, ReplicatorConfig::default()), Node::new(1, ReplicatorConfig::default()));
    let term = term(1, 9);
    let mut entries: Vec<Entry> = (1..=40).map(|seq| entry(term, seq, 60_000, vec![pack(seq)])).collect();
    let first = primary.retain(term, 1, entries.clone());
    assert!(node.offer_catalog(9, &first, |_| {}) >= 5, "2.4 MB in messages of half a megabyte");
    assert_eq!(node.replicator.catalog(&service()), Some(&first));
    entries.retain(|entry| entry.seq % 3 != 0);
    entries.extend((41..=43).map(|seq| entry(term, seq, 100, vec![pack(seq)])));
    let second = primary.retain(term, 1, entries);
    let sizes = std::cell::RefCell::new(Vec::new());
    let measure = |page: &mut Page| {
        let message = Message::Catalog(Box::new(page.clone()));
        sizes.borrow_mut().push(codec::encode(&message).unwrap().len());
    };
    assert_eq!(node.offer_catalog(9, &second, measure), 1);
    assert_eq!(node.replicator.catalog(&service()), Some(&second));
    assert!(sizes.borrow()[0] < 3_000, "{sizes:?}");
    assert_eq!(node.misbehaviour_count(), 0);
}

#[test]
fn inheriting_branch_is_sent_as_delta() {
    let (mut old, mut node) =
        (Node::new(8, ReplicatorConfig::default()), Node::new(1, ReplicatorConfig::default()));
    let entries: Vec<Entry> = (1..=30).map(|seq| entry(term(1, 8), seq, 60_000, vec![pack(seq)])).collect();
    let first = old.retain(term(1, 8), 1, entries.clone());
    node.offer_catalog(8, &first, |_| {});
    let mut new = Node::new(9, ReplicatorConfig::default());
    new.offer_catalog(8, &first, |_| {});
    let mut entries = entries;
    let origin = Some(sustain_proto::TermOrigin { parent: term(1, 8), seq: 30 });
    entries.push(Entry { origin, ..entry(term(2, 9), 31, 100, vec![pack(31)]) });
    let second = new.retain(term(2, 9), 1, entries);
    assert_eq!(second.inherits, Some(first.version));
    assert_eq!(node.offer_catalog(9, &second, |page| assert_eq!(page.catalog.entries.len(), 1)), 1);
    assert_eq!(
        node.replicator.catalogs(&service()).collect::<Vec<_>>(),
        [&second],
        "the old branch is removed"
    );
    let forgotten = Action::Forget { service: service(), term: term(1, 8) };
    assert!(node.history.iter().any(|(_, action)| *action == forgotten));
}

#[test]
fn forged_catalog_is_rejected_and_sender_reported() {
    let mut primary = Node::new(9, ReplicatorConfig::default());
    let term = term(1, 9);
    let catalog = primary.retain(term, 1, vec![entry(term, 1, 100, vec![pack(1)])]);
    let lies: [fn(&mut Page); 5] = [
        |page| page.catalog.spread_to = 1,
        |page| page.catalog.signature = Signature::from_bytes(&[1; 64]),
        |page| page.catalog.entries[0].id = SnapshotId::from_bytes([3; 32]),
        |page| page.catalog.server = id(5),
        |page| page.entries = 2,
    ];
    for (number, lie) in lies.into_iter().enumerate() {
        let mut node = Node::new(1, ReplicatorConfig::default());
        node.offer_catalog(5, &catalog, lie);
        assert_eq!(
            (node.replicator.catalog(&service()), node.misbehaviour_count()),
            (None, 1),
            "lie {number}"
        );
        node.offer_catalog(9, &catalog, |_| {});
        assert_eq!(node.replicator.catalog(&service()), Some(&catalog), "after lie {number}");
    }
}

/// A delta that does not apply is followed by one request for the complete catalog, not by endless retries.
#[test]
fn changed_entry_forces_complete_fetch() {
    let (mut primary, mut node) =
        (Node::new(9, ReplicatorConfig::default()), Node::new(1, ReplicatorConfig::default()));
    let term = term(1, 9);
    let entries = vec![entry(term, 1, 100, vec![pack(1)]), entry(term, 2, 100, vec![pack(2)])];
    let first = primary.retain(term, 1, entries.clone());
    node.offer_catalog(9, &first, |_| {});
    let mut other = entries;
    other[0].packs.push(pack(7));
    let second = primary.retain(term, 1, other);
    assert_eq!(node.offer_catalog(9, &second, |_| {}), 2, "the delta, then the complete catalog");
    assert_eq!(node.replicator.catalog(&service()), Some(&second));
    assert_eq!(node.misbehaviour_count(), 0);
}

/// Regression: the primary pushed a delta and also answered an earlier request. The node had meanwhile dropped their
/// common base, could apply neither, and reported the primary as misbehaving.
#[test]
fn stale_answer_is_not_misbehaviour() {
    let (mut primary, mut node) =
        (Node::new(9, ReplicatorConfig::default()), Node::new(1, ReplicatorConfig::default()));
    let term = term(1, 9);
    let entries = vec![entry(term, 1, 100, vec![pack(1)]), entry(term, 2, 100, vec![pack(2)])];
    let known = primary.retain(term, 1, entries[..1].to_vec());
    let newest = primary.retain(term, 1, entries);
    let digest = |of: &Catalog| Message::Digest { catalogs: vec![(service(), of.version)], buckets: None };
    node.receive(9, digest(&newest));
    let overtaken = || Message::Catalog(Box::new(pages::page_of(&newest, &[known.version])));
    let asks = |actions: &[Action]| {
        let is_one = |action: &&Action| matches!(action, Action::Send { message: Message::Get { .. }, .. });
        actions.iter().filter(is_one).count()
    };
    assert_eq!(asks(&node.receive(9, overtaken())), 1, "the complete catalog is requested");
    assert_eq!(asks(&node.receive(9, overtaken())), 0, "the request is outstanding");
    assert_eq!(node.misbehaviour_count(), 0);
    node.receive(9, Message::Catalog(Box::new(pages::page_of(&newest, &[]))));
    assert_eq!(node.replicator.catalog(&service()), Some(&newest));
}

#[test]
fn restart_removes_covered_branches() {
    let mut old = Node::new(8, ReplicatorConfig::default());
    let first = old.retain(term(1, 8), 1, vec![entry(term(1, 8), 1, 100, vec![pack(1)])]);
    let mut new = Node::new(9, ReplicatorConfig::default());
    new.offer_catalog(8, &first, |_| {});
    let origin = Some(sustain_proto::TermOrigin { parent: term(1, 8), seq: 1 });
    let entries = vec![Entry { origin, ..entry(term(2, 9), 2, 100, vec![pack(2)]) }];
    let second = new.retain(term(2, 9), 1, entries);
    let persisted =
        PersistedState { catalogs: vec![Arc::clone(&second), first], ..PersistedState::default() };
    let signer = Arc::new(FakeSigner(id(1)));
    let mut replicator =
        Replicator::new(id(1), ReplicatorConfig::default(), OverlayCache::default(), 1, persisted, signer);
    let actions = replicator.handle(1, Event::Wake, &mut StdRng::seed_from_u64(1));
    assert!(actions.contains(&Action::Forget { service: service(), term: term(1, 8) }));
    assert_eq!(replicator.catalogs(&service()).collect::<Vec<_>>(), [&second]);
}

#[test]
fn too_many_branches_are_reported() {
    let mut node = Node::new(1, ReplicatorConfig::default());
    for number in 0..=limits::LINES_MAX as u8 {
        let mut primary = Node::new(100 + number, ReplicatorConfig::default());
        let term = term(1, 100 + number);
        let catalog = primary.retain(term, 1, vec![entry(term, 1, 100, Vec::new())]);
        node.offer_catalog(100 + number, &catalog, |_| {});
    }
    assert_eq!(node.replicator.catalogs(&service()).count(), limits::LINES_MAX);
    assert!(node.history.iter().any(|(_, action)| matches!(action, Action::TooMuch { .. })));
}

/// Regression: one forged claim with the highest possible numbers hid all later claims of that node, including its
/// own.
#[test]
fn forged_claims_are_rejected() {
    let mut node = Node::in_cluster(3, 5, ReplicatorConfig::default());
    let greatest = |of| Claim { node: id(of), life: u64::MAX, number: u64::MAX, index: None, moving: None };
    for forged in [greatest(3), greatest(2)] {
        let misbehaviour_count = node.misbehaviour_count();
        node.receive(1, Message::Claims { claims: vec![forged], differing: 0 });
        assert_eq!(node.misbehaviour_count(), misbehaviour_count, "unsigned claims are ignored");
        node.receive(
            1,
            Message::SignedClaims { claims: vec![forged.sign(&FakeSigner(id(1)))], differing: 0 },
        );
    }
    node.wait(5_000);
    assert_eq!(node.misbehaviour_count(), 2);
    assert!(node.replicator.claim().life < u64::MAX && node.replicator.claim().index.is_some());
    let claim = Claim { life: 1, number: 1, index: Some(4), ..greatest(2) };
    node.receive(1, Message::SignedClaims { claims: vec![claim.sign(&FakeSigner(id(2)))], differing: 0 });
    assert_eq!(node.replicator.claims.of(&id(2)), Some(&claim), "any node may relay a signed claim");
}

/// Regression: the last snapshot of a replaced primary was published under a number that its peers had seen covered, so
/// they never fetched it.
#[test]
fn a_covered_branch_that_grows_again_reaches_the_peers() {
    let [mut loser, mut winner, mut peer] =
        [1, 2, 0].map(|me| Node::in_cluster(me, 3, ReplicatorConfig::default()));
    let lost = |seq| entry(term(1, 1), seq, 0, vec![pack(seq)]);
    for _ in 0..6 {
        peer.offer_catalog(1, &loser.retain(term(1, 1), 1, vec![lost(1)]), |_| {});
    }
    let covering = winner.retain(term(2, 2), 1, vec![lost(1), entry(term(2, 2), 2, 0, vec![pack(9)])]);
    for node in [&mut loser, &mut peer] {
        node.offer_catalog(2, &covering, |_| {});
        assert!(node.replicator.catalog_of_line(&branch(1, 1)).is_none());
    }
    let last = loser.retain(term(1, 1), 1, vec![lost(1), lost(2)]);
    peer.offer_catalog(1, &last, |_| {});
    assert_eq!(peer.replicator.catalog_of_line(&branch(1, 1)).map(|it| it.version), Some(last.version));
}

fn announcement(catalog: &Catalog) -> Message {
    Message::Digest { catalogs: vec![(service(), catalog.version)], buckets: None }
}

/// Regression: on a slow link every answer came after the timeout, so a branch that only one node had never spread.
#[test]
fn late_catalog_from_the_only_source_is_accepted() {
    let mut primary = Node::new(9, ReplicatorConfig::default());
    let mut node = Node::new(1, ReplicatorConfig::default());
    let catalog = primary.retain(term(1, 9), 1, vec![entry(term(1, 9), 1, 100, vec![pack(1)])]);
    node.receive(9, announcement(&catalog));
    node.wait(3_000);
    node.receive(9, Message::Catalog(Box::new(pages::page_of(&catalog, &[]))));
    assert_eq!(node.replicator.catalog(&service()), Some(&catalog));
}

#[test]
fn silent_source_does_not_delay_an_older_catalog_from_another() {
    let mut primary = Node::new(9, ReplicatorConfig::default());
    let mut node = Node::new(1, ReplicatorConfig::default());
    let entries: Vec<Entry> = (1..=2).map(|seq| entry(term(1, 9), seq, 100, vec![pack(seq)])).collect();
    let older = primary.retain(term(1, 9), 1, entries[..1].to_vec());
    let newer = primary.retain(term(1, 9), 1, entries);
    node.receive(9, announcement(&newer));
    node.wait(3_000);
    node.offer_catalog(2, &older, |_| {});
    assert_eq!(node.replicator.catalog(&service()), Some(&older));
}

/// Regression: the pushed entry became the end of the draft, so the pages before it were never requested, and the
/// primary was reported.
#[test]
fn push_between_late_pages_leaves_no_gap() {
    let mut primary = Node::new(9, ReplicatorConfig::default());
    let mut node = Node::new(1, ReplicatorConfig::default());
    let entries: Vec<Entry> = (1..=41).map(|seq| entry(term(1, 9), seq, 60_000, vec![pack(seq)])).collect();
    let first = primary.retain(term(1, 9), 1, entries[..40].to_vec());
    let second = primary.retain(term(1, 9), 1, entries);
    node.receive(9, announcement(&first));
    node.receive(9, Message::Catalog(Box::new(pages::page_of(&first, &[]))));
    node.wait(3_000);
    node.receive(9, Message::Catalog(Box::new(pages::page_of(&second, &[first.version]))));
    node.offer_catalog(9, &second, |_| {});
    assert_eq!(node.misbehaviour_count(), 0);
    assert!(node.replicator.catalog(&service()) == Some(&second));
}
