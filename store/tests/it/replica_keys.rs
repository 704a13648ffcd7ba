//! Key rotation in a cluster: replicas that have the new key, that lack it, and that keep their own snapshots.

use std::collections::BTreeMap;

use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::{
    ClusterKeys, ErrorKind, KeySource, NoProgress, RebaseOptions, Retention, Secret, Secrets, Store,
    StoreOptions,
};

use crate::common::*;
use crate::replication::replicate;
use crate::retention::{pin_name, state};

fn mail() -> ServiceName {
    service("mail")
}

/// Secrets made of these bytes, newest last.
fn secrets(bytes: &[u8]) -> Secrets {
    let mut secrets = Secrets::one(Secret::from_bytes([bytes[0]; 32]));
    bytes[1..].iter().for_each(|byte| secrets.add(Secret::from_bytes([*byte; 32])).unwrap());
    secrets
}

fn cluster(bytes: &[u8]) -> KeySource {
    KeySource::Cluster(ClusterKeys { secrets: Some(secrets(bytes)), services: BTreeMap::new() })
}

/// Cluster keys in which the service has its own secrets.
fn own(bytes: Option<&[u8]>) -> KeySource {
    let services = BTreeMap::from([(mail(), bytes.map(secrets))]);
    KeySource::Cluster(ClusterKeys { secrets: Some(secrets(&[1])), services })
}

fn open(dir: &tempfile::TempDir, key: KeySource) -> Store {
    create_with(dir.path(), key)
}

fn rebase(store: &Store, keep_last: u32) -> SnapshotId {
    let retention = Retention { keep_last, ..Retention::NOTHING };
    let options = RebaseOptions { retention, ..RebaseOptions::default() };
    let prepared = store.prepare_rebase_with(&mail(), options, &NoProgress).unwrap();
    prepared.commit(std::time::Duration::ZERO).unwrap().base
}

fn seqs(store: &Store) -> Vec<u64> {
    store.snapshots(Some(&mail())).unwrap().iter().map(|info| info.seq).collect()
}

/// Replicates the result of a rebase, and retires the old generation on the replica.
fn follow(from: &Store, to: &Store, base: SnapshotId) {
    replicate(from, to, from.resolve("mail@latest").unwrap());
    for held in from.held(&mail()).unwrap() {
        replicate(from, to, held);
    }
    to.retire_superseded(base).unwrap();
}

#[test]
pub(crate) fn a_replica_re_encrypts_its_own_snapshots_under_the_new_key() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (primary, replica) = (open(&a, cluster(&[1])), open(&b, cluster(&[1])));
    let ids: Vec<_> = (1..=5).map(|step| push(&primary, "mail", &state(step)).snapshot).collect();
    for id in &ids {
        replicate(&primary, &replica, *id);
    }
    replica.pin(ids[1], &pin_name("mine")).unwrap();
    drop((primary, replica));
    // Both restart with the new secret.
    let (primary, replica) = (open(&a, cluster(&[1, 2])), open(&b, cluster(&[1, 2])));
    let base = rebase(&primary, 2);
    let key = primary.manifest(base).unwrap().0.key;
    assert_eq!(key, Secret::from_bytes([2; 32]).of_service(&mail()).id());
    for _ in 0..2 {
        follow(&primary, &replica, base);
        assert_eq!(seqs(&replica), [2, 4, 5]);
        for info in replica.snapshots(None).unwrap() {
            assert_eq!(restore(&replica, info.id), state(info.seq as usize));
            assert_eq!(replica.manifest(info.id).unwrap().0.key, key);
        }
        let mine = replica.pins().unwrap()[0].snapshot.unwrap();
        assert_eq!(restore(&replica, mine), state(2));
        assert_eq!(replica.resolve(&ids[1].to_string()).unwrap(), mine);
        verify_good(&replica);
    }
    // Once nothing is encrypted under the old secret, it can be removed everywhere.
    for (dir, store) in [(&a, primary), (&b, replica)] {
        let keys = store.keys(&mail()).keys;
        assert_eq!(keys.iter().map(|key| key.snapshots > 0).collect::<Vec<_>>(), [false, true]);
        drop(store);
        let store = open(dir, cluster(&[2]));
        assert_eq!(restore(&store, store.resolve("mail@latest").unwrap()), state(5));
        verify_good(&store);
        drop(store);
        let old = KeySource::Given([1; 32]);
        let refused = Store::open(dir.path(), StoreOptions { key: old, ..StoreOptions::default() });
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Key);
    }
}

#[test]
fn a_replica_without_the_new_key_stores_serves_and_verifies_the_data() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let (primary, replica) = (open(&dirs[0], cluster(&[1])), open(&dirs[1], cluster(&[1])));
    let ids: Vec<_> = (1..=4).map(|step| push(&primary, "mail", &state(step)).snapshot).collect();
    for id in &ids {
        replicate(&primary, &replica, *id);
    }
    replica.pin(ids[1], &pin_name("mine")).unwrap();
    drop(primary);
    let primary = open(&dirs[0], cluster(&[1, 2]));
    let base = rebase(&primary, 0);
    follow(&primary, &replica, base);
    // Without the new key, the pinned snapshot cannot be rewritten, so it stays with its old base.
    assert_eq!(seqs(&replica), [1, 2, 4]);
    assert_eq!(restore(&replica, ids[1]), state(2));
    assert_eq!(try_restore(&replica, base).unwrap_err().kind(), ErrorKind::Key);
    assert_eq!(try_push(&replica, "mail", &state(9)).unwrap_err().kind(), ErrorKind::Key);
    let report = replica.verify(&NoProgress).unwrap();
    assert!(report.is_good() && report.packs_sealed == 1, "{report:?}");
    let missing: Vec<_> = replica.keys(&mail()).keys.into_iter().filter(|key| !key.here).collect();
    assert_eq!(missing.iter().map(|key| key.snapshots).collect::<Vec<_>>(), [1]);
    let third = open(&dirs[2], cluster(&[2]));
    replicate(&replica, &third, base);
    assert_eq!(restore(&third, base), state(4));
    drop(replica);
    // The key arrives late, and the replica then converges.
    let replica = open(&dirs[1], cluster(&[1, 2]));
    follow(&primary, &replica, base);
    assert_eq!(seqs(&replica), [2, 4]);
    for info in replica.snapshots(None).unwrap() {
        assert_eq!(restore(&replica, info.id), state(info.seq as usize));
        assert_eq!(info.base.unwrap_or(info.id), base);
    }
    verify_good(&replica);
}

#[test]
fn a_service_may_have_secrets_that_a_node_lacks() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (primary, holder) = (open(&a, own(Some(&[7]))), open(&b, own(None)));
    let id = push(&primary, "mail", &state(1)).snapshot;
    replicate(&primary, &holder, id);
    assert!(!holder.keys(&mail()).can_seal());
    assert_eq!(try_restore(&holder, id).unwrap_err().kind(), ErrorKind::Key);
    assert_eq!(try_push(&holder, "mail", &state(2)).unwrap_err().kind(), ErrorKind::Key);
    // The cluster's secret must not be used instead, because every holder of it could then read the new base.
    assert_eq!(holder.rebase(&mail(), None).unwrap_err().kind(), ErrorKind::Key);
    // Other services are unaffected.
    let web = push(&holder, "web", &state(1)).snapshot;
    replicate(&holder, &primary, web);
    assert_eq!(restore(&primary, web), state(1));
}

#[test]
fn a_service_switches_to_its_own_secret_at_its_next_rebase() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir, cluster(&[1]));
    (1..=3).for_each(|step| drop(push(&store, "mail", &state(step))));
    drop(store);
    let store = open(&dir, own(Some(&[7])));
    let next = push(&store, "mail", &state(4)).snapshot;
    assert_eq!(restore(&store, next), state(4));
    let base = rebase(&store, 3);
    assert_eq!(store.manifest(base).unwrap().0.key, Secret::from_bytes([7; 32]).id());
    assert_eq!(seqs(&store), [2, 3, 4]);
    verify_good(&store);
    drop(store);
    let store = open(&dir, cluster(&[1]));
    assert_eq!(try_restore(&store, base).unwrap_err().kind(), ErrorKind::Key);
}
