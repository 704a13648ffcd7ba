//! Keeps the formats of the cluster's stores in step.
//!
//! A node upgrades its store when it opens it. It tells each peer its format and its [capabilities], which upgrades a
//! peer of release 0.4 too.
//!
//! A node with a hand-written configuration cannot tell whether it founds a cluster or joins one, so it marks its store
//! as new. If all members turn out to be new, the cluster enables every capability by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use sustain_base::replace_file;
use sustain_gossip::{Cluster, PeerStatus};
use sustain_proto::wire::{Call, Reply};
use sustain_proto::{CapabilitySet, NodeId, ServiceName, StoreFormat};
use sustain_store::{OpenError, Store, StoreOptions};
use tokio::task::{JoinSet, spawn_blocking};

use super::capabilities;
use crate::{clock, limits};

#[derive(Serialize, Deserialize)]
struct Record {
    #[serde(default)]
    capabilities: Vec<String>,
}

/// The file beside a node's key that remembers the cluster's capabilities, for a store that must be created.
#[derive(Debug, Clone)]
pub(crate) struct RecordFile(PathBuf);

impl RecordFile {
    pub(crate) fn beside(key_file: &Path) -> Self {
        Self(key_file.with_extension("format"))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Without a record, a node assumes no capability, because the opposite mistake would enable it in the cluster.
    fn read(&self) -> CapabilitySet {
        let read = || {
            let mut text = String::new();
            File::open(&self.0)?.take(limits::FORMAT_RECORD_BYTES_MAX).read_to_string(&mut text)?;
            toml::from_str::<Record>(&text).map_err(io::Error::other)
        };
        match read() {
            Ok(record) => CapabilitySet::of_names(&record.capabilities),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(path = %self.0.display(), %error, "ignoring an unreadable record of capabilities");
                }
                CapabilitySet::default()
            }
        }
    }

    pub(crate) fn write(&self, enabled: CapabilitySet) -> io::Result<()> {
        let text = toml::to_string(&Record { capabilities: enabled.names() }).map_err(io::Error::other)?;
        replace_file(&self.0, text.as_bytes())
    }
}

/// Opens or creates a node's store, and upgrades one of format 1.
pub(crate) fn open_store(
    directory: &Path,
    options: StoreOptions,
    file: &RecordFile,
) -> Result<Store, OpenError> {
    let is_missing = |path: &Path| path.try_exists().is_ok_and(|exists| !exists);
    let is_first_start = is_missing(file.path()) && is_missing(&directory.join("manifests"));
    let store = Store::open_as(directory, options, StoreFormat::V2)?;
    if store.format() < StoreFormat::V2 {
        store.upgrade()?;
        tracing::info!("upgraded the store to format 2");
    }
    capabilities::adopt_blocking(
        &store,
        CapabilitySet::baseline().iter().chain(file.read().iter()).collect(),
    );
    if is_first_start {
        let disk = store.disk();
        if let Err(error) = disk.create(&new_mark(&store)).and_then(|_| disk.sync_folder(store.path())) {
            tracing::warn!(%error, "cannot mark the store as new; a new cluster then needs `snapctl upgrade`");
        }
    }
    Ok(store)
}

/// The file that marks a store as new. It is in the store, because the directory of the record may be read-only.
fn new_mark(store: &Store) -> PathBuf {
    store.path().join("new")
}

async fn is_new(store: &Store) -> bool {
    let store = store.clone();
    spawn_blocking(move || store.disk().stamp(&new_mark(&store)).is_ok()).await.unwrap_or(false)
}

/// A member's response to being told this node's format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// Its store has this format.
    Has(StoreFormat),
    /// Its store is marked as new.
    New,
    /// It is unreachable or did not respond.
    Silent,
}

impl Answer {
    pub(crate) const fn format(self) -> Option<StoreFormat> {
        match self {
            Self::Has(format) => Some(format),
            Self::New => Some(StoreFormat::V2),
            Self::Silent => None,
        }
    }
}

/// Answers a peer that has told its format.
pub(crate) async fn answer(store: Store) -> Reply {
    if is_new(&store).await { Reply::NewStore } else { Reply::StoreFormat(StoreFormat::V2) }
}

/// Tells peers this node's format, and exchanges capabilities with them.
pub(crate) async fn exchange(
    cluster: &Cluster,
    store: &Store,
    peers: &[PeerStatus],
) -> BTreeMap<NodeId, Answer> {
    let mut asking = JoinSet::new();
    for status in peers.iter().filter(|status| status.reachable) {
        let cluster = cluster.clone();
        let peer = status.peer.id;
        let store = store.clone();
        asking.spawn(async move {
            let answer = ask(&cluster, peer).await;
            if answer.format() == Some(StoreFormat::V2) {
                capabilities::exchange(&cluster, &store, peer).await;
            }
            (peer, answer)
        });
    }
    let mut answers: BTreeMap<_, _> = peers.iter().map(|status| (status.peer.id, Answer::Silent)).collect();
    answers.extend(asking.join_all().await);
    answers
}

async fn ask(cluster: &Cluster, peer: NodeId) -> Answer {
    let Ok(ignored) = ServiceName::new("upgrade") else { return Answer::Silent };
    match cluster.call(peer, ignored, Call::StoreFormat(StoreFormat::V2), limits::FORMAT_CALL_TIMEOUT).await {
        Ok(Reply::StoreFormat(format)) => Answer::Has(format),
        Ok(Reply::NewStore) => Answer::New,
        _ => Answer::Silent,
    }
}

/// The last exchange with a peer.
#[derive(Debug, Clone, Copy)]
struct Asked {
    at: Instant,
    answer: Answer,
}

impl Asked {
    /// Whether to ask again a peer that has been reachable for this long. After a restart it may run another release.
    fn is_stale(&self, reachable_ms: u64) -> bool {
        let is_settled = self.answer == Answer::Has(StoreFormat::V2);
        let interval = if is_settled { limits::FORMAT_ASK_EVERY } else { limits::FORMAT_RETRY };
        reachable_ms < clock::since_ms(self.at) || self.at.elapsed() >= interval
    }
}

/// Decides from the last answers of all other members whether the cluster is new. Returns whether the store is still
/// marked as new.
async fn decide(cluster: &Cluster, store: &Store, answers: Vec<Answer>) -> bool {
    if answers.iter().all(|answer| *answer == Answer::New) {
        capabilities::upgrade(cluster, store).await;
    }
    let may_be_new = answers.iter().all(|answer| matches!(answer, Answer::New | Answer::Silent));
    if may_be_new && store.capabilities() != CapabilitySet::all() {
        return true;
    }
    let marked = store.clone();
    // A mark that could not be removed is found below.
    let _ = spawn_blocking(move || marked.disk().remove(&new_mark(&marked))).await;
    is_new(store).await
}

/// Exchanges formats with the peers, and keeps the record up to date, until it is dropped.
pub(crate) async fn spread(cluster: Cluster, store: Store, file: RecordFile) {
    let reader = file.clone();
    let Ok(mut saved) = spawn_blocking(move || reader.read()).await else { return };
    let mut is_undecided = is_new(&store).await;
    let mut asked = BTreeMap::<NodeId, Asked>::new();
    loop {
        let mut peers = cluster.peers();
        let at = Instant::now();
        let members: BTreeSet<NodeId> = peers.iter().map(|status| status.peer.id).collect();
        asked.retain(|peer, _| members.contains(peer));
        peers.retain(|status| {
            status.reachable && asked.get(&status.peer.id).is_none_or(|asked| asked.is_stale(status.for_ms))
        });
        for (peer, answer) in exchange(&cluster, &store, &peers).await {
            asked.insert(peer, Asked { at, answer });
        }
        if is_undecided {
            let answer = |peer| asked.get(peer).map_or(Answer::Silent, |asked| asked.answer);
            is_undecided = decide(&cluster, &store, members.iter().map(answer).collect()).await;
        }
        if store.capabilities() != saved {
            saved = store.capabilities();
            let file = file.clone();
            if let Ok(Err(error)) = spawn_blocking(move || file.write(saved)).await {
                tracing::warn!(%error, "cannot save the record of capabilities");
            }
        }
        tokio::time::sleep(limits::FORMAT_LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_and_a_missing_or_damaged_one_enables_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let file = RecordFile::beside(&directory.path().join("node.key"));
        assert_eq!(file.read(), CapabilitySet::default());
        file.write(CapabilitySet::all()).unwrap();
        assert_eq!(file.read(), CapabilitySet::all());
        for damaged in [&b"capabilities = [7]"[..], b"\xff", b""] {
            std::fs::write(file.path(), damaged).unwrap();
            assert_eq!(file.read(), CapabilitySet::default());
        }
    }

    #[test]
    fn the_records_of_earlier_releases_are_read() {
        for (name, expected) in [("node-format", &[][..]), ("node-format-7", &["disk-mode"])] {
            let sample = crate::frozen::samples(name, &[Vec::new()]).remove(0);
            assert_eq!(toml::from_slice::<Record>(&sample).unwrap().capabilities, expected);
        }
    }
}
