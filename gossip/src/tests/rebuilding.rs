//! Gathering snapshots from fragments, when no node has the complete packs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use sustain_proto::{Cut, FragmentId, Manifest, PackId, Piece, SnapshotId};
use sustain_store::{Pace, Progress, Store, StoredSheet};

use super::gathering::silent;
use super::harness::{self, TestNode, service_name};
use crate::{Cluster, ErrorKind, GatherError, Share, Tuning};

const CUT: Cut = Cut { needed: 3, total: 8, extent_bytes: 3 * 65_536 };

/// The fragments of a snapshot.
struct Encoding {
    manifests: Vec<Vec<u8>>,
    packs: Vec<(StoredSheet, Vec<Vec<u8>>)>,
}

impl Encoding {
    fn of(node: &TestNode, id: SnapshotId) -> Self {
        let manifests = node.store.manifests_for(id).unwrap();
        let packs = manifests.iter().flat_map(|bytes| Manifest::decode(bytes).unwrap().1.packs);
        let mut cuts: Vec<(StoredSheet, Vec<Vec<u8>>)> = Vec::new();
        for pack in packs {
            if cuts.iter().any(|(sheet, _)| sheet.sheet.pack == pack) {
                continue;
            }
            let mut fragments = vec![Vec::new(); 8];
            let all: Vec<u8> = (0..8).collect();
            let mut sink = |index: u8, bytes: &[u8]| {
                fragments[usize::from(index)].extend_from_slice(bytes);
                Ok(())
            };
            let service = service_name("mail");
            let sheet = node.store.cut_pack(&service, pack.id, CUT, &all, Pace::Full, &mut sink).unwrap();
            cuts.push((StoredSheet::unsigned(sheet).unwrap(), fragments));
        }
        Self { manifests, packs: cuts }
    }

    /// Stores one fragment of each pack on a node.
    fn give(&self, node: &TestNode, index: u8) {
        self.give_to(&node.store, index);
    }

    fn give_to(&self, store: &Store, index: u8) {
        let fragments = store.fragments().unwrap();
        fragments.keep_manifests(&self.manifests).unwrap();
        let put = |(sheet, all): &(StoredSheet, Vec<Vec<u8>>)| {
            fragments.put(sheet, index, &all[usize::from(index)]).unwrap()
        };
        let appended: Vec<_> = self.packs.iter().map(put).collect();
        fragments.sync(&appended).unwrap();
    }

    fn bytes(&self) -> u64 {
        self.packs.iter().map(|(sheet, _)| sheet.sheet.pack.bytes).sum()
    }

    fn ids(&self) -> Vec<PackId> {
        self.packs.iter().map(|(sheet, _)| sheet.sheet.pack.id).collect()
    }
}

/// Starts a cluster whose first node has pushed a snapshot and left. The following nodes hold fragments 0, 1, 2 and
/// so on, and the last node holds nothing.
async fn cluster(
    count: usize,
    shares: &[(usize, Share)],
    bytes: &[u8],
) -> (Vec<TestNode>, SnapshotId, Encoding) {
    let mut configs = harness::configs(count, &Tuning::default());
    shares.iter().for_each(|(node, share)| configs[*node].1.share = *share);
    let nodes = harness::start_with(configs).await;
    let id = nodes[0].push("mail", bytes).snapshot;
    let encoding = Encoding::of(&nodes[0], id);
    for (index, node) in nodes[1..count - 1].iter().enumerate() {
        encoding.give(node, index as u8);
    }
    nodes[0].cluster.shutdown().await;
    (nodes, id, encoding)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packs_without_a_holder_are_rebuilt_from_fragments() {
    let bytes = harness::noise(1, 5_000_000);
    let (nodes, id, encoding) = cluster(6, &[], &bytes).await;
    let last = &nodes[5];
    let report = last.cluster.gather(id, silent()).await.unwrap();
    assert_eq!(last.restored(id), bytes);
    assert_eq!((report.packs_fetched, report.packs_rebuilt), (encoding.packs.len(), encoding.packs.len()));
    assert!(report.bytes_fetched < encoding.bytes() + encoding.bytes() / 2 + 500_000, "{report:?}");
    assert!(report.peers.len() >= 3 && report.liars.is_empty(), "{report:?}");
    let known = last.cluster.reported_snapshots(&service_name("mail")).await;
    assert!(known.iter().any(|(_, list)| list.iter().any(|summary| summary.id == id && !summary.whole)));
    harness::stop(&nodes).await;
}

/// Regression: a restore with a lazy region asked only for complete packs, and failed if no node had any.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_from_fragments_gathers_everything() {
    let bytes = harness::noise(8, 500_000);
    let (nodes, id, _) = cluster(5, &[], &bytes).await;
    let lazy = vec![sustain_proto::RegionName::new("ram").unwrap()];
    let started = nodes[4].cluster.gather_to_start(id, lazy).await.unwrap();
    assert!(started.remote.is_none());
    assert_eq!(nodes[4].restored(id), bytes);
    harness::stop(&nodes).await;
}

/// Regression: each phase waited for every peer, including the unreachable ones, which exist precisely when a gather
/// is needed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_nodes_are_not_awaited_if_the_others_have_enough() {
    let for_ever = Tuning {
        dial_timeout_ms: 3_600_000,
        request_timeout_ms: 3_600_000,
        idle_timeout_ms: 3_600_000,
        ..Tuning::default()
    };
    let mut configs = harness::configs(7, &for_ever);
    let _never_answers = configs.pop();
    let nodes = harness::start_with(configs).await;
    let bytes = harness::noise(9, 500_000);
    let id = nodes[0].push("mail", &bytes).snapshot;
    let encoding = Encoding::of(&nodes[0], id);
    (1..4).for_each(|node| encoding.give(&nodes[node], node as u8));
    nodes[0].cluster.shutdown().await;
    let both = async {
        nodes[4].cluster.gather(id, silent()).await.unwrap();
        nodes[4].cluster.shutdown().await;
        let lazy = vec![sustain_proto::RegionName::new("ram").unwrap()];
        nodes[5].cluster.gather_to_start(id, lazy).await.unwrap();
    };
    tokio::time::timeout(Duration::from_secs(60), both)
        .await
        .expect("the gather does not wait for an unreachable node");
    assert!(nodes[4].restored(id) == bytes && nodes[5].restored(id) == bytes);
    harness::stop(&nodes).await;
}

/// The last of the three needed fragments is on a node that responds only after the gather has found the others
/// insufficient.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_nodes_are_awaited_if_the_others_have_too_little() {
    /// Counts download attempts.
    struct Attempts(tokio::sync::Semaphore);
    impl Progress for Attempts {
        fn total(&self, _bytes: u64) {
            self.0.add_permits(1);
        }
        fn advance(&self, _bytes: u64) {}
    }
    let patient = Tuning {
        dial_timeout_ms: 60_000,
        request_timeout_ms: 60_000,
        idle_timeout_ms: 60_000,
        ..Tuning::default()
    };
    let mut configs = harness::configs(4, &patient);
    let (socket, config) = configs.pop().unwrap();
    let nodes = harness::start_with(configs).await;
    let bytes = harness::noise(10, 500_000);
    // Push and encode on a separate cluster, so that no node knows the snapshot.
    let apart = harness::start(1, &Tuning::default()).await;
    let id = apart[0].push("mail", &bytes).snapshot;
    let encoding = Encoding::of(&apart[0], id);
    (0..2).for_each(|node| encoding.give(&nodes[node], node as u8));
    let directory = tempfile::tempdir().unwrap();
    let store = harness::store_in(&directory);
    encoding.give_to(&store, 2);
    let attempts = Arc::new(Attempts(tokio::sync::Semaphore::new(0)));
    let returning = async {
        attempts.0.acquire_many(2).await.unwrap().forget();
        drop(socket);
        harness::restart(&config, &store, &apart[0].recorder).await
    };
    let gathering = async { nodes[2].cluster.gather(id, attempts.clone()).await.unwrap() };
    let (report, returned) = tokio::join!(gathering, returning);
    assert!(report.peers.contains_key(&config.key.node_id()), "{report:?}");
    assert_eq!(nodes[2].restored(id), bytes);
    returned.shutdown().await;
    harness::stop(&apart).await;
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_avoids_lying_and_crashed_holders() {
    let bytes = harness::noise(2, 3_000_000);
    let (nodes, id, encoding) = cluster(7, &[], &bytes).await;
    // Of the five holders, one is gone and one serves false lists.
    nodes[2].cluster.crash();
    for (sheet, fragments) in &encoding.packs {
        let groups = fragments[0].len().div_ceil(65_536);
        let piece = Piece::Fragment(sheet.sheet.fragments[0]);
        nodes[1].cluster.layers().transfers.lists.insert(piece, Arc::new(vec![[9; 32]; groups]));
    }
    let last = &nodes[6];
    let report = last.cluster.gather(id, silent()).await.unwrap();
    assert_eq!(last.restored(id), bytes);
    assert!(report.liars.iter().all(|liar| *liar == nodes[1].id()), "{report:?}");
    assert!(!report.peers.contains_key(&nodes[1].id()) && !report.peers.contains_key(&nodes[2].id()));
    harness::stop(&nodes).await;
}

/// One node uses its own fragment manifest. Its fragments match that manifest, but produce the wrong pack.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_false_fragment_manifest_does_not_fail_a_rebuild() {
    let bytes = harness::noise(3, 2_000_000);
    let (nodes, id, encoding) = cluster(5, &[], &bytes).await;
    let last = &nodes[4];
    for (sheet, fragments) in &encoding.packs {
        let mut other = sheet.sheet.clone();
        let wrong: Vec<Vec<u8>> =
            fragments.iter().map(|fragment| fragment.iter().map(|byte| byte ^ 1).collect()).collect();
        other.fragments = wrong.iter().map(|bytes| FragmentId::of(bytes)).collect();
        let other = StoredSheet::unsigned(other).unwrap();
        let held = nodes[3].store.fragments().unwrap();
        let put: Vec<_> =
            (3..7).map(|index| held.put(&other, index, &wrong[usize::from(index)]).unwrap()).collect();
        held.sync(&put).unwrap();
    }
    let report = last.cluster.gather(id, silent()).await.unwrap();
    assert_eq!(last.restored(id), bytes);
    assert_eq!(report.liars, [].into(), "the false manifest was never used");
    // Now the correct manifest has too few holders.
    let alone = cluster_of_liars(&nodes, &encoding).await;
    assert!(matches!(alone, GatherError::TooFew { .. }), "{alone}");
    harness::stop(&nodes).await;
}

/// The error that the second holder gets when the only other node has one good fragment and four false ones.
async fn cluster_of_liars(nodes: &[TestNode], encoding: &Encoding) -> GatherError {
    nodes[4].cluster.shutdown().await;
    nodes[1].cluster.shutdown().await;
    let (id, _) = Manifest::decode(encoding.manifests.last().unwrap()).unwrap();
    nodes[2].cluster.gather(id, silent()).await.unwrap_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_few_fragments_are_reported_with_the_pack_and_their_number() {
    let (nodes, id, encoding) = cluster(4, &[], &harness::noise(4, 300_000)).await;
    let error = nodes[3].cluster.gather(id, silent()).await.unwrap_err();
    let GatherError::TooFew { pack, found, needed, asked, .. } = &error else { panic!("{error}") };
    assert!(encoding.ids().contains(pack));
    assert_eq!((*found, *needed, *asked), (2, Some(3), 2));
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    assert!(error.to_string().contains("found 2 distinct fragments, need 3"), "{error}");
    // The gathering node itself holds the third fragment.
    encoding.give(&nodes[3], 6);
    let report = nodes[3].cluster.gather(id, silent()).await.unwrap();
    assert!(report.bytes_fetched < encoding.bytes(), "{report:?}");
    harness::stop(&nodes).await;
}

/// Crashes the given nodes once enough bytes have arrived.
struct Crasher(Vec<Cluster>, u64, AtomicU64);

impl Progress for Crasher {
    fn total(&self, _bytes: u64) {}

    fn advance(&self, bytes: u64) {
        if self.2.fetch_add(bytes, Ordering::SeqCst) + bytes >= self.1 {
            self.0.iter().for_each(Cluster::crash);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_may_crash_as_long_as_enough_remain() {
    let bytes = harness::noise(5, 60 << 20);
    let (nodes, id, encoding) = cluster(7, &[], &bytes).await;
    assert!(encoding.packs.len() > 2);
    let victims = vec![nodes[1].cluster.clone(), nodes[2].cluster.clone()];
    let crasher = Arc::new(Crasher(victims, 1, AtomicU64::new(0)));
    let report = nodes[6].cluster.gather(id, crasher.clone()).await.unwrap();
    assert_eq!(nodes[6].restored(id), bytes);
    assert_eq!(crasher.2.load(Ordering::SeqCst), encoding.bytes(), "progress counts every byte");
    assert_eq!(report.packs_rebuilt, encoding.packs.len());
    harness::stop(&nodes).await;
}

/// Regression: the rebuild waited for a holder with a thousandth of the others' bandwidth.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_holder_is_not_awaited() {
    let slow = Share { upload_bytes_per_second: Some(64 << 10), ..Share::default() };
    let bytes = harness::noise(6, 30 << 20);
    let (nodes, id, _) = cluster(7, &[(1, slow), (2, slow)], &bytes).await;
    let started = Instant::now();
    nodes[6].cluster.gather(id, silent()).await.unwrap();
    let took = started.elapsed();
    // The slow holders would need 80 seconds for one fragment of each pack.
    assert!(took < Duration::from_secs(25), "{took:?}");
    assert_eq!(nodes[6].restored(id), bytes);
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_resumes_an_interrupted_one() {
    let bytes = harness::noise(7, 30 << 20);
    let slow = Share { upload_bytes_per_second: Some(2 << 20), ..Share::default() };
    let (nodes, id, encoding) = cluster(5, &[(1, slow), (2, slow), (3, slow)], &bytes).await;
    {
        let gathering = nodes[4].cluster.gather(id, silent());
        tokio::pin!(gathering);
        let some = tokio::time::sleep(Duration::from_secs(4));
        tokio::select! { () = some => {}, _ = &mut gathering => panic!("the gather finished too early") }
    }
    let report = nodes[4].cluster.gather(id, silent()).await.unwrap();
    assert_eq!(nodes[4].restored(id), bytes);
    assert!(report.bytes_resumed > 4 << 20, "{report:?}");
    assert!(report.bytes_fetched < encoding.bytes() - (4 << 20), "{report:?}");
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_small_packs_take_few_requests() {
    let nodes = harness::start(5, &Tuning::default()).await;
    let mut bytes = vec![0; 100 * 65_536];
    nodes[0].push("mail", &bytes);
    let mut id = None;
    for push in 0..100_usize {
        bytes[push * 65_536..(push + 1) * 65_536].copy_from_slice(&harness::noise(push as u64, 65_536));
        id = Some(nodes[0].push("mail", &bytes).snapshot);
    }
    let id = id.unwrap();
    let encoding = Encoding::of(&nodes[0], id);
    assert!(encoding.packs.len() >= 100);
    (1..4).for_each(|node| encoding.give(&nodes[node], node as u8));
    nodes[0].cluster.shutdown().await;
    let before = nodes[4].cluster.layers().net.requests_sent();
    nodes[4].cluster.gather(id, silent()).await.unwrap();
    let requests = nodes[4].cluster.layers().net.requests_sent() - before;
    assert_eq!(nodes[4].restored(id), bytes);
    assert!(requests < 60, "{requests} requests");
    harness::stop(&nodes).await;
}
