//! Starting from a partially gathered snapshot.

use std::collections::BTreeSet;
use std::path::PathBuf;

use sustain_proto::{ChunkId, Manifest, PackId, PackRef, RegionName, SnapshotId, StoreFormat};
use sustain_store::{DirectoryTarget, ForeignError, NoProgress, ReadError};

use super::gathering::{copy, silent};
use super::harness::{self, TestNode};
use crate::recovery::remote::{PartError, RemoteSnapshot, fetch_from};
use crate::recovery::{gather, start};
use crate::{Cluster, ErrorKind, GatherReport, Started, Tuning};

const CHUNK: usize = sustain_proto::limits::CHUNK_BYTES;

fn disk_name() -> RegionName {
    RegionName::new("disk0").unwrap()
}

/// Pushes a base and a delta of a service whose disk fills packs of its own.
fn push(node: &TestNode, seed: u64) -> (SnapshotId, Vec<u8>) {
    let (mut ram, mut disk) = (harness::noise(seed, 2 << 20), harness::noise(seed + 1, 40 << 20));
    node.push_regions("mail", &[("ram", &ram), ("disk0", &disk)]);
    ram[..1_000].fill(1);
    disk[..CHUNK].fill(2);
    (node.push_regions("mail", &[("ram", &ram), ("disk0", &disk)]).snapshot, disk)
}

async fn start(cluster: &Cluster, id: SnapshotId) -> Result<Started, crate::GatherError> {
    cluster.gather_to_start(id, vec![disk_name()]).await
}

/// The disk's chunks that are still remote: position, pack and id.
fn elsewhere(snapshot: &RemoteSnapshot) -> Vec<(usize, PackRef, ChunkId)> {
    let reader = snapshot.reader();
    let mut buffer = vec![0; CHUNK];
    let look = |position: u64| match reader.read_chunk(&disk_name(), position, &mut buffer) {
        Err(ReadError::Elsewhere { pack, chunk }) => Some((position as usize, pack, chunk)),
        other => {
            other.unwrap();
            None
        }
    };
    reader.data_positions(&disk_name()).filter_map(look).collect()
}

async fn fetch_all(cluster: &Cluster, snapshot: &RemoteSnapshot, disk: &[u8]) {
    let chunks = elsewhere(snapshot);
    assert!(chunks.len() > 100, "{}", chunks.len());
    for (position, pack, chunk) in chunks {
        let plain = cluster.fetch_chunk(snapshot, pack, chunk).await.unwrap();
        assert!(plain == disk[position * CHUNK..][..CHUNK], "chunk {position}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_fetches_the_eager_packs_and_the_rest_follows_on_demand_or_by_gather() {
    start_and_fetch_the_rest(StoreFormat::V1).await;
    start_and_fetch_the_rest(StoreFormat::V2).await;
}

async fn start_and_fetch_the_rest(format: StoreFormat) {
    let nodes = harness::start_as(3, &Tuning::default(), format).await;
    let (id, disk) = push(&nodes[0], 1);
    copy(&nodes[0], &nodes[1..2], id);
    let needed: u64 = nodes[0].store.packs_needed(id).unwrap().iter().map(|pack| pack.bytes).sum();
    let (cluster, store) = (&nodes[2].cluster, &nodes[2].store);
    let Started { report, remote } = start(cluster, id).await.unwrap();
    let remote = remote.unwrap();
    let fetched = needed - remote.bytes_left();
    assert!(report.bytes_fetched >= fetched && report.bytes_fetched <= 2 * fetched, "{report:?}");
    let is_listed = format == StoreFormat::V2;
    assert_eq!(report.snapshots.len(), if is_listed { 2 } else { 0 });
    assert!(remote.bytes_left() >= 16 << 20, "{report:?}");
    assert_eq!(store.manifest(id).is_ok(), is_listed, "only format 2 lists a partial snapshot");

    fetch_all(cluster, &remote, &disk).await;
    let on_demand = remote.bytes_on_demand();
    assert!(
        on_demand > 0 && on_demand <= 4 * remote.bytes_left(),
        "{on_demand}: read-ahead fetches about four chunks at a time"
    );
    assert_eq!(
        start(cluster, id).await.unwrap().report.bytes_fetched,
        0,
        "complete packs are not fetched again"
    );

    let whole = cluster.gather(id, silent()).await.unwrap();
    assert!(whole.bytes_fetched >= needed - fetched && whole.bytes_fetched < needed, "{whole:?}");
    assert_eq!((remote.bytes_left(), elsewhere(&remote).len()), (0, 0), "an open reader sees new packs");
    let again = start(cluster, id).await.unwrap();
    assert!(again.remote.is_none() && again.report.bytes_fetched == 0, "{again:?}");
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_lazy_regions_everything_is_gathered() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let (id, _) = push(&nodes[0], 5);
    let started = nodes[1].cluster.gather_to_start(id, Vec::new()).await.unwrap();
    assert!(started.remote.is_none());
    assert_eq!(started.report.snapshots.last(), Some(&id));
    // A service without the lazy region is gathered completely, because all of its packs contain memory.
    let small = nodes[0].push("web", &harness::noise(7, 1 << 20)).snapshot;
    assert!(start(&nodes[1].cluster, small).await.unwrap().remote.is_none());
    assert!(nodes[1].store.manifest(small).is_ok());
    harness::stop(&nodes).await;
}

/// A guest waits for these chunks, and no other node may have them. Regression: a quarantined pack could not be read
/// at all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn intact_chunks_of_a_quarantined_pack_are_served() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let (id, disk) = push(&nodes[0], 12);
    let remote = start(&nodes[1].cluster, id).await.unwrap().remote.unwrap();
    assert!(nodes[0].damage_packs() > 0);
    for pack in nodes[0].store.packs_needed(id).unwrap() {
        assert!(nodes[0].store.set_aside_if_damaged(pack.id).unwrap());
        assert!(!nodes[0].store.has_pack(&pack.id));
    }
    let (mut sound, mut lacking) = (0, 0);
    for (position, pack, chunk) in elsewhere(&remote) {
        match nodes[1].cluster.fetch_chunk(&remote, pack, chunk).await {
            Ok(plain) => {
                sound += 1;
                assert!(plain == disk[position * CHUNK..][..CHUNK], "chunk {position}");
            }
            Err(_) => lacking += 1,
        }
    }
    assert!(sound > 100 && (1..20).contains(&lacking), "{sound} chunks are intact, {lacking} are missing");
    // A node that starts only now gets the same, unless the damaged data is needed at once.
    match start(&nodes[1].cluster, id).await {
        Ok(Started { remote: Some(_), .. }) => {}
        other => panic!("{other:?}"),
    }
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_chunk_is_rejected_and_fetched_from_another_peer() {
    let nodes = harness::start(3, &Tuning::default()).await;
    let (id, disk) = push(&nodes[0], 10);
    copy(&nodes[0], &nodes[1..2], id);
    let remote = start(&nodes[2].cluster, id).await.unwrap().remote.unwrap();
    assert!(nodes[0].damage_packs() > 0);
    let mut lies = 0;
    for (position, pack, chunk) in elsewhere(&remote) {
        match fetch_from(&nodes[2].cluster.layers().transfers, &remote, nodes[0].id(), pack, chunk).await {
            Ok(chunks) => assert!(chunks[0].1 == disk[position * CHUNK..][..CHUNK]),
            Err(PartError::Foreign(ForeignError::Wrong { .. })) => lies += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(lies > 0, "no damaged byte was read");
    fetch_all(&nodes[2].cluster, &remote, &disk).await;
    harness::stop(&nodes).await;
}

/// Overwrites packs with valid packs of the same size from another service, which gives them false directories.
fn exchange_packs(liar: &TestNode) -> usize {
    let sized = |path: &PathBuf| (std::fs::metadata(path).unwrap().len(), path.clone());
    let mut files: Vec<_> = liar.pack_files().iter().map(sized).collect();
    files.sort();
    let mut exchanged = 0;
    for pair in files.windows(2) {
        if pair[0].0 == pair[1].0 {
            std::fs::copy(&pair[1].1, &pair[0].1).unwrap();
            exchanged += 1;
        }
    }
    exchanged
}

/// If no honest peer has the directories, all packs are fetched completely and the corruption is reported.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn false_directories_are_detected_and_an_honest_peer_is_used() {
    let nodes = harness::start_as(3, &Tuning::default(), StoreFormat::V1).await;
    let (id, disk) = push(&nodes[0], 20);
    copy(&nodes[0], &nodes[1..2], id);
    let (other, _) = push(&nodes[0], 30);
    assert_ne!(other, id);
    assert!(exchange_packs(&nodes[0]) > 0);
    nodes[1].cluster.shutdown().await;
    let error = start(&nodes[2].cluster, id).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");

    let honest = nodes[1].restart().await;
    nodes[2].recorder.forget();
    nodes[2].wait_reachable(&[nodes[1].id()]).await;
    let started = start(&nodes[2].cluster, id).await.unwrap();
    match started.remote {
        Some(remote) => fetch_all(&nodes[2].cluster, &remote, &disk).await,
        None => assert!(nodes[2].store.manifest(id).is_ok()),
    }
    honest.shutdown().await;
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_peers_are_replaced_and_used_again_when_they_return() {
    let nodes = harness::start(3, &Tuning::default()).await;
    let (id, disk) = push(&nodes[0], 40);
    copy(&nodes[0], &nodes[1..2], id);
    let cluster = &nodes[2].cluster;
    let remote = start(cluster, id).await.unwrap().remote.unwrap();
    nodes[0].cluster.crash();
    fetch_all(cluster, &remote, &disk).await;
    nodes[1].cluster.shutdown().await;
    // Workers append blocks in any order, so read-ahead may have cached any chunks, but not all of these.
    let mut error = None;
    for (_, pack, chunk) in elsewhere(&remote).into_iter().take(crate::limits::CHUNKS_AHEAD_MAX + 1) {
        error = cluster.fetch_chunk(&remote, pack, chunk).await.err();
        if error.is_some() {
            break;
        }
    }
    let error = error.unwrap();
    assert!(error.to_string().contains("no peer supplied chunk"), "{error}");
    let back = nodes[1].restart().await;
    nodes[2].recorder.forget();
    nodes[2].wait_reachable(&[nodes[1].id()]).await;
    fetch_all(cluster, &remote, &disk).await;
    back.shutdown().await;
    harness::stop(&nodes).await;
}

/// An election falls back to an older snapshot if one is unavailable, so a VM must not start with part of its disk
/// permanently missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_fails_if_a_lazy_pack_has_no_holder() {
    let nodes = harness::start_as(2, &Tuning::default(), StoreFormat::V1).await;
    let (id, _) = push(&nodes[0], 50);
    let pack = nodes[0].store.packs_needed(id).unwrap().into_iter().max_by_key(|pack| pack.bytes).unwrap();
    nodes[0].damage_packs();
    assert!(nodes[0].store.set_aside_if_damaged(pack.id).unwrap());
    let error = start(&nodes[1].cluster, id).await.unwrap_err();
    assert!(
        matches!(&error, crate::GatherError::Missing { missing, .. } if *missing == [pack.id]),
        "{error}"
    );
    harness::stop(&nodes).await;
}

/// Regression: the fallback to quarantined copies failed on another pack, and the error named only that one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_missing_pack_is_reported_even_if_another_is_damaged() {
    let nodes = harness::start_as(3, &Tuning::default(), StoreFormat::V1).await;
    let (id, _) = push(&nodes[0], 60);
    let remote = start(&nodes[2].cluster, id).await.unwrap().remote.unwrap();
    let can_wait: BTreeSet<PackId> = elsewhere(&remote).iter().map(|(_, pack, _)| pack.id).collect();
    nodes[2].cluster.shutdown().await;
    let mut others = nodes[0].store.packs_needed(id).unwrap();
    others.retain(|pack| !can_wait.contains(&pack.id));
    let needed = others.iter().max_by_key(|pack| pack.bytes).unwrap();
    let lost = *can_wait.first().unwrap();
    assert_eq!(nodes[0].damage_packs_if(|pack| *pack == needed.id || *pack == lost), 2);
    assert!(nodes[0].store.set_aside_if_damaged(lost).unwrap());
    let error = start(&nodes[1].cluster, id).await.unwrap_err();
    let is_named = matches!(&error, crate::GatherError::Missing { missing, .. } if *missing == [lost]);
    assert!(is_named, "{error}");
    harness::stop(&nodes).await;
}

/// Regression: a snapshot could be read only once it was complete.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_opened_while_its_packs_are_being_fetched() {
    open_while_fetching(StoreFormat::V1).await;
    open_while_fetching(StoreFormat::V2).await;
}

async fn open_while_fetching(format: StoreFormat) {
    let nodes = harness::start_as(2, &Tuning::default(), format).await;
    let (id, disk) = push(&nodes[0], 8);
    let (transfers, store) = (&nodes[1].cluster.layers().transfers, &nodes[1].store);
    let manifests = gather::manifests(transfers, id).await.unwrap();
    let (lacking, _) = gather::lacking(transfers, id, &manifests).await.unwrap();
    let (sender, opened) = tokio::sync::oneshot::channel();
    let on_opened = Box::new(move |reader| sender.send(reader).unwrap());
    let opening = start::open_ahead(transfers, id, (&manifests, &lacking), on_opened);
    // Fetch only the last packs, which contain the indexes and none of the disk.
    let lists = manifests.iter().map(|bytes| Manifest::decode(bytes).unwrap().1.packs);
    let last: gather::Packs = lists.map(|packs| *packs.last().unwrap()).map(|pack| (pack.id, pack)).collect();
    let fetching = async {
        let mut report = GatherReport::default();
        gather::fetch_packs(transfers, id, last, silent(), &mut report).await.unwrap();
    };
    tokio::join!(opening, fetching);
    let reader = opened.await.unwrap();
    assert!(!reader.packs_elsewhere().is_empty());

    let (cluster, runtime) = (nodes[1].cluster.clone(), tokio::runtime::Handle::current());
    let out = tempfile::tempdir().unwrap();
    let target = DirectoryTarget::new(out.path());
    let wait = move || runtime.block_on(cluster.gather(id, silent())).unwrap().packs_fetched > 0;
    let written = tokio::task::spawn_blocking(move || {
        reader.restore_as_it_comes(&target, &NoProgress, &wait).unwrap();
    });
    written.await.unwrap();
    assert!(std::fs::read(out.path().join("disk0")).unwrap() == disk && store.manifest(id).is_ok());
    harness::stop(&nodes).await;
}
