//! Runs audits: requests random groups of the data that nodes have acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::wire::{Request, Response};
use sustain_proto::{GroupList, NodeId, PackId, Piece, Sheet};
use sustain_store::NoProgress;
use tokio::sync::mpsc;

use crate::limits;
use crate::replication::audit::{Audit, Finding, Sample};
use crate::replication::driver::Replication;
use crate::replication::logic::{Pack, Which};
use crate::replication::storage::ReplicaStore;
use crate::transfer::download::{Downloader, Event, Target, Wanted};
use crate::transfer::serve;

/// Audits until the cluster stops.
pub(crate) async fn run(replication: Arc<Replication>) {
    let mut reported = BTreeSet::new();
    loop {
        tokio::time::sleep(limits::AUDIT_LOOK).await;
        let Some((acknowledgements, replicas)) = replication.acknowledgements().await else { continue };
        let audits = replication.audits.lock().next_of(
            &acknowledgements,
            &replication.net.peers.ids(),
            replication.net.now_ms(),
        );
        for audit in audits {
            let (known, replicas) = (replication.clone(), replicas.clone());
            replication.net.tasks.spawn(async move {
                let finding = perform(&known, &replicas, &audit).await;
                tracing::debug!(peer = %audit.node.short(), ?finding, "audit finished");
                known.audits.lock().found(audit.node, finding, known.net.now_ms());
            });
        }
        report_failing(&replication, &mut reported).await;
    }
}

/// Tells the replicator which nodes fail audits, if that has changed. Only this task does so, which keeps the updates
/// in order.
async fn report_failing(replication: &Replication, reported: &mut BTreeSet<NodeId>) {
    let failing = replication.audits.lock().failing();
    for node in failing.symmetric_difference(reported) {
        let Some(name) = replication.net.peers.get(node).map(|peer| peer.name) else { continue };
        if failing.contains(node) {
            tracing::warn!(node = %node.short(), name, "node failed an audit: its data is missing or damaged");
        } else {
            tracing::info!(node = %node.short(), name, "node passes audits again");
        }
    }
    if failing != *reported {
        replication.doubt(failing.clone()).await;
        *reported = failing;
    }
}

/// Runs an audit, and retries once if the transfer fails. A fragment that is found damaged while being read aborts
/// the transfer, and is reported as absent on the retry.
pub(crate) async fn perform(
    replication: &Arc<Replication>,
    replicas: &Arc<ReplicaStore>,
    audit: &Audit,
) -> Finding {
    match ask(replication, replicas, audit).await {
        Finding::Silent => ask(replication, replicas, audit).await,
        finding => finding,
    }
}

async fn ask(replication: &Arc<Replication>, replicas: &Arc<ReplicaStore>, audit: &Audit) -> Finding {
    let Some(pieces) = pieces(replication, replicas, audit).await else { return Finding::Silent };
    let mut lists = local_lists(replication, &pieces).await;
    let unlisted: BTreeMap<Piece, u64> = pieces
        .iter()
        .filter(|(piece, _)| !lists.contains_key(piece))
        .map(|(piece, sample)| (*piece, sample.pack.part_bytes(sample.part.which)))
        .collect();
    if !unlisted.is_empty() {
        let (downloader, events) = Downloader::new(&replication.transfers, Arc::new(NoProgress));
        let asking = downloader.lists(0, audit.node, unlisted.into_iter().collect());
        let ((), (received, finding)) = tokio::join!(asking, collect(replication, &pieces, events));
        if finding != Finding::Sound {
            return finding;
        }
        lists.extend(received);
    }
    let wanted = pieces.iter().filter_map(|(piece, Sample { group, .. })| {
        let list = lists.get(piece).filter(|list| *group < list.count())?.clone();
        Some(Wanted { piece: *piece, target: Target::VerifyOnly(list), groups: *group..*group + 1 })
    });
    let (downloader, events) = Downloader::new(&replication.transfers, Arc::new(NoProgress));
    let asking = downloader.groups(0, audit.node, wanted.collect());
    let ((), (_, finding)) = tokio::join!(asking, collect(replication, &pieces, events));
    finding
}

/// Collects the lists in a peer's response, and derives the finding.
async fn collect(
    replication: &Replication,
    pieces: &[(Piece, Sample)],
    mut events: mpsc::Receiver<Event>,
) -> (BTreeMap<Piece, Arc<GroupList>>, Finding) {
    let part = |piece: Piece| pieces.iter().find(|(of, _)| *of == piece).map(|(_, sample)| sample.part);
    let (mut lists, mut finding) = (BTreeMap::new(), Finding::Sound);
    while let Some(event) = events.recv().await {
        match event {
            Event::Listed(_, piece, list) => _ = lists.insert(piece, Arc::new(list)),
            Event::Invalid(peer, piece, what) => {
                replication.net.misbehaved(peer, what);
                finding = part(piece).map_or(finding, Finding::Wrong);
            }
            Event::Absent(.., piece) if finding == Finding::Sound => {
                finding = part(piece).map_or(finding, Finding::Absent);
            }
            Event::Ended(_, Some(reason)) if finding == Finding::Sound => {
                tracing::debug!(reason, "audit got no response");
                finding = Finding::Silent;
            }
            _ => {}
        }
    }
    (lists, finding)
}

/// Resolves the samples to piece ids. Returns `None` if a needed fragment manifest is neither stored locally nor
/// supplied by the node.
async fn pieces(
    replication: &Arc<Replication>,
    replicas: &Arc<ReplicaStore>,
    audit: &Audit,
) -> Option<Vec<(Piece, Sample)>> {
    let cut = audit.samples.iter().filter(|sample| sample.part.which != Which::Whole);
    let packs: BTreeMap<PackId, Pack> = cut.map(|sample| (sample.pack.id, sample.pack)).collect();
    let (known, wanted) = (replicas.clone(), packs.clone());
    let here = replication.net.tasks.blocking(move || {
        let sheet = |pack: &Pack| Some((pack.id, known.sheet(pack).ok()??.sheet));
        wanted.values().filter_map(sheet).collect::<BTreeMap<PackId, Sheet>>()
    });
    let mut sheets = here.await.ok()?;
    let lacking: Vec<PackId> = packs.keys().filter(|pack| !sheets.contains_key(pack)).copied().collect();
    if !lacking.is_empty() {
        let request = Request::GetSheets { packs: lacking.clone() };
        let answer = replication.net.request(audit.node, &request, replication.net.request_timeout()).await;
        let Ok(Response::Sheets { sheets: given }) = answer else { return None };
        let checked = lacking.iter().zip(given).filter_map(|(pack, sheet)| {
            Some((*pack, replicas.check_sheet(packs.get(pack)?, sheet).ok()?.sheet))
        });
        sheets.extend(checked);
    }
    let piece = |sample: &Sample| match sample.part.which {
        Which::Whole => Some((Piece::Pack(sample.pack.id), *sample)),
        Which::Fragment(index) => {
            let id = sheets.get(&sample.pack.id)?.fragments.get(usize::from(index))?;
            Some((Piece::Fragment(*id), *sample))
        }
    };
    audit.samples.iter().map(piece).collect()
}

/// The group lists that are known locally: those of stored pieces and of single-group pieces. They spare the audited
/// node from reading a whole pack.
async fn local_lists(
    replication: &Arc<Replication>,
    pieces: &[(Piece, Sample)],
) -> BTreeMap<Piece, Arc<GroupList>> {
    let bytes = |sample: &Sample| sample.pack.part_bytes(sample.part.which);
    let pieces: BTreeMap<Piece, u64> = pieces.iter().map(|(piece, sample)| (*piece, bytes(sample))).collect();
    let known = replication.clone();
    let made = replication.net.tasks.blocking(move || {
        let list = |(piece, bytes): (Piece, u64)| {
            let single = GroupList::single(*piece.root(), bytes);
            Some((piece, Arc::new(single.or_else(|| serve::checked_list(&known.transfers, piece))?)))
        };
        pieces.into_iter().filter_map(list).collect()
    });
    made.await.unwrap_or_default()
}
