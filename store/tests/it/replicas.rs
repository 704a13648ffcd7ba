//! Replicas converge on the primary's generation, whatever they missed and whatever they keep locally.

use std::time::Duration;

use sustain_proto::{Lineage, NodeId, ServiceName, SnapshotId, Term, TermOrigin};
use sustain_store::{NoProgress, PushLineage, PushRequest, RebaseOptions, Retention, SnapshotInfo, Store};

use crate::common::*;
use crate::replication::{open, replicate};
use crate::retention::{pin_name, state};

fn mail() -> ServiceName {
    service("mail")
}

fn list(store: &Store) -> Vec<SnapshotInfo> {
    store.snapshots(Some(&mail())).unwrap()
}

fn seqs(store: &Store) -> Vec<u64> {
    list(store).iter().map(|info| info.seq).collect()
}

/// The bases that a store's snapshots need.
fn generations(store: &Store) -> Vec<SnapshotId> {
    let mut bases: Vec<_> = list(store).iter().map(|info| info.base.unwrap_or(info.id)).collect();
    bases.sort();
    bases.dedup();
    bases
}

/// The stores of a primary and its replicas.
struct Cluster {
    _dirs: Vec<tempfile::TempDir>,
    primary: Store,
    replicas: Vec<Store>,
    steps: usize,
}

impl Cluster {
    fn new(replicas: usize) -> Self {
        let dirs: Vec<_> = (0..=replicas).map(|_| tempfile::tempdir().unwrap()).collect();
        let mut stores: Vec<_> = dirs.iter().map(open).collect();
        let primary = stores.remove(0);
        Self { _dirs: dirs, primary, replicas: stores, steps: 0 }
    }

    /// Takes a snapshot on the primary and sends it to these replicas.
    fn push(&mut self, to: &[usize]) -> SnapshotId {
        self.steps += 1;
        let id = push(&self.primary, "mail", &state(self.steps)).snapshot;
        to.iter().for_each(|replica| self.send(*replica, id));
        id
    }

    /// Sends a snapshot, and then retires old generations as a node does.
    fn send(&self, replica: usize, id: SnapshotId) {
        let store = &self.replicas[replica];
        replicate(&self.primary, store, id);
        follow(store);
    }

    fn rebase(&self, promote: Option<SnapshotId>, retention: Retention) -> SnapshotId {
        let options = RebaseOptions { promote, retention, is_followed: true, ..RebaseOptions::default() };
        let prepared = self.primary.prepare_rebase_with(&mail(), options, &NoProgress).unwrap();
        prepared.commit(Duration::ZERO).unwrap().base
    }

    /// Sends what a primary sends after a rebase: the newest snapshot, and then the older ones that it kept.
    fn send_generation(&self, replica: usize) {
        self.send(replica, list(&self.primary).last().unwrap().id);
        for held in self.primary.held(&mail()).unwrap() {
            self.send(replica, held);
        }
    }

    fn assert_alike(&self, replica: usize) {
        let store = &self.replicas[replica];
        assert_eq!(generations(store), generations(&self.primary), "the generations differ");
        assert!(list(store).iter().all(|info| list(&self.primary).iter().any(|own| own.id == info.id)));
        verify_good(store);
    }
}

fn follow(store: &Store) {
    let base = list(store).into_iter().rfind(|info| !info.came_from.is_empty());
    if let Some(base) = base {
        store.retire_superseded(base.id).unwrap();
    }
}

#[test]
pub(crate) fn a_replica_that_missed_several_generations_reaches_the_newest() {
    let mut cluster = Cluster::new(2);
    for _ in 0..3 {
        for _ in 0..4 {
            cluster.push(&[0]);
        }
        cluster.rebase(None, Retention::NOTHING);
        cluster.send_generation(0);
        cluster.assert_alike(0);
        if cluster.steps == 4 {
            // The second replica sees only the first generation, including deltas that the primary later drops.
            cluster.push(&[0, 1]);
            cluster.push(&[0, 1]);
        }
    }
    assert_eq!(seqs(&cluster.replicas[1]), [4, 5, 6]);
    cluster.push(&[0]);
    cluster.send_generation(1);
    cluster.assert_alike(1);
    assert_eq!(seqs(&cluster.replicas[1]), seqs(&cluster.primary));
}

#[test]
fn a_replica_that_missed_the_rebase_keeps_its_data_until_the_new_base_arrives() {
    let mut cluster = Cluster::new(1);
    let old: Vec<_> = (0..3).map(|_| cluster.push(&[0])).collect();
    cluster.push(&[]);
    cluster.rebase(None, Retention::NOTHING);
    follow(&cluster.replicas[0]);
    assert_eq!(restore(&cluster.replicas[0], old[2]), state(3));
    cluster.send_generation(0);
    cluster.assert_alike(0);
    assert_eq!(seqs(&cluster.replicas[0]), [4]);
}

/// Regression test: the base arrived with the first kept snapshot, and the other old copies were dropped before their
/// new forms arrived.
#[test]
fn old_forms_of_kept_snapshots_are_dropped_as_the_new_forms_arrive() {
    let mut cluster = Cluster::new(1);
    let old: Vec<_> = (0..6).map(|_| cluster.push(&[0])).collect();
    cluster.rebase(None, Retention { keep_last: 4, ..Retention::NOTHING });
    let held = cluster.primary.held(&mail()).unwrap();
    assert_eq!(held.len(), 3);
    let replica = &cluster.replicas[0];
    cluster.send(0, list(&cluster.primary).last().unwrap().id);
    // The first base is still needed by the snapshots whose new forms are awaited.
    assert_eq!(seqs(replica), [1, 3, 4, 5, 6]);
    for (sent, id) in held.into_iter().enumerate() {
        for (step, id) in (1..).zip(&old).skip(2) {
            let now = replica.resolve(&id.to_string()).unwrap();
            assert_eq!(restore(replica, now), state(step), "after {sent} were sent");
        }
        cluster.send(0, id);
    }
    cluster.assert_alike(0);
    assert_eq!(seqs(replica), [3, 4, 5, 6]);
    // Former ids resolve to the new forms on the replica too.
    for (step, id) in (1..).zip(&old).skip(2) {
        assert_eq!(restore(replica, replica.resolve(&id.to_string()).unwrap()), state(step));
    }
}

/// Regression test: the primary dropped the snapshot but kept its base, so replicas listed it until the next
/// generation.
#[test]
fn a_snapshot_dropped_by_a_second_rebase_is_dropped_everywhere() {
    let mut cluster = Cluster::new(1);
    (0..4).for_each(|_| _ = cluster.push(&[0]));
    for (keep_last, left) in [(3, vec![2, 3, 4]), (0, vec![4])] {
        cluster.rebase(None, Retention { keep_last, ..Retention::NOTHING });
        cluster.send_generation(0);
        cluster.assert_alike(0);
        assert_eq!(seqs(&cluster.replicas[0]), left);
    }
    // With nothing to drop, the generation stays.
    let base = list(&cluster.primary)[0].id;
    assert_eq!(cluster.rebase(None, Retention::NOTHING), base);
}

#[test]
pub(crate) fn a_snapshot_pinned_only_on_a_replica_is_rewritten_against_the_new_base() {
    let mut cluster = Cluster::new(1);
    let old: Vec<_> = (0..5).map(|_| cluster.push(&[0])).collect();
    let replica = cluster.replicas[0].clone();
    replica.pin(old[1], &pin_name("mine")).unwrap();
    cluster.rebase(None, Retention::NOTHING);
    for _ in 0..2 {
        cluster.send_generation(0);
        assert_eq!(generations(&replica), generations(&cluster.primary));
        let mine = replica.pins().unwrap()[0].snapshot.unwrap();
        assert_eq!(restore(&replica, mine), state(2));
        assert_eq!(replica.resolve(&old[1].to_string()).unwrap(), mine);
        verify_good(&replica);
        cluster.push(&[]);
        cluster.rebase(None, Retention::NOTHING);
    }
    replica.unpin(&pin_name("mine")).unwrap();
    cluster.send_generation(0);
    cluster.assert_alike(0);
}

/// Regression test: two nodes rewrote the same snapshots against one base differently, and every node kept both
/// forms.
#[test]
fn all_nodes_keep_the_same_of_two_forms() {
    let mut cluster = Cluster::new(2);
    let pushed: Vec<SnapshotId> = (0..4).map(|_| cluster.push(&[0, 1])).collect();
    let [first, second] = [&cluster.replicas[0], &cluster.replicas[1]];
    first.pin(pushed[1], &pin_name("one")).unwrap();
    second.pin(pushed[0], &pin_name("both")).unwrap();
    second.pin(pushed[1], &pin_name("one")).unwrap();
    cluster.rebase(None, Retention::NOTHING);
    (0..2).for_each(|replica| cluster.send_generation(replica));
    let form = |store: &Store| list(store).iter().find(|info| info.seq == 2).unwrap().id;
    let forms = [form(first), form(second)];
    assert_ne!(forms[0], forms[1], "the test needs two different forms");
    for (from, to, id) in [(first, second, forms[0]), (second, first, forms[1])] {
        replicate(from, to, id);
    }
    [first, second].into_iter().for_each(follow);
    assert_eq!((seqs(first), seqs(second)), (vec![2, 4], vec![1, 2, 4]));
    assert_eq!(form(first), form(second));
    for store in [first, second] {
        forms.iter().for_each(|old| assert_eq!(store.resolve(&old.to_string()).unwrap(), form(store)));
        verify_good(store);
    }
}

/// A base that is not yet durable must not displace the newest durable snapshot.
#[test]
fn the_newest_durable_snapshot_waits_for_the_new_generation_to_become_durable() {
    let mut cluster = Cluster::new(1);
    let old: Vec<_> = (0..4).map(|_| cluster.push(&[])).collect();
    cluster.send(0, old[1]);
    let replica = cluster.replicas[0].clone();
    replica.mark_durable(old[1], 1).unwrap();
    let base = cluster.rebase(None, Retention::NOTHING);
    cluster.send_generation(0);
    assert_eq!(restore(&replica, old[1]), state(2));
    replica.mark_durable(base, 1).unwrap();
    follow(&replica);
    cluster.assert_alike(0);
    // A durable mark carries over from the former id to the new one.
    let last = cluster.push(&[0]);
    replica.mark_durable(last, 2).unwrap();
    cluster.rebase(None, Retention::NOTHING);
    cluster.send_generation(0);
    assert_eq!(list(&replica).iter().map(|info| (info.seq, info.level)).collect::<Vec<_>>(), [(5, Some(2))]);
}

/// Takes a snapshot in the term of a primary that took over from another one.
fn push_in_new_term(
    store: &Store,
    (term, origin): (Term, TermOrigin),
    parent: SnapshotId,
    seq: u64,
    step: usize,
) -> SnapshotId {
    let lineage = PushLineage::Explicit { term, origin: Some(origin), parents: vec![parent], seq };
    let mut push = store.begin_push(PushRequest { service: mail(), lineage, time_ms: 5 }).unwrap();
    for (name, bytes) in &state(step) {
        push.ingest(&region(name), &Bytes(bytes)).unwrap();
    }
    push.commit().unwrap().snapshot
}

/// Regression test: without any snapshot of the intermediate term, its ancestor was mistaken for a head. It was kept
/// forever, and was replicated to all nodes when this node became the primary.
#[test]
fn an_ancestor_is_not_a_head_if_the_lineage_is_known() {
    let mut cluster = Cluster::new(2);
    for _ in 0..2 {
        cluster.push(&[0, 1]);
    }
    let (first, parent) = (list(&cluster.primary)[0].term, list(&cluster.primary)[1].id);
    let term = |number: u8| Term { counter: number.into(), node: NodeId::from_bytes([number; 32]), nonce: 1 };
    let origin = TermOrigin { parent: first, seq: 2 };
    let between = push_in_new_term(&cluster.primary, (term(2), origin), parent, 3, 50);
    let last =
        push_in_new_term(&cluster.primary, (term(3), TermOrigin { parent: term(2), seq: 3 }), between, 4, 51);
    cluster.rebase(Some(last), Retention::NOTHING);
    let mut lineage = Lineage::default();
    lineage.learn_term(term(2), Some(origin));
    cluster.replicas[0].know_branches(&mail(), sustain_store::KnownBranches { lineage, merged: [].into() });
    (0..2).for_each(|replica| cluster.send_generation(replica));
    cluster.assert_alike(0);
    assert_eq!(seqs(&cluster.replicas[1]), [2, 4], "this replica does not know the lineage");
}

/// The loser of an election has a head that the winner never saw, and then receives the winner's generation.
#[test]
fn a_head_that_lost_its_election_follows_into_the_winners_generation() {
    let mut cluster = Cluster::new(1);
    for _ in 0..3 {
        cluster.push(&[0]);
    }
    let replica = cluster.replicas[0].clone();
    let fork = |store: &Store, number: u8, parent: SnapshotId, seq: u64, step: usize| {
        let term = Term { counter: 2, node: NodeId::from_bytes([number; 32]), nonce: 1 };
        push_in_new_term(store, (term, TermOrigin { parent: list(store)[0].term, seq: 3 }), parent, seq, step)
    };
    let common = list(&replica)[2].id;
    let lost = fork(&replica, 1, common, 4, 40);
    let lost = fork(&replica, 1, lost, 5, 41);
    let won = fork(&cluster.primary, 2, common, 4, 50);
    cluster.rebase(Some(won), Retention::NOTHING);
    cluster.send_generation(0);
    assert_eq!(generations(&replica), generations(&cluster.primary));
    let lost = replica.resolve(&lost.to_string()).unwrap();
    assert_eq!(restore(&replica, lost), state(41));
    assert_eq!(seqs(&replica), [5, 4], "the heads of both terms must remain");
    verify_good(&replica);
    // Retiring again has no effect.
    let base = list(&replica).into_iter().find(|info| info.base.is_none()).unwrap();
    assert_eq!(replica.retire_superseded(base.id).unwrap(), sustain_store::RetireReport::default());
}

/// An older generation that arrives late from a slow peer must not displace a newer one.
#[test]
fn an_older_base_that_arrives_late_supersedes_nothing_newer() {
    let mut cluster = Cluster::new(2);
    for _ in 0..3 {
        cluster.push(&[]);
    }
    let older = cluster.rebase(None, Retention::NOTHING);
    cluster.send(1, older);
    for _ in 0..3 {
        cluster.push(&[]);
    }
    cluster.rebase(None, Retention::NOTHING);
    cluster.send_generation(0);
    let replica = &cluster.replicas[0];
    replicate(&cluster.replicas[1], replica, older);
    assert_eq!(replica.retire_superseded(older).unwrap().dropped, []);
    follow(replica);
    cluster.assert_alike(0);
}
