//! What servers say that their snapshots survive, and whom they count on.

use super::*;

/// A node was installed anew, and its clock was years behind: it reported as in a life long before, which was not
/// listened to, and what it had held before went on counting.
#[test]
fn who_begins_anew_with_its_clock_behind_counts_for_nothing_and_hears_of_its_last_life() {
    let mut server = Node::among(9, 5, ReplicatorConfig::default());
    let term = term(1, 9);
    let catalog = server.retain(term, 1, vec![entry(term, 1, 100, vec![pack(1)])]);
    let level = |level| Action::Level { service: service(), id: catalog.entries[0].id, level };
    for node in [1, 2] {
        server.hear(node, report(term, node, catalog.version.number, false));
    }
    let claim = Claim { node: id(2), life: 1, number: 1, index: Some(2), moving: None };
    server.hear(1, Message::SignedClaims { claims: vec![claim.sign(&Stamp(id(2)))], differing: 0 });
    let Message::Report(anew) = report(term, 2, 0, false) else { unreachable!() };
    let actions = server.hear(2, Message::Report(Report { life: 0, ..anew }));
    assert!(actions.contains(&level(Some(0))), "{actions:?}");
    let mut node = Node::new(2, ReplicatorConfig::default());
    node.keeper.claim.life = 0;
    let told = actions.into_iter().filter_map(|action| match action {
        Action::Send { to, message } if to == id(2) => Some(message),
        _ => None,
    });
    told.for_each(|message| _ = node.hear(9, message));
    assert!(node.keeper.claim.life > 1, "its life goes on after the last one");
}

/// One node collected while another one pushed: its line covered the other's, which then came back with the push in it.
/// What was reported of that began at number 1 again, and its server took it for old news: no push was durable any
/// more.
#[test]
fn what_is_said_of_a_line_that_comes_back_is_news_to_its_server() {
    let (pushes, collects) = (term(1, 9), term(2, 8));
    let mut server = Node::among(9, 3, ReplicatorConfig::default());
    let mut node = Node::new(2, ReplicatorConfig::default());
    node.tell(Event::Alive { nodes: [1, 2, 8, 9].map(|number| (id(number), String::new())).into() });
    node.wait(4_000);
    let reports = |node: &mut Node, server: &mut Node| {
        let sent: Vec<Message> = std::mem::take(&mut node.done)
            .into_iter()
            .filter_map(|(_, action)| match action {
                Action::Send { to, message: message @ Message::Report(_) } if to == id(9) => Some(message),
                _ => None,
            })
            .collect();
        sent.into_iter().for_each(|report| _ = server.hear(2, report));
    };
    let of_first = entry(pushes, 1, 100, Vec::new());
    let first = server.retain(pushes, 1, vec![of_first.clone()]);
    node.give(9, &first, |_| {});
    node.wait(3_000);
    reports(&mut node, &mut server);
    let mut other = Node::new(8, ReplicatorConfig::default());
    other.give(9, &first, |_| {});
    let collected = other.retain(collects, 1, vec![of_first.clone()]);
    node.give(8, &collected, |_| {});
    assert_eq!(node.keeper.catalogs(&service()).collect::<Vec<_>>(), [&collected]);
    let second = server.retain(pushes, 1, vec![of_first, entry(pushes, 2, 100, Vec::new())]);
    node.give(9, &second, |_| {});
    assert_eq!(node.keeper.catalogs(&service()).count(), 2);
    node.wait(3_000);
    reports(&mut node, &mut server);
    assert_eq!(server.keeper.stewards[&line(1, 9)].said()[&id(2)].to, second.version.number);
}

/// A push that another node's line had taken up waited to be counted by its own node, which counted it no more.
#[test]
fn who_took_a_snapshot_knows_how_safe_another_server_has_made_it() {
    let mut node = Node::among(1, 5, ReplicatorConfig::default());
    let taken = entry(term(1, 1), 1, 100, Vec::new());
    let first = node.retain(term(1, 1), 1, vec![taken.clone()]);
    let mut server = Node::among(3, 5, ReplicatorConfig::default());
    server.give(1, &first, |_| {});
    let second = server.retain(term(2, 3), 1, vec![taken.clone()]);
    node.give(3, &second, |_| {});
    let survives = |node: &Node| {
        let handed_on: Vec<_> = node.keeper.handed_on().map(|(_, kept)| (kept.id, kept.survives)).collect();
        let [(id, survives)] = handed_on[..] else { panic!("{handed_on:?}") };
        assert_eq!(id, taken.id);
        survives
    };
    assert_eq!(survives(&node), None);
    let (line, to) = (line(2, 3), second.version.number);
    let (life, number) = (node.keeper.claim().life, 1);
    let counted = Message::Counted { service: line.service, term: line.term, life, number, spread_to: to };
    node.hear(3, counted);
    assert_eq!(survives(&node), Some(1));
    assert_eq!(server.keeper.handed_on().count(), 0);
}

#[test]
fn levels_go_by_the_service_s_own_tolerance_and_caps_are_named() {
    let mut server = Node::among(9, 10, ReplicatorConfig::default());
    let term = term(1, 9);
    let catalog = server.retain(term, 3, vec![entry(term, 1, 100, vec![pack(1)])]);
    for node in 1..=4 {
        server.hear(node, report(term, node, catalog.version.number, false));
    }
    server.hear(5, report(term, 5, 0, true));
    let level = |level| Action::Level { service: service(), id: catalog.entries[0].id, level };
    let levels = server.done.iter().map(|(_, action)| action).filter(|it| matches!(it, Action::Level { .. }));
    assert_eq!(
        levels.collect::<Vec<_>>(),
        [&level(None), &level(Some(0)), &level(Some(1)), &level(Some(2)), &level(Some(3))]
    );
    assert_eq!(server.keeper.capped(&line(1, 9)), [id(5)]);
}

#[test]
fn what_a_node_says_that_failed_its_audits_does_not_count_until_it_passes_again() {
    let mut server = Node::among(0, 5, ReplicatorConfig::default());
    let term = term(1, 0);
    let catalog = server.retain(term, 1, vec![entry(term, 1, 100, vec![pack(1)])]);
    let level = |level| Action::Level { service: service(), id: catalog.entries[0].id, level };
    server.hear(1, report(term, 1, catalog.version.number, false));
    assert!(server.hear(2, report(term, 2, catalog.version.number, false)).contains(&level(Some(1))));
    let doubted = Event::Doubted { nodes: [id(2)].into() };
    assert!(server.tell(doubted).contains(&level(Some(0))));
    let again = server.hear(2, report(term, 2, catalog.version.number, false));
    assert!(!again.contains(&level(Some(1))), "it says so again: {again:?}");
    assert!(server.hear(3, report(term, 3, catalog.version.number, false)).contains(&level(Some(1))));
    assert!(server.tell(Event::Doubted { nodes: [].into() }).contains(&level(Some(2))));
}

/// A rebase described everything anew, the others dropped what they had of it, and then the server was lost.
#[test]
fn what_a_rebase_replaced_stays_listed_until_what_replaced_it_is_durable() {
    let mut server = Node::among(0, 4, ReplicatorConfig::default());
    let term = term(1, 0);
    let base = entry(term, 1, 100, vec![pack(1)]);
    let old = [base.clone(), Entry { base: Some(base.id), ..entry(term, 2, 100, vec![pack(2)]) }];
    let number = server.retain(term, 1, old.to_vec()).version.number;
    (1..4).for_each(|node| drop(server.hear(node, report(term, node, number, false))));

    let new = entry(term, 2, 200, vec![pack(3)]);
    let ids = |catalog: &Catalog| catalog.entries.iter().map(|entry| entry.id).collect::<Vec<_>>();
    let catalog = server.retain(term, 1, vec![new.clone()]);
    assert_eq!(ids(&catalog), [old[0].id, old[1].id, new.id]);
    // Another snapshot comes meanwhile, and two nodes are needed.
    let newer = Entry { base: Some(new.id), ..entry(term, 3, 100, vec![pack(4)]) };
    let catalog = server.retain(term, 1, vec![new.clone(), newer.clone()]);
    assert_eq!(ids(&catalog), [old[0].id, old[1].id, new.id, newer.id]);
    let number = catalog.entries[2].added;
    server.hear(1, report(term, 1, number, false));
    let line = Branch { service: service(), term };
    assert_eq!(server.keeper.catalog_of_line(&line).unwrap().entries.len(), 4);
    server.hear(2, report(term, 2, number, false));
    assert_eq!(ids(server.keeper.catalog_of_line(&line).unwrap()), [new.id, newer.id]);
    // The server has dropped the old packs, and does not want them back.
    let asked =
        |(_, action): &(u64, Action)| matches!(action, Action::Send { message: Message::Ask { .. }, .. });
    assert!(!server.done.iter().any(asked));
}

/// A neighbourhood that had lost most of its nodes seemed to have what it needs for a minute, until their places were
/// given up.
#[test]
fn what_dead_neighbours_hold_is_missed_at_once() {
    let mut node = Node::among(0, 5, ReplicatorConfig::default());
    for other in 1..5 {
        let claim = Claim { node: id(other), life: 1, number: 1, index: Some(other), moving: None };
        let claims = vec![claim.sign(&Stamp(id(other)))];
        node.hear(other, Message::SignedClaims { claims, differing: 0 });
    }
    assert_eq!(node.keeper.margin(), 3, "five copies, of which one loss is to leave one");
    for (other, margin) in [(1, 2), (2, 1), (3, 0), (4, -1)] {
        node.tell(Event::Dead { node: id(other) });
        assert_eq!(node.keeper.margin(), margin);
    }
    node.wait(120_000);
    assert_eq!(node.keeper.margin(), -1, "that nobody is to hold them now makes nothing safer");
}

/// A node pushed right after others had rebased: its store still had what they had just dropped, and dropped it a
/// moment later. So it stood first in the new catalog, nobody could have it, and nothing after it was ever durable.
#[test]
fn what_was_replaced_and_nobody_has_holds_up_nothing() {
    let lacks_all = |term, node| report(term, node, 0, false);
    holds_up_nothing(pack(1), lacks_all);
}

/// The same where some had not yet dropped their fragments of it: too few to make it of.
#[test]
fn what_was_replaced_and_too_few_have_holds_up_nothing() {
    let cut = Pack { cut: sustain_proto::Cut::in_groups(2, 24), sheet: Some([1; 32]), ..pack(1) };
    holds_up_nothing(cut, |term, node| report(term, node, u64::from(node == 1), false));
}

fn holds_up_nothing(replaced: Pack, said: impl Fn(Term, u8) -> Message) {
    let term = term(1, 0);
    let new = entry(term, 2, 100, vec![pack(2)]);
    let mut server = server_of_replaced(vec![entry(term, 1, 100, vec![replaced])], &new);
    assert_eq!(listed(&server), [1, 2]);
    for node in [1, 2] {
        server.hear(node, said(term, node));
    }
    server.wait(11_000);
    assert_eq!(listed(&server), [2]);
}

/// A server whose store has replaced these, which were promised once, by whoever was the server before.
fn server_of_replaced(old: Vec<Entry>, new: &Entry) -> Node {
    let (mut server, term) = (Node::among(0, 3, ReplicatorConfig::default()), new.term);
    server.retain(term, 1, old.into_iter().chain([new.clone()]).collect());
    server.keeper.stewards.get_mut(&line(1, 0)).unwrap().promise(99);
    server.retain(term, 1, vec![new.clone()]);
    server
}

fn listed(server: &Node) -> Vec<u64> {
    server.keeper.catalog_of_line(&line(1, 0)).unwrap().entries.iter().map(|entry| entry.seq).collect()
}

/// Two sides of a cut had rebased. The server looked for what nobody has some seconds after its last snapshot, and
/// took one every half second: so it never did. And a base that was given up left its deltas, which nobody could have
/// any more.
#[test]
fn what_nobody_has_is_given_up_with_its_deltas_while_new_snapshots_come() {
    let term = term(1, 0);
    let base = entry(term, 1, 100, vec![pack(1)]);
    let delta = |seq| Entry { base: Some(base.id), ..entry(term, seq, 100, vec![pack(seq)]) };
    let old = vec![base.clone(), delta(2), delta(3)];
    let new = entry(term, 4, 100, vec![pack(4)]);
    let mut server = server_of_replaced(old, &new);
    assert_eq!(listed(&server), [1, 2, 3, 4]);
    for node in [1, 2] {
        server.hear(node, report(term, node, 0, false));
    }
    let mut retained = vec![new.clone()];
    for seq in 5..27 {
        server.wait(500);
        retained.push(Entry { base: Some(new.id), ..entry(term, seq, 100, vec![pack(seq)]) });
        server.retain(term, 1, retained.clone());
    }
    assert_eq!(listed(&server), (4..27).collect::<Vec<u64>>());
}

/// Each of them took two seconds. After a cut in three there were thirty.
#[test]
fn what_is_gone_one_by_one_is_given_up_quickly() {
    let term = term(1, 0);
    let old = (1..21).map(|seq| entry(term, seq, 100, vec![pack(seq)])).collect();
    let new = entry(term, 21, 100, vec![pack(21)]);
    let mut server = server_of_replaced(old, &new);
    assert_eq!(listed(&server).len(), 21);
    let mut waited_ms = 0;
    while listed(&server).len() > 1 {
        // They have everything before what is first in the catalog.
        let to = server.keeper.catalog_of_line(&line(1, 0)).unwrap().entries[0].added - 1;
        for node in [1, 2] {
            server.hear(node, report(term, node, to, false));
        }
        server.wait(50);
        waited_ms += 50;
        assert!(waited_ms < 12_000, "{:?}", listed(&server));
    }
}
