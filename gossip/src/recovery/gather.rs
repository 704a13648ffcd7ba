//! Gathers a snapshot: locates its packs, fetches them from several peers at once, and imports it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_mesh::error::{ErrorKind, RequestError};
use sustain_mesh::net::peer_score::Violation;
use sustain_proto::limits::MESSAGE_PACKS_MAX;
use sustain_proto::wire::{Request, Response, SnapshotSummary};
use sustain_proto::{Held, Manifest, NodeId, PackId, PackRef, ServiceName, SnapshotId, VersionedManifest};
use sustain_store::{NoProgress, Progress};
use tokio::time::Instant;

use crate::error::GatherError;
use crate::limits;
use crate::recovery::pack_download::PackDownload;
use crate::recovery::rebuild;
use crate::recovery::report::GatherReport;
use crate::recovery::store_job::blocking;
use crate::replication::driver::{BranchView, Replication};
use crate::transfer::SharedProgress;
use crate::transfer::Transfers;
use crate::transfer::fan_out::{FanOut, Scope, Search};
use crate::transfer::queries::known_manifest;

/// Packs by id.
pub(crate) type Packs = BTreeMap<PackId, PackRef>;

/// Gathers a snapshot into the local store. If the future is dropped, the next attempt reuses the data that has
/// arrived.
pub(crate) async fn gather(
    transfers: Arc<Transfers>,
    id: SnapshotId,
    progress: SharedProgress,
) -> Result<GatherReport, GatherError> {
    let manifests = manifests(&transfers, id).await?;
    let (lacking, mut report) = lacking(&transfers, id, &manifests).await?;
    fetch_packs(&transfers, id, lacking, progress, &mut report).await?;
    import(&transfers, id, manifests, &mut report).await?;
    Ok(report)
}

/// The packs of these manifests that are missing locally. Fetches the pages that list them.
pub(crate) async fn lacking(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    manifests: &[Vec<u8>],
) -> Result<(Packs, GatherReport), GatherError> {
    let mut report = GatherReport::default();
    let decoded = decode(manifests);
    let pages = decoded.iter().flat_map(|manifest| manifest.pages());
    fetch_missing(transfers, id, pages.copied().collect(), &mut report).await?;
    let (store, copy) = (transfers.store.clone(), manifests.to_vec());
    // This also makes the store look up the service's key, which is needed to read pack directories.
    let lacking = blocking(transfers, id, "list the packs", move || {
        store.packs_missing(&copy).map_err(|error| (error.kind().into(), error.into()))
    })
    .await?;
    report.packs_here = pack_count(&decoded).saturating_sub(lacking.len() + report.packs_fetched);
    Ok((lacking.into_iter().map(|pack| (pack.id, pack)).collect(), report))
}

/// Fetches those of a few packs that are missing locally, without reporting progress.
pub(crate) async fn fetch_missing(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    packs: Vec<PackRef>,
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    if packs.is_empty() {
        return Ok(());
    }
    let missing =
        missing_locally(transfers, id, packs.into_iter().map(|pack| (pack.id, pack)).collect()).await?;
    fetch_packs(transfers, id, missing, Arc::new(NoProgress), report).await
}

/// The subset of `packs` that is missing locally.
pub(crate) async fn missing_locally(
    transfers: &Transfers,
    id: SnapshotId,
    mut packs: Packs,
) -> Result<Packs, GatherError> {
    let store = transfers.store.clone();
    let left = transfers.net.tasks.blocking(move || {
        packs.retain(|pack, _| !store.has_pack(pack));
        packs
    });
    left.await.map_err(|_| GatherError::Cancelled { id })
}

/// The progress of one batch of packs, within a total that has been reported.
struct OfBatch(SharedProgress);

impl Progress for OfBatch {
    fn total(&self, _bytes: u64) {}

    fn advance(&self, bytes: u64) {
        self.0.advance(bytes);
    }

    fn cancelled(&self) -> bool {
        self.0.cancelled()
    }
}

/// Fetches packs, as many at a time as one message can ask for.
pub(crate) async fn fetch_packs(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    wanted: Packs,
    progress: SharedProgress,
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    if wanted.len() <= MESSAGE_PACKS_MAX {
        return fetch_batch(transfers, id, wanted, progress, report).await;
    }
    progress.total(wanted.values().map(|pack| pack.bytes).sum());
    let progress: SharedProgress = Arc::new(OfBatch(progress));
    let mut wanted = wanted.into_iter().peekable();
    while wanted.peek().is_some() {
        let batch = wanted.by_ref().take(MESSAGE_PACKS_MAX).collect();
        fetch_batch(transfers, id, batch, progress.clone(), report).await?;
    }
    Ok(())
}

/// Fetches complete packs from all peers that have them, and rebuilds the rest from fragments. Waits for distant and
/// unreachable peers only if the near ones do not have enough.
async fn fetch_batch(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    wanted: Packs,
    progress: SharedProgress,
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    if wanted.is_empty() {
        return Ok(());
    }
    let _gathers = transfers.in_flight.begin(wanted.keys().copied());
    let mut search = Search::new(Scope::Near);
    let near = match fetch_in(&mut search, transfers, id, wanted.clone(), progress.clone(), report).await {
        Err(error) if search.is_partial && is_shortage(&error) => error,
        outcome => return outcome,
    };
    let left = missing_locally(transfers, id, wanted).await?;
    let outcome = fetch_in(&mut Search::new(Scope::All), transfers, id, left, progress, report).await;
    outcome.map_err(|all| match (near, all) {
        // The failure of the earlier holders is more informative than the pack's absence afterwards.
        (near @ GatherError::Damaged { .. }, GatherError::Missing { .. })
        | (
            near @ GatherError::Unreachable { .. },
            GatherError::Missing { .. } | GatherError::NoPeers { .. },
        ) => near,
        (_, all) => all,
    })
}

/// Whether querying more peers might resolve the error.
fn is_shortage(error: &GatherError) -> bool {
    use GatherError::{Damaged, Missing, NoPeers, TooFew, Unreachable};
    matches!(error, NoPeers { .. } | Missing { .. } | Unreachable { .. } | Damaged { .. } | TooFew { .. })
}

/// Fetches packs, and fails once the peers in the search's scope have neither the packs nor enough fragments.
async fn fetch_in(
    search: &mut Search,
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    wanted: Packs,
    progress: SharedProgress,
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    let complete =
        PackDownload::new(transfers, id, wanted.clone(), progress.clone()).run(search, report).await;
    match complete {
        Err(
            error @ (GatherError::Missing { .. }
            | GatherError::Unreachable { .. }
            | GatherError::Damaged { .. }),
        ) => rebuild_packs(search, transfers, id, (wanted, error), progress, report).await,
        outcome => clean_up_if_full(transfers, outcome).await,
    }
}

/// Rebuilds the missing packs from fragments. `reason` is why they could not be fetched complete.
pub(crate) async fn rebuild_packs(
    search: &mut Search,
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    (wanted, reason): (Packs, GatherError),
    progress: SharedProgress,
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    let left = missing_locally(transfers, id, wanted).await?;
    let made = rebuild::rebuild(transfers, search, id, left, progress, report).await;
    clean_up_if_full(transfers, made.map_err(|other| more_informative(reason, other))).await
}

/// Removes partial downloads if the disk is full.
async fn clean_up_if_full(
    transfers: &Transfers,
    outcome: Result<(), GatherError>,
) -> Result<(), GatherError> {
    if outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::NoSpace) {
        remove_incoming(transfers).await;
    }
    outcome
}

/// Picks the more informative error. If no fragment exists at all, that is the one about complete packs.
fn more_informative(complete: GatherError, fragments: GatherError) -> GatherError {
    match fragments {
        GatherError::TooFew { found: 0, .. } => complete,
        other => other,
    }
}

/// Removes the partial downloads of earlier gathers.
async fn remove_incoming(transfers: &Transfers) {
    let store = transfers.store.clone();
    // If this is interrupted, the next gather removes them.
    let _ = transfers.net.tasks.blocking(move || store.remove_incoming()).await;
}

/// Imports a snapshot whose packs are all present.
pub(crate) async fn import(
    transfers: &Transfers,
    id: SnapshotId,
    manifests: Vec<Vec<u8>>,
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    let store = transfers.store.clone();
    report.snapshots = blocking(transfers, id, "import the manifests", move || {
        store.import(&manifests).map_err(|error| (error.kind().into(), error.into()))
    })
    .await?;
    remove_incoming(transfers).await;
    Ok(())
}

pub(crate) fn decode(manifests: &[Vec<u8>]) -> Vec<VersionedManifest> {
    manifests
        .iter()
        .filter_map(|bytes| VersionedManifest::decode(bytes).ok())
        .map(|(_, manifest)| manifest)
        .collect()
}

/// The number of files that these manifests list, directly or in pages.
pub(crate) fn pack_count(manifests: &[VersionedManifest]) -> usize {
    let named: BTreeSet<PackId> =
        manifests.iter().flat_map(|manifest| &manifest.packs).map(|pack| pack.id).collect();
    let pages = manifests.iter().filter_map(VersionedManifest::tree).flat_map(|tree| &tree.pages);
    named.len() + pages.map(|page| page.packs as usize).sum::<usize>()
}

/// The manifest of the snapshot's base, if it has one, followed by the snapshot's own.
pub(crate) async fn manifests(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
) -> Result<Vec<Vec<u8>>, GatherError> {
    let bytes = manifest(transfers, id).await?;
    let base = Manifest::decode(&bytes).ok().and_then(|(_, manifest)| manifest.base());
    Ok(match base {
        Some(base) => vec![manifest(transfers, base).await?, bytes],
        None => vec![bytes],
    })
}

/// One manifest, from the local store or the first peer that supplies it. It is verified against its id, which is its
/// hash.
async fn manifest(transfers: &Arc<Transfers>, id: SnapshotId) -> Result<Vec<u8>, GatherError> {
    let store = transfers.store.clone();
    if let Ok(Some(bytes)) = transfers.net.tasks.blocking(move || known_manifest(&store, id)).await {
        return Ok(bytes);
    }
    let mut query = FanOut::of_all(transfers, Request::GetManifest { id });
    let mut asked = 0;
    while let Some((peer, answer)) = query.next(Scope::All).await {
        match answer {
            Ok(Response::Manifest { bytes }) => {
                asked += 1;
                if Manifest::decode(&bytes).is_ok_and(|(found, _)| found == id) {
                    return Ok(bytes);
                }
                transfers.net.misbehaved(peer, Violation::CorruptData);
            }
            Ok(_) | Err(RequestError::Refused { .. } | RequestError::Improper { .. }) => asked += 1,
            Err(_) => {}
        }
    }
    Err(if asked == 0 { GatherError::NoPeers { id } } else { GatherError::Unknown { id, asked } })
}

/// The snapshots of a service that its primaries have signed, newest last. If a peer reports a newer one, waits
/// briefly for the signed catalog, which may be in transit.
pub(crate) async fn signed_snapshots(
    replication: &Replication,
    peers: Vec<NodeId>,
    service: &ServiceName,
) -> Vec<(SnapshotId, Held)> {
    let reported = ask_snapshots(&replication.transfers, peers, service.clone()).await;
    let held = |summary: &SnapshotSummary| Held { term: summary.term, seq: summary.seq };
    let newest_reported =
        reported.iter().flat_map(|(peer, list)| list.iter().map(|it| (held(it), *peer))).max();
    let mut ask_again = Instant::now();
    let until = ask_again + limits::SIGNED_PATIENCE;
    loop {
        let branches = replication.branches(service.clone()).await;
        // If a rebase has rewritten a snapshot, prefer the new form, because the old one may no longer exist. Until
        // the new form has spread, prefer the old one.
        let kept = branches.into_iter().flat_map(|BranchView { snapshots, replaced, .. }| {
            snapshots.into_iter().map(move |(id, held)| (held, !replaced.contains(&id), id))
        });
        let kept: BTreeSet<(Held, bool, SnapshotId)> = kept.collect();
        let signed: Vec<(SnapshotId, Held)> = kept.into_iter().map(|(held, _, id)| (id, held)).collect();
        let newest = signed.last().map(|(_, held)| *held);
        let Some((_, peer)) = newest_reported.filter(|(reported, _)| Some(*reported) > newest) else {
            return signed;
        };
        let now = Instant::now();
        if now >= until {
            tracing::warn!(peer = %peer.short(), %service, "a peer reports a snapshot that no primary has signed");
            return signed;
        }
        if now >= ask_again {
            replication.compare(peer).await;
            ask_again = now + limits::SIGNED_ASK;
        }
        tokio::time::sleep(limits::SIGNED_POLL).await;
    }
}

/// The snapshots of a service that each responding peer reports.
pub(crate) async fn ask_snapshots(
    transfers: &Arc<Transfers>,
    peers: Vec<NodeId>,
    service: ServiceName,
) -> Vec<(NodeId, Vec<SnapshotSummary>)> {
    let answers = ask_all(transfers, peers, &Request::Snapshots { service }).await;
    let lists = answers.into_iter().filter_map(|(peer, answer)| match answer {
        Response::Snapshots { list } => Some((peer, list)),
        _ => None,
    });
    lists.collect()
}

/// The responses of all peers that respond, sorted by peer.
pub(crate) async fn ask_all(
    transfers: &Arc<Transfers>,
    peers: Vec<NodeId>,
    request: &Request,
) -> Vec<(NodeId, Response)> {
    let mut query = FanOut::new(transfers, peers, request.clone());
    let mut found = Vec::new();
    while let Some((peer, answer)) = query.next(Scope::All).await {
        found.extend(answer.ok().map(|answer| (peer, answer)));
    }
    found.sort_unstable_by_key(|(peer, _)| *peer);
    found
}
