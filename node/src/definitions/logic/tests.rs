//! Tests of merging and interpretation, on nodes that exchange facts in memory.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use sustain_proto::{NodeId, ServiceName};
use sustain_store::{Secret, Secrets};

use super::authority::{Credentials, Signer, Vouchers, check};
use super::fact::{Content, KeyStage, ServiceId};
use super::ledger::{Ledger, merge};
use super::message::{self, Cursor, FORMAT, Response};
use super::revise::{Author, Edit, Facts, countersign};
use super::view::{Definition, State, View};
use crate::definitions::error::DefinitionError;
use crate::definitions::limits;

fn name() -> ServiceName {
    "mail".parse().unwrap()
}

fn id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn secret(number: u8) -> Secret {
    Secret::from_bytes([number; 32])
}

/// The signers of these cluster secrets, which are given oldest first.
fn signers(numbers: &[u8]) -> Vec<Signer> {
    let mut all = numbers.iter().map(|number| secret(*number));
    let mut secrets = all.next().map(Secrets::one);
    all.for_each(|secret| secrets.as_mut().unwrap().add(secret).unwrap());
    Signer::all(secrets.as_ref())
}

struct Node {
    number: u8,
    signers: Vec<Signer>,
    ledger: Ledger,
    /// The position in each peer's order of arrival.
    cursors: [Cursor; 4],
}

impl Node {
    fn new(number: u8, secrets: &[u8]) -> Self {
        Self { number, signers: signers(secrets), ledger: Ledger::default(), cursors: Default::default() }
    }

    fn view(&self) -> View {
        self.ledger.namesakes(&name()).map(|it| View::of(it, &self.signers)).unwrap_or_default()
    }

    fn definition(&self) -> Definition {
        self.view().definition.unwrap()
    }

    fn store(&mut self, facts: Facts) {
        for fact in facts {
            let (name, id) = (fact.revision().name.clone(), fact.revision().id);
            let heads = merge(self.ledger.heads(&name, id), &[fact]);
            self.ledger.set(&name, id, heads);
        }
    }

    fn write(
        &mut self,
        now_ms: u64,
        revise: impl FnOnce(&Author<'_>) -> Result<Facts, DefinitionError>,
    ) -> Result<(), DefinitionError> {
        let (signers, ledger, view) = (&self.signers, &self.ledger, &self.view());
        let facts = revise(&Author { node: id(self.number), now_ms, signers, ledger, name: &name(), view })?;
        self.store(facts);
        Ok(())
    }

    fn create(&mut self, now_ms: u64, key: u8) -> Result<(), DefinitionError> {
        self.write(now_ms, |author| author.create(ServiceId(key.into()), format!("by {key}"), secret(key)))
    }

    fn edit(&mut self, now_ms: u64, edit: &Edit, is_agreed: bool) -> Result<(), DefinitionError> {
        let target = self.view().definition.ok_or(DefinitionError::NotFound { name: name() })?.target();
        self.write(now_ms, |author| author.edit(&target, edit, is_agreed))
    }

    fn set(&mut self, now_ms: u64, text: &str) {
        self.edit(now_ms, &Edit::Update(text.to_owned()), false).unwrap();
    }

    /// Pulls as the driver does, through the encoding. Returns the number of hashes that the peer sent.
    fn pull(&mut self, peer: &Self) -> usize {
        let mut count = 0;
        loop {
            let asked = (self.cursors[usize::from(peer.number)], self.ledger.digest());
            let mut changes = message::changes(&peer.ledger, 1, asked, Credentials::default());
            count += changes.hashes.len();
            changes.hashes.retain(|hash| self.ledger.get(hash).is_none());
            while !changes.hashes.is_empty() {
                let bytes =
                    sustain_proto::encode(FORMAT, &message::facts(&peer.ledger, &changes.hashes)).unwrap();
                let Ok(Response::Facts { answered, facts }) = sustain_proto::decode(FORMAT, &bytes) else {
                    panic!()
                };
                assert!(answered > 0);
                changes.hashes.drain(..answered);
                self.store(facts.into_iter().map(|fact| Arc::new(check(fact).unwrap())).collect());
            }
            self.cursors[usize::from(peer.number)] = changes.cursor;
            if !changes.has_more {
                return count;
            }
        }
    }
}

fn exchange(one: &mut Node, other: &mut Node) {
    one.pull(other);
    other.pull(one);
}

/// Two nodes that know one service.
fn pair() -> (Node, Node) {
    let (mut one, mut other) = (Node::new(0, &[200]), Node::new(1, &[200]));
    one.create(1, 1).unwrap();
    other.pull(&one);
    (one, other)
}

#[test]
fn concurrent_edits_are_reported_until_the_next_edit() {
    let (mut one, mut other) = pair();
    one.set(10, "earlier");
    other.set(20, "later");
    exchange(&mut one, &mut other);
    let definition = one.definition();
    assert_eq!(definition, other.definition());
    assert_eq!((definition.settings.as_str(), definition.version), ("later", 2));
    assert_eq!(
        definition.conflicts.iter().map(|it| (it.author, &*it.settings)).collect::<Vec<_>>(),
        [(id(0), "earlier")]
    );
    // The clock has gone back, which does not matter to an edit that knows both.
    one.set(5, "settled");
    other.pull(&one);
    let definition = other.definition();
    assert_eq!(
        (definition.settings.as_str(), definition.version, definition.conflicts.len()),
        ("settled", 3, 0)
    );
}

#[test]
fn equal_concurrent_edits_and_key_changes_are_no_conflict() {
    let (mut one, mut other) = pair();
    for (node, key) in [(&mut one, 2), (&mut other, 3)] {
        node.set(key.into(), "same");
        node.write(9, |author| author.add_key(secret(key))).unwrap();
        node.write(9, |author| author.activate_key(secret(key).id())).unwrap();
    }
    exchange(&mut one, &mut other);
    assert_eq!(one.view(), other.view());
    assert_eq!(one.definition().conflicts, []);
    assert_eq!(one.view().secrets().len(), 3, "either new key may have encrypted something");
}

#[test]
fn many_edits_of_a_minority_do_not_undo_one_of_the_majority() {
    let (mut one, mut other) = pair();
    one.edit(10, &Edit::Delete, true).unwrap();
    (20..25).for_each(|now_ms| other.set(now_ms, "stale"));
    exchange(&mut one, &mut other);
    assert_eq!(other.definition().state, State::Deleted { purge_ms: 10 + limits::GRACE_MS });
    assert_eq!(other.definition().conflicts[0].settings, "stale");
    other.edit(30, &Edit::Undelete, true).unwrap();
    assert_eq!((other.definition().state, other.definition().version), (State::Active, 7));
}

#[test]
fn an_edit_of_another_version_or_service_is_refused() {
    let (mut one, _) = pair();
    let first = one.definition().target();
    one.set(2, "new");
    let delete = |node: &mut Node| node.write(3, |author| author.edit(&first, &Edit::Delete, true));
    assert!(matches!(delete(&mut one), Err(DefinitionError::Changed { .. })));
    one.edit(4, &Edit::Purge, true).unwrap();
    one.create(5, 2).unwrap();
    assert_eq!(one.definition().version, first.version);
    assert!(matches!(delete(&mut one), Err(DefinitionError::Changed { .. })));
}

#[test]
fn the_loser_of_two_creations_keeps_its_key_until_the_name_is_purged() {
    let (mut one, mut other) = (Node::new(0, &[200]), Node::new(1, &[200]));
    one.create(20, 1).unwrap();
    other.create(10, 2).unwrap();
    exchange(&mut one, &mut other);
    assert_eq!(one.view(), other.view());
    assert_eq!((one.definition().id, one.view().ring.sealing()), (ServiceId(2), Some(secret(2).id())));
    assert!(matches!(&one.definition().conflicts[..], [lost] if lost.is_creation && lost.settings == "by 1"));
    one.edit(30, &Edit::Delete, true).unwrap();
    assert!(one.definition().state != State::Active && one.definition().conflicts.is_empty());
    assert_eq!(one.view().secrets(), [secret(1), secret(2)]);
    one.edit(40, &Edit::Purge, true).unwrap();
    other.pull(&one);
    assert_eq!((other.view().definition, other.view().purged.len()), (None, 2));
    assert!(other.ledger.all().flatten().all(|head| head.fact.wrapped.is_empty()), "no secret is left");
}

#[test]
fn a_node_that_missed_a_purge_cannot_revive_the_service() {
    let (mut one, mut stale) = pair();
    one.edit(10, &Edit::Purge, true).unwrap();
    one.create(11, 2).unwrap();
    stale.edit(20, &Edit::Update("old".to_owned()), true).unwrap();
    stale.edit(21, &Edit::Update("older".to_owned()), true).unwrap();
    stale.write(22, |author| author.add_key(secret(9))).unwrap();
    exchange(&mut one, &mut stale);
    let view = stale.view();
    assert_eq!(view, one.view());
    assert_eq!(view.purged[&ServiceId(1)], [secret(1).id(), secret(9).id()].into());
    assert_eq!((view.secrets(), stale.definition().conflicts), (vec![secret(2)], vec![]));
}

#[test]
fn a_node_without_the_secret_relays_but_neither_reads_keys_nor_writes() {
    let (one, _) = pair();
    let (mut relay, mut late) = (Node::new(2, &[]), Node::new(3, &[200]));
    relay.pull(&one);
    assert!(!relay.definition().has_key && relay.view().secrets().is_empty());
    assert!(matches!(relay.edit(2, &Edit::Purge, true), Err(DefinitionError::NoSecret)));
    late.pull(&relay);
    assert_eq!(late.view(), one.view());
    for head in relay.ledger.all().flatten() {
        let mut changed = head.fact.clone();
        match &mut changed.revision.content {
            Content::Settings(settings) => settings.text.push('!'),
            Content::Keys(_) => changed.wrapped[0] ^= 1,
        }
        assert_eq!(check(changed), None);
    }
}

#[test]
fn a_countersigned_service_outlives_the_old_cluster_secret() {
    let (one, _) = pair();
    let new = one.ledger.all().flat_map(|heads| countersign(&signers(&[200, 201]), heads)).collect();
    let mut later = Node::new(1, &[201]);
    later.store(new);
    assert_eq!(later.view(), one.view());
}

#[test]
fn a_pull_costs_in_proportion_to_the_changes() {
    let (mut one, mut other) = pair();
    for number in 0..limits::HASHES_MAX / 2 + 10 {
        let (name, view) = (&format!("s{number}").parse().unwrap(), &View::default());
        let author =
            Author { node: id(0), now_ms: 0, signers: &one.signers, ledger: &one.ledger, name, view };
        let text = "x".repeat(if number < 3 { limits::SETTINGS_BYTES_MAX } else { 1 });
        let facts = author.create(ServiceId(number as u128 + 9), text, secret(5)).unwrap();
        one.store(facts);
    }
    assert_eq!(other.pull(&one), limits::HASHES_MAX + 20);
    assert_eq!(other.ledger.digest(), one.ledger.digest());
    assert_eq!(one.pull(&other), 0, "equal nodes exchange nothing, even without a cursor");
    one.set(2, "changed");
    assert_eq!(other.pull(&one), 1);
    let long = Edit::Update("x".repeat(limits::SETTINGS_BYTES_MAX + 1));
    assert!(matches!(one.edit(3, &long, false), Err(DefinitionError::Limit { .. })));
}

#[test]
fn a_storage_only_node_believes_its_inviter_a_trusted_signature_or_most_peers() {
    let (peers, inviter): (BTreeSet<NodeId>, _) = ((0..4).map(id).collect(), Some(id(0)));
    let [real, both, other] = [&[200][..], &[200, 201], &[66]].map(|it| Credentials::of(&signers(it)));
    let (mut vouchers, mut trusted) = (Vouchers::default(), BTreeSet::new());
    assert_eq!(vouchers.hear(&trusted, (id(3), &other), &peers, inviter), []);
    trusted.extend(vouchers.hear(&trusted, (id(0), &real), &peers, inviter));
    assert_eq!(trusted, real.authorities.iter().copied().collect());
    let spliced = Credentials { authorities: [&real.authorities[..], &other.authorities].concat(), ..real };
    assert_eq!(vouchers.hear(&trusted, (id(3), &spliced), &peers, inviter), []);
    assert_eq!(vouchers.hear(&trusted, (id(1), &both), &peers, inviter), both.authorities[..1]);
    assert_eq!(vouchers.hear(&trusted, (id(2), &other), &peers, inviter), []);
    assert_eq!(vouchers.hear(&trusted, (id(1), &other), &peers, inviter), other.authorities);
}

/// A node, what it does, its clock, and the peer that it may pull from.
fn steps() -> impl Strategy<Value = Vec<(usize, u8, u64, usize)>> {
    prop::collection::vec((0..4_usize, 0..14_u8, 0..50_u64, 0..4_usize), 0..40)
}

fn pull(nodes: &mut [Node], to: usize, from: usize) {
    if let Ok([to, from]) = nodes.get_disjoint_mut([to, from]) {
        to.pull(from);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 96,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    /// Node 3 has no secret, and in the end all facts pass through it.
    #[test]
    fn any_history_converges_and_loses_no_key_and_no_purge(steps in steps()) {
        let mut nodes: Vec<Node> = (0..4).map(|number| Node::new(number, &[200][..usize::from(number < 3)])).collect();
        let (mut keys, mut purged) = (BTreeSet::new(), BTreeSet::new());
        for (key, (at, what, now_ms, peer)) in (1..).zip(steps) {
            let node = &mut nodes[at];
            // Many steps are refused, which must change nothing.
            let _ = match what {
                0 | 1 => node.create(now_ms, key),
                2..=4 => node.edit(now_ms, &Edit::Update(format!("edit {key}")), what == 4),
                5 => node.edit(now_ms, &Edit::Delete, true),
                6 => node.edit(now_ms, &Edit::Undelete, true),
                7 => node.edit(now_ms, &Edit::Purge, true),
                8 if node.view().definition.is_some() => node.write(now_ms, |author| author.add_key(secret(key))),
                9 => node.write(now_ms, |it| it.view.ring.waiting().map_or(Ok(Vec::new()), |id| it.activate_key(id))),
                _ => Ok(()),
            };
            keys.extend(node.view().secrets().iter().map(Secret::id));
            purged.extend(node.view().purged.into_keys());
            if what > 9 {
                pull(&mut nodes, at, peer);
            }
        }
        (0..3).for_each(|node| pull(&mut nodes, 3, node));
        (0..3).for_each(|node| pull(&mut nodes, node, 3));
        let view = nodes[0].view();
        prop_assert!(nodes.iter().all(|node| node.ledger.digest() == nodes[0].ledger.digest()));
        prop_assert!(nodes[..3].iter().all(|node| node.view() == view));
        prop_assert_eq!(view.purged.keys().copied().collect::<BTreeSet<_>>(), purged);
        let kept = view.secrets().into_iter().map(|secret| secret.id());
        prop_assert_eq!(kept.chain(view.purged.values().flatten().copied()).collect::<BTreeSet<_>>(), keys);
        prop_assert!(view.definition.is_none_or(|definition| definition.has_key));
        prop_assert!(view.ring.keys.iter().all(|key| key.stage != KeyStage::Forgotten));
    }
}
