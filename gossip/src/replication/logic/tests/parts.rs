//! What a node is to hold: how it comes, and goes.

use super::*;

/// Parts whose only holder was gone were asked for by each node at the same pace for ever, and kept the places of those
/// that could be had.
#[test]
fn what_nobody_can_give_neither_spins_nor_keeps_others_back() {
    let mut node = Node::among(3, 5, ReplicatorConfig::default());
    let mut server = Node::new(9, ReplicatorConfig::default());
    let term = term(1, 9);
    let packs = (0..3 * limits::JOBS_ACTIVE as u64).map(pack).collect();
    let mut entries = vec![entry(term, 1, 100, packs)];
    node.give(1, &server.retain(term, 1, entries.clone()), |_| {});
    node.wait(120_000);
    entries.push(entry(term, 2, 100, vec![pack(GIVEN)]));
    let (catalog, at_ms) = (server.retain(term, 1, entries), node.now_ms);
    node.give(1, &catalog, |_| {});
    node.wait(1_200_000);
    let synced = Action::Sync { part: pack(GIVEN).whole() };
    let came = node.done.iter().find(|(_, action)| *action == synced).unwrap();
    assert!(came.0 < at_ms + 10_000, "it came at {} ms, {at_ms} ms is when it was there", came.0);
    let asked = |from_ms: u64, to_ms: u64| {
        let is_ask = |action: &Action| matches!(action, Action::Send { message: Message::Ask { .. }, .. });
        node.done.iter().filter(|(at, action)| (from_ms..to_ms).contains(at) && is_ask(action)).count()
    };
    let (soon, late) = (asked(0, 120_000), asked(node.now_ms - 120_000, node.now_ms));
    assert!(late * 3 < soon, "{soon} requests in the first two minutes, {late} in the last");
    assert!(node.done.len() < 20_000, "{} actions", node.done.len());
}

/// They counted as still to come for as long as anything listed them.
#[test]
fn what_nobody_can_give_does_not_count_as_still_to_come() {
    let mut node = Node::among(3, 5, ReplicatorConfig::default());
    let mut server = Node::new(9, ReplicatorConfig::default());
    let term = term(1, 9);
    node.give(1, &server.retain(term, 1, vec![entry(term, 1, 100, vec![pack(1), pack(2)])]), |_| {});
    let missing = |node: &Node| {
        let stock = node.keeper.stock();
        (stock.missing_parts, stock.given_by_nobody.get(&service()).copied())
    };
    assert_eq!(missing(&node), (2, None));
    node.wait(200_000);
    assert_eq!(missing(&node), (0, Some(2)));
    // Somebody has one of them after all.
    let ranges = Ranges::whole(pack(1).bytes);
    let asked = node.hear(2, Message::Have { part: pack(1).whole(), ranges });
    let request = asked.iter().find_map(|action| match action {
        Action::Send { message: Message::Ask { request, .. }, .. } => Some(*request),
        _ => None,
    });
    let range = (0, 65_536);
    node.tell(Event::Fetched { request: request.unwrap(), range, is_last: true });
    assert_eq!(missing(&node), (1, Some(1)));
}

/// A request that got lost was waited for as long as for the bytes that it asks for. With a few lost in a row, along
/// the tree by which holders of a fragment pass it on, a neighbourhood had six fragments of seven for more than 25 s.
#[test]
fn a_request_without_an_answer_is_not_waited_for_as_long_as_for_bytes() {
    let mut node = Node::among(3, 5, ReplicatorConfig::default());
    let mut server = Node::new(9, ReplicatorConfig::default());
    let (term, part) = (term(1, 9), pack(GIVEN).whole());
    let catalog = server.retain(term, 1, vec![entry(term, 1, 100, vec![pack(GIVEN)])]);
    let digest = Message::Digest { catalogs: vec![(service(), catalog.version)], buckets: None };
    node.hear(1, digest);
    let page = pages::page_of(&catalog, &[]);
    let lost = node.hear(1, Message::Catalog(Box::new(page)));
    assert!(lost.iter().any(|action| matches!(action, Action::Send { message: Message::Ask { .. }, .. })));
    node.wait(6_000);
    assert!(node.done.iter().any(|(_, action)| *action == Action::Sync { part }));
}

#[test]
fn a_part_that_is_lost_is_wanted_again() {
    let mut node = Node::among(3, 5, ReplicatorConfig::default());
    let mut server = Node::new(9, ReplicatorConfig::default());
    let term = term(1, 9);
    let part = pack(GIVEN).whole();
    let catalog = server.retain(term, 1, vec![entry(term, 1, 100, vec![pack(GIVEN)])]);
    node.give(1, &catalog, |_| {});
    node.wait(5_000);
    node.tell(Event::Synced { part });
    assert_eq!(node.keeper.unfinished(), "");
    node.done.clear();
    node.tell(Event::Lost { part });
    node.wait(20_000);
    assert!(node.done.iter().any(|(_, action)| *action == Action::Sync { part }));
}

/// Each snapshot had what was already here again of a server's lost pack forgotten. With one each second a large pack
/// never came whole.
#[test]
fn what_came_of_a_server_s_lost_pack_stays_when_it_takes_snapshots() {
    let mut server = Node::among(3, 5, ReplicatorConfig::default());
    let (term, lost) = (term(1, 3), pack(1));
    let mut entries = vec![entry(term, 1, 100, vec![lost])];
    server.retain(term, 1, entries.clone());
    let asked = server.tell(Event::Lost { part: lost.whole() });
    let ask = asked.iter().find_map(|action| match action {
        Action::Send { to, message: Message::Ask { request, .. } } => Some((to.as_bytes()[0], *request)),
        _ => None,
    });
    let ((from, request), range) = (ask.unwrap(), (0, 65_536));
    server.hear(from, Message::Grant { request, range });
    server.tell(Event::Fetched { request, range, is_last: true });
    for seq in 2..5 {
        entries.push(entry(term, seq, 100, vec![pack(seq)]));
        server.retain_without(term, 1, entries.clone(), BTreeSet::from([lost.id]));
        assert_eq!(server.keeper.shelf.have(&lost.whole()).bytes(), 65_536, "after snapshot {seq}");
    }
    assert!(!server.keeper.unfinished().is_empty(), "it is still to come whole");
}

/// With a cap on its storage a node that moved to another fragment waited for ever for what the cap leaves out.
#[test]
fn a_move_ends_though_a_cap_leaves_out_some_of_what_it_takes() {
    let mut node =
        Node::among(3, 5, ReplicatorConfig { storage_bytes_max: 150_000, ..ReplicatorConfig::default() });
    let mut server = Node::new(9, ReplicatorConfig::default());
    let term = term(1, 9);
    let entries = vec![entry(term, 1, 100, vec![pack(GIVEN)]), entry(term, 2, 100, vec![pack(2)])];
    node.give(1, &server.retain(term, 1, entries), |_| {});
    (node.keeper.claim.moving, node.keeper.are_wants_stale) = (Some(7), true);
    node.wait(5_000);
    assert_eq!((node.keeper.claim().moving, node.keeper.short_bytes()), (Some(7), 100_000));
    node.tell(Event::Synced { part: pack(GIVEN).whole() });
    assert_eq!((node.keeper.claim().index, node.keeper.claim().moving), (Some(7), None));
}

/// The first snapshot after a start waited until nodes had chosen their fragments, though its packs have none.
#[test]
fn packs_that_are_not_cut_are_asked_for_before_a_fragment_is_chosen() {
    let mut node = Node::new(2, ReplicatorConfig::default());
    let nodes = (0..5).map(|number| (id(number), String::new())).collect();
    node.tell(Event::Alive { nodes });
    let mut server = Node::among(0, 5, ReplicatorConfig::default());
    let catalog = server.retain(term(1, 0), 1, vec![entry(term(1, 0), 1, 100, vec![pack(1)])]);
    node.give(0, &catalog, |_| {});
    assert_eq!(node.keeper.claim().index, None);
    let is_ask = |action: &Action| matches!(action, Action::Send { message: Message::Ask { .. }, .. });
    assert!(node.done.iter().any(|(at_ms, action)| *at_ms == 0 && is_ask(action)), "{:?}", node.done);
}

/// It asked again after a tenth of a second or more, however soon there was room.
#[test]
fn who_is_put_off_hears_when_there_is_room() {
    let mut server = Node::among(0, 5, ReplicatorConfig::default());
    let packs: Vec<Pack> = (1..=3).map(pack).collect();
    server.retain(term(1, 0), 1, vec![entry(term(1, 0), 1, 100, packs.clone())]);
    let ask = |(request, pack): (u64, &Pack)| {
        let missing = Ranges::whole(pack.bytes);
        Message::Ask { request, part: pack.whole(), missing, is_stuck: false }
    };
    let answers: Vec<Action> = (1..).zip(&packs).flat_map(|it| server.hear(1, ask(it))).collect();
    let is_busy = |action: &&Action| {
        matches!(action, Action::Send { message: Message::Refuse { why: Refusal::Busy, .. }, .. })
    };
    assert_eq!(answers.iter().filter(is_busy).count(), 1);
    let message = Message::Have { part: packs[2].whole(), ranges: Ranges::whole(packs[2].bytes) };
    let told = server.tell(Event::Served { to: id(1), request: 1 });
    assert!(told.contains(&Action::Send { to: id(1), message }), "{told:?}");
}

/// Messages overtake one another on a busy machine: word that there is more came before the refusal that it is about,
/// and nobody was asked for a second and a half.
#[test]
fn news_that_overtakes_a_refusal_counts() {
    let mut node = Node::new(2, ReplicatorConfig::default());
    let nodes = (0..5).map(|number| (id(number), String::new())).collect();
    node.tell(Event::Alive { nodes });
    let mut server = Node::among(0, 5, ReplicatorConfig::default());
    let catalog = server.retain(term(1, 0), 1, vec![entry(term(1, 0), 1, 100, vec![pack(1)])]);
    node.give(0, &catalog, |_| {});
    let ask = |actions: &[Action]| {
        actions.iter().find_map(|action| match action {
            Action::Send { to, message: Message::Ask { request, .. } } => Some((*to, *request)),
            _ => None,
        })
    };
    // It was refused at first.
    let have = || Message::Have { part: pack(1).whole(), ranges: Ranges::whole(pack(1).bytes) };
    let (to, request) = ask(&node.hear(0, have())).unwrap();
    assert_eq!((to, ask(&node.hear(0, have()))), (id(0), None));
    let refuse = Message::Refuse { request, why: Refusal::Elsewhere { nodes: Vec::new() } };
    let told = node.hear(0, refuse);
    assert_eq!(ask(&told).map(|(again, _)| again), Some(to), "{told:?}");
}

/// It took a quarter of all that is new from the server, and everybody waited until it had sent that on.
#[test]
fn with_a_limit_on_its_upload_a_node_takes_no_more_of_what_is_new_than_it_can_pass_on() {
    let config = ReplicatorConfig { upload_bytes_per_second: Some(256 << 10), ..ReplicatorConfig::default() };
    let mut node = Node::among(3, 5, config);
    let mut server = Node::among(1, 5, ReplicatorConfig::default());
    let large = Pack { bytes: 16 << 20, ..pack(1) };
    let catalog = server.retain(term(1, 1), 1, vec![entry(term(1, 1), 1, 100, vec![large])]);
    node.give(1, &catalog, |_| {});
    // Nobody had it then. Now the server does.
    node.done.clear();
    node.now_ms += 20_000;
    node.tell(Event::Wake);
    let began_ms = node.now_ms;
    let mut taken = 0;
    while node.now_ms < began_ms + 2_000 {
        for (_, action) in std::mem::take(&mut node.done) {
            let Action::Send { to, message: Message::Ask { request, missing, .. } } = action else {
                continue;
            };
            if to == id(1) {
                let range = missing.iter().next().unwrap();
                taken += range.1 - range.0;
                node.hear(1, Message::Grant { request, range });
                node.tell(Event::Fetched { request, range, is_last: true });
            } else {
                let why = Refusal::Lack { have: Ranges::default(), is_coming: false };
                node.hear(to.as_bytes()[0], Message::Refuse { request, why });
            }
        }
        node.now_ms += 50;
        node.tell(Event::Wake);
    }
    assert!((256 << 10..=640 << 10).contains(&taken), "{taken} bytes in two seconds");
}
