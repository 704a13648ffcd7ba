//! Gathering snapshots from complete packs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use sustain_mesh::net::quic;
use sustain_proto::wire::Request;
use sustain_proto::{Manifest, PackRef, Piece, SnapshotId, StoreFormat};
use sustain_store::{NoProgress, Progress};

use super::harness::{self, TestNode};
use crate::transfer::SharedProgress;
use crate::{Cluster, ErrorKind, Tuning};

/// Crashes the given nodes once enough bytes have arrived.
struct Crasher {
    victims: Vec<Cluster>,
    after_bytes: u64,
    bytes: AtomicU64,
    total: AtomicU64,
}

impl Crasher {
    fn new(victims: Vec<Cluster>, after_bytes: u64) -> Arc<Self> {
        Arc::new(Self { victims, after_bytes, bytes: AtomicU64::new(0), total: AtomicU64::new(0) })
    }
}

impl Progress for Crasher {
    fn total(&self, bytes: u64) {
        self.total.store(bytes, Ordering::SeqCst);
    }

    fn advance(&self, bytes: u64) {
        if self.bytes.fetch_add(bytes, Ordering::SeqCst) + bytes >= self.after_bytes {
            self.victims.iter().for_each(Cluster::crash);
        }
    }
}

/// Copies a snapshot directly between stores.
pub(super) fn copy(from: &TestNode, to: &[TestNode], id: SnapshotId) {
    let manifests = from.store.manifests_for(id).unwrap();
    for node in to {
        for pack in node.store.packs_lacking(&manifests).unwrap() {
            let reader = from.store.read_pack(pack).unwrap();
            let mut bytes = vec![0; reader.len() as usize];
            reader.read_at(0, &mut bytes).unwrap();
            let mut receiver = node.store.receive_pack(pack, reader.len()).unwrap();
            receiver.write(&bytes).unwrap();
            receiver.finish().unwrap();
        }
        node.store.import(&manifests).unwrap();
    }
}

fn packs(node: &TestNode, id: SnapshotId) -> Vec<PackRef> {
    let manifests = node.store.manifests_for(id).unwrap();
    manifests.iter().flat_map(|bytes| Manifest::decode(bytes).unwrap().1.packs).collect()
}

pub(super) fn silent() -> SharedProgress {
    Arc::new(NoProgress)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_base_and_its_delta_are_gathered_from_peers() {
    let nodes = harness::start(3, &Tuning::default()).await;
    let mut bytes = harness::noise(1, 2_000_000);
    nodes[0].push("mail", &bytes);
    bytes[1_000_000..1_000_100].fill(1);
    let id = nodes[0].push("mail", &bytes).snapshot;
    copy(&nodes[0], &nodes[1..2], id);
    let counter = Crasher::new(vec![], u64::MAX);
    let report = nodes[2].cluster.gather(id, counter.clone()).await.unwrap();
    assert_eq!(nodes[2].restored(id), bytes);
    let sizes: u64 = packs(&nodes[0], id).iter().map(|pack| pack.bytes).sum();
    assert!(report.bytes_fetched >= sizes && report.bytes_fetched <= 2 * sizes, "{report:?}");
    assert_eq!(counter.bytes.load(Ordering::SeqCst), sizes, "progress counts every byte");
    assert_eq!(counter.total.load(Ordering::SeqCst), sizes);
    assert_eq!(report.snapshots.last(), Some(&id));
    let again = nodes[2].cluster.gather(id, silent()).await.unwrap();
    assert_eq!((again.bytes_fetched, again.packs_fetched), (0, 0), "local packs are not fetched again");
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gather_survives_peers_that_crash() {
    let nodes = harness::start(4, &Tuning::default()).await;
    let bytes = harness::noise(2, 40 << 20);
    let id = nodes[0].push("mail", &bytes).snapshot;
    copy(&nodes[0], &nodes[1..3], id);
    let victims = vec![nodes[0].cluster.clone(), nodes[1].cluster.clone()];
    let crasher = Crasher::new(victims, 1 << 20);
    let report = nodes[3].cluster.gather(id, crasher.clone()).await.unwrap();
    assert_eq!(nodes[3].restored(id), bytes);
    let sizes: u64 = packs(&nodes[2], id).iter().map(|pack| pack.bytes).sum();
    assert!(report.bytes_fetched >= sizes && report.bytes_fetched < sizes + sizes / 10, "{report:?}");
    assert_eq!(crasher.bytes.load(Ordering::SeqCst), sizes);
    assert!(report.transfers_broken > 0, "{report:?}");
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gather_resumes_an_interrupted_one() {
    let nodes = harness::start(3, &Tuning::default()).await;
    let bytes = harness::noise(3, 40 << 20);
    let id = nodes[0].push("mail", &bytes).snapshot;
    copy(&nodes[0], &nodes[1..2], id);
    let counter = Crasher::new(vec![], u64::MAX);
    {
        let gathering = nodes[2].cluster.gather(id, counter.clone());
        tokio::pin!(gathering);
        let half = async {
            while counter.bytes.load(Ordering::SeqCst) < 20 << 20 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! { biased; () = half => {}, _ = &mut gathering => panic!("the gather finished too early") }
    }
    let again = Crasher::new(vec![], u64::MAX);
    let report = nodes[2].cluster.gather(id, again.clone()).await.unwrap();
    let sizes: u64 = packs(&nodes[0], id).iter().map(|pack| pack.bytes).sum();
    let total = again.total.load(Ordering::SeqCst);
    assert!(total < sizes || report.bytes_resumed > 0, "{report:?}");
    assert_eq!(again.bytes.load(Ordering::SeqCst), total, "resumed bytes count as progress");
    let kept = sizes - total + report.bytes_resumed;
    assert!(kept >= 20 << 20, "{report:?}");
    assert!(report.bytes_fetched < sizes - kept + (4 << 20), "{report:?}");
    assert_eq!(nodes[2].restored(id), bytes);
    let incoming = nodes[2].directory.path().join("store").join("incoming");
    assert_eq!(std::fs::read_dir(incoming).unwrap().count(), 0, "no partial download remains");
    harness::stop(&nodes).await;
}

/// Caches a node's correct group lists, so that it serves them even after its packs are damaged.
fn remember_lists(node: &TestNode, id: SnapshotId) {
    for pack in packs(node, id) {
        let values = node.store.pack_groups(pack.id).unwrap();
        node.cluster.layers().transfers.lists.insert(Piece::Pack(pack.id), Arc::new(values));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lying_peer_is_reported_and_its_groups_come_from_another() {
    let nodes = harness::start(3, &Tuning::default()).await;
    let bytes = harness::noise(4, 20 << 20);
    let id = nodes[0].push("mail", &bytes).snapshot;
    copy(&nodes[0], &nodes[1..2], id);
    remember_lists(&nodes[0], id);
    for path in nodes[0].pack_files() {
        let mut file = std::fs::read(&path).unwrap();
        file.iter_mut().step_by(10_000).for_each(|byte| *byte ^= 1);
        std::fs::write(&path, file).unwrap();
    }
    let report = nodes[2].cluster.gather(id, silent()).await.unwrap();
    assert_eq!(nodes[2].restored(id), bytes);
    assert_eq!(report.liars, [nodes[0].id()].into());
    assert!(!report.peers.contains_key(&nodes[0].id()), "no group from the liar is accepted: {report:?}");
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_packs_on_one_peer_do_not_fail_a_gather() {
    let nodes = harness::start(3, &Tuning::default()).await;
    let bytes = harness::noise(4, 2 << 20);
    let id = nodes[0].push("mail", &bytes).snapshot;
    copy(&nodes[0], &nodes[1..2], id);
    assert!(nodes[0].damage_packs() > 0);
    let ask =
        Request::GetGroups { pieces: packs(&nodes[1], id).iter().map(|pack| Piece::Pack(pack.id)).collect() };
    let report = nodes[2].cluster.gather(id, silent()).await.unwrap();
    assert_eq!(nodes[2].restored(id), bytes);
    assert!(report.liars.iter().all(|peer| *peer == nodes[0].id()), "{report:?}");
    let error = nodes[2].cluster.request(nodes[0].id(), ask, harness::TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("group list request"), "the request carries raw bytes: {error}");
    harness::stop(&nodes).await;
}

/// Regression: on a busy machine, a dial to the only holder timed out, and the gather ignored that node although it
/// still answered probes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reachable_node_is_queried_again_after_a_failed_dial() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let bytes = harness::noise(5, 1 << 20);
    let id = nodes[0].push("mail", &bytes).snapshot;
    let (layers, moment) = (nodes[1].cluster.layers(), Duration::from_millis(300));
    layers.net.links.bar(nodes[0].id(), moment, quic::CLOSE_REPLACED, "briefly barred");
    nodes[1].cluster.gather(id, silent()).await.unwrap();
    assert_eq!(nodes[1].restored(id), bytes);
    harness::stop(&nodes).await;
}

/// Regression: on a busy machine, the only surviving holder missed the first query, and the gather failed once the
/// other holders were gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_node_is_queried_again_once_the_others_are_gone() {
    let nodes = harness::start(3, &Tuning::default()).await;
    let bytes = harness::noise(6, 40 << 20);
    let id = nodes[0].push("mail", &bytes).snapshot;
    copy(&nodes[0], &nodes[1..2], id);
    // It lasts longer than the attempts to reach the crashed node, and than the probe timeout.
    let (layers, moment) = (nodes[2].cluster.layers(), Duration::from_secs(4));
    layers.net.links.bar(nodes[1].id(), moment, quic::CLOSE_REPLACED, "briefly barred");
    let crasher = Crasher::new(vec![nodes[0].cluster.clone()], 1 << 20);
    let report = nodes[2].cluster.gather(id, crasher).await.unwrap();
    assert_eq!(nodes[2].restored(id), bytes);
    assert!(report.peers.contains_key(&nodes[1].id()), "{report:?}");
    harness::stop(&nodes).await;
}

/// Regression: each pack took its own request and sync, so 300 small deltas were many times slower than one delta of
/// the same size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_deltas_take_as_few_requests_as_one_of_their_size() {
    compare_with_one_delta(100, StoreFormat::V2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; make test-long runs it"]
async fn long_three_hundred_deltas_take_as_few_requests_as_one_of_their_size() {
    // Format 2 merges a delta's packs before there are this many.
    compare_with_one_delta(300, StoreFormat::V1).await;
    compare_with_one_delta(250, StoreFormat::V2).await;
}

async fn compare_with_one_delta(deltas: usize, format: StoreFormat) {
    let mut requests = Vec::new();
    for pushes in [1, deltas] {
        let nodes = harness::start_as(3, &Tuning::default(), format).await;
        let mut bytes = vec![0; deltas * 65_536];
        nodes[0].push("mail", &bytes);
        let mut id = None;
        for push in 0..pushes {
            let part = bytes.len() / pushes;
            bytes[push * part..(push + 1) * part].copy_from_slice(&harness::noise(push as u64, part));
            id = Some(nodes[0].push("mail", &bytes).snapshot);
        }
        let id = id.unwrap();
        copy(&nodes[0], &nodes[1..2], id);
        assert!(packs(&nodes[0], id).len() >= pushes);
        let before = nodes[2].cluster.layers().net.requests_sent();
        let report = nodes[2].cluster.gather(id, silent()).await.unwrap();
        assert!(report.bytes_fetched > deltas as u64 * 65_536);
        requests.push(nodes[2].cluster.layers().net.requests_sent() - before);
        assert_eq!(nodes[2].restored(id), bytes);
        harness::stop(&nodes).await;
    }
    assert!(requests[1] <= 2 * requests[0] + 20, "{requests:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_name_the_unavailable_data() {
    let nodes = harness::start(3, &Tuning::default()).await;
    let unknown = SnapshotId::from_bytes([5; 32]);
    let error = nodes[2].cluster.gather(unknown, silent()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    assert!(error.to_string().contains("none of 2"), "{error}");

    let id = nodes[0].push("mail", &harness::noise(5, 1 << 20)).snapshot;
    nodes[0].damage_packs();
    let error = nodes[2].cluster.gather(id, silent()).await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unreachable), "{error}");

    nodes[0].cluster.shutdown().await;
    nodes[1].cluster.shutdown().await;
    let error = nodes[2].cluster.gather(id, silent()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unreachable, "{error}");
    harness::stop(&nodes).await;
}

/// Cancels as soon as the download starts.
struct Canceller(AtomicBool);

impl Progress for Canceller {
    fn total(&self, _bytes: u64) {
        self.0.store(true, Ordering::SeqCst);
    }

    fn advance(&self, _bytes: u64) {}

    fn cancelled(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_or_dropped_gather_leaves_no_temporary_files() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let bytes = harness::noise(6, 4 << 20);
    let id = nodes[0].push("mail", &bytes).snapshot;
    let canceller = Arc::new(Canceller(AtomicBool::new(false)));
    let error = nodes[1].cluster.gather(id, canceller).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Cancelled);
    let started = Crasher::new(vec![], u64::MAX);
    {
        let gathering = nodes[1].cluster.gather(id, started.clone());
        tokio::pin!(gathering);
        let under_way = async {
            while started.bytes.load(Ordering::SeqCst) == 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! { biased; () = under_way => {}, _ = &mut gathering => {} }
    }
    assert!(nodes[1].store.manifest(id).is_err());
    nodes[1].cluster.gather(id, silent()).await.unwrap();
    assert_eq!(nodes[1].restored(id), bytes);
    nodes[1].cluster.shutdown().await;
    // Each process has its own temporary directory.
    let processes = std::fs::read_dir(nodes[1].directory.path().join("store").join("tmp")).unwrap();
    let left: usize = processes.map(|own| std::fs::read_dir(own.unwrap().path()).unwrap().count()).sum();
    assert_eq!(left, 0, "no temporary file is left");
    harness::stop(&nodes).await;
}
