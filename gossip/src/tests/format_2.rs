//! Replication of store format 2: pack lists, staged rebases, migration, and a primary whose packs are remote.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use sustain_proto::{
    BaseTree, ListedPack, Manifest, ManifestV2, PackPage, PackRef, RegionName, SnapshotId, SnapshotKind,
    StoreFormat, VersionedManifest,
};
use sustain_store::{KeySource, NoProgress, PushLineage, PushRequest, Store, StoreOptions};
use tempfile::TempDir;

use super::gathering::silent;
use super::harness::{self, Bytes, Event, TIMEOUT, TestNode, service_name};
use super::membership::until;
use crate::{Retain, Tuning};

const PACK_BYTES: usize = 20_000;

fn patient() -> Tuning {
    Tuning { request_timeout_ms: 60_000, stall_timeout_ms: 60_000, ..Tuning::default() }
}

/// The bytes of packs that all nodes have uploaded.
fn uploaded(nodes: &[TestNode]) -> u64 {
    nodes.iter().map(|node| node.cluster.layers().net.uplink.passed.load(Ordering::Relaxed)).sum()
}

/// Makes bases with pages out of few, small packs. No node has their key, so none reads their contents.
struct Bases {
    store: Store,
    _directory: TempDir,
    packs: Vec<PackRef>,
    template: Manifest,
}

impl Bases {
    fn new(primary: &TestNode, packs: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options =
            StoreOptions { key: KeySource::Given([9; 32]), create: true, ..StoreOptions::default() };
        let store = Store::open(&directory.path().join("store"), options).unwrap();
        let push = |seed| {
            let lineage = PushLineage::ContinueNewest { node: primary.id(), nonce: 1 };
            let pushed =
                harness::push_to(&store, "mail", lineage, &[("ram", &harness::noise(seed, PACK_BYTES))]);
            store.manifest(pushed.snapshot).unwrap().0
        };
        let manifests: Vec<Manifest> = (0..packs).map(push).collect();
        let largest = |manifest: &Manifest| *manifest.packs.iter().max_by_key(|pack| pack.bytes).unwrap();
        let packs = manifests.iter().map(largest).collect();
        Self { store, _directory: directory, packs, template: manifests[0].clone() }
    }

    /// Imports a base with a page for each list of pack numbers.
    fn import(&self, into: &Store, seq: u64, came_from: Vec<SnapshotId>, pages: &[&[usize]]) -> SnapshotId {
        let put = |file: PackRef, bytes: &[u8]| {
            if !into.has_pack(&file.id) {
                let mut receiver = into.receive_pack(file.id, file.bytes).unwrap();
                receiver.write(bytes).unwrap();
                receiver.finish().unwrap();
            }
        };
        let (mut tree, mut files) = (BaseTree { next_number: 1_000, ..BaseTree::default() }, Vec::new());
        for numbers in pages {
            let listed = |number: &usize| {
                let pack = self.packs[*number];
                let mut bytes = vec![0; pack.bytes as usize];
                self.store.read_pack(pack.id).unwrap().read_at(0, &mut bytes).unwrap();
                put(pack, &bytes);
                ListedPack { number: *number as u64, pack, live_bytes: pack.bytes, is_full: true }
            };
            let page = PackPage { packs: numbers.iter().map(listed).collect() };
            let (file, bytes) = page.encode().unwrap();
            put(file, &bytes);
            tree.pages.push(page.summary());
            files.push(file);
        }
        let kind = SnapshotKind::Base { came_from, held: Vec::new() };
        let common = Manifest { seq, kind, indexes: Vec::new(), packs: files, ..self.template.clone() };
        let v2 = ManifestV2 { tree: Some(tree), ..ManifestV2::default() };
        let (id, bytes) = VersionedManifest::new(common, Some(v2)).encode().unwrap();
        into.import(&[bytes]).unwrap();
        id
    }

    fn are_in(&self, store: &Store, numbers: impl IntoIterator<Item = usize>) -> bool {
        numbers.into_iter().all(|number| store.has_pack(&self.packs[number].id))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyless_nodes_replicate_pages_and_fetch_only_what_a_new_base_adds() {
    let mut nodes = harness::start(3, &patient()).await;
    let bases = Bases::new(&nodes[0], 9);
    let first = bases.import(&nodes[0].store, 1, Vec::new(), &[&[0, 1, 2, 3], &[4, 5, 6, 7]]);
    nodes[0].retain("mail", 1);
    nodes[0].wait_level(first, 1).await;
    assert!(nodes.iter().all(|node| node.store.has_snapshot(&first) && bases.are_in(&node.store, 0..8)));

    nodes[2].cluster.shutdown().await;
    nodes[2].cluster = nodes[2].restart().await;
    let before = uploaded(&nodes);
    let second = bases.import(&nodes[0].store, 2, vec![first], &[&[0, 1, 2, 3], &[5, 6, 7, 8]]);
    nodes[0].retain("mail", 1);
    nodes[0].wait_level(second, 1).await;
    assert!(nodes.iter().all(|node| node.store.has_snapshot(&second) && bases.are_in(&node.store, 5..9)));
    let bytes = uploaded(&nodes) - before;
    assert!(bytes < 5 * PACK_BYTES as u64, "{bytes} bytes for one pack on two nodes");
    let progress = nodes[0].cluster.progress(&service_name("mail")).await.unwrap();
    assert_eq!((progress.replicas.len(), progress.pending_snapshots), (3, 0));
    assert!(
        progress.replicas.iter().all(|it| it.bytes_done == it.bytes_total && it.bytes_total > 8 * 20_000)
    );
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packs_in_pages_are_erasure_coded_and_gathered_from_fragments() {
    let nodes = harness::start(10, &patient()).await;
    for node in &nodes {
        node.wait_status("enough fragments", |status| status.needed > 1 && status.margin >= 0).await;
    }
    let bases = Bases::new(&nodes[0], 7);
    let first = bases.import(&nodes[0].store, 1, Vec::new(), &[&[0, 1, 2], &[3, 4, 5]]);
    nodes[0].retain("mail", 1);
    nodes[0].wait_level(first, 1).await;
    let second = bases.import(&nodes[0].store, 2, vec![first], &[&[0, 1, 2], &[4, 5, 6]]);
    nodes[0].retain("mail", 1);
    nodes[0].wait_level(second, 1).await;
    for node in &nodes[1..] {
        let has_share = |status: &crate::ReplicationStatus| {
            status.missing_parts == 0
                && status.fragment_bytes >= 7 * PACK_BYTES as u64 / 3
                && status.pack_bytes < PACK_BYTES as u64
        };
        node.wait_status("fragments and lists only", has_share).await;
        node.store.sweep_fragments(false).unwrap();
    }
    nodes[0].cluster.crash();
    let report = nodes[7].cluster.gather(second, silent()).await.unwrap();
    assert!(report.packs_rebuilt > 0 && bases.are_in(&nodes[7].store, [0, 1, 2, 4, 5, 6]), "{report:?}");
    assert!(nodes[7].store.has_snapshot(&second));
    harness::stop(&nodes[1..]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_staged_rebase_reaches_the_peers_before_it_is_committed() {
    let (nodes, service) = (harness::start(3, &patient()).await, service_name("mail"));
    let mut bytes = harness::noise(1, 2 << 20);
    nodes[0].push("mail", &bytes);
    // One page of each chunk changes, so the rebase writes far more than the snapshot.
    bytes.iter_mut().step_by(64 << 10).for_each(|byte| *byte ^= 1);
    let pushed = nodes[0].push("mail", &bytes).snapshot;
    nodes[0].retain("mail", 1);
    nodes[0].wait_marked(pushed).await;
    let term = nodes[0].store.manifest(pushed).unwrap().0.term;
    let mut rebase = nodes[0].store.prepare_rebase(&service, None, &NoProgress).unwrap();
    let packs = rebase.stage(&NoProgress).unwrap();
    assert!(packs.iter().map(|pack| pack.bytes).sum::<u64>() >= 2 << 20);
    assert!(!nodes[1].cluster.stage(service.clone(), term, packs.clone()).await, "it is not the primary");
    assert!(nodes[0].cluster.stage(service.clone(), term, packs.clone()).await);
    assert!(nodes.iter().all(|node| packs.iter().all(|pack| node.store.has_pack(&pack.id))));
    assert_eq!(nodes[1].cluster.lines(&service).await[0].snapshots.len(), 2, "staged packs are no snapshot");

    let before = uploaded(&nodes);
    rebase.commit(TIMEOUT).unwrap();
    let base = nodes[0].store.snapshots(Some(&service)).unwrap().pop().unwrap().id;
    nodes[0].retain("mail", 1);
    nodes[0].cluster.unstage(service, term);
    nodes[0].wait_level(base, 1).await;
    assert!(uploaded(&nodes) - before < 64 << 10, "{}", uploaded(&nodes) - before);
    assert_eq!(nodes[2].restored(base), bytes);
    harness::stop(&nodes).await;
}

/// Regression: the peers had acknowledged all packs of a base before its catalog arrived, as they do for a staged
/// rebase. Their next report covered the base although their stores had refused it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_base_that_the_peers_refuse_is_not_durable_although_they_have_its_packs() {
    let nodes = harness::start(3, &patient()).await;
    let first = nodes[0].push("mail", &harness::noise(1, 200_000)).snapshot;
    nodes[0].push("mail", &harness::noise(2, 200_000));
    nodes[0].retain("mail", 1);
    nodes[0].wait_level(first, 1).await;

    let (_, mut wrong) = VersionedManifest::decode(&nodes[0].store.manifest(first).unwrap().1).unwrap();
    wrong.v2.as_mut().unwrap().chunks -= 1;
    let (bad, bytes) = wrong.encode().unwrap();
    // This kind of import does not check the contents.
    nodes[0].store.import_remote(&[bytes]).unwrap();
    for seed in 3..5 {
        let later = nodes[0].push("mail", &harness::noise(seed, 200_000)).snapshot;
        nodes[0].retain("mail", 1);
        nodes[0].wait_level(later, 1).await;
    }
    assert!(!nodes[1].store.has_snapshot(&bad) && !nodes[2].store.has_snapshot(&bad));
    let mut levels = nodes[0].recorder.events();
    levels.retain(|event| matches!(event, Event::Level(id, _) if *id == bad));
    assert_eq!(levels, [Event::Level(bad, None)]);
    assert!(!nodes[0].is_marked(bad));
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_sends_no_data_again() {
    let (nodes, service) = (harness::start_as(3, &patient(), StoreFormat::V1).await, service_name("mail"));
    let bytes = harness::noise(1, 2 << 20);
    let old = nodes[0].push("mail", &bytes).snapshot;
    nodes[0].retain("mail", 1);
    nodes[0].wait_marked(old).await;
    let before = uploaded(&nodes);
    nodes.iter().for_each(|node| node.store.upgrade().unwrap());
    nodes[0].store.upgrade_service(&service, &NoProgress).unwrap().unwrap();
    let is_new = |id: &SnapshotId| {
        VersionedManifest::decode(&nodes[0].store.manifest(*id).unwrap().1).unwrap().1.format()
            == StoreFormat::V2
    };
    let new =
        nodes[0].store.snapshots(Some(&service)).unwrap().iter().map(|info| info.id).find(is_new).unwrap();
    nodes[0].retain("mail", 1);
    nodes[0].wait_level(new, 1).await;
    assert!(uploaded(&nodes) - before < 64 << 10, "{}", uploaded(&nodes) - before);
    assert_eq!(nodes[2].restored(new), bytes);
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_over_a_remote_base_are_durable_only_once_the_peers_have_that_base() {
    let (mut nodes, service) = (harness::start(3, &patient()).await, service_name("mail"));
    let (mut ram, disk) = (harness::noise(1, 200_000), harness::noise(2, 34 << 20));
    nodes[0].push_regions("mail", &[("ram", &ram), ("disk0", &disk)]);
    ram[0] ^= 1;
    let id = nodes[0].push_regions("mail", &[("ram", &ram), ("disk0", &disk)]).snapshot;
    let lazy = vec![RegionName::new("disk0").unwrap()];
    let started = nodes[1].cluster.gather_to_start(id, lazy.clone()).await.unwrap();
    let left = started.remote.unwrap().bytes_left();
    assert!(left > 0 && nodes[1].store.has_snapshot(&id));

    // Only the old primary has the disk.
    nodes[0].cluster.shutdown().await;
    let parent = nodes[0].store.manifest(id).unwrap().0;
    let term = sustain_proto::Term { counter: parent.term.counter + 1, node: nodes[1].id(), nonce: 1 };
    let origin = Some(sustain_proto::TermOrigin { parent: parent.term, seq: parent.seq });
    let lineage = PushLineage::Explicit { term, origin, parents: vec![id], seq: parent.seq + 1 };
    let mut push =
        nodes[1].store.begin_push(PushRequest { service: service.clone(), lineage, time_ms: 0 }).unwrap();
    push.ingest(&RegionName::new("ram").unwrap(), &Bytes(&harness::noise(3, 200_000))).unwrap();
    push.ingest_changes(&lazy[0], &Bytes(&disk), &[]).unwrap();
    let own = push.commit().unwrap().snapshot;
    assert_eq!(nodes[1].store.manifest(own).unwrap().0.base(), parent.base());
    let (warm, merged) = Default::default();
    nodes[1].cluster.retain(Retain { service: service.clone(), term, origin, tolerance: 0, warm, merged });
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let replicas = nodes[1].cluster.progress(&service).await.map(|progress| progress.replicas);
        let missing = replicas.iter().flatten().map(|it| it.bytes_total - it.bytes_done);
        if missing.eq([left; 2]) {
            break;
        }
        assert!(Instant::now() < deadline, "node 2 does not get all that is available: {replicas:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let is_counted = |event: &Event| matches!(event, Event::Level(_, Some(_)));
    assert!(!nodes[1].recorder.events().iter().any(is_counted));
    let store = nodes[1].store.clone();
    let is_marked = |id| store.snapshots_known(&service).iter().any(|(it, _)| it.id == id && it.durable);
    assert!(!is_marked(id) && !is_marked(own));

    // The replicator leaves packs that are being gathered alone, so the primary's copy stays incomplete.
    let absent = nodes[1].store.packs_absent(own, usize::MAX).unwrap();
    let transfers = nodes[1].cluster.layers().transfers.clone();
    let gathering = transfers.in_flight.begin(absent.iter().map(|pack| pack.id));
    nodes[0].cluster = nodes[0].restart().await;
    nodes[1].wait_level(own, 1).await;
    assert!(nodes[2].store.packs_absent(own, 1).unwrap().is_empty(), "the level is true");
    until("the marks", || is_marked(id) && is_marked(own)).await;
    assert_eq!(nodes[1].store.packs_absent(own, usize::MAX).unwrap(), absent);
    drop(gathering);
    until("the primary's copy", || nodes[1].store.packs_absent(own, 1).unwrap().is_empty()).await;

    // A warm start asks no peer.
    harness::stop(&nodes[..2]).await;
    let started = nodes[2].cluster.gather_to_start(own, lazy).await.unwrap();
    assert!(started.remote.is_none() && started.report.bytes_fetched == 0);
    harness::stop(&nodes[2..]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_reproduce_the_packs_of_a_rebase() {
    let nodes = harness::start_as(3, &patient(), StoreFormat::V2).await;
    let mut bytes = harness::noise(0, 4 << 20);
    for round in 0..2 {
        bytes.iter_mut().step_by(1 << 16).for_each(|byte| *byte ^= round);
        let pushed = nodes[0].push("mail", &bytes);
        nodes[0].retain("mail", 1);
        nodes[0].wait_level(pushed.snapshot, 1).await;
    }
    let before = uploaded(&nodes);
    let prepared = nodes[0].store.prepare_rebase(&service_name("mail"), None, &NoProgress);
    let base = prepared.unwrap().commit(TIMEOUT).unwrap().base;
    nodes[0].retain("mail", 1);
    nodes[0].wait_level(base, 1).await;
    assert!(nodes.iter().all(|node| node.restored(base) == bytes));
    let sent = uploaded(&nodes) - before;
    assert!(sent < bytes.len() as u64 / 50, "{sent} bytes");
    harness::stop(&nodes).await;
}
