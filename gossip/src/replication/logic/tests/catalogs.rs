//! What is known of catalogs, and of those who publish them.

use super::*;

#[test]
fn a_catalog_comes_as_what_is_new_and_in_pages_where_it_is_large() {
    let (mut server, mut node) =
        (Node::new(9, ReplicatorConfig::default()), Node::new(1, ReplicatorConfig::default()));
    let term = term(1, 9);
    let mut entries: Vec<Entry> = (1..=40).map(|seq| entry(term, seq, 60_000, vec![pack(seq)])).collect();
    let first = server.retain(term, 1, entries.clone());
    assert!(node.give(9, &first, |_| {}) >= 5, "2.4 MB in messages of half a megabyte");
    assert_eq!(node.keeper.catalog(&service()), Some(&first));
    entries.retain(|entry| entry.seq % 3 != 0);
    entries.extend((41..=43).map(|seq| entry(term, seq, 100, vec![pack(seq)])));
    let second = server.retain(term, 1, entries);
    let sizes = std::cell::RefCell::new(Vec::new());
    let measure = |page: &mut Page| {
        let message = Message::Catalog(Box::new(page.clone()));
        sizes.borrow_mut().push(codec::encode(&message).unwrap().len());
    };
    assert_eq!(node.give(9, &second, measure), 1);
    assert_eq!(node.keeper.catalog(&service()), Some(&second));
    assert!(sizes.borrow()[0] < 3_000, "{sizes:?}");
    assert_eq!(node.accused(), 0);
}

#[test]
fn a_line_that_went_on_from_another_comes_as_what_is_new() {
    let (mut old, mut node) =
        (Node::new(8, ReplicatorConfig::default()), Node::new(1, ReplicatorConfig::default()));
    let entries: Vec<Entry> = (1..=30).map(|seq| entry(term(1, 8), seq, 60_000, vec![pack(seq)])).collect();
    let first = old.retain(term(1, 8), 1, entries.clone());
    node.give(8, &first, |_| {});
    let mut new = Node::new(9, ReplicatorConfig::default());
    new.give(8, &first, |_| {});
    let mut entries = entries;
    let origin = Some(sustain_proto::TermOrigin { parent: term(1, 8), seq: 30 });
    entries.push(Entry { origin, ..entry(term(2, 9), 31, 100, vec![pack(31)]) });
    let second = new.retain(term(2, 9), 1, entries);
    assert_eq!(second.inherits, Some(first.version));
    assert_eq!(node.give(9, &second, |page| assert_eq!(page.catalog.entries.len(), 1)), 1);
    assert_eq!(node.keeper.catalogs(&service()).collect::<Vec<_>>(), [&second], "the other one goes");
    let forgotten = Action::Forget { service: service(), term: term(1, 8) };
    assert!(node.done.iter().any(|(_, action)| *action == forgotten));
}

#[test]
fn what_its_server_did_not_sign_is_dropped_and_who_sent_it_is_named() {
    let mut server = Node::new(9, ReplicatorConfig::default());
    let term = term(1, 9);
    let catalog = server.retain(term, 1, vec![entry(term, 1, 100, vec![pack(1)])]);
    let lies: [fn(&mut Page); 5] = [
        |page| page.catalog.spread_to = 1,
        |page| page.catalog.signature = Signature::from_bytes(&[1; 64]),
        |page| page.catalog.entries[0].id = SnapshotId::from_bytes([3; 32]),
        |page| page.catalog.server = id(5),
        |page| page.entries = 2,
    ];
    for (number, lie) in lies.into_iter().enumerate() {
        let mut node = Node::new(1, ReplicatorConfig::default());
        node.give(5, &catalog, lie);
        assert_eq!((node.keeper.catalog(&service()), node.accused()), (None, 1), "lie {number}");
        node.give(9, &catalog, |_| {});
        assert_eq!(node.keeper.catalog(&service()), Some(&catalog), "after lie {number}");
    }
}

/// Who sends again and again what does not fit is not asked for ever.
#[test]
fn an_entry_that_changed_is_fetched_with_all_others() {
    let (mut server, mut node) =
        (Node::new(9, ReplicatorConfig::default()), Node::new(1, ReplicatorConfig::default()));
    let term = term(1, 9);
    let entries = vec![entry(term, 1, 100, vec![pack(1)]), entry(term, 2, 100, vec![pack(2)])];
    let first = server.retain(term, 1, entries.clone());
    node.give(9, &first, |_| {});
    let mut other = entries;
    other[0].packs.push(pack(7));
    let second = server.retain(term, 1, other);
    assert_eq!(node.give(9, &second, |_| {}), 2, "what is new, and then all of it");
    assert_eq!(node.keeper.catalog(&service()), Some(&second));
    assert_eq!(node.accused(), 0);
}

/// A server says what is new without being asked, and answers as it was asked; a node that has let go meanwhile of what
/// both build on can use neither. It called the server a liar for the second.
#[test]
fn an_answer_that_was_overtaken_is_no_lie() {
    let (mut server, mut node) =
        (Node::new(9, ReplicatorConfig::default()), Node::new(1, ReplicatorConfig::default()));
    let term = term(1, 9);
    let entries = vec![entry(term, 1, 100, vec![pack(1)]), entry(term, 2, 100, vec![pack(2)])];
    let known = server.retain(term, 1, entries[..1].to_vec());
    let newest = server.retain(term, 1, entries);
    let digest = |of: &Catalog| Message::Digest { catalogs: vec![(service(), of.version)], buckets: None };
    node.hear(9, digest(&newest));
    let overtaken = || Message::Catalog(Box::new(pages::page_of(&newest, &[known.version])));
    let asks = |actions: &[Action]| {
        let is_one = |action: &&Action| matches!(action, Action::Send { message: Message::Get { .. }, .. });
        actions.iter().filter(is_one).count()
    };
    assert_eq!(asks(&node.hear(9, overtaken())), 1, "all of it");
    assert_eq!(asks(&node.hear(9, overtaken())), 0, "that is under way");
    assert_eq!(node.accused(), 0);
    node.hear(9, Message::Catalog(Box::new(pages::page_of(&newest, &[]))));
    assert_eq!(node.keeper.catalog(&service()), Some(&newest));
}

#[test]
fn a_node_that_starts_again_forgets_what_was_covered_when_it_ended() {
    let mut old = Node::new(8, ReplicatorConfig::default());
    let first = old.retain(term(1, 8), 1, vec![entry(term(1, 8), 1, 100, vec![pack(1)])]);
    let mut new = Node::new(9, ReplicatorConfig::default());
    new.give(8, &first, |_| {});
    let origin = Some(sustain_proto::TermOrigin { parent: term(1, 8), seq: 1 });
    let entries = vec![Entry { origin, ..entry(term(2, 9), 2, 100, vec![pack(2)]) }];
    let second = new.retain(term(2, 9), 1, entries);
    let kept = PersistedState { catalogs: vec![Arc::clone(&second), first], ..PersistedState::default() };
    let signer = Arc::new(Stamp(id(1)));
    let mut keeper =
        Replicator::new(id(1), ReplicatorConfig::default(), OverlayCache::default(), 1, kept, signer);
    let actions = keeper.handle(1, Event::Wake, &mut StdRng::seed_from_u64(1));
    assert!(actions.contains(&Action::Forget { service: service(), term: term(1, 8) }));
    assert_eq!(keeper.catalogs(&service()).collect::<Vec<_>>(), [&second]);
}

#[test]
fn too_many_lines_are_said_to_be() {
    let mut node = Node::new(1, ReplicatorConfig::default());
    for number in 0..=limits::LINES_MAX as u8 {
        let mut server = Node::new(100 + number, ReplicatorConfig::default());
        let term = term(1, 100 + number);
        let catalog = server.retain(term, 1, vec![entry(term, 1, 100, Vec::new())]);
        node.give(100 + number, &catalog, |_| {});
    }
    assert_eq!(node.keeper.catalogs(&service()).count(), limits::LINES_MAX);
    assert!(node.done.iter().any(|(_, action)| matches!(action, Action::TooMuch { .. })));
}

/// One claim in another node's name, with the greatest numbers that there are, and nobody heard any more what that node
/// held; it could not even say so itself.
#[test]
fn nobody_claims_anything_for_another_node() {
    let mut node = Node::among(3, 5, ReplicatorConfig::default());
    let greatest = |of| Claim { node: id(of), life: u64::MAX, number: u64::MAX, index: None, moving: None };
    for forged in [greatest(3), greatest(2)] {
        let accused = node.accused();
        node.hear(1, Message::Claims { claims: vec![forged], differing: 0 });
        assert_eq!(node.accused(), accused, "a peer of an older version passes on what it heard");
        node.hear(1, Message::SignedClaims { claims: vec![forged.sign(&Stamp(id(1)))], differing: 0 });
    }
    node.wait(5_000);
    assert_eq!(node.accused(), 2);
    assert!(node.keeper.claim().life < u64::MAX && node.keeper.claim().index.is_some());
    let claim = Claim { life: 1, number: 1, index: Some(4), ..greatest(2) };
    node.hear(1, Message::SignedClaims { claims: vec![claim.sign(&Stamp(id(2)))], differing: 0 });
    assert_eq!(node.keeper.claims.of(&id(2)), Some(&claim), "whoever passes it on");
}
