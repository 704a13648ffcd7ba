//! Durability levels, and the reports that they rely on.

use super::*;

/// Regression: a reinstalled node's clock was years behind. Its reports were ignored as stale, and the data that it
/// had lost still counted.
#[test]
fn reinstalled_node_with_slow_clock_is_discounted_and_corrected() {
    let mut primary = Node::in_cluster(9, 5, ReplicatorConfig::default());
    let term = term(1, 9);
    let catalog = primary.retain(term, 1, vec![entry(term, 1, 100, vec![pack(1)])]);
    let level = |level| Action::Level { service: service(), id: catalog.entries[0].id, level };
    for node in [1, 2] {
        primary.receive(node, report(term, node, catalog.version.number, false));
    }
    let claim = Claim { node: id(2), life: 1, number: 1, index: Some(2), moving: None };
    primary.receive(1, Message::SignedClaims { claims: vec![claim.sign(&FakeSigner(id(2)))], differing: 0 });
    let Message::Report(stale) = report(term, 2, 0, false) else { unreachable!() };
    let actions = primary.receive(2, Message::Report(Report { life: 0, ..stale }));
    assert!(actions.contains(&level(Some(0))), "{actions:?}");
    let mut node = Node::new(2, ReplicatorConfig::default());
    node.replicator.claim.life = 0;
    let messages = actions.into_iter().filter_map(|action| match action {
        Action::Send { to, message } if to == id(2) => Some(message),
        _ => None,
    });
    messages.for_each(|message| _ = node.receive(9, message));
    assert!(node.replicator.claim.life > 1, "the new incarnation supersedes the old one");
}

/// Regression: one node ran GC while another pushed. The GC's branch covered the other, which then came back with the
/// push. Report numbers for it restarted at 1, its primary ignored them as stale, and no push became durable again.
#[test]
fn reports_for_returning_branch_are_accepted() {
    let (pushes, collects) = (term(1, 9), term(2, 8));
    let mut primary = Node::in_cluster(9, 3, ReplicatorConfig::default());
    let mut node = Node::new(2, ReplicatorConfig::default());
    node.handle_event(Event::Alive { nodes: [1, 2, 8, 9].map(|number| (id(number), String::new())).into() });
    node.wait(4_000);
    let reports = |node: &mut Node, primary: &mut Node| {
        let sent: Vec<Message> = std::mem::take(&mut node.history)
            .into_iter()
            .filter_map(|(_, action)| match action {
                Action::Send { to, message: message @ Message::Report(_) } if to == id(9) => Some(message),
                _ => None,
            })
            .collect();
        sent.into_iter().for_each(|report| _ = primary.receive(2, report));
    };
    let of_first = entry(pushes, 1, 100, Vec::new());
    let first = primary.retain(pushes, 1, vec![of_first.clone()]);
    node.offer_catalog(9, &first, |_| {});
    node.wait(3_000);
    reports(&mut node, &mut primary);
    let mut other = Node::new(8, ReplicatorConfig::default());
    other.offer_catalog(9, &first, |_| {});
    let collected = other.retain(collects, 1, vec![of_first.clone()]);
    node.offer_catalog(8, &collected, |_| {});
    assert_eq!(node.replicator.catalogs(&service()).collect::<Vec<_>>(), [&collected]);
    let second = primary.retain(pushes, 1, vec![of_first, entry(pushes, 2, 100, Vec::new())]);
    node.offer_catalog(9, &second, |_| {});
    assert_eq!(node.replicator.catalogs(&service()).count(), 2);
    node.wait(3_000);
    reports(&mut node, &mut primary);
    assert_eq!(primary.replicator.trackers[&branch(1, 9)].reports()[&id(2)].to, second.version.number);
}

/// Regression: a push that another node's branch had inherited waited forever for its own node to count it.
#[test]
fn former_primary_learns_level_of_inherited_snapshot() {
    let mut node = Node::in_cluster(1, 5, ReplicatorConfig::default());
    let taken = entry(term(1, 1), 1, 100, Vec::new());
    let first = node.retain(term(1, 1), 1, vec![taken.clone()]);
    let mut primary = Node::in_cluster(3, 5, ReplicatorConfig::default());
    primary.offer_catalog(1, &first, |_| {});
    let second = primary.retain(term(2, 3), 1, vec![taken.clone()]);
    node.offer_catalog(3, &second, |_| {});
    let survives = |node: &Node| {
        let handed_on: Vec<_> =
            node.replicator.handed_on().map(|(_, kept)| (kept.id, kept.survives)).collect();
        let [(id, survives)] = handed_on[..] else { panic!("{handed_on:?}") };
        assert_eq!(id, taken.id);
        survives
    };
    assert_eq!(survives(&node), None);
    let (branch, to) = (branch(2, 3), second.version.number);
    let (life, number) = (node.replicator.claim().life, 1);
    let counted =
        Message::Counted { service: branch.service, term: branch.term, life, number, spread_to: to };
    node.receive(3, counted);
    assert_eq!(survives(&node), Some(1));
    assert_eq!(primary.replicator.handed_on().count(), 0);
}

#[test]
fn levels_use_service_tolerance_and_capped_nodes_are_listed() {
    let mut primary = Node::in_cluster(9, 10, ReplicatorConfig::default());
    let term = term(1, 9);
    let catalog = primary.retain(term, 3, vec![entry(term, 1, 100, vec![pack(1)])]);
    for node in 1..=4 {
        primary.receive(node, report(term, node, catalog.version.number, false));
    }
    primary.receive(5, report(term, 5, 0, true));
    let level = |level| Action::Level { service: service(), id: catalog.entries[0].id, level };
    let levels =
        primary.history.iter().map(|(_, action)| action).filter(|it| matches!(it, Action::Level { .. }));
    assert_eq!(
        levels.collect::<Vec<_>>(),
        [&level(None), &level(Some(0)), &level(Some(1)), &level(Some(2)), &level(Some(3))]
    );
    assert_eq!(primary.replicator.capped(&branch(1, 9)), [id(5)]);
}

#[test]
fn failed_audit_discounts_reports_until_it_passes() {
    let mut primary = Node::in_cluster(0, 5, ReplicatorConfig::default());
    let term = term(1, 0);
    let catalog = primary.retain(term, 1, vec![entry(term, 1, 100, vec![pack(1)])]);
    let level = |level| Action::Level { service: service(), id: catalog.entries[0].id, level };
    primary.receive(1, report(term, 1, catalog.version.number, false));
    assert!(primary.receive(2, report(term, 2, catalog.version.number, false)).contains(&level(Some(1))));
    let doubted = Event::Doubted { nodes: [id(2)].into() };
    assert!(primary.handle_event(doubted).contains(&level(Some(0))));
    let again = primary.receive(2, report(term, 2, catalog.version.number, false));
    assert!(!again.contains(&level(Some(1))), "repeating the report changes nothing: {again:?}");
    assert!(primary.receive(3, report(term, 3, catalog.version.number, false)).contains(&level(Some(1))));
    assert!(primary.handle_event(Event::Doubted { nodes: [].into() }).contains(&level(Some(2))));
}

/// Regression: a rebase rewrote every snapshot, the replicas dropped their old copies, and then the primary was lost.
#[test]
fn superseded_entries_stay_until_replacement_is_durable() {
    let mut primary = Node::in_cluster(0, 4, ReplicatorConfig::default());
    let term = term(1, 0);
    let base = entry(term, 1, 100, vec![pack(1)]);
    let old = [base.clone(), Entry { base: Some(base.id), ..entry(term, 2, 100, vec![pack(2)]) }];
    let number = primary.retain(term, 1, old.to_vec()).version.number;
    (1..4).for_each(|node| drop(primary.receive(node, report(term, node, number, false))));

    let new = entry(term, 2, 200, vec![pack(3)]);
    let ids = |catalog: &Catalog| catalog.entries.iter().map(|entry| entry.id).collect::<Vec<_>>();
    let catalog = primary.retain(term, 1, vec![new.clone()]);
    assert_eq!(ids(&catalog), [old[0].id, old[1].id, new.id]);
    // Another snapshot is taken meanwhile. Durability needs two replicas.
    let newer = Entry { base: Some(new.id), ..entry(term, 3, 100, vec![pack(4)]) };
    let catalog = primary.retain(term, 1, vec![new.clone(), newer.clone()]);
    assert_eq!(ids(&catalog), [old[0].id, old[1].id, new.id, newer.id]);
    let number = catalog.entries[2].added;
    primary.receive(1, report(term, 1, number, false));
    let branch = Branch { service: service(), term };
    assert_eq!(primary.replicator.catalog_of_line(&branch).unwrap().entries.len(), 4);
    primary.receive(2, report(term, 2, number, false));
    assert_eq!(ids(primary.replicator.catalog_of_line(&branch).unwrap()), [new.id, newer.id]);
    // The primary has pruned the old packs and does not download them again.
    let asked =
        |(_, action): &(u64, Action)| matches!(action, Action::Send { message: Message::Ask { .. }, .. });
    assert!(!primary.history.iter().any(asked));
}

/// Regression: a neighbourhood that had lost most of its nodes appeared healthy for a minute, until the hold-off
/// ended.
#[test]
fn dead_neighbours_lower_margin_at_once() {
    let mut node = Node::in_cluster(0, 5, ReplicatorConfig::default());
    for other in 1..5 {
        let claim = Claim { node: id(other), life: 1, number: 1, index: Some(other), moving: None };
        let claims = vec![claim.sign(&FakeSigner(id(other)))];
        node.receive(other, Message::SignedClaims { claims, differing: 0 });
    }
    assert_eq!(node.replicator.margin(), 3, "five copies, of which two are required");
    for (other, margin) in [(1, 2), (2, 1), (3, 0), (4, -1)] {
        node.handle_event(Event::Dead { node: id(other) });
        assert_eq!(node.replicator.margin(), margin);
    }
    node.wait(120_000);
    assert_eq!(node.replicator.margin(), -1, "the end of the hold-off does not improve the margin");
}

/// Regression: a node pushed right after others had rebased, while its store still had a snapshot that they had
/// pruned. It pruned that snapshot a moment later, so the first catalog entry was unavailable and nothing after it
/// became durable.
#[test]
fn unavailable_superseded_entry_is_abandoned() {
    let lacks_all = |term, node| report(term, node, 0, false);
    assert_abandoned(pack(1), lacks_all);
}

/// As above, but some nodes still have fragments, too few to rebuild the snapshot.
#[test]
fn superseded_entry_with_too_few_fragments_is_abandoned() {
    let cut = Pack { cut: sustain_proto::Cut::in_groups(2, 24), sheet: Some([1; 32]), ..pack(1) };
    assert_abandoned(cut, |term, node| report(term, node, u64::from(node == 1), false));
}

fn assert_abandoned(replaced: Pack, report_of: impl Fn(Term, u8) -> Message) {
    let term = term(1, 0);
    let new = entry(term, 2, 100, vec![pack(2)]);
    let mut primary = primary_with_superseded(vec![entry(term, 1, 100, vec![replaced])], &new);
    assert_eq!(listed(&primary), [1, 2]);
    for node in [1, 2] {
        primary.receive(node, report_of(term, node));
    }
    primary.wait(11_000);
    assert_eq!(listed(&primary), [2]);
}

/// A primary whose store has replaced `old`, which an earlier primary had reported durable.
fn primary_with_superseded(old: Vec<Entry>, new: &Entry) -> Node {
    let (mut primary, term) = (Node::in_cluster(0, 3, ReplicatorConfig::default()), new.term);
    primary.retain(term, 1, old.into_iter().chain([new.clone()]).collect());
    primary.replicator.trackers.get_mut(&branch(1, 0)).unwrap().promise(99);
    primary.retain(term, 1, vec![new.clone()]);
    primary
}

fn listed(primary: &Node) -> Vec<u64> {
    primary.replicator.catalog_of_line(&branch(1, 0)).unwrap().entries.iter().map(|entry| entry.seq).collect()
}

/// Regression: both sides of a partition had rebased. The primary checked for unavailable entries some seconds after
/// its last snapshot, but took one every half second, so it never checked. An abandoned base also left its unusable
/// deltas listed.
#[test]
fn unavailable_base_and_deltas_are_abandoned_despite_new_snapshots() {
    let term = term(1, 0);
    let base = entry(term, 1, 100, vec![pack(1)]);
    let delta = |seq| Entry { base: Some(base.id), ..entry(term, seq, 100, vec![pack(seq)]) };
    let old = vec![base.clone(), delta(2), delta(3)];
    let new = entry(term, 4, 100, vec![pack(4)]);
    let mut primary = primary_with_superseded(old, &new);
    assert_eq!(listed(&primary), [1, 2, 3, 4]);
    for node in [1, 2] {
        primary.receive(node, report(term, node, 0, false));
    }
    let mut retained = vec![new.clone()];
    for seq in 5..27 {
        primary.wait(500);
        retained.push(Entry { base: Some(new.id), ..entry(term, seq, 100, vec![pack(seq)]) });
        primary.retain(term, 1, retained.clone());
    }
    assert_eq!(listed(&primary), (4..27).collect::<Vec<u64>>());
}

/// Regression: abandoning each entry took two seconds, and a three-way partition left thirty.
#[test]
fn consecutive_unavailable_entries_are_abandoned_quickly() {
    let term = term(1, 0);
    let old = (1..21).map(|seq| entry(term, seq, 100, vec![pack(seq)])).collect();
    let new = entry(term, 21, 100, vec![pack(21)]);
    let mut primary = primary_with_superseded(old, &new);
    assert_eq!(listed(&primary).len(), 21);
    let mut waited_ms = 0;
    while listed(&primary).len() > 1 {
        // The replicas have everything before the catalog's first entry.
        let to = primary.replicator.catalog_of_line(&branch(1, 0)).unwrap().entries[0].added - 1;
        for node in [1, 2] {
            primary.receive(node, report(term, node, to, false));
        }
        primary.wait(50);
        waited_ms += 50;
        assert!(waited_ms < 12_000, "{:?}", listed(&primary));
    }
}
