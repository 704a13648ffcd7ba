//! Rosters that receive facts in every order.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use sustain_proto::{Admission, Details, Fact, NodeId, Removal};

use super::statement;
use super::{Merged, RemovedNode, Roster};
use crate::error::RosterError;
use crate::identity::NodeKey;
use crate::membership::witness::Ports;

fn details(name: &str) -> Details {
    let address = "192.0.2.1:7411".parse().unwrap();
    Details { name: name.to_owned(), address, domain: String::new(), priority: 1 }
}

fn found(count: usize) -> Vec<Roster> {
    let keys: Vec<NodeKey> = (0..count).map(|_| NodeKey::generate().unwrap()).collect();
    let all: BTreeMap<NodeId, Details> = keys.iter().map(|key| (key.node_id(), details("founder"))).collect();
    let others = |me: NodeId| all.clone().into_iter().filter(|(node, _)| *node != me).collect();
    keys.into_iter()
        .map(|key| Roster::new(key.clone(), details("founder"), others(key.node_id())).unwrap())
        .collect()
}

/// Joins as `snapctl join` does: the new node receives the inviter's facts.
fn join(inviter: &mut Roster) -> Roster {
    let key = NodeKey::generate().unwrap();
    inviter.admit(key.node_id(), details("joined")).unwrap();
    let seed = BTreeMap::from([(inviter.me(), details("inviter"))]);
    let mut joined = Roster::new(key, details("joined"), seed).unwrap();
    let told = joined.merge(inviter.facts().iter().collect::<Vec<_>>());
    assert_eq!(told.refused, 0, "{:?}", told.why);
    joined
}

fn pull(all: &mut [Roster], to: usize, from: usize) -> Merged {
    let facts: Vec<Fact> = all[from].facts().iter().collect();
    all[to].merge(facts)
}

fn are_peers(all: &[Roster], one: usize, other: usize) -> bool {
    one != other
        && all[one].members().contains_key(&all[other].me())
        && all[other].members().contains_key(&all[one].me())
}

/// Exchanges facts between all mutual peers until nothing changes.
fn settle_all(all: &mut [Roster]) {
    for _ in 0..50 {
        let mut is_news = false;
        for one in 0..all.len() {
            for other in 0..all.len() {
                if are_peers(all, one, other) {
                    is_news |= pull(all, one, other).is_news;
                }
            }
        }
        if !is_news {
            return;
        }
    }
    panic!("the rosters do not converge");
}

fn ids(roster: &Roster) -> BTreeSet<NodeId> {
    roster.members().keys().copied().collect()
}

#[test]
fn admissions_reach_all_nodes_and_removals_are_permanent() {
    let mut all = found(3);
    let joined = join(&mut all[1]);
    all.push(joined);
    settle_all(&mut all);
    assert!(all.iter().all(|roster| roster.members().len() == 4));
    assert_eq!(all[0].members()[&all[3].me()].name, "joined");
    let (out, by) = (all[0].me(), all[2].me());
    all[2].remove(out).unwrap();
    settle_all(&mut all);
    for roster in &all[1..] {
        assert_eq!(roster.members().len(), 3);
        assert_eq!(
            roster.removed(&out).unwrap(),
            RemovedNode { name: Some("founder".into()), by, had_secret: true }
        );
    }
    let error = all[1].admit(out, details("again")).unwrap_err();
    assert!(matches!(error, RosterError::Removed { .. }), "{error}");
    // Whether or not the removed node knows of its removal, no member accepts its facts any more.
    assert!(!are_peers(&all, 0, 1));
}

#[test]
fn a_new_address_is_known_to_all_and_survives_the_loss_of_the_file() {
    let mut all = found(3);
    settle_all(&mut all);
    let moved = Details { address: "198.51.100.9:7411".parse().unwrap(), ..details("founder") };
    let configured = all[0].configured().clone();
    let key = all[0].key().clone();
    // Move twice, so that the version that the others know exceeds that of a new roster.
    for address in ["198.51.100.8:7411", "198.51.100.9:7411"] {
        let own = Details { address: address.parse().unwrap(), ..details("founder") };
        let mut again = Roster::new(key.clone(), own, configured.clone()).unwrap();
        again.merge(all[0].facts().iter().collect::<Vec<_>>());
        all[0] = again;
    }
    settle_all(&mut all);
    assert!(all[1..].iter().all(|roster| roster.members()[&key.node_id()] == moved));
    let back = details("founder");
    all[0] = Roster::new(key.clone(), back.clone(), configured).unwrap();
    settle_all(&mut all);
    assert!(all.iter().all(|roster| roster.members()[&key.node_id()] == back));
}

#[test]
fn removing_a_stolen_key_voids_its_later_admissions_but_not_earlier_ones() {
    let mut all = found(3);
    let honest = join(&mut all[0]);
    all.push(honest);
    settle_all(&mut all);
    let (stolen, member) = (all[0].me(), all[3].me());
    all[1].remove(stolen).unwrap();
    let late = join(&mut all[0]);
    let accomplice = join(&mut all.first_mut().unwrap().clone());
    let late = late.me();
    // The removed node's facts spread through a node that has not heard of the removal yet.
    pull(&mut all, 2, 0);
    settle_all(&mut all);
    for roster in &all[1..] {
        assert!(roster.members().contains_key(&member), "the remover re-admits the nodes that it knows");
        assert!(!roster.members().contains_key(&late));
        assert!(!roster.members().contains_key(&accomplice.me()));
        assert_eq!(ids(roster), ids(&all[1]));
    }
}

#[test]
fn a_node_that_removes_its_only_admitter_is_readmitted() {
    let mut all = found(3);
    let joined = join(&mut all[0]);
    all.push(joined);
    settle_all(&mut all);
    let out = all[0].me();
    all[3].remove(out).unwrap();
    settle_all(&mut all);
    assert!(all[1..].iter().all(|roster| roster.members().len() == 3));
}

/// Otherwise the holder of a stolen key could restore other removed keys by removing their remover.
#[test]
fn a_removal_survives_the_removal_of_its_signer() {
    let mut all = found(4);
    settle_all(&mut all);
    let (first, second) = (all[0].me(), all[1].me());
    all[1].remove(first).unwrap();
    settle_all(&mut all);
    all[2].remove(second).unwrap();
    settle_all(&mut all);
    for roster in &all[2..] {
        assert_eq!(roster.members().len(), 2);
        assert_eq!(roster.removed(&first).unwrap().by, second);
    }
}

#[test]
fn forged_facts_and_unknown_signers_are_rejected() {
    let mut all = found(2);
    let stranger = found(1).remove(0);
    let told = all[0].merge(stranger.facts().iter().collect::<Vec<_>>());
    assert!(matches!(told.why, Some(RosterError::Stranger { .. })), "{:?}", told.why);
    let mut forged = statement::sign(
        stranger.key(),
        Admission { node: stranger.me(), by: stranger.me(), details: details("x") },
    )
    .unwrap();
    forged.body.by = all[1].me();
    let told = all[0].merge([Fact::Admission(forged)]);
    assert!(!told.is_news && told.refused == 1, "{told:?}");
    let removal = Removal { node: all[1].me(), by: stranger.me() };
    let told = all[0].merge([Fact::Removal(statement::sign(stranger.key(), removal).unwrap())]);
    assert!(!told.is_news && told.refused == 1, "{told:?}");
    assert_eq!(all[0].members().len(), 2);
    let me = all[0].me();
    assert!(matches!(all[0].remove(me).unwrap_err(), RosterError::Itself));
    assert!(matches!(all[0].remove(stranger.me()).unwrap_err(), RosterError::NoMember { .. }));
}

#[derive(Debug, Clone)]
enum Step {
    Join(usize),
    Remove(usize, usize),
    Pull(usize, usize),
}

fn step() -> impl Strategy<Value = Step> {
    let any = 0_usize..100;
    prop_oneof![
        2 => any.clone().prop_map(Step::Join),
        2 => (any.clone(), any.clone()).prop_map(|(by, node)| Step::Remove(by, node)),
        6 => (any.clone(), any).prop_map(|(to, from)| Step::Pull(to, from)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Members remove one another concurrently. Every order and batching of the facts gives the same members, and
    /// every removed node is out.
    #[test]
    fn removals_have_the_same_effect_in_any_order(
        pairs in prop::collection::vec((0_usize..6, 0_usize..6), 1..12),
        order in any::<u64>(),
        part in 1_usize..5,
    ) {
        let mut all = found(6);
        let before: Vec<Roster> = all.clone();
        for (by, node) in pairs {
            let node = before[node].me();
            // Removing itself or a non-member fails.
            let _ = all[by].remove(node);
        }
        let mut facts: Vec<Fact> = all.iter().flat_map(|roster| roster.facts().iter()).collect();
        let mut told = before[0].clone();
        told.merge(facts.clone());
        facts.sort_by_key(|fact| blake3::hash(format!("{order} {fact:?}").as_bytes()).to_hex().to_string());
        let mut other = before[0].clone();
        // Merge twice, because a fact is accepted only after its signer's admission has arrived.
        for _ in 0..2 {
            for part in facts.chunks(part) {
                other.merge(part.to_vec());
            }
        }
        prop_assert_eq!(ids(&told), ids(&other));
        for fact in &facts {
            if let Fact::Removal(removal) = fact {
                prop_assert!(!told.members().contains_key(&removal.body.node));
            }
        }
    }

    /// After any sequence of joins and removals, nodes that consider each other members converge on the same facts
    /// and members.
    #[test]
    fn mutual_peers_converge(steps in prop::collection::vec(step(), 1..40)) {
        let mut all = found(3);
        for step in steps {
            let count = all.len();
            match step {
                Step::Join(by) if count < 12 => {
                    let joined = join(&mut all[by % count]);
                    all.push(joined);
                }
                Step::Remove(by, node) => {
                    let members: Vec<NodeId> = ids(&all[by % count]).into_iter().collect();
                    if let Some(node) = members.get(node % members.len().max(1)) {
                        // Removing itself fails.
                        let _ = all[by % count].remove(*node);
                    }
                }
                Step::Pull(to, from) if are_peers(&all, to % count, from % count) => {
                    pull(&mut all, to % count, from % count);
                }
                Step::Join(_) | Step::Pull(..) => {}
            }
        }
        settle_all(&mut all);
        for one in 0..all.len() {
            for other in 0..all.len() {
                if are_peers(&all, one, other) {
                    prop_assert_eq!(all[one].digest(), all[other].digest());
                    prop_assert_eq!(ids(&all[one]), ids(&all[other]));
                }
            }
            for (node, _) in all[one].all_removed() {
                prop_assert!(!all[one].members().contains_key(&node));
            }
        }
    }
}

#[test]
fn a_public_entry_node_cannot_admit_remove_or_shed_its_restriction() {
    let mut all = found(2);
    let key = NodeKey::generate().unwrap();
    let entry = key.node_id();
    let granted = Details { domain: "sustain:witness:443".to_owned(), ..details("rented") };
    all[0].admit(entry, granted.clone()).unwrap();
    // Its own configuration claims that it is an ordinary member.
    all.push(
        Roster::new(key.clone(), details("rented"), BTreeMap::from([(all[0].me(), details("pc"))])).unwrap(),
    );
    pull(&mut all, 2, 0);
    settle_all(&mut all);
    assert!(all.iter().all(|roster| roster.digest() == all[0].digest() && roster.members().len() == 3));

    let before = all[0].members().clone();
    let victim = all[1].me();
    assert!(matches!(all[2].remove(victim), Err(RosterError::Restricted)));
    let mut facts: Vec<Fact> = all[2].facts().iter().collect();
    let accomplice = NodeKey::generate().unwrap().node_id();
    let admission = Admission { node: accomplice, by: entry, details: details("accomplice") };
    facts.push(Fact::Admission(statement::sign(&key, admission).unwrap()));
    facts.push(Fact::Removal(statement::sign(&key, Removal { node: victim, by: entry }).unwrap()));
    let widened = Details { domain: "sustain:witness:22".to_owned(), ..details("rented") };
    for node in [entry, victim] {
        let admission = Admission { node, by: entry, details: widened.clone() };
        facts.push(Fact::Admission(statement::sign(&key, admission).unwrap()));
    }
    // A node that was away learns of the admission together with its misuse, in either order.
    for _ in 0..2 {
        facts.reverse();
        let returned =
            Roster::new(all[1].key().clone(), details("founder"), all[1].configured().clone()).unwrap();
        for mut roster in [all[0].clone(), returned] {
            assert!(roster.merge(facts.clone()).refused >= 4);
            assert_eq!(roster.members(), &before);
            assert_eq!(roster.members()[&entry].domain, granted.domain);
        }
    }
}

/// The roster as the node would load it from its file.
fn restarted(roster: &Roster) -> Roster {
    let own = roster.members()[&roster.me()].clone();
    let mut loaded = Roster::new(roster.key().clone(), own, roster.configured().clone()).unwrap();
    loaded.merge(roster.facts().iter().collect::<Vec<_>>());
    loaded
}

#[test]
fn what_a_member_has_signed_before_its_restriction_stays_valid() {
    // The IDs are random, and decide which of two facts is the greater.
    for _ in 0..16 {
        let mut all = found(3);
        for inviter in [0, 3, 3] {
            let joined = join(&mut all[inviter]);
            all.push(joined);
            settle_all(&mut all);
        }
        let [founder, holder, kept, dropped] = [2, 3, 4, 5].map(|index| all[index].me());
        all[3].remove(founder).unwrap();
        all[3].remove(dropped).unwrap();
        settle_all(&mut all);
        let mut unaware = all[3].clone();
        let members = all[0].members().clone();
        assert!(members.len() == 4 && members.contains_key(&kept));

        let ports: Ports = ["443".parse().unwrap()].into();
        all[0].restrict(holder, ports.clone()).unwrap();
        settle_all(&mut all);
        unaware.remove(kept).unwrap();
        for index in [0, 1, 3, 4] {
            for mut roster in [all[index].clone(), restarted(&all[index])] {
                assert_eq!(roster.digest(), all[0].digest());
                roster.merge(unaware.facts().iter().collect::<Vec<_>>());
                assert_eq!(roster.members(), &members);
                assert_eq!(roster.restriction(&holder).unwrap().ports, ports);
                assert!(roster.removed(&founder).is_some() && roster.removed(&dropped).is_some());
            }
        }
    }
}
