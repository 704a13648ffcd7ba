//! Complete packs are imported and acknowledged once their snapshot is complete.

use std::collections::BTreeSet;

use sustain_proto::SnapshotId;
use sustain_store::KeySource;

use super::world::*;
use crate::replication::logic::{Catalog, Claim, Pack, Part};
use crate::replication::storage::{PartList, ReplicaStoreError};

/// A primary with a base and two deltas; the second delta also lists the packs of the first.
fn primary() -> (Node, Vec<(SnapshotId, Vec<u8>)>) {
    let primary = Node::new(1);
    let mut bytes = noise(1, 40 * GROUP);
    let mut pushed = vec![(primary.push(&bytes), bytes.clone())];
    for step in 0..2_usize {
        let at = (2 + step * 9) * GROUP;
        bytes[at..at + 5 * GROUP].copy_from_slice(&noise(10 + step as u64, 5 * GROUP));
        pushed.push((primary.push(&bytes), bytes.clone()));
    }
    (primary, pushed)
}

fn whole(catalog: &Catalog) -> Vec<(Part, Pack)> {
    catalog.packs().into_iter().map(|pack| (pack.whole(), pack)).collect()
}

fn replicate_all(from: &Node, to: &Node, catalog: &Catalog) -> super::super::SyncReport {
    let parts = whole(catalog);
    for (part, pack) in &parts {
        receive(from.replica(), to.replica(), part, pack).unwrap();
    }
    to.replica().sync(&parts.iter().map(|(part, _)| *part).collect::<Vec<_>>())
}

#[test]
fn snapshots_are_imported_and_survive_restart() {
    let (primary, pushed) = primary();
    let catalog = published(&primary, None, None, &[]);
    assert_eq!(
        catalog.entries.iter().map(|e| e.id).collect::<Vec<_>>(),
        pushed.iter().map(|p| p.0).collect::<Vec<_>>()
    );
    assert!(catalog.entries[2].packs.iter().any(|pack| catalog.entries[1].packs.contains(pack)));
    let to = Node::new(2);
    assert_eq!(to.replica().save_catalog(&catalog).unwrap().imported, []);
    let report = replicate_all(&primary, &to, &catalog);
    assert_eq!(synced(&report), whole(&catalog).iter().map(|(part, _)| *part).collect());
    assert_eq!(report.imported.len(), 3);
    for (id, bytes) in &pushed {
        assert_eq!(to.restored(*id), *bytes);
    }
    assert_eq!(to.replica().lost(), []);
    let to = to.reopen();
    assert_eq!(to.persisted.catalogs, std::slice::from_ref(&catalog));
    assert_eq!(to.parts(), whole(&catalog).iter().map(|(part, _)| *part).collect());
    let bytes: u64 = to.persisted.parts.iter().map(|(_, bytes)| bytes).sum();
    assert_eq!(bytes, catalog.bytes());
}

#[test]
fn packs_are_acknowledged_only_with_a_complete_snapshot() {
    let (primary, pushed) = primary();
    let catalog = published(&primary, None, None, &[]);
    let to = Node::with_catalog(2, &catalog);
    let base: BTreeSet<Part> = catalog.entries[0].packs.iter().map(Pack::whole).collect();
    let mut waiting = BTreeSet::new();
    for (part, pack) in whole(&catalog).iter().filter(|(part, _)| !base.contains(part)) {
        receive(primary.replica(), to.replica(), part, pack).unwrap();
        let report = to.replica().sync(&[*part]);
        assert!(report.parts.is_empty() && report.imported.is_empty(), "{report:?}");
        waiting.insert(*part);
    }
    assert_eq!(to.store.snapshots(None).unwrap(), []);
    // After a restart nothing is acknowledged, but the received packs need not be downloaded again.
    let to = to.reopen();
    assert_eq!(to.parts(), BTreeSet::new());
    for (part, pack) in whole(&catalog) {
        let list = primary.replica().list(&part, &pack).unwrap().unwrap();
        let receiver = to.replica().receive(&pack, &part, list).unwrap();
        assert_eq!(receiver.is_whole(), waiting.contains(&part));
    }
    let mut report = to.replica().sync(&waiting.iter().copied().collect::<Vec<_>>());
    assert!(report.parts.is_empty(), "{report:?}");
    for part in &base {
        let pack = catalog.packs().into_iter().find(|pack| pack.id == part.pack).unwrap();
        receive(primary.replica(), to.replica(), part, &pack).unwrap();
        report = to.replica().sync(&[*part]);
    }
    let all: BTreeSet<Part> = waiting.union(&base).copied().collect();
    assert_eq!(synced(&report), all, "the last pack acknowledges all of them");
    assert_eq!(to.restored(pushed[2].0), pushed[2].1);
}

#[test]
fn existing_packs_are_imported_when_catalog_arrives() {
    let (primary, pushed) = primary();
    let to = Node::new(2);
    // Receive the packs as a gather does.
    let id = pushed[2].0;
    let manifests = primary.store.manifests_for(id).unwrap();
    for pack in to.store.packs_lacking(&manifests).unwrap() {
        let reader = primary.store.read_pack(pack).unwrap();
        let mut bytes = vec![0; reader.len() as usize];
        reader.read_at(0, &mut bytes).unwrap();
        let mut receiver = to.store.receive_pack(pack, reader.len()).unwrap();
        receiver.write(&bytes).unwrap();
        receiver.finish().unwrap();
    }
    let catalog = published(&primary, None, None, &[]);
    let imported = to.replica().save_catalog(&catalog).unwrap().imported;
    assert_eq!(imported.len(), 3, "all packs were present: {imported:?}");
    let (part, pack) = whole(&catalog)[0];
    let list = primary.replica().list(&part, &pack).unwrap().unwrap();
    assert!(to.replica().receive(&pack, &part, list).unwrap().is_whole());
    assert_eq!(synced(&to.replica().sync(&[part])), [part].into());
}

#[test]
fn partial_download_can_be_uploaded_and_resumed() {
    let (primary, _) = primary();
    let catalog = published(&primary, None, None, &[]);
    let (one, other) = (Node::with_catalog(2, &catalog), Node::with_catalog(3, &catalog));
    let (part, pack) = whole(&catalog).into_iter().max_by_key(|(_, pack)| pack.bytes).unwrap();
    let bytes = bytes_of(primary.replica(), &part, &pack).unwrap();
    let receiver =
        one.replica().receive(&pack, &part, primary.replica().list(&part, &pack).unwrap().unwrap()).unwrap();
    let half = bytes.len() / GROUP / 2;
    for (group, bytes) in bytes.chunks(GROUP).enumerate().take(half) {
        receiver.write(group, bytes).unwrap();
    }
    let list = one.replica().list(&part, &pack).unwrap().unwrap();
    let mut received = Vec::new();
    let mut take = |bytes: Vec<u8>| {
        received.extend(bytes);
        true
    };
    one.replica().read(&part, &pack, 0..(half * GROUP) as u64, &mut take).unwrap();
    let error = one.replica().read(&part, &pack, 0..pack.bytes, &mut |_| true).unwrap_err();
    assert!(matches!(error, ReplicaStoreError::NotHere { .. }), "{error}");
    let receiver = other.replica().receive(&pack, &part, list).unwrap();
    for (group, bytes) in received.chunks(GROUP).enumerate() {
        assert_eq!(receiver.write(group, bytes).unwrap(), sustain_store::Received::New);
    }
    assert_eq!(receiver.here().iter().filter(|here| **here).count(), half);
    // The download resumes after a restart.
    drop(receiver);
    let other = other.reopen();
    let list = primary.replica().list(&part, &pack).unwrap().unwrap();
    let receiver = other.replica().receive(&pack, &part, list).unwrap();
    assert_eq!(receiver.here().iter().filter(|here| **here).count(), half);
}

#[test]
fn wrong_lists_and_groups_are_refused() {
    let (primary, _) = primary();
    let catalog = published(&primary, None, None, &[]);
    let to = Node::with_catalog(2, &catalog);
    let (part, pack) = whole(&catalog)[0];
    let mut list = primary.replica().list(&part, &pack).unwrap().unwrap();
    list.values[0][0] ^= 1;
    let error = to.replica().receive(&pack, &part, list).err().unwrap();
    assert!(matches!(error, ReplicaStoreError::List { .. }), "{error}");
    let error = to.replica().receive(&pack, &part, PartList { values: Vec::new(), sheet: None });
    assert!(matches!(error.err(), Some(ReplicaStoreError::List { .. })));
    let list = primary.replica().list(&part, &pack).unwrap().unwrap();
    let receiver = to.replica().receive(&pack, &part, list).unwrap();
    assert_eq!(receiver.write(0, &vec![7; GROUP]).unwrap(), sustain_store::Received::Wrong);
}

/// A faulty or malicious primary publishes a manifest that does not match its packs.
#[test]
fn inconsistent_snapshot_is_rejected_once_and_never_acknowledged() {
    let (primary, pushed) = primary();
    let mut entries = primary.replica().entries(&service(SERVICE), term(1, 1), None, None).unwrap();
    let (mut manifest, _) = primary.store.manifest(pushed[2].0).unwrap();
    manifest.content = sustain_proto::ContentHash::from_bytes([9; 32]);
    let (id, encoded) = manifest.encode().unwrap();
    (entries[2].id, entries[2].manifest) = (id, encoded.into());
    let catalog = catalog(1, None, entries, &[]);
    primary.replica().save_catalog(&catalog).unwrap();
    let to = Node::with_catalog(2, &catalog);
    let report = replicate_all(&primary, &to, &catalog);
    assert_eq!(report.imported, [pushed[0].0, pushed[1].0]);
    let only: BTreeSet<Part> = catalog.entries[2]
        .packs
        .iter()
        .filter(|p| !catalog.entries[1].packs.contains(p))
        .map(Pack::whole)
        .collect();
    let failed: Vec<_> = report.parts.iter().filter(|(_, outcome)| outcome.is_err()).collect();
    assert_eq!(failed.iter().map(|(part, _)| *part).collect::<BTreeSet<_>>(), only);
    assert!(failed.iter().all(|(_, outcome)| outcome.as_ref().is_err_and(|error| error.is_permanent())));
    let report = to.replica().sync(&[]);
    assert!(report.parts.is_empty() && report.imported.is_empty(), "it is reported once: {report:?}");
    let to = to.reopen();
    assert!(to.parts().is_disjoint(&only));
    assert_eq!(to.restored(pushed[1].0), pushed[1].1);
}

#[test]
fn node_without_key_still_replicates() {
    let (primary, pushed) = primary();
    let catalog = published(&primary, None, None, &[]);
    let to = Node::with_key(2, KeySource::None);
    to.replica().save_catalog(&catalog).unwrap();
    assert_eq!(replicate_all(&primary, &to, &catalog).imported.len(), 3);
    let to = to.reopen();
    assert_eq!(to.parts().len(), catalog.packs().len());
    let third = Node::with_catalog(3, &catalog);
    replicate_all(&to, &third, &catalog);
    assert_eq!(third.restored(pushed[2].0), pushed[2].1);
}

#[test]
fn claim_persists_and_damaged_files_are_quarantined_without_data_loss() {
    let (primary, pushed) = primary();
    let catalog = published(&primary, None, None, &[]);
    let to = Node::new(2);
    let claim = Claim { node: to.me, life: 7, number: 3, index: Some(5), moving: None };
    to.replica().save_claim(&claim).unwrap();
    to.replica().save_catalog(&catalog).unwrap();
    replicate_all(&primary, &to, &catalog);
    let to = to.reopen();
    assert_eq!(to.persisted.claim, Some(claim));
    let name = format!("mail.1.{}.1.catalog", node(1));
    for name in ["claim", &name] {
        let mut bytes = std::fs::read(to.file(name)).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 4;
        std::fs::write(to.file(name), bytes).unwrap();
    }
    let to = to.reopen();
    assert_eq!((to.persisted.claim, to.persisted.catalogs.len()), (None, 0));
    assert_eq!(to.parts(), BTreeSet::new(), "unlisted parts are not reported, so they are not dropped");
    assert!(to.file("claim.damaged").exists() && to.file(&format!("{name}.damaged")).exists());
    assert_eq!(to.restored(pushed[2].0), pushed[2].1);
    // When the catalog arrives again, all its packs are still present.
    to.replica().save_catalog(&catalog).unwrap();
    let (part, pack) = whole(&catalog)[0];
    let list = primary.replica().list(&part, &pack).unwrap().unwrap();
    assert!(to.replica().receive(&pack, &part, list).unwrap().is_whole());
    let to = to.reopen();
    assert_eq!(to.parts().len(), catalog.packs().len());
}

#[test]
fn damaged_pack_is_reported_lost_and_can_be_refetched() {
    let (primary, pushed) = primary();
    let catalog = published(&primary, None, None, &[]);
    let to = Node::with_catalog(2, &catalog);
    replicate_all(&primary, &to, &catalog);
    let (part, pack) = whole(&catalog).into_iter().max_by_key(|(_, pack)| pack.bytes).unwrap();
    to.replica().list(&part, &pack).unwrap().unwrap();
    let path = to.pack_file(&pack);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[GROUP + 7] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let error = bytes_of(to.replica(), &part, &pack).unwrap_err();
    assert!(matches!(error, ReplicaStoreError::Damaged { .. }), "corruption is detected locally: {error}");
    assert_eq!(to.replica().lost(), [part]);
    assert_eq!(to.replica().lost(), [], "it is reported once");
    receive(primary.replica(), to.replica(), &part, &pack).unwrap();
    assert_eq!(synced(&to.replica().sync(&[part])), [part].into());
    assert_eq!(to.restored(pushed[2].0), pushed[2].1);
}

/// Regression: a replica following a rebase pruned snapshots that its newest catalog still listed, because the
/// primary learnt first that a newer snapshot was durable. The replica then acknowledged data that it had pruned.
#[test]
fn listed_snapshots_are_not_pruned() {
    let (primary, pushed) = primary();
    let old = published(&primary, None, None, &[]);
    let to = Node::with_catalog(2, &old);
    replicate_all(&primary, &to, &old);
    primary.store.mark_durable(pushed[2].0, 1).unwrap();
    primary
        .store
        .prepare_rebase(&service(SERVICE), None, &sustain_store::NoProgress)
        .unwrap()
        .commit(std::time::Duration::ZERO)
        .unwrap();
    let new = published(&primary, Some(&old), None, &[]);
    assert!(
        new.entries.iter().all(|entry| old.entries.iter().all(|before| before.id != entry.id)),
        "{new:?}"
    );
    // The catalog lists both generations, as it does while the new base replicates.
    let mut both = old.entries.clone();
    both.extend(new.entries.iter().cloned());
    let both = catalog(1, Some(&old), both, &[]);
    to.replica().save_catalog(&both).unwrap();
    replicate_all(&primary, &to, &new);
    let base = new.entries[0].id;
    assert_eq!(to.store.retire_superseded(base).unwrap().dropped, []);
    assert_eq!(to.replica().lost(), []);
    assert_eq!(to.restored(pushed[1].0), pushed[1].1);
    let unlisted = to.replica().save_catalog(&new).unwrap().unlisted;
    assert_eq!(unlisted, 3);
    assert_eq!(to.store.retire_superseded(base).unwrap().dropped.len(), 3);
    let to = to.reopen();
    assert_eq!(to.parts(), whole(&new).iter().map(|(part, _)| *part).collect());
}

/// Regression: one node ran GC while another pushed. Later pushes continued from a replaced base, so each was pruned
/// everywhere when the next arrived, although it had been durable.
#[test]
fn pushes_concurrent_with_remote_rebase_are_retained() {
    let (primary, pushed) = primary();
    let old = published(&primary, None, None, &[]);
    let collector = Node::with_catalog(2, &old);
    replicate_all(&primary, &collector, &old);
    collector.store.rebase(&service(SERVICE), None).unwrap();
    let rebased = published(&collector, None, None, &[]);
    let concurrent: Vec<SnapshotId> =
        (20..23).map(|seed| primary.push(&noise(seed, pushed[0].1.len()))).collect();
    primary.replica().save_catalog(&rebased).unwrap();
    replicate_all(&collector, &primary, &rebased);
    published(&primary, Some(&old), None, &[]);
    let base = rebased.entries.iter().find(|entry| entry.base.is_none()).unwrap().id;
    let report = primary.store.retire_superseded(base).unwrap();
    assert!(report.dropped.iter().all(|id| !concurrent.contains(id)), "{report:?}");
    assert!(report.dropped.contains(&pushed[1].0), "replaced snapshots are pruned: {report:?}");
    assert_eq!(primary.restored(concurrent[0]), noise(20, pushed[0].1.len()));
}

#[test]
fn dropped_packs_are_deleted_unless_a_snapshot_needs_them() {
    let (primary, pushed) = primary();
    let catalog = published(&primary, None, None, &[]);
    let to = Node::with_catalog(2, &catalog);
    let parts = whole(&catalog);
    let (part, pack) = parts[parts.len() - 1];
    receive(primary.replica(), to.replica(), &part, &pack).unwrap();
    to.replica().drop_parts(&[part]).unwrap();
    let list = primary.replica().list(&part, &pack).unwrap().unwrap();
    assert!(
        !to.replica().receive(&pack, &part, list).unwrap().here().contains(&true),
        "the download restarts"
    );
    replicate_all(&primary, &to, &catalog);
    let all: Vec<Part> = parts.iter().map(|(part, _)| *part).collect();
    to.replica().drop_parts(&all).unwrap();
    assert_eq!(to.restored(pushed[2].0), pushed[2].1, "the store decides");
    // No imported snapshot needs a waiting pack, so it is deleted.
    let third = Node::with_catalog(3, &catalog);
    receive(primary.replica(), third.replica(), &part, &pack).unwrap();
    assert!(third.replica().sync(&[part]).parts.is_empty());
    assert!(third.store.has_pack(&pack.id));
    third.replica().drop_parts(&[part]).unwrap();
    assert!(!third.store.has_pack(&pack.id));
}

#[test]
fn primary_publishes_damaged_snapshots_and_reports_missing_packs() {
    let (primary, pushed) = primary();
    let catalog = published(&primary, None, None, &[]);
    let to = Node::with_catalog(2, &catalog);
    replicate_all(&primary, &to, &catalog);
    let lost = catalog.entries[2].packs.iter().find(|pack| !catalog.entries[1].packs.contains(pack)).unwrap();
    std::fs::remove_file(primary.pack_file(lost)).unwrap();
    let manifest = primary.directory.path().join("store/manifests").join(format!("{}.manifest", pushed[1].0));
    std::fs::remove_file(manifest).unwrap();
    let primary = primary.reopen();
    let entries = primary.replica().entries(&service(SERVICE), term(1, 1), None, Some(&catalog)).unwrap();
    let ids = |entries: &[crate::replication::logic::Entry]| {
        entries.iter().map(|entry| entry.id).collect::<BTreeSet<_>>()
    };
    assert_eq!(ids(&entries), ids(&catalog.entries), "otherwise every node would drop it");
    assert_eq!(primary.replica().lacking(&entries), [lost.whole()]);
    receive(to.replica(), primary.replica(), &lost.whole(), lost).unwrap();
    assert_eq!(synced(&primary.replica().sync(&[lost.whole()])), [lost.whole()].into());
    assert_eq!(primary.restored(pushed[2].0), pushed[2].1);
    assert_eq!(primary.restored(pushed[1].0), pushed[1].1, "its manifest is back");
}

#[test]
fn forgotten_branches_are_deleted() {
    let (primary, _) = primary();
    let catalog = published(&primary, None, None, &[]);
    let to = Node::with_catalog(2, &catalog);
    to.replica().remove_catalog(&service(SERVICE), term(1, 1)).unwrap();
    to.replica().remove_catalog(&service(SERVICE), term(1, 1)).unwrap();
    let to = to.reopen();
    assert_eq!(to.persisted.catalogs.len(), 0);
}
