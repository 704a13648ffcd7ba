//! Downloading, uploading and dropping parts.

use super::*;

/// Regression: parts whose only holder was gone were requested forever at the same rate, and starved available parts.
#[test]
fn unavailable_parts_back_off_and_do_not_starve_others() {
    let mut node = Node::in_cluster(3, 5, ReplicatorConfig::default());
    let mut primary = Node::new(9, ReplicatorConfig::default());
    let term = term(1, 9);
    let packs = (0..3 * limits::JOBS_ACTIVE as u64).map(pack).collect();
    let mut entries = vec![entry(term, 1, 100, packs)];
    node.offer_catalog(1, &primary.retain(term, 1, entries.clone()), |_| {});
    node.wait(120_000);
    entries.push(entry(term, 2, 100, vec![pack(AVAILABLE_PACK)]));
    let (catalog, at_ms) = (primary.retain(term, 1, entries), node.now_ms);
    node.offer_catalog(1, &catalog, |_| {});
    node.wait(1_200_000);
    let synced = Action::Sync { part: pack(AVAILABLE_PACK).whole() };
    let found = node.history.iter().find(|(_, action)| *action == synced).unwrap();
    assert!(found.0 < at_ms + 10_000, "synced at {} ms, available since {at_ms} ms", found.0);
    let asked = |from_ms: u64, to_ms: u64| {
        let is_ask = |action: &Action| matches!(action, Action::Send { message: Message::Ask { .. }, .. });
        node.history.iter().filter(|(at, action)| (from_ms..to_ms).contains(at) && is_ask(action)).count()
    };
    let (soon, late) = (asked(0, 120_000), asked(node.now_ms - 120_000, node.now_ms));
    assert!(late * 3 < soon, "{soon} requests in the first two minutes, {late} in the last");
    assert!(node.history.len() < 20_000, "{} actions", node.history.len());
}

/// Regression: unavailable parts counted as pending for as long as they were listed.
#[test]
fn unavailable_parts_do_not_count_as_pending() {
    let mut node = Node::in_cluster(3, 5, ReplicatorConfig::default());
    let mut primary = Node::new(9, ReplicatorConfig::default());
    let term = term(1, 9);
    node.offer_catalog(
        1,
        &primary.retain(term, 1, vec![entry(term, 1, 100, vec![pack(1), pack(2)])]),
        |_| {},
    );
    let missing = |node: &Node| {
        let stock = node.replicator.stock();
        (stock.missing_parts, stock.given_by_nobody.get(&service()).copied())
    };
    assert_eq!(missing(&node), (2, None));
    node.wait(200_000);
    assert_eq!(missing(&node), (0, Some(2)));
    // A peer has one of them after all.
    let ranges = Ranges::whole(pack(1).bytes);
    let asked = node.receive(2, Message::Have { part: pack(1).whole(), ranges });
    let request = asked.iter().find_map(|action| match action {
        Action::Send { message: Message::Ask { request, .. }, .. } => Some(*request),
        _ => None,
    });
    let range = (0, 65_536);
    node.handle_event(Event::Fetched { request: request.unwrap(), range, is_last: true });
    assert_eq!(missing(&node), (1, Some(1)));
}

/// Regression: after a clean failover, the status said that no node supplied some of the service's data.
#[test]
fn the_last_packs_of_a_replaced_primary_are_not_reported_as_unavailable() {
    let mut node = Node::in_cluster(3, 5, ReplicatorConfig::default());
    let failed = term(1, 9);
    let next = term(2, 1);
    let last = vec![entry(failed, 1, 100, vec![pack(1), pack(2)])];
    node.offer_catalog(1, &Node::new(9, ReplicatorConfig::default()).retain(failed, 1, last), |_| {});
    node.wait(200_000);
    let unavailable = |node: &Node| node.replicator.stock().given_by_nobody.get(&service()).copied();
    assert_eq!(unavailable(&node), Some(2), "no other node has taken over");

    let mut successor = Node::new(1, ReplicatorConfig::default());
    let mut entries = vec![entry(next, 1, 100, vec![pack(AVAILABLE_PACK)])];
    node.offer_catalog(1, &successor.retain(next, 1, entries.clone()), |_| {});
    node.wait(200_000);
    assert!(node.replicator.catalog_of_line(&branch(1, 9)).is_some());
    assert_eq!(unavailable(&node), None);

    entries.push(entry(next, 2, 100, vec![pack(2)]));
    node.offer_catalog(1, &successor.retain(next, 1, entries), |_| {});
    node.wait(200_000);
    assert_eq!(unavailable(&node), Some(1), "the successor needs one of them");
}

/// Regression: a lost request waited for the full transfer timeout. After a few such losses along a fragment's tree,
/// a neighbourhood had six of seven fragments for over 25 s.
#[test]
fn unanswered_request_times_out_early() {
    let mut node = Node::in_cluster(3, 5, ReplicatorConfig::default());
    let mut primary = Node::new(9, ReplicatorConfig::default());
    let (term, part) = (term(1, 9), pack(AVAILABLE_PACK).whole());
    let catalog = primary.retain(term, 1, vec![entry(term, 1, 100, vec![pack(AVAILABLE_PACK)])]);
    let digest = Message::Digest { catalogs: vec![(service(), catalog.version)], buckets: None };
    node.receive(1, digest);
    let page = pages::page_of(&catalog, &[]);
    let lost = node.receive(1, Message::Catalog(Box::new(page)));
    assert!(lost.iter().any(|action| matches!(action, Action::Send { message: Message::Ask { .. }, .. })));
    node.wait(6_000);
    assert!(node.history.iter().any(|(_, action)| *action == Action::Sync { part }));
}

#[test]
fn a_part_that_is_lost_is_wanted_again() {
    let mut node = Node::in_cluster(3, 5, ReplicatorConfig::default());
    let mut primary = Node::new(9, ReplicatorConfig::default());
    let term = term(1, 9);
    let part = pack(AVAILABLE_PACK).whole();
    let catalog = primary.retain(term, 1, vec![entry(term, 1, 100, vec![pack(AVAILABLE_PACK)])]);
    node.offer_catalog(1, &catalog, |_| {});
    node.wait(5_000);
    node.handle_event(Event::Synced { part });
    assert_eq!(node.replicator.unfinished(), "");
    node.history.clear();
    node.handle_event(Event::Lost { part });
    node.wait(20_000);
    assert!(node.history.iter().any(|(_, action)| *action == Action::Sync { part }));
}

/// Regression: each snapshot discarded the partial download of a pack that the primary had lost. With a snapshot
/// every second, a large pack never completed.
#[test]
fn primary_keeps_partial_repair_across_snapshots() {
    let mut primary = Node::in_cluster(3, 5, ReplicatorConfig::default());
    let (term, lost) = (term(1, 3), pack(1));
    let mut entries = vec![entry(term, 1, 100, vec![lost])];
    primary.retain(term, 1, entries.clone());
    let asked = primary.handle_event(Event::Lost { part: lost.whole() });
    let ask = asked.iter().find_map(|action| match action {
        Action::Send { to, message: Message::Ask { request, .. } } => Some((to.as_bytes()[0], *request)),
        _ => None,
    });
    let ((from, request), range) = (ask.unwrap(), (0, 65_536));
    primary.receive(from, Message::Grant { request, range });
    primary.handle_event(Event::Fetched { request, range, is_last: true });
    for seq in 2..5 {
        entries.push(entry(term, seq, 100, vec![pack(seq)]));
        primary.retain_without(term, 1, entries.clone(), BTreeSet::from([lost.id]));
        assert_eq!(primary.replicator.inventory.have(&lost.whole()).bytes(), 65_536, "after snapshot {seq}");
    }
    assert!(!primary.replicator.unfinished().is_empty(), "the download is still incomplete");
}

/// Regression: a moving node waited forever for parts that its storage limit excluded.
#[test]
fn move_completes_despite_storage_limit() {
    let mut node = Node::in_cluster(
        3,
        5,
        ReplicatorConfig { storage_bytes_max: 150_000, ..ReplicatorConfig::default() },
    );
    let mut primary = Node::new(9, ReplicatorConfig::default());
    let term = term(1, 9);
    let entries = vec![entry(term, 1, 100, vec![pack(AVAILABLE_PACK)]), entry(term, 2, 100, vec![pack(2)])];
    node.offer_catalog(1, &primary.retain(term, 1, entries), |_| {});
    (node.replicator.claim.moving, node.replicator.are_wants_stale) = (Some(7), true);
    node.wait(5_000);
    assert_eq!((node.replicator.claim().moving, node.replicator.short_bytes()), (Some(7), 100_000));
    node.handle_event(Event::Synced { part: pack(AVAILABLE_PACK).whole() });
    assert_eq!((node.replicator.claim().index, node.replicator.claim().moving), (Some(7), None));
}

/// Regression: the first snapshot after a start waited for nodes to choose fragments, although its packs were not
/// encoded.
#[test]
fn unencoded_packs_are_requested_before_choosing_a_fragment() {
    let mut node = Node::new(2, ReplicatorConfig::default());
    let nodes = (0..5).map(|number| (id(number), String::new())).collect();
    node.handle_event(Event::Alive { nodes });
    let mut primary = Node::in_cluster(0, 5, ReplicatorConfig::default());
    let catalog = primary.retain(term(1, 0), 1, vec![entry(term(1, 0), 1, 100, vec![pack(1)])]);
    node.offer_catalog(0, &catalog, |_| {});
    assert_eq!(node.replicator.claim().index, None);
    let is_ask = |action: &Action| matches!(action, Action::Send { message: Message::Ask { .. }, .. });
    assert!(node.history.iter().any(|(at_ms, action)| *at_ms == 0 && is_ask(action)), "{:?}", node.history);
}

/// Regression: a deferred peer retried only after 100 ms or more, however soon a slot was free.
#[test]
fn deferred_peer_is_notified_of_free_slot() {
    let mut primary = Node::in_cluster(0, 5, ReplicatorConfig::default());
    let packs: Vec<Pack> = (0..=crate::limits::SERVED_PER_PEER as u64).map(pack).collect();
    primary.retain(term(1, 0), 1, vec![entry(term(1, 0), 1, 100, packs.clone())]);
    let ask = |(request, pack): (u64, &Pack)| {
        let missing = Ranges::whole(pack.bytes);
        Message::Ask { request, part: pack.whole(), missing, is_stuck: false }
    };
    let answers: Vec<Action> = (1..).zip(&packs).flat_map(|it| primary.receive(1, ask(it))).collect();
    let is_busy = |action: &&Action| {
        matches!(action, Action::Send { message: Message::Refuse { why: Refusal::Busy, .. }, .. })
    };
    assert_eq!(answers.iter().filter(is_busy).count(), 1);
    let deferred = packs.last().unwrap();
    let message = Message::Have { part: deferred.whole(), ranges: Ranges::whole(deferred.bytes) };
    let actions = primary.handle_event(Event::Served { to: id(1), request: 1 });
    assert!(actions.contains(&Action::Send { to: id(1), message }), "{actions:?}");
}

/// Regression: on a busy machine, a `Have` overtook the refusal that it superseded, and the download paused for 1.5
/// s.
#[test]
fn have_that_overtakes_refusal_is_honoured() {
    let mut node = Node::new(2, ReplicatorConfig::default());
    let nodes = (0..5).map(|number| (id(number), String::new())).collect();
    node.handle_event(Event::Alive { nodes });
    let mut primary = Node::in_cluster(0, 5, ReplicatorConfig::default());
    let catalog = primary.retain(term(1, 0), 1, vec![entry(term(1, 0), 1, 100, vec![pack(1)])]);
    node.offer_catalog(0, &catalog, |_| {});
    let ask = |actions: &[Action]| {
        actions.iter().find_map(|action| match action {
            Action::Send { to, message: Message::Ask { request, .. } } => Some((*to, *request)),
            _ => None,
        })
    };
    // The first request was refused.
    let have = || Message::Have { part: pack(1).whole(), ranges: Ranges::whole(pack(1).bytes) };
    let (to, request) = ask(&node.receive(0, have())).unwrap();
    assert_eq!((to, ask(&node.receive(0, have()))), (id(0), None));
    let refuse = Message::Refuse { request, why: Refusal::Elsewhere { nodes: Vec::new() } };
    let actions = node.receive(0, refuse);
    assert_eq!(ask(&actions).map(|(again, _)| again), Some(to), "{actions:?}");
}

/// Regression: a rate-limited node took a quarter of all new data from the primary, and every node waited for it to
/// relay that.
#[test]
fn rate_limited_node_takes_only_what_it_can_relay() {
    let config = ReplicatorConfig { upload_bytes_per_second: Some(256 << 10), ..ReplicatorConfig::default() };
    let mut node = Node::in_cluster(3, 5, config);
    let mut primary = Node::in_cluster(1, 5, ReplicatorConfig::default());
    let large = Pack { bytes: 16 << 20, ..pack(1) };
    let catalog = primary.retain(term(1, 1), 1, vec![entry(term(1, 1), 1, 100, vec![large])]);
    node.offer_catalog(1, &catalog, |_| {});
    // No peer had the pack at first. Now the primary does.
    node.history.clear();
    node.now_ms += 20_000;
    node.handle_event(Event::Wake);
    let began_ms = node.now_ms;
    let mut taken = 0;
    while node.now_ms < began_ms + 2_000 {
        for (_, action) in std::mem::take(&mut node.history) {
            let Action::Send { to, message: Message::Ask { request, missing, .. } } = action else {
                continue;
            };
            if to == id(1) {
                let range = missing.iter().next().unwrap();
                taken += range.1 - range.0;
                node.receive(1, Message::Grant { request, range });
                node.handle_event(Event::Fetched { request, range, is_last: true });
            } else {
                let why = Refusal::Lack { have: Ranges::default(), is_coming: false };
                node.receive(to.as_bytes()[0], Message::Refuse { request, why });
            }
        }
        node.now_ms += 50;
        node.handle_event(Event::Wake);
    }
    assert!((256 << 10..=640 << 10).contains(&taken), "{taken} bytes in two seconds");
}

/// Regression: a node moved to a fragment that no other node held, of packs that the encoders had dropped. The primary
/// redirected it to those for seconds before each range, and a neighbourhood stayed short for over 25 s.
#[test]
fn primary_supplies_a_fragment_that_all_other_sources_lack() {
    let mut primary = Node::in_cluster(0, 12, ReplicatorConfig::default());
    let cut = sustain_proto::Cut::in_groups(2, 24);
    let coded = Pack { bytes: 8 * limits::ASK_BYTES_MAX, cut, sheet: Some([1; 32]), ..pack(1) };
    let catalog = primary.retain(term(1, 0), 1, vec![entry(term(1, 0), 1, 100, vec![coded])]);
    let me = (1..12).find(|node| !catalog.encoders.contains(&id(*node))).unwrap();
    let mut node = Node::in_cluster(me, 12, ReplicatorConfig::default());
    node.offer_catalog(0, &catalog, |_| {});
    let mut asked_ms = Vec::new();
    while !node.history.iter().any(|(_, action)| matches!(action, Action::Sync { .. })) {
        node.now_ms = node.replicator.wakes_ms();
        assert!(node.now_ms < 60_000);
        let mut actions = node.handle_event(Event::Wake);
        while let Some(action) = actions.pop() {
            match action {
                Action::Send { to, message: ask @ Message::Ask { .. } } if to == id(0) => {
                    asked_ms.push(node.now_ms);
                    for answer in primary.receive(me, ask) {
                        actions.extend(match answer {
                            Action::Send { message, .. } => node.receive(0, message),
                            Action::Serve { to, request, range, .. } => {
                                primary.handle_event(Event::Served { to, request });
                                node.handle_event(Event::Fetched { request, range, is_last: true })
                            }
                            _ => Vec::new(),
                        });
                    }
                }
                action => node.answer(vec![action]),
            }
        }
    }
    assert!(asked_ms.len() >= 4 && asked_ms.iter().all(|at_ms| *at_ms == asked_ms[0]), "{asked_ms:?}");
}
