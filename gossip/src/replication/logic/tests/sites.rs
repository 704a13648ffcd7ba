//! Durability across the loss of the primary's site.

use super::*;

const TERM: Term = Term { counter: 1, node: NodeId::from_bytes([0; 32]), nonce: 0 };

/// Node 0 as the primary of one snapshot with this pack and tolerance 0, among members with these labels.
fn primary(labels: &[&str], is_wanted: bool, pack: Pack) -> (Node, Entry) {
    let mut node = Node::new(0, ReplicatorConfig::default());
    let nodes = labels.iter().zip(0..).map(|(label, number)| (id(number), (*label).to_owned())).collect();
    node.handle_event(Event::Alive { nodes });
    node.wait(4_000);
    node.replicator.set_site_durability(&service(), is_wanted);
    let catalog = node.retain(TERM, 0, vec![entry(TERM, 1, 100, vec![pack])]);
    (node, catalog.entries[0].clone())
}

/// Whether the snapshot is durable, and whether it survives the loss of the site.
fn state(node: &Node, entry: &Entry) -> (bool, bool) {
    let copies = node.replicator.site_copies(&service());
    let is_durable = node.replicator.trackers[&branch(1, 0)].is_durable(entry.added, 0);
    assert!(copies.permits(&entry.id) || !is_durable);
    (is_durable, copies.newest() == Some(entry.held()))
}

fn is_announced(actions: &[Action]) -> bool {
    actions.iter().any(|action| matches!(action, Action::Level { level: Some(_), .. }))
}

#[test]
fn copies_within_the_site_are_not_durable_even_while_the_other_site_is_down() {
    let (mut node, entry) = primary(&["a", "a", "b"], true, pack(1));
    node.receive(1, report(TERM, 1, 1, false));
    node.handle_event(Event::Dead { node: id(2) });
    node.wait(120_000);
    assert_eq!(state(&node, &entry), (false, false));
    assert!(!node.replicator.site_copies(&service()).permits(&entry.id));
    assert_eq!(node.replicator.spread_to(&branch(1, 0)), 0);
    node.handle_event(Event::Alive { nodes: vec![(id(2), "b".to_owned())] });
    node.receive(2, report(TERM, 2, 1, false));
    assert_eq!(state(&node, &entry), (true, true));
    // The node has moved to the primary's site, which is now the only one.
    assert!(is_announced(&node.handle_event(Event::Alive { nodes: vec![(id(2), "a".to_owned())] })));
    assert_eq!(state(&node, &entry), (true, false));
}

#[test]
fn removing_the_other_site_or_opting_out_lifts_the_requirement() {
    for removes in [false, true] {
        let (mut node, entry) = primary(&["a", "a", "b"], true, pack(1));
        node.receive(1, report(TERM, 1, 1, false));
        node.replicator.set_site_durability(&service(), removes);
        let event = if removes { Event::Removed { node: id(2) } } else { Event::Wake };
        assert!(is_announced(&node.handle_event(event)));
        assert_eq!(state(&node, &entry), (true, false));
    }
}

#[test]
fn a_node_without_a_label_is_a_site_of_its_own() {
    for labels in [["", "", "b"], ["a", "", "a"]] {
        let (mut node, entry) = primary(&labels, true, pack(1));
        node.receive(1, report(TERM, 1, 1, false));
        assert_eq!(state(&node, &entry), (true, true), "{labels:?}");
    }
}

fn cut() -> Pack {
    Pack { cut: sustain_proto::Cut::in_groups(2, 24), sheet: Some([1; 32]), ..pack(1) }
}

#[test]
fn other_sites_need_enough_distinct_fragments_of_their_own() {
    let (mut node, entry) = primary(&["a", "a", "b", "b", "c"], true, cut());
    let Message::Report(duplicate) = report(TERM, 3, 1, false) else { unreachable!() };
    node.receive(1, report(TERM, 1, 1, false));
    node.receive(2, report(TERM, 2, 1, false));
    node.receive(3, Message::Report(Report { index: Some(2), ..duplicate }));
    assert_eq!(state(&node, &entry), (false, false));
    node.receive(4, report(TERM, 4, 1, false));
    assert_eq!(state(&node, &entry), (true, true));
}

#[test]
fn the_only_complete_copy_outside_the_site_may_not_be_reduced_to_a_fragment() {
    for is_wanted in [false, true] {
        let (mut node, _) = primary(&["a", "a", "a", "b"], is_wanted, cut());
        [1, 2].into_iter().for_each(|from| _ = node.receive(from, report(TERM, from, 1, false)));
        let Message::Report(fragment) = report(TERM, 3, 1, false) else { unreachable!() };
        node.receive(3, Message::Report(Report { is_whole: true, ..fragment.clone() }));
        let actions = node.receive(3, Message::Report(Report { number: 2, ..fragment }));
        let releases =
            |action| matches!(action, Action::Send { message: Message::Counted { number: 2, .. }, .. });
        assert_eq!(actions.into_iter().any(releases), !is_wanted);
    }
}
