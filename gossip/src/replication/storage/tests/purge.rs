//! A purge leaves nothing of a service, wherever a crash interrupts it, and spares a later service of the same name.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::{Cut, KeyId};
use sustain_store::disk::Disk;
use sustain_store::{KeySource, PushLineage, PushRequest, Secret};

use super::simulated_disk::{Fault, Simulated};
use super::world::*;
use crate::error::PurgeError;
use crate::replication::logic::{Catalog, Part};
use crate::replication::storage::ReplicaStore;

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// A primary with a base and a delta.
fn primary(cut: Option<Cut>) -> (Node, Arc<Catalog>, BTreeSet<KeyId>) {
    let primary = Node::new(1);
    primary.push(&noise(1, 3 * GROUP));
    primary.push(&noise(2, 3 * GROUP));
    let catalog = published(&primary, None, cut, &[]);
    let keys = catalog.keys().collect();
    (primary, catalog, keys)
}

/// Stores the fragments or, without a code, the packs, and pins the base.
fn fill(primary: &Node, replica: &ReplicaStore, catalog: &Arc<Catalog>) {
    replica.save_catalog(catalog).unwrap();
    let mut parts: Vec<Part> = Vec::new();
    for pack in catalog.packs() {
        let part = if pack.cut.is_some() { pack.share(1) } else { pack.whole() };
        receive(primary.replica(), replica, &part, &pack).unwrap();
        parts.push(part);
    }
    // The last part stays incomplete, as after a restart in the middle of a download.
    parts.pop();
    assert_eq!(synced(&replica.sync(&parts)).len(), parts.len());
    if !catalog.is_cut() {
        replica.store.pin(catalog.entries[0].id, &"kept".parse().unwrap()).unwrap();
    }
}

fn open(disk: &Arc<dyn Disk>, root: &Path) -> Result<ReplicaStore, Box<dyn std::error::Error>> {
    let store = try_open_store(disk, root, KeySource::None)?;
    Ok(ReplicaStore::open(store, node(2), &root.join("keeping"))?.0)
}

/// What the driver does.
fn purge(replica: &ReplicaStore, keys: &BTreeSet<KeyId>, is_early: bool) -> Outcome {
    replica.store.ban_keys(keys.iter().copied());
    // The first attempt may come before or after the replicator deletes the catalog.
    if is_early {
        let _ = replica.purge(&service(SERVICE), keys);
    }
    replica.remove_catalog(&service(SERVICE), term(1, 1))?;
    Ok(replica.purge(&service(SERVICE), keys)?)
}

/// The names of all files below a directory, except those that every store has.
fn leftovers(disk: &dyn Disk, directory: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in disk.list(directory).unwrap() {
        match entry.name.as_str() {
            "processes" | "journal" | "reserve" | "key" => {}
            name if entry.folder => names.extend(leftovers(disk, &directory.join(name))),
            name => names.push(directory.join(name).display().to_string()),
        }
    }
    names
}

#[test]
fn a_purge_that_a_power_cut_interrupts_is_finished_after_the_restart() {
    for (cut, is_early) in [(None, false), (None, true), (Cut::in_groups(2, 4), false)] {
        let (primary, catalog, keys) = primary(cut);
        for call in 1.. {
            let (simulated, root) = (Simulated::default(), Path::new("/store"));
            let disk: Arc<dyn Disk> = Arc::new(simulated.clone());
            fill(&primary, &open(&disk, root).unwrap(), &catalog);
            assert!(leftovers(disk.as_ref(), root).len() >= 4);
            let replica = open(&disk, root).unwrap();
            simulated.arm(call, Fault::PowerCut, call);
            let _ = purge(&replica, &keys, is_early);
            let was_cut = simulated.is_off();
            drop(replica);
            simulated.disarm();
            simulated.restart(call);
            let replica = open(&disk, root).unwrap();
            if was_cut {
                purge(&replica, &keys, is_early).unwrap();
            }
            assert_eq!(leftovers(disk.as_ref(), root), [""; 0], "{cut:?}, call {call}");
            if !was_cut {
                assert!(call > 5);
                break;
            }
        }
    }
}

#[test]
fn a_purge_spares_a_later_service_of_the_name_and_refuses_the_old_snapshots() {
    let (primary, catalog, keys) = primary(None);
    let (replica, mail) = (primary.replica(), service(SERVICE));
    let old = Node::with_catalog(2, &catalog);
    fill(&primary, old.replica(), &catalog);
    primary.store.ban_keys(keys.iter().copied());
    assert!(matches!(replica.purge(&mail, &keys), Err(PurgeError::Busy)), "the catalog is still there");
    assert_eq!(primary.store.packs_bytes(), 0);
    purge(replica, &keys, false).unwrap();

    let (secret, bytes) = (Secret::from_bytes([8; 32]), noise(3, GROUP));
    primary.store.share_keys(&mail, std::slice::from_ref(&secret), Some(secret.id()));
    let later = primary.push(&bytes);
    primary.store.pin(later, &"kept".parse().unwrap()).unwrap();
    for pack in &catalog.entries[0].packs {
        let mut receiver = primary.store.receive_pack(pack.id, pack.bytes).unwrap();
        receiver.write(&bytes_of(old.replica(), &pack.whole(), pack).unwrap()).unwrap();
        receiver.finish().unwrap();
    }
    let refused = primary.store.import(&[catalog.entries[0].manifest.to_vec()]).unwrap_err();
    assert_eq!(refused.kind(), sustain_store::ErrorKind::Key, "{refused}");
    assert_eq!(std::fs::read_dir(primary.store.path().join("manifests")).unwrap().count(), 1);
    replica.purge(&mail, &keys).unwrap();
    assert!(primary.restored(later) == bytes);
    assert_eq!(primary.store.pins().unwrap().len(), 1);
    assert!(catalog.is_purged(&keys) && !published(&primary, None, None, &[]).is_purged(&keys));
}

/// Regression: the push was refused after its manifest had been written, and the next open adopted that file.
#[test]
fn a_push_that_races_a_purge_leaves_nothing_to_come_back() {
    let (primary, _, keys) = primary(None);
    let lineage = PushLineage::ContinueNewest { node: primary.me, nonce: 1 };
    let mut push =
        primary.store.begin_push(PushRequest { service: service(SERVICE), lineage, time_ms: 0 }).unwrap();
    push.ingest(&"ram".parse().unwrap(), &Bytes(&noise(9, 3 * GROUP))).unwrap();
    primary.store.ban_keys(keys.iter().copied());
    push.commit().unwrap_err();
    purge(primary.replica(), &keys, true).unwrap();
    let primary = primary.reopen();
    assert!(primary.store.opened().bad.is_empty(), "{:?}", primary.store.opened());
    assert!(primary.store.snapshots_known(&service(SERVICE)).is_empty());
    assert_eq!(leftovers(primary.store.disk().as_ref(), &primary.store.path().join("packs")), [""; 0]);
}
