//! Replays a voter's log up to a snapshot, so that replication can reproduce the snapshot's packs.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use sustain_base::error_chain;
use sustain_gossip::{Cluster, InLog, LogSource};
use sustain_log::limits::MIRROR_CACHED_CHUNKS_MAX;
use sustain_log::{Approach, Base, Changes, CheckpointKey, Entry, Mirror, Overlay};
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, KeyId, PackRef, Region, RegionName, ServiceName, chunk_bytes_at};
use sustain_store::{LoggedChunks, SnapshotReader, Store};
use sustain_vmdriver::REGION_RAM;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::log::LogReplicas;
use crate::limits;

pub(crate) fn checkpoint_key(store: &Store, id: KeyId) -> Option<CheckpointKey> {
    Some(CheckpointKey::new(id, &store.log_secret(id)?).with_pack_key(store.service_key(id)?))
}

/// The snapshot at which a replay begins.
struct Stored<'a> {
    store: &'a Store,
    reader: SnapshotReader,
    key: Option<CheckpointKey>,
}

impl Base for Stored<'_> {
    fn read_chunk(&mut self, region: &RegionName, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        let stored = self.reader.regions().iter().find(|stored| stored.name == *region);
        let buffer = &mut buffer[..chunk_bytes_at(stored.map_or(0, |stored| stored.bytes), position)];
        self.reader.read_chunk(region, position, buffer).map(drop).map_err(io::Error::other)
    }

    fn key(&mut self, id: KeyId) -> Option<&CheckpointKey> {
        self.key = checkpoint_key(self.store, id);
        self.key.as_ref()
    }
}

/// Replays entries on a stored snapshot, and returns what they change.
pub(crate) fn changes_after(
    store: &Store,
    start: SnapshotSummary,
    entries: &[Entry],
) -> Result<Changes, Box<dyn Error + Send + Sync>> {
    let reader = store.open_snapshot(start.id)?;
    let mut overlay = Overlay::new(Held { term: start.term, seq: start.seq }, reader.regions());
    let mut base = Stored { store, reader, key: None };
    for entry in entries {
        overlay.replay(entry, &mut base)?;
    }
    Ok(overlay.changes())
}

type Replay = Mirror<Option<LoggedChunks>>;

fn has_memory(regions: &[Region]) -> bool {
    regions.iter().any(|region| region.name.as_str() == REGION_RAM)
}

/// Replays the entries that follow a stored snapshot, as far as an earlier replay has not.
fn replay(
    store: &Store,
    earlier: Option<Replay>,
    start: SnapshotSummary,
    entries: &[Entry],
    sharers: usize,
) -> Result<Replay, Box<dyn Error + Send + Sync>> {
    let reader = store.open_snapshot(start.id)?;
    let key = reader.manifest().key;
    let regions = reader.regions().to_vec();
    let stored = Held { term: start.term, seq: start.seq };
    let mirror = earlier.unwrap_or_else(|| Mirror::new(stored, &regions));
    let offer = |chunks| store.offer_chunks(key, chunks).ok();
    let mut mirror =
        mirror.advance((stored, &regions), entries, &mut Stored { store, reader, key: None }, offer)?;
    let chunks_max =
        if has_memory(&regions) { MIRROR_CACHED_CHUNKS_MAX } else { limits::DISK_CACHED_CHUNKS_MAX };
    mirror.shrink_cache(chunks_max / sharers);
    Ok(mirror)
}

#[derive(Clone)]
struct Replayer {
    store: Store,
    logs: LogReplicas,
    /// Each service's replay, and when it is dropped. The map stays locked during a replay, so one runs at a time.
    replays: Arc<Mutex<BTreeMap<ServiceName, (Replay, Instant)>>>,
}

impl Replayer {
    /// Finds the way to a snapshot, and waits for its entry, which the snapshot's announcement may have overtaken.
    async fn approach(&self, service: &ServiceName, snapshot: Held) -> Option<Approach> {
        let deadline = Instant::now() + limits::RESTORE_POINT_WAIT;
        loop {
            let logs = self.logs.clone();
            let service = service.clone();
            match spawn_blocking(move || logs.approach(&service, snapshot)).await.ok()? {
                Some(Approach::Awaited) if Instant::now() < deadline => {
                    sleep(limits::RESTORE_POINT_POLL).await
                }
                approach => return approach,
            }
        }
    }

    /// Gives the store a pack that the log has collected. Returns false if the log lacks it.
    async fn adopt(&self, service: &ServiceName, pack: PackRef) -> bool {
        let Self { store, logs, .. } = self.clone();
        let service = service.clone();
        let adopt = move || {
            let Some(file) = logs.complete_pack(&service, pack.id) else { return false };
            let adopted = store.adopt_pack(pack, &file);
            if let Err(error) = &adopted {
                tracing::warn!(%service, error = error_chain(error), "cannot use a pack of the log");
            }
            adopted.is_ok()
        };
        spawn_blocking(adopt).await.unwrap_or(false)
    }
}

#[async_trait]
impl LogSource for Replayer {
    async fn find(&self, service: &ServiceName, snapshot: Held, pack: PackRef) -> InLog {
        let Some(approach) = self.approach(service, snapshot).await else { return InLog::Absent };
        if self.adopt(service, pack).await {
            return InLog::Adopted;
        }
        let Approach::Replay(start, _) = approach else {
            let is_passed = self.replays.lock().await.get(service).is_some_and(|(it, _)| it.has(snapshot));
            return if is_passed { InLog::Changes } else { InLog::Absent };
        };
        let store = self.store.clone();
        match spawn_blocking(move || store.manifest(start.id)).await {
            Ok(Ok((manifest, _))) if has_memory(&manifest.regions) || !self.logs.is_rapid(service) => {
                InLog::Changes
            }
            Ok(Ok(_)) => InLog::RapidDiskChanges,
            Ok(Err(_)) | Err(_) => InLog::Absent,
        }
    }

    async fn replay(&self, service: &ServiceName, snapshot: Held) -> bool {
        let Some(approach) = self.approach(service, snapshot).await else { return false };
        let mut replays = self.replays.lock().await;
        if replays.get(service).is_some_and(|(replay, _)| replay.has(snapshot)) {
            return true;
        }
        let Approach::Replay(start, entries) = approach else { return false };
        let earlier = replays.remove(service).map(|(replay, _)| replay);
        let store = self.store.clone();
        let sharers = self.logs.sharers(service);
        let replayed = spawn_blocking(move || replay(&store, earlier, start, &entries, sharers)).await;
        match replayed.unwrap_or_else(|error| Err(error.into())) {
            Ok(replay) => replays.insert(service.clone(), (replay, Instant::now() + limits::REPLAY_KEPT)),
            Err(error) => {
                tracing::debug!(%service, error = error_chain(&*error), "the log does not yield a snapshot");
                return false;
            }
        };
        true
    }
}

/// Makes this node's logs a source of chunks for replication, and frees unused replays and their cache.
pub(crate) async fn run(cluster: Cluster, store: Store, logs: LogReplicas) {
    let replayer = Replayer { store: store.clone(), logs, replays: Arc::default() };
    let replays = replayer.replays.clone();
    cluster.reproduce_from(Box::new(replayer));
    loop {
        sleep(limits::REPLAY_KEPT / 4).await;
        replays.lock().await.retain(|_, (_, expires)| *expires > Instant::now());
        store.shrink_idle_cache();
    }
}
