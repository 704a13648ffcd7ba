//! Gathers a snapshot: asks who has what, fetches the packs from several peers at once, imports (P11, P21).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use sustain_proto::wire::{Request, Response, SnapshotSummary};
use sustain_proto::{Held, Manifest, NodeId, PackId, PackRef, ServiceName, SnapshotId};
use tokio::time::Instant;

use crate::error::{ErrorKind, GatherError, RequestError};
use crate::limits;
use crate::net::peer_score::What;
use crate::recovery::pack_download::Gathering;
use crate::recovery::rebuild;
use crate::replication::driver::{BranchView, Replication};
use crate::transfer::SharedProgress;
use crate::transfer::Transfers;
use crate::transfer::fan_out::{FanOut, Ring, Search};
use crate::transfer::queries::known_manifest;

/// Packs by their ids.
pub(crate) type Packs = BTreeMap<PackId, PackRef>;

/// What gathering took.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct GatherReport {
    /// Bytes of packs received, those for nothing included.
    pub bytes_fetched: u64,
    /// Bytes of packs that came in an earlier gathering, which did not come to its end.
    pub bytes_resumed: u64,
    /// Packs that came from other nodes.
    pub packs_fetched: usize,
    /// Those of them that were made of fragments.
    pub packs_rebuilt: usize,
    /// Packs that were here before.
    pub packs_here: usize,
    /// Transfers that broke off or stalled and went on with the same or another peer.
    pub transfers_broken: usize,
    /// Bytes received from each peer.
    pub peers: BTreeMap<NodeId, u64>,
    /// Peers that sent wrong bytes.
    pub liars: BTreeSet<NodeId>,
    /// What was imported, the base first.
    pub snapshots: Vec<SnapshotId>,
}

/// Gathers a snapshot into this node's store. Dropping the future leaves what came, which the next attempt need not
/// fetch. Who wants to read what is here meanwhile is given the snapshot.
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

/// What is to be had of others for these manifests.
pub(crate) async fn lacking(
    transfers: &Transfers,
    id: SnapshotId,
    manifests: &[Vec<u8>],
) -> Result<(Packs, GatherReport), GatherError> {
    let packs = packs(manifests);
    let (store, copy) = (transfers.store.clone(), manifests.to_vec());
    // The store looks for the key of their service from then on, by which directories are read.
    let lacking = blocking(transfers, id, "list the packs", move || {
        store.packs_lacking(&copy).map_err(|error| (error.kind().into(), boxed(error)))
    })
    .await?;
    let report = GatherReport { packs_here: packs.len() - lacking.len(), ..GatherReport::default() };
    let wanted = lacking.iter().filter_map(|pack| packs.get(pack).map(|found| (*pack, *found)));
    Ok((wanted.collect(), report))
}

/// Those of these packs that are not here.
pub(crate) async fn not_here(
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

/// Fetches packs: whole, from all peers that have them; what none has is made of fragments. Far and lost peers are
/// waited for only if the near ones don't have enough (P11).
pub(crate) async fn fetch_packs(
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
    let mut search = Search::new(Ring::Near);
    let near = match fetch_in(&mut search, transfers, id, wanted.clone(), progress.clone(), report).await {
        Err(error) if search.is_partial && is_lack(&error) => error,
        outcome => return outcome,
    };
    let left = not_here(transfers, id, wanted).await?;
    let outcome = fetch_in(&mut Search::new(Ring::All), transfers, id, left, progress, report).await;
    outcome.map_err(|all| match (near, all) {
        // What became of those who had it says more than that they have it no longer.
        (near @ GatherError::Damaged { .. }, GatherError::Missing { .. })
        | (
            near @ GatherError::Unreachable { .. },
            GatherError::Missing { .. } | GatherError::NoPeers { .. },
        ) => near,
        (_, all) => all,
    })
}

/// Whether other peers might help.
fn is_lack(error: &GatherError) -> bool {
    use GatherError::{Damaged, Missing, NoPeers, TooFew, Unreachable};
    matches!(error, NoPeers { .. } | Missing { .. } | Unreachable { .. } | Damaged { .. } | TooFew { .. })
}

/// Fetches packs, and gives up when those of a ring have neither them nor enough fragments.
async fn fetch_in(
    search: &mut Search,
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    wanted: Packs,
    progress: SharedProgress,
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    let whole =
        Gathering::new(transfers.clone(), id, wanted.clone(), progress.clone()).run(search, report).await;
    match whole {
        Err(
            error @ (GatherError::Missing { .. }
            | GatherError::Unreachable { .. }
            | GatherError::Damaged { .. }),
        ) => make_packs(search, transfers, id, (wanted, error), progress, report).await,
        outcome => tidied(transfers, outcome).await,
    }
}

/// Makes those packs of fragments that are not here: nobody gives them whole, for this reason.
pub(crate) async fn make_packs(
    search: &mut Search,
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    (wanted, reason): (Packs, GatherError),
    progress: SharedProgress,
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    let left = not_here(transfers, id, wanted).await?;
    let made = rebuild::rebuild(transfers, search, id, left, progress, report).await;
    tidied(transfers, made.map_err(|other| clearer(reason, other))).await
}

/// Where the disk is full, what fills it and is of no use goes.
async fn tidied(transfers: &Transfers, outcome: Result<(), GatherError>) -> Result<(), GatherError> {
    if outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::NoSpace) {
        remove_incoming(transfers).await;
    }
    outcome
}

/// Where there is no fragment of a pack at all, what was wrong with the whole packs says more.
fn clearer(whole: GatherError, fragments: GatherError) -> GatherError {
    match fragments {
        GatherError::TooFew { found: 0, .. } => whole,
        other => other,
    }
}

/// Removes what earlier gatherings have left.
async fn remove_incoming(transfers: &Transfers) {
    let store = transfers.store.clone();
    // Where that is interrupted, the next one removes it.
    let _ = transfers.net.tasks.blocking(move || store.remove_incoming()).await;
}

/// Makes the snapshot one of this store: all its packs are here.
pub(crate) async fn import(
    transfers: &Transfers,
    id: SnapshotId,
    manifests: Vec<Vec<u8>>,
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    let store = transfers.store.clone();
    report.snapshots = blocking(transfers, id, "import the manifests", move || {
        store.import(&manifests).map_err(|error| (error.kind().into(), boxed(error)))
    })
    .await?;
    remove_incoming(transfers).await;
    Ok(())
}

pub(crate) fn boxed(
    error: impl std::error::Error + Send + Sync + 'static,
) -> Box<dyn std::error::Error + Send + Sync> {
    Box::new(error)
}

type StoreFailure = (ErrorKind, Box<dyn std::error::Error + Send + Sync>);

pub(crate) async fn blocking<T: Send + 'static>(
    transfers: &Transfers,
    id: SnapshotId,
    action: &'static str,
    work: impl FnOnce() -> Result<T, StoreFailure> + Send + 'static,
) -> Result<T, GatherError> {
    match transfers.net.tasks.blocking(work).await {
        Ok(done) => done.map_err(|(kind, source)| GatherError::Store { id, action, source, kind }),
        Err(_) => Err(GatherError::Cancelled { id }),
    }
}

fn packs(manifests: &[Vec<u8>]) -> Packs {
    let manifests = manifests.iter().filter_map(|bytes| Manifest::decode(bytes).ok());
    manifests.flat_map(|(_, manifest)| manifest.packs).map(|pack| (pack.id, pack)).collect()
}

/// The snapshot's manifest, after that of its base.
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

/// One manifest, from here or from whichever peer answers first. Its id is its hash: nobody can lie.
async fn manifest(transfers: &Arc<Transfers>, id: SnapshotId) -> Result<Vec<u8>, GatherError> {
    let store = transfers.store.clone();
    if let Ok(Some(bytes)) = transfers.net.tasks.blocking(move || known_manifest(&store, id)).await {
        return Ok(bytes);
    }
    let mut canvass = FanOut::of_all(transfers, Request::GetManifest { id });
    let mut asked = 0;
    while let Some((peer, answer)) = canvass.next(Ring::All).await {
        match answer {
            Ok(Response::Manifest { bytes }) => {
                asked += 1;
                if Manifest::decode(&bytes).is_ok_and(|(found, _)| found == id) {
                    return Ok(bytes);
                }
                transfers.net.misbehaved(peer, What::WrongBytes);
            }
            Ok(_) | Err(RequestError::Refused { .. } | RequestError::Improper { .. }) => asked += 1,
            Err(_) => {}
        }
    }
    Err(if asked == 0 { GatherError::NoPeers { id } } else { GatherError::Unknown { id, asked } })
}

/// The snapshots of a service that its servers have kept by the cluster, newest last, by what they have signed. Where a
/// peer has something newer, its server's word of it may be on its way, and is waited for a little.
pub(crate) async fn signed_snapshots(
    replication: &Replication,
    peers: Vec<NodeId>,
    service: &ServiceName,
) -> Vec<(SnapshotId, Held)> {
    let told = ask_snapshots(&replication.transfers, peers, service.clone()).await;
    let held = |summary: &SnapshotSummary| Held { term: summary.term, seq: summary.seq };
    let newest_told = told.iter().flat_map(|(peer, list)| list.iter().map(|it| (held(it), *peer))).max();
    let mut ask_again = Instant::now();
    let until = ask_again + limits::SIGNED_PATIENCE;
    loop {
        let lines = replication.lines(service.clone()).await;
        // Of a snapshot that a rebase has described anew, the new form goes before the old one, which may be nowhere
        // any more; while the new one has not spread, it is the other way round.
        let kept = lines.into_iter().flat_map(|BranchView { snapshots, replaced, .. }| {
            snapshots.into_iter().map(move |(id, held)| (held, !replaced.contains(&id), id))
        });
        let kept: BTreeSet<(Held, bool, SnapshotId)> = kept.collect();
        let signed: Vec<(SnapshotId, Held)> = kept.into_iter().map(|(held, _, id)| (id, held)).collect();
        let newest = signed.last().map(|(_, held)| *held);
        let Some((_, peer)) = newest_told.filter(|(told, _)| Some(*told) > newest) else { return signed };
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

/// What each of these peers has of a service, as far as they answer.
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

/// What each of these peers answers, as far as they do.
pub(crate) async fn ask_all(
    transfers: &Arc<Transfers>,
    peers: Vec<NodeId>,
    request: &Request,
) -> Vec<(NodeId, Response)> {
    let mut canvass = FanOut::new(transfers, peers, request.clone());
    let mut found = Vec::new();
    while let Some((peer, answer)) = canvass.next(Ring::All).await {
        found.extend(answer.ok().map(|answer| (peer, answer)));
    }
    found.sort_unstable_by_key(|(peer, _)| *peer);
    found
}
