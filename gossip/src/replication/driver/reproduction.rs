//! Reproduces a pack from data that this node has already, instead of downloading it.
//!
//! A voter has the contents of a synchronous service's snapshot in its log, and every replica has the chunks that a
//! rebase rewrites. Each pack gets one attempt, after whose failure it is downloaded. Reproducing the
//! scattered writes of a disk decodes a chunk for each, so a voter on a fast link downloads those.

use std::collections::VecDeque;
use std::error::Error;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use parking_lot::Mutex;
use sustain_base::error_chain;
use sustain_proto::{Held, NodeId, PackId, PackRef, ServiceName};
use sustain_store::{ForeignError, Reproduction, Store, behind};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::link_speed::LinkSpeed;
use crate::limits;
use crate::replication::logic::{Catalog, Entry, Pack};
use crate::transfer::Transfers;
use crate::transfer::fetch::read_part;

/// What this node's log of a service has of a snapshot's pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InLog {
    /// Nothing.
    Absent,
    /// The log had collected the pack, and has given it to the store.
    Adopted,
    /// Changes of a disk that arrive so rapidly that a download may be quicker than their replay, which reads each
    /// changed chunk from the store.
    RapidDiskChanges,
    /// Other changes. A replay has most chunks of a memory already, and the hot standby needs them too.
    Changes,
}

/// This node's checkpoint logs, as a source of packs.
#[async_trait]
pub trait LogSource: Send + Sync {
    /// Looks for a pack that was written for this snapshot.
    async fn find(&self, service: &ServiceName, snapshot: Held, pack: PackRef) -> InLog;

    /// Replays the log up to the snapshot, and offers the changed chunks to the store. Returns false if that fails.
    async fn replay(&self, service: &ServiceName, snapshot: Held) -> bool;
}

type Failure = Box<dyn Error + Send + Sync>;

/// Where a pack comes from.
#[derive(Debug, Clone)]
pub(super) struct Origin {
    service: ServiceName,
    primary: NodeId,
    /// The snapshot that it was written for. For a staged pack, this is the newest that the rebase may have rewritten.
    snapshot: Held,
    is_staged: bool,
}

impl Origin {
    /// The origin of a pack, if its size makes it worth reproducing. The holder of an erasure-coded pack also needs
    /// the fragment manifest, which arrives with a download.
    pub(super) fn of(pack: &Pack, catalog: &Catalog) -> Option<Self> {
        if pack.cut.is_some() || !limits::REPRODUCED_BYTES.contains(&pack.bytes) {
            return None;
        }
        // The entry that has listed it first may be gone, as a staged one is after each round of its rebase.
        let lists = |entry: &&Entry| entry.added == pack.added || entry.packs.contains(pack);
        let first = catalog.entries.iter().filter(|entry| entry.added >= pack.added).find(lists)?;
        let is_staged = first.is_staged();
        let entry = if is_staged {
            catalog.entries.iter().max_by_key(|entry| (entry.term, entry.seq))?
        } else {
            first
        };
        Some(Self {
            service: catalog.service.clone(),
            primary: catalog.server,
            snapshot: entry.held(),
            is_staged,
        })
    }

    /// Whether a rebase has written the pack from snapshots that this node has and can decrypt.
    fn is_rewritten(&self, store: &Store) -> bool {
        let complete = store.snapshots(Some(&self.service)).unwrap_or_default();
        let mut sources = complete
            .iter()
            .filter(|info| self.is_staged || Held { term: info.term, seq: info.seq } == self.snapshot);
        let manifest = sources.next_back().and_then(|info| store.manifest(info.id).ok());
        manifest.is_some_and(|(manifest, _)| store.log_secret(manifest.key).is_some())
    }
}

#[derive(Default)]
pub(crate) struct Reproducer {
    pub(crate) log: OnceLock<Box<dyn LogSource>>,
    /// The links to recent primaries. It stays locked during a sample.
    links: tokio::sync::Mutex<VecDeque<(NodeId, LinkSpeed)>>,
    /// The latest attempts. All requests for a pack share one.
    attempts: Mutex<VecDeque<(PackId, Arc<OnceCell<()>>)>>,
    /// One pack of a rebase and one of a new snapshot are encoded at a time.
    rebase_turn: tokio::sync::Mutex<()>,
    snapshot_turn: tokio::sync::Mutex<()>,
}

impl Reproducer {
    /// Returns when the attempt for this pack has ended. The store has the pack if it has succeeded.
    pub(super) async fn attempt(&self, transfers: &Transfers, pack: PackRef, origin: Origin) {
        let attempt = || async {
            if let Err(error) = self.reproduce(transfers, pack, origin).await {
                let why = error_chain(&*error);
                tracing::debug!(pack = %pack.id.short(), pack.bytes, why, "a pack is not reproduced");
            }
        };
        self.cell_of(pack.id).get_or_init(attempt).await;
    }

    fn cell_of(&self, pack: PackId) -> Arc<OnceCell<()>> {
        let mut attempts = self.attempts.lock();
        if let Some((_, cell)) = attempts.iter().find(|(id, _)| *id == pack) {
            return cell.clone();
        }
        let cell = Arc::new(OnceCell::new());
        attempts.push_front((pack, cell.clone()));
        attempts.truncate(limits::REPRODUCTIONS_KEPT);
        cell
    }

    /// Whether the link to a primary is known to be fast, or proves so with the start of this pack.
    async fn is_link_fast(&self, transfers: &Transfers, primary: NodeId, pack: PackRef) -> bool {
        let mut links = self.links.lock().await;
        let earlier = links.iter().find(|(node, _)| *node == primary).map(|(_, speed)| *speed);
        if let Some(is_fast) = earlier.and_then(|speed| speed.is_fast(transfers.net.now_ms())) {
            return is_fast;
        }
        if pack.bytes < limits::LINK_SAMPLE_BYTES {
            return false;
        }
        let sample =
            read_part(transfers, primary, pack, 0..limits::LINK_SAMPLE_BYTES, limits::LINK_SAMPLE_TIME);
        let is_fast = matches!(timeout(limits::LINK_SAMPLE_TIME, sample).await, Ok(Ok(_)));
        tracing::debug!(peer = %primary.short(), is_fast, "sampled the link");
        links.retain(|(node, _)| *node != primary);
        links.push_front((primary, LinkSpeed::sampled(transfers.net.now_ms(), is_fast, earlier)));
        links.truncate(limits::REPRODUCTIONS_KEPT);
        is_fast
    }

    /// Returns whether the log has offered the pack's chunks to the store.
    async fn replay(&self, transfers: &Transfers, pack: PackRef, origin: &Origin) -> bool {
        let Some(log) = self.log.get() else { return false };
        match log.find(&origin.service, origin.snapshot, pack).await {
            InLog::Absent | InLog::Adopted => false,
            InLog::RapidDiskChanges if self.is_link_fast(transfers, origin.primary, pack).await => false,
            InLog::RapidDiskChanges | InLog::Changes => log.replay(&origin.service, origin.snapshot).await,
        }
    }

    async fn reproduce(&self, transfers: &Transfers, pack: PackRef, origin: Origin) -> Result<(), Failure> {
        let Transfers { net, store, .. } = transfers;
        if !net.reachability.view(&origin.primary).reachable {
            return Ok(());
        }
        let is_rewritten = {
            let origin = origin.clone();
            let store = store.clone();
            net.tasks.blocking(move || origin.is_rewritten(&store)).await?
        };
        let is_logged = self.replay(transfers, pack, &origin).await;
        let Origin { service, primary, .. } = origin;
        let is_stored = {
            let store = store.clone();
            net.tasks.blocking(move || store.has_pack(&pack.id)).await?
        };
        if is_stored {
            return Ok(());
        }
        if !is_logged && !is_rewritten {
            return Err("this node does not have its contents".into());
        }
        let read = |range: Range<u64>| read_part(transfers, primary, pack, range, net.stall_timeout());
        let mut tail = Vec::new();
        let directory = loop {
            match store.open_directory(pack, &tail) {
                Err(ForeignError::Short { bytes }) if bytes <= pack.bytes => {
                    tail = [read(pack.bytes - bytes..pack.bytes - tail.len() as u64).await?, tail].concat();
                }
                opened => break opened?,
            }
        };
        if is_rewritten && pack.bytes < tail.len() as u64 * limits::REWRITTEN_BYTES_PER_DIRECTORY_BYTE_MIN {
            return Err("reading its chunks would take longer than a download".into());
        }
        let Reproduction { mut bytes, gaps } = {
            let _turn = if is_rewritten { &self.rebase_turn } else { &self.snapshot_turn }.lock().await;
            let store = store.clone();
            // A new snapshot keeps the normal priority, because clients wait if the log fills up before it is stored.
            let encode = move || store.reproduce_pack(&service, &directory);
            net.tasks.blocking(move || if is_rewritten { behind(encode) } else { encode() }).await??
        };
        // The replicas share a download, whereas each of them would fetch the gaps from the primary.
        let gap_bytes: usize = gaps.iter().map(Range::len).sum();
        if gap_bytes > bytes.len() / 2 || gaps.len() > limits::REPRODUCTION_GAPS_MAX {
            return Err(format!("this node lacks {gap_bytes} bytes of it, in {} ranges", gaps.len()).into());
        }
        for gap in gaps {
            let received = read(gap.start as u64..gap.end as u64).await?;
            bytes.splice(gap, received);
        }
        let store = store.clone();
        let keep = move || {
            let mut receiver = store.receive_pack(pack.id, pack.bytes)?;
            receiver.write(&bytes)?;
            receiver.finish()
        };
        net.tasks.blocking(keep).await??;
        tracing::debug!(pack = %pack.id.short(), pack.bytes, gap_bytes, directory_bytes = tail.len(), "reproduced");
        Ok(())
    }
}
