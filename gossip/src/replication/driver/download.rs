//! Downloads ranges of parts for the replicator. Each group is verified before it is written.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use sustain_base::error_chain;
use sustain_mesh::net::peer_score::Violation;
use sustain_mesh::net::pump;
use sustain_proto::limits::GROUP_BYTES;
use sustain_proto::wire::{Denial, Granted, Request as WireRequest, Response};
use sustain_proto::{NodeId, PackId, PackRef};
use tokio::sync::oneshot;

use super::disk_errors::Written as Kind;
use super::reproduction::Origin;
use super::{Input, Replication, wire};
use crate::limits;
use crate::replication::logic::{Event, Pack, Part, Ranges, Request};
use crate::replication::storage::{PartList, PartReceiver, ReplicaStore, ReplicaStoreError};
use crate::transfer::download::{Rejected, write_groups};

/// One request of the replicator to one peer.
pub(super) struct Download {
    pub(super) request: Request,
    pub(super) to: NodeId,
    pub(super) pack: Pack,
    pub(super) part: Part,
    pub(super) missing: Ranges,
    pub(super) is_stuck: bool,
    /// The part's receiver, if some of it has already arrived.
    pub(super) receiver: Option<Arc<PartReceiver>>,
    /// The pack's origin, if this node may be able to reproduce it.
    pub(super) origin: Option<Origin>,
}

/// The reason why a download failed.
enum Failure {
    Refused(Denial),
    /// The peer violated the protocol.
    Wrong(Violation, &'static str),
    Failed(String),
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

/// Runs a download and reports the result to the replicator.
pub(super) async fn run(replication: Arc<Replication>, replicas: Arc<ReplicaStore>, download: Download) {
    let (request, to) = (download.request, download.to);
    let event = match fetch(&replication, &replicas, download).await {
        Ok(()) => return,
        Err(Failure::Refused(denial)) => wire::denied(to, request, denial),
        Err(Failure::Wrong(violation, what)) => {
            replication.net.misbehaved(to, violation);
            tracing::warn!(peer = %to.short(), what, "a peer sent invalid data");
            Event::Wrong { request }
        }
        Err(Failure::Failed(reason)) => {
            tracing::debug!(peer = %to.short(), reason, "download failed");
            Event::Failed { request }
        }
    };
    replication.submit(Input::Event(event)).await;
}

/// Fails unless the disk has room for this many bytes of a pack. The failure is delayed, because the request is then
/// repeated.
async fn check_room(
    replication: &Arc<Replication>,
    replicas: &Arc<ReplicaStore>,
    pack: PackId,
    bytes: u64,
) -> Result<(), Failure> {
    let store = replicas.clone();
    let checked = replication.net.tasks.blocking(move || store.check_room(bytes, Some(pack))).await;
    let Err(error) = checked.map_err(|error| error.to_string())? else { return Ok(()) };
    replication.disk_errors.begin(Kind::Parts, error.to_string());
    if !replication.disk_errors.is_awaiting_room.swap(true, Ordering::SeqCst) {
        replication.net.tasks.spawn(await_room(replication.clone(), replicas.clone()));
    }
    tokio::time::sleep(limits::KEEP_AGAIN).await;
    Err(Failure::Failed(error.to_string()))
}

/// Ends the report of a shortage once there is room. No download may follow that would show it.
async fn await_room(replication: Arc<Replication>, replicas: Arc<ReplicaStore>) {
    loop {
        tokio::time::sleep(limits::KEEP_AGAIN).await;
        let replicas = replicas.clone();
        let has_room = move || replicas.check_room(limits::PACK_BUFFER_BYTES as u64, None).is_ok();
        if replication.net.tasks.blocking(has_room).await.unwrap_or(true) {
            break;
        }
    }
    replication.disk_errors.is_awaiting_room.store(false, Ordering::SeqCst);
    replication.disk_errors.end(Kind::Parts);
}

async fn fetch(
    replication: &Arc<Replication>,
    replicas: &Arc<ReplicaStore>,
    download: Download,
) -> Result<(), Failure> {
    // A pack that the store has, or that the log has collected, needs no further space.
    check_room(replication, replicas, download.pack.id, 0).await?;
    let is_local = obtain_locally(replication, &download).await;
    let Download { request, to, pack, part, missing, is_stuck, receiver, .. } = download;
    if is_local {
        let event = Event::Fetched { request, range: (0, pack.bytes), is_last: true };
        replication.submit(Input::Event(event)).await;
        return Ok(());
    }
    let query = WireRequest::Ask(wire::ask(part, &missing, is_stuck, receiver.is_none()));
    let opened = replication.net.request_stream(to, &query, replication.net.request_timeout()).await;
    let (answer, mut stream) = opened.map_err(|error| error_chain(&error))?;
    let Granted { range, groups, sheet } = match answer {
        Response::Granted(granted) => granted,
        Response::Denied(denial) => return Err(Failure::Refused(denial)),
        _ => return Err(Failure::Wrong(Violation::Improper, "unexpected response type")),
    };
    let bytes = pack.part_bytes(part.which);
    let is_aligned = range.1 % GROUP_BYTES == 0 || range.1 == bytes;
    let is_asked = Ranges::one(range.0, range.1).without(&missing).is_empty();
    if !is_asked || !is_aligned {
        return Err(Failure::Wrong(Violation::Improper, "a range that was not requested"));
    }
    replication.submit(Input::Event(wire::granted(to, request, range))).await;
    let receiver = match receiver {
        Some(receiver) => receiver,
        None => begin(replication, request, (part, bytes), PartList { values: groups, sheet }).await?,
    };
    let mut at = range.0;
    while at < range.1 {
        let wanted = (range.1 - at).min(limits::PACK_BUFFER_BYTES as u64);
        check_room(replication, replicas, pack.id, wanted).await?;
        let (received, end) = pump::fill(&mut stream, wanted as usize, replication.net.stall_timeout()).await;
        let is_last = at + wanted == range.1 && end.is_ok();
        let (writer, stops) = (receiver.clone(), (at, bytes));
        let written = replication.net.tasks.blocking(move || write(&writer, stops, &received)).await;
        let written = written.map_err(|error| error.to_string())?;
        if written.to > at {
            let range = (at, written.to);
            let event = Event::Fetched { request, range, is_last: is_last && written.failure.is_none() };
            replication.submit(Input::Event(event)).await;
        }
        if let Some(failure) = written.failure {
            return Err(failure);
        }
        end.map_err(|error| error_chain(&error))?;
        at = written.to;
    }
    Ok(())
}

/// Returns whether the store has the pack without a download: it was gathered, was listed before, or is reproduced now.
async fn obtain_locally(replication: &Replication, download: &Download) -> bool {
    let Download { request, to, pack, .. } = *download;
    if download.receiver.is_some() || pack.cut.is_some() {
        return false;
    }
    if is_stored(replication, &pack).await {
        return true;
    }
    let Some(origin) = download.origin.clone() else { return false };
    // Each grant renews the request's deadline.
    let renew = async {
        loop {
            tokio::time::sleep(limits::REPRODUCTION_RENEWAL).await;
            replication.submit(Input::Event(wire::granted(to, request, (0, pack.bytes)))).await;
        }
    };
    let reference = PackRef { id: pack.id, bytes: pack.bytes };
    tokio::select! {
        () = Box::pin(replication.reproducer.attempt(&replication.transfers, reference, origin)) => {}
        () = renew => {}
    }
    is_stored(replication, &pack).await
}

async fn is_stored(replication: &Replication, pack: &Pack) -> bool {
    let (store, id) = (replication.transfers.store.clone(), pack.id);
    replication.net.tasks.blocking(move || store.has_pack(&id)).await.unwrap_or(false)
}

/// Opens a part for receiving, and reports the ranges that an earlier process already wrote.
async fn begin(
    replication: &Replication,
    request: Request,
    (part, bytes): (Part, u64),
    list: PartList,
) -> Result<Arc<PartReceiver>, Failure> {
    let (answer, opened) = oneshot::channel();
    replication.submit(Input::Open { part, list, answer }).await;
    let opened = opened.await.map_err(|_| Failure::Failed("the part is no longer wanted".to_owned()))?;
    let receiver = opened.map_err(|error| {
        if is_peer_fault(&error) {
            Failure::Wrong(Violation::InvalidList, "an invalid group list or fragment manifest")
        } else {
            Failure::Failed(error_chain(&error))
        }
    })?;
    for range in present_ranges(&receiver.here(), bytes).iter() {
        replication.submit(Input::Event(Event::Fetched { request, range, is_last: false })).await;
    }
    Ok(receiver)
}

/// Whether the peer caused the error.
fn is_peer_fault(error: &ReplicaStoreError) -> bool {
    matches!(error, ReplicaStoreError::List { .. } | ReplicaStoreError::WrongSheet { .. })
}

/// The byte ranges of the groups that are present.
fn present_ranges(groups: &[bool], bytes: u64) -> Ranges {
    let mut ranges = Ranges::default();
    for (start, _) in (0..).step_by(GROUP_BYTES as usize).zip(groups).filter(|(_, is_here)| **is_here) {
        ranges.insert(start, (start + GROUP_BYTES).min(bytes));
    }
    ranges
}

struct Written {
    /// The offset up to which data was written.
    to: u64,
    failure: Option<Failure>,
}

/// Verifies and writes the complete groups in `received`, which starts at offset `from`.
fn write(receiver: &PartReceiver, (from, part_bytes): (u64, u64), received: &[u8]) -> Written {
    let first = (from / GROUP_BYTES) as usize;
    let start = |group: usize| from + (group - first) as u64 * GROUP_BYTES;
    let group_bytes = |group| part_bytes.saturating_sub(start(group)).min(GROUP_BYTES) as usize;
    let (sizes, rejected) =
        write_groups(first, received, group_bytes, |group, bytes| receiver.write(group, bytes));
    let failure = rejected.map(|rejected| match rejected {
        Rejected::Mismatch => Failure::Wrong(Violation::CorruptData, "a group that does not match its hash"),
        Rejected::Store(error) => Failure::Failed(error_chain(&error)),
    });
    Written { to: from + sizes.iter().sum::<u64>(), failure }
}
