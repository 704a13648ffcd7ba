//! Opens a snapshot before all of its packs have arrived.
//!
//! [`gather_and_read`] lets a restore write data while the gather is running. [`gather_to_start`] fetches only what a
//! VM needs to start, and leaves the rest to be fetched while it runs:
//!
//! ```text
//! manifests ─▶ locate packs ─▶ directories ─▶ packs with indexes ─▶ packs with eager regions ─▶ restore
//!                 │              └ contradict the manifests: try other peers, then fetch everything
//!                 └ some have no holder: rebuild from fragments, or read from quarantined copies
//! ```
//!
//! The index of a format 2 base says in which pack each chunk is. No directories are then needed in advance, and
//! holders are sought for a bounded number of packs, so the time to start does not follow the size of the lazy regions:
//!
//! ```text
//! manifests ─▶ pages, and the delta's packs ─▶ packs of the eager regions ─▶ holders ─▶ import ─▶ restore
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::limits::MESSAGE_PACKS_MAX;
use sustain_proto::wire::{Request, Response};
use sustain_proto::{NodeId, PackId, PackRef, RegionName, SnapshotId, VersionedManifest};
use sustain_store::{
    Capabilities, ForeignDirectory, ImportError, Later, NoProgress, Partial, SnapshotReader,
};
use tokio::task::JoinSet;

use crate::error::GatherError;
use crate::limits;
use crate::recovery::gather::{self, Packs};
use crate::recovery::remote::{Directories, RemoteSnapshot, read_directory};
use crate::recovery::report::GatherReport;
use crate::recovery::store_job::blocking;
use crate::transfer::fan_out::{FanOut, Scope, Search};
use crate::transfer::{SharedProgress, Transfers};

/// A snapshot that is ready for a VM to start from.
#[derive(Debug)]
pub struct Started {
    /// The statistics of the gather.
    pub report: GatherReport,
    /// The snapshot, if part of it is still on other nodes. The local store then lists it only if it is of format
    /// 2. `None` if it is complete locally.
    pub remote: Option<RemoteSnapshot>,
}

type Holders = BTreeMap<PackId, BTreeSet<NodeId>>;
type Given = Vec<(NodeId, ForeignDirectory)>;

pub(crate) async fn gather_to_start(
    transfers: Arc<Transfers>,
    id: SnapshotId,
    lazy: Vec<RegionName>,
) -> Result<Started, GatherError> {
    let manifests = gather::manifests(&transfers, id).await?;
    let decoded = gather::decode(&manifests);
    if !lazy.is_empty() && decoded.iter().all(|manifest| manifest.format().has_trees()) {
        return start_from_tree(&transfers, id, (manifests, &decoded), &lazy).await;
    }
    let (mut lacking, mut report) = gather::lacking(&transfers, id, &manifests).await?;
    if !lacking.is_empty() && !lazy.is_empty() {
        let (holders, lost) = find_holders(&transfers, id, &mut lacking, &mut report).await?;
        let sought = (&manifests[..], &lazy[..], &lacking, &holders);
        match (lazily(&transfers, id, sought, &mut report).await, lost) {
            (Ok(Some(remote)), _) => return Ok(Started { report, remote: Some(remote) }),
            (Err(error @ (GatherError::Store { .. } | GatherError::Cancelled { .. })), _) => {
                return Err(error);
            }
            // Missing packs are more informative than any other error.
            (_, Some(error)) | (Err(error), None) => return Err(error),
            (Ok(None), None) => {}
        }
    }
    let (left, _) = gather::lacking(&transfers, id, &manifests).await?;
    gather::fetch_packs(&transfers, id, left, Arc::new(NoProgress), &mut report).await?;
    gather::import(&transfers, id, manifests, &mut report).await?;
    Ok(Started { report, remote: None })
}

/// Implements [`gather_to_start`] for format 2.
async fn start_from_tree(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    (manifests, decoded): (Vec<Vec<u8>>, &[VersionedManifest]),
    lazy: &[RegionName],
) -> Result<Started, GatherError> {
    let mut report = GatherReport::default();
    if is_complete(transfers, id).await? {
        report.packs_here = gather::pack_count(decoded);
        gather::import(transfers, id, manifests, &mut report).await?;
        return Ok(Started { report, remote: None });
    }
    let first = decoded.iter().flat_map(|manifest| match manifest.base() {
        Some(_) => &manifest.packs[..],
        None => manifest.pages(),
    });
    gather::fetch_missing(transfers, id, first.copied().collect(), &mut report).await?;
    let opened = open(transfers, id, (&manifests, lazy, &Given::new()), &mut report).await?;
    let Some(reader) = opened else {
        // The import says what is wrong with the snapshot.
        let (left, _) = gather::lacking(transfers, id, &manifests).await?;
        gather::fetch_packs(transfers, id, left, Arc::new(NoProgress), &mut report).await?;
        gather::import(transfers, id, manifests, &mut report).await?;
        return Ok(Started { report, remote: None });
    };
    let list = transfers.net.tasks.blocking(move || (reader.packs_elsewhere(), reader));
    let (absent, reader) = list.await.map_err(|_| GatherError::Cancelled { id })?;
    check_supply(transfers, id, &absent, &mut report).await?;
    let store = transfers.store.clone();
    report.snapshots = blocking(transfers, id, "import the manifests", move || {
        store.import_remote(&manifests).map_err(|error| (error.kind().into(), error.into()))
    })
    .await?;
    let is_complete = is_complete(transfers, id).await?;
    Ok(Started {
        report,
        remote: (!is_complete).then(|| RemoteSnapshot::new(reader, Directories::default())),
    })
}

/// Fails if an absent pack is lost on every node, so that a takeover falls back to an older snapshot instead of
/// starting a guest that cannot read its disk. `absent` is oldest first. Only the newest packs are sought, because an
/// older snapshot is likely to need the others too.
async fn check_supply(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    absent: &[PackRef],
    report: &mut GatherReport,
) -> Result<(), GatherError> {
    let newest: Packs = absent.iter().rev().take(MESSAGE_PACKS_MAX).map(|pack| (pack.id, *pack)).collect();
    if newest.is_empty() {
        return Ok(());
    }
    let (held, _) =
        ask_all(&mut Search::new(Scope::Reachable), transfers, id, &newest).await.unwrap_or_default();
    let unheld = newest.into_iter().filter(|(pack, _)| !held.contains_key(pack));
    let mut sample: Packs = unheld.take(limits::UNHELD_PACKS_TRIED).collect();
    if sample.is_empty() {
        return Ok(());
    }
    let (holders, Some(lost)) = find_holders(transfers, id, &mut sample, report).await? else {
        return Ok(());
    };
    // Most chunks of a quarantined copy are intact.
    directories(transfers, &sample, &holders, &BTreeSet::new()).await.map(drop).ok_or(lost)
}

/// Whether the store lists a snapshot and has all its packs.
async fn is_complete(transfers: &Transfers, id: SnapshotId) -> Result<bool, GatherError> {
    let store = transfers.store.clone();
    let is_complete =
        move || store.has_snapshot(&id) && store.packs_absent(id, 1).is_ok_and(|packs| packs.is_empty());
    transfers.net.tasks.blocking(is_complete).await.map_err(|_| GatherError::Cancelled { id })
}

/// Gathers a snapshot, and passes a reader to `opened` while the packs are still arriving. See [`open_ahead`].
pub(crate) async fn gather_and_read(
    transfers: Arc<Transfers>,
    id: SnapshotId,
    progress: SharedProgress,
    opened: Opened,
) -> Result<GatherReport, GatherError> {
    let manifests = gather::manifests(&transfers, id).await?;
    let (lacking, mut report) = gather::lacking(&transfers, id, &manifests).await?;
    let opening = async {
        open_ahead(&transfers, id, (&manifests, &lacking), opened).await;
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        fetched = gather::fetch_packs(&transfers, id, lacking.clone(), progress, &mut report) => fetched?,
        never = opening => match never {},
    }
    gather::import(&transfers, id, manifests, &mut report).await?;
    Ok(report)
}

/// Receives the snapshot's reader, at most once.
pub(crate) type Opened = Box<dyn FnOnce(SnapshotReader) + Send>;

/// Calls `opened` as soon as the snapshot's indexes have arrived, while another future fetches the packs.
///
/// Does not call it if little is missing, if more packs are than one message can ask for, or if some pack exists only
/// as fragments. It also gives up on any error, which the gather itself will report.
pub(crate) async fn open_ahead(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    (manifests, lacking): (&[Vec<u8>], &Packs),
    opened: Opened,
) {
    let bytes: u64 = lacking.values().map(|pack| pack.bytes).sum();
    if bytes < limits::OPENED_AHEAD_BYTES_MIN || lacking.len() > MESSAGE_PACKS_MAX {
        return;
    }
    let Ok((holders, _)) = ask_all(&mut Search::new(Scope::All), transfers, id, lacking).await else {
        return;
    };
    if holders.len() < lacking.len() {
        return;
    }
    let Some(given) = directories(transfers, lacking, &holders, &BTreeSet::new()).await else { return };
    let directories: Vec<ForeignDirectory> = given.into_iter().map(|(_, directory)| directory).collect();
    loop {
        let (store, manifests, directories) =
            (transfers.store.clone(), manifests.to_vec(), directories.clone());
        let partial = transfers
            .net
            .tasks
            .blocking(move || store.open_partial(&manifests, &directories, Later::Packs))
            .await;
        let mut awaited: Packs = match partial {
            Ok(Ok(Partial::Open(reader))) => return opened(*reader),
            Ok(Ok(Partial::Lacking(packs))) => packs.into_iter().map(|pack| (pack.id, pack)).collect(),
            Ok(Err(error)) => {
                tracing::debug!(
                    error = error_chain(&error),
                    "cannot open the snapshot before it is complete"
                );
                return;
            }
            Err(_) => return,
        };
        while !awaited.is_empty() {
            tokio::time::sleep(limits::OPENED_AHEAD_LOOK).await;
            let Ok(left) = gather::missing_locally(transfers, id, awaited).await else { return };
            awaited = left;
        }
    }
}

/// Runs [`ask_holders`] on all reachable peers, because a pack that a distant peer has complete need not be rebuilt
/// before the start. Waits for unreachable peers only if that does not suffice.
async fn find_holders(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    lacking: &mut Packs,
    report: &mut GatherReport,
) -> Result<(Holders, Option<GatherError>), GatherError> {
    let mut search = Search::new(Scope::Reachable);
    match ask_holders(&mut search, transfers, id, lacking, report).await {
        Ok((_, Some(_))) | Err(GatherError::NoPeers { .. }) if search.is_partial => {
            ask_holders(&mut Search::new(Scope::All), transfers, id, lacking, report).await
        }
        found => found,
    }
}

/// Locates the holders of complete packs. Packs without a holder are rebuilt from fragments and removed from
/// `lacking`.
///
/// If there are too few fragments, the error is returned next to the holders instead of failing. Peers may still have
/// quarantined copies in which most chunks are intact, and the guest may never need the others.
async fn ask_holders(
    search: &mut Search,
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    lacking: &mut Packs,
    report: &mut GatherReport,
) -> Result<(Holders, Option<GatherError>), GatherError> {
    let (holders, asked) = ask_all(search, transfers, id, lacking).await?;
    let missing: Packs = lacking
        .iter()
        .filter(|(pack, _)| !holders.contains_key(*pack))
        .map(|(id, pack)| (*id, *pack))
        .collect();
    if missing.is_empty() {
        return Ok((holders, None));
    }
    let reason = GatherError::Missing { id, missing: missing.keys().copied().collect(), asked };
    let made =
        gather::rebuild_packs(search, transfers, id, (missing, reason), Arc::new(NoProgress), report).await;
    *lacking = gather::missing_locally(transfers, id, std::mem::take(lacking)).await?;
    match made {
        Ok(()) => Ok((holders, None)),
        Err(error @ (GatherError::Missing { .. } | GatherError::TooFew { .. })) => Ok((holders, Some(error))),
        Err(error) => Err(error),
    }
}

/// Fetches the packs that are needed at once, and opens the rest through their directories. Returns `None` if the
/// directories are unavailable or no pack remains missing.
async fn lazily(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    (manifests, lazy, lacking, holders): (&[Vec<u8>], &[RegionName], &Packs, &Holders),
    report: &mut GatherReport,
) -> Result<Option<RemoteSnapshot>, GatherError> {
    let mut suspects = BTreeSet::new();
    while let Some(given) = directories(transfers, lacking, holders, &suspects).await {
        if let Some(reader) = open(transfers, id, (manifests, lazy, &given), report).await? {
            if reader.packs_elsewhere().is_empty() {
                return Ok(None);
            }
            let mut directories = Directories::default();
            given.into_iter().for_each(|(peer, directory)| directories.put(peer, directory));
            return Ok(Some(RemoteSnapshot::new(reader, directories)));
        }
        // There is no way to tell which directory is false.
        suspects.extend(given.iter().map(|(peer, _)| *peer));
    }
    Ok(None)
}

/// Fetches the packs that must be complete, and opens the snapshot. Returns `None` if the directories contradict it.
async fn open(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    (manifests, lazy, given): (&[Vec<u8>], &[RegionName], &Given),
    report: &mut GatherReport,
) -> Result<Option<SnapshotReader>, GatherError> {
    // This terminates: a fetched pack is read through its own directory, so each round needs fewer packs.
    loop {
        let (store, manifests, lazy) = (transfers.store.clone(), manifests.to_vec(), lazy.to_vec());
        let directories: Vec<_> = given.iter().map(|(_, directory)| directory.clone()).collect();
        let opened = blocking(transfers, id, "open the packs", move || {
            match store.open_partial(&manifests, &directories, Later::Regions(&lazy)) {
                Ok(opened) => Ok(Some(opened)),
                Err(error @ ImportError::Contradiction { .. }) => {
                    tracing::warn!(error = error_chain(&error), "pack directories contradict the manifest");
                    Ok(None)
                }
                Err(error) => Err((error.kind().into(), error.into())),
            }
        });
        match opened.await? {
            None => return Ok(None),
            Some(Partial::Open(reader)) => return Ok(Some(*reader)),
            Some(Partial::Lacking(packs)) => {
                let wanted = packs.into_iter().map(|pack| (pack.id, pack)).collect();
                gather::fetch_packs(transfers, id, wanted, Arc::new(NoProgress), report).await?;
            }
        }
    }
}

/// Queries all peers until every pack has a holder or the search's scope has responded. Also returns the number of
/// responses.
async fn ask_all(
    search: &mut Search,
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    packs: &Packs,
) -> Result<(Holders, usize), GatherError> {
    let mut query = FanOut::of_all(transfers, Request::HavePacks { ids: packs.keys().copied().collect() });
    let mut holders = Holders::new();
    let mut asked = 0;
    while holders.len() < packs.len() {
        let Some((peer, answer)) = query.next(search.scope).await else {
            search.close(&query);
            return if asked == 0 { Err(GatherError::NoPeers { id }) } else { Ok((holders, asked)) };
        };
        if let Ok(Response::Having { packs: having }) = answer {
            asked += 1;
            for pack in having.into_iter().filter(|pack| packs.contains_key(pack)) {
                holders.entry(pack).or_default().insert(peer);
            }
        }
    }
    Ok((holders, asked))
}

/// Fetches each pack's directory from a peer that is not suspect. Returns `None` if one is unavailable or they exceed
/// the memory limit.
async fn directories(
    transfers: &Arc<Transfers>,
    packs: &Packs,
    holders: &Holders,
    suspects: &BTreeSet<NodeId>,
) -> Option<Given> {
    let mut waiting: VecDeque<PackRef> = packs.values().copied().collect();
    let mut asking = JoinSet::new();
    let mut given = Given::new();
    let mut records = 0;
    loop {
        while asking.len() < limits::DIRECTORIES_AT_ONCE {
            let Some(pack) = waiting.pop_front() else { break };
            let holds = |peer: &NodeId| holders.get(&pack.id).is_some_and(|holders| holders.contains(peer));
            let mut peers = transfers.membership.request_order();
            peers.retain(|peer| !suspects.contains(peer));
            // Peers that have not responded yet may also have the pack.
            peers.sort_by_key(|peer| (!transfers.net.reachability.reachable(peer), !holds(peer)));
            let transfers = transfers.clone();
            asking.spawn(async move { directory(&transfers, pack, peers).await });
        }
        let Some(answer) = asking.join_next().await else { return Some(given) };
        let (peer, directory) = answer.ok()??;
        records += directory.records();
        if records > limits::FOREIGN_RECORDS_MAX {
            return None;
        }
        given.push((peer, directory));
    }
}

async fn directory(
    transfers: &Transfers,
    pack: PackRef,
    peers: Vec<NodeId>,
) -> Option<(NodeId, ForeignDirectory)> {
    for peer in peers {
        match read_directory(transfers, peer, pack, transfers.net.request_timeout()).await {
            Ok(directory) => return Some((peer, directory)),
            Err(error) => {
                let error = error_chain(&error);
                tracing::debug!(peer = %peer.short(), pack = %pack.id.short(), error, "cannot fetch a pack directory");
            }
        }
    }
    None
}
