//! Erasure-coded packs on fragment holders, on encoders (which hold complete packs temporarily) and on warm standbys.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::world::*;
use crate::replication::logic::{Catalog, Pack, Part};
use crate::replication::storage::ReplicaStoreError;
use sustain_proto::{Cut, SnapshotId};

const CUT: Option<Cut> = Cut::in_groups(3, 7);

/// Snapshots and their contents.
type Pushed = Vec<(SnapshotId, Vec<u8>)>;

/// A primary with a base and a delta in erasure-coded packs.
fn primary() -> (Node, Arc<Catalog>, Pushed) {
    let primary = Node::new(1);
    let mut bytes = noise(1, 20 * GROUP);
    let mut pushed = vec![(primary.push(&bytes), bytes.clone())];
    bytes[3 * GROUP..8 * GROUP].copy_from_slice(&noise(2, 5 * GROUP));
    pushed.push((primary.push(&bytes), bytes));
    let catalog = published(&primary, None, CUT, &[]);
    (primary, catalog, pushed)
}

fn with(catalog: &Catalog, change: impl FnOnce(&mut Catalog)) -> Arc<Catalog> {
    let mut changed = catalog.clone();
    changed.version.number += 1;
    change(&mut changed);
    Arc::new(changed)
}

/// Transfers one part of each pack to a node and syncs them.
fn replicate(from: &Node, to: &Node, catalog: &Catalog, part: impl Fn(&Pack) -> Part) -> BTreeSet<Part> {
    let parts: Vec<(Part, Pack)> = catalog.packs().into_iter().map(|pack| (part(&pack), pack)).collect();
    for (part, pack) in &parts {
        receive(from.replica(), to.replica(), part, pack).unwrap();
    }
    let parts: Vec<Part> = parts.into_iter().map(|(part, _)| part).collect();
    let report = to.replica().sync(&parts);
    assert!(report.parts.iter().all(|(_, outcome)| outcome.is_ok()), "{report:?}");
    synced(&report)
}

#[test]
fn holder_receives_and_uploads_its_fragments() {
    let (primary, catalog, _) = primary();
    assert!(catalog.packs().iter().all(|pack| pack.cut == CUT && pack.sheet.is_some()));
    let again = primary.replica().entries(&service(SERVICE), term(1, 1), CUT, None).unwrap();
    assert_eq!(
        again.iter().flat_map(|e| &e.packs).map(|p| p.sheet).collect::<Vec<_>>(),
        catalog.entries.iter().flat_map(|e| &e.packs).map(|p| p.sheet).collect::<Vec<_>>(),
        "the fragment manifests are stored"
    );
    let to = Node::with_catalog(2, &catalog);
    let received = replicate(&primary, &to, &catalog, |pack| pack.share(4));
    assert_eq!(received, catalog.packs().iter().map(|pack| pack.share(4)).collect());
    assert_eq!(to.store.snapshots(None).unwrap(), []);
    assert_eq!(
        to.store.sweep_fragments(false).unwrap().unwrap().fragments,
        0,
        "the manifests keep the fragments referenced"
    );
    let to = to.reopen();
    assert_eq!(to.parts(), received);
    let third = Node::with_catalog(3, &catalog);
    replicate(&to, &third, &catalog, |pack| pack.share(4));
    for pack in catalog.packs() {
        let [one, other] =
            [&primary, &third].map(|node| bytes_of(node.replica(), &pack.share(4), &pack).unwrap());
        assert!(one == other);
        let error = bytes_of(third.replica(), &pack.share(5), &pack).unwrap_err();
        assert!(matches!(error, ReplicaStoreError::NotHere { .. }), "{error}");
    }
}

#[test]
fn encoder_makes_fragments_from_temporary_packs() {
    let (primary, catalog, _) = primary();
    let catalog = with(&catalog, |catalog| catalog.encoders = [node(2)].into());
    let to = Node::with_catalog(2, &catalog);
    let whole = replicate(&primary, &to, &catalog, Pack::whole);
    assert_eq!(whole.len(), catalog.packs().len(), "with nothing to import, packs are acknowledged at once");
    let to = to.reopen();
    assert_eq!(to.parts(), whole);
    let made: Vec<Part> = catalog.packs().iter().map(|pack| pack.share(6)).collect();
    for (part, from) in made.iter().zip(&whole) {
        let from = Part { pack: part.pack, ..*from };
        to.replica().build_part(part, &[from]).unwrap();
    }
    assert_eq!(synced(&to.replica().sync(&made)), made.iter().copied().collect());
    to.replica().drop_parts(&whole.iter().copied().collect::<Vec<_>>()).unwrap();
    assert!(catalog.packs().iter().all(|pack| !to.store.has_pack(&pack.id)));
    let to = to.reopen();
    assert_eq!(to.parts(), made.into_iter().collect());
    for pack in catalog.packs() {
        let [one, other] =
            [&primary, &to].map(|node| bytes_of(node.replica(), &pack.share(6), &pack).unwrap());
        assert!(one == other);
    }
}

#[test]
fn rebuild_uses_stored_and_unsynced_fragments() {
    let (primary, catalog, pushed) = primary();
    let catalog = with(&catalog, |catalog| catalog.warm = [node(3)].into());
    let to = Node::with_catalog(2, &catalog);
    replicate(&primary, &to, &catalog, |pack| pack.share(5));
    for pack in catalog.packs() {
        let from = [1, 5, 6].map(|index| pack.share(index));
        for part in [&from[0], &from[2]] {
            receive(primary.replica(), to.replica(), part, &pack).unwrap();
        }
        to.replica().build_part(&pack.share(0), &from).unwrap();
        // Drop the fragments that were fetched only for the rebuild.
        to.replica().drop_parts(&[from[0], from[2]]).unwrap();
    }
    let made: Vec<Part> = catalog.packs().iter().map(|pack| pack.share(0)).collect();
    assert_eq!(synced(&to.replica().sync(&made)).len(), made.len());
    assert_eq!(to.reopen().parts().len(), 2 * made.len());

    let warm = Node::with_catalog(3, &catalog);
    for pack in catalog.packs() {
        let from = [2, 3, 4].map(|index| pack.share(index));
        from.iter().for_each(|part| receive(primary.replica(), warm.replica(), part, &pack).unwrap());
        warm.replica().build_part(&pack.whole(), &from).unwrap();
        warm.replica().drop_parts(&from).unwrap();
    }
    let whole: Vec<Part> = catalog.packs().iter().map(Pack::whole).collect();
    let report = warm.replica().sync(&whole);
    assert_eq!((synced(&report).len(), report.imported.len()), (whole.len(), 2));
    let (id, bytes) = &pushed[1];
    assert_eq!(warm.restored(*id), *bytes);
}

#[test]
fn unlisted_fragment_manifest_is_rejected() {
    let (primary, catalog, _) = primary();
    let to = Node::with_catalog(2, &catalog);
    let pack = catalog.packs()[0];
    let part = pack.share(1);
    let good = primary.replica().list(&part, &pack).unwrap().unwrap();
    let mut sheet = sustain_proto::Sheet::decode(good.sheet.as_ref().unwrap()).unwrap();
    sheet.fragments.swap(0, 1);
    let bad = crate::replication::storage::PartList { sheet: Some(sheet.encode().unwrap()), ..good.clone() };
    let error = to.replica().receive(&pack, &part, bad).err().unwrap();
    assert!(matches!(error, ReplicaStoreError::WrongSheet { .. }), "{error}");
    let none = crate::replication::storage::PartList { sheet: None, ..good };
    let error = to.replica().receive(&pack, &part, none).err().unwrap();
    assert!(matches!(error, ReplicaStoreError::NoSheet { .. }), "{error}");
    // The fragment manifest needs to be sent only once.
    receive(primary.replica(), to.replica(), &part, &pack).unwrap();
    assert_eq!(to.replica().sync(&[part]).parts.len(), 1);
    let other = primary.replica().list(&pack.share(2), &pack).unwrap().unwrap();
    to.replica()
        .receive(&pack, &pack.share(2), crate::replication::storage::PartList { sheet: None, ..other })
        .unwrap();
}

#[test]
fn move_drops_the_old_fragment() {
    let (primary, catalog, _) = primary();
    let to = Node::with_catalog(2, &catalog);
    let old = replicate(&primary, &to, &catalog, |pack| pack.share(4));
    let new = replicate(&primary, &to, &catalog, |pack| pack.share(2));
    to.replica().drop_parts(&old.iter().copied().collect::<Vec<_>>()).unwrap();
    assert_eq!(to.replica().lost(), []);
    for pack in catalog.packs() {
        assert!(bytes_of(to.replica(), &pack.share(4), &pack).is_err());
        bytes_of(to.replica(), &pack.share(2), &pack).unwrap();
    }
    assert_eq!(to.reopen().parts(), new);
}

#[test]
fn unlisted_fragments_are_released_unless_a_catalog_is_damaged() {
    let (primary, catalog, _) = primary();
    let to = Node::with_catalog(2, &catalog);
    let all = replicate(&primary, &to, &catalog, |pack| pack.share(4));
    // Another branch lists only the base.
    let other = with(&catalog, |catalog| {
        catalog.version.term = term(2, 5);
        catalog.server = node(5);
        catalog.entries.truncate(1);
    });
    to.replica().save_catalog(&other).unwrap();
    let name = format!("mail.2.{}.1.catalog", node(5));
    let mut bytes = std::fs::read(to.file(&name)).unwrap();
    bytes[20] ^= 1;
    std::fs::write(to.file(&name), bytes).unwrap();
    let to = to.reopen();
    assert_eq!(to.persisted.catalogs.len(), 1);
    to.replica().remove_catalog(&service(SERVICE), term(1, 1)).unwrap();
    let held = |node: &Node| node.store.fragments().unwrap().held(&service(SERVICE)).len();
    assert_eq!(held(&to), all.len(), "the damaged catalog may list them");
    to.replica().save_catalog(&other).unwrap();
    assert_eq!(held(&to), other.packs().len(), "the catalog is known again");
    let to = to.reopen();
    assert_eq!(to.parts(), other.packs().iter().map(|pack| pack.share(4)).collect());
    to.replica().remove_catalog(&service(SERVICE), term(2, 5)).unwrap();
    assert_eq!(held(&to), 0);
}

#[test]
fn demoted_warm_standby_prunes_only_replicated_snapshots() {
    let (primary, catalog, pushed) = primary();
    let warm = with(&catalog, |catalog| catalog.warm = [node(2)].into());
    let to = Node::with_catalog(2, &warm);
    let whole = replicate(&primary, &to, &warm, Pack::whole);
    assert_eq!(to.store.snapshots(None).unwrap().len(), 2);
    // No other node has this node's own push.
    let own = push(&to.store, "news", to.me, &noise(9, GROUP));
    let cold = with(&warm, |catalog| catalog.warm = BTreeSet::new());
    to.replica().save_catalog(&cold).unwrap();
    replicate(&primary, &to, &cold, |pack| pack.share(3));
    let delta: Vec<Part> = cold.entries[1].packs.iter().map(Pack::whole).collect();
    to.replica().drop_parts(&delta).unwrap();
    let left: Vec<SnapshotId> =
        to.store.snapshots(Some(&service(SERVICE))).unwrap().iter().map(|i| i.id).collect();
    assert_eq!(left, [pushed[0].0], "the base is still retained");
    to.replica().drop_parts(&whole.iter().copied().collect::<Vec<_>>()).unwrap();
    assert_eq!(to.store.snapshots(Some(&service(SERVICE))).unwrap(), []);
    assert!(to.store.has_snapshot(&own));
    let to = to.reopen();
    assert_eq!(to.parts(), cold.packs().iter().map(|pack| pack.share(3)).collect());
}
