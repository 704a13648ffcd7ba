//! The store format of the cluster.
//!
//! Each node's store records its own format. Nodes tell each other theirs whenever they connect, and the lower one
//! upgrades. One upgraded node therefore upgrades all members, including those that return or join later. A restricted
//! member only follows.

mod v1;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use sustain_base::{error_chain, replace_file};
use sustain_gossip::{Cluster, PeerStatus, RequestError};
use sustain_proto::wire::{Call, Reply};
use sustain_proto::{CapabilitySet, NodeId, ServiceName, StoreFormat};
use sustain_store::{ASSUMED_FORMAT, Capabilities, OpenError, Store, StoreOptions};
use tokio::task::JoinSet;

use super::capabilities;
use crate::{clock, limits};

/// What a node remembers outside its store, in a file beside its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The format in which a missing store is created.
    pub(crate) format: StoreFormat,
    /// The members that supported format 2 when they were last asked. Empty once the cluster has that format.
    pub(crate) capable: BTreeSet<NodeId>,
    /// The format of the cluster's checkpoint logs. Earlier releases do not record it.
    pub(crate) log_format: Option<u16>,
    /// The names of the cluster's capabilities beyond those for which the log format stands.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) capabilities: Vec<String>,
}

impl Record {
    /// The record of a node in a new cluster.
    pub(crate) fn upgraded() -> Self {
        Self {
            format: StoreFormat::V2,
            capable: BTreeSet::new(),
            log_format: Some(2),
            capabilities: capabilities::later_names(CapabilitySet::all()),
        }
    }
}

/// The file of the [`Record`].
#[derive(Debug, Clone)]
pub(crate) struct RecordFile(PathBuf);

impl RecordFile {
    pub(crate) fn beside(key_file: &Path) -> Self {
        Self(key_file.with_extension("format"))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Reads the record. Without one, a node assumes format 1 until a peer tells it otherwise, because the opposite
    /// mistake would upgrade the cluster.
    pub(crate) fn read(&self) -> Record {
        let read = || {
            let mut text = String::new();
            File::open(&self.0)?.take(limits::FORMAT_RECORD_BYTES_MAX).read_to_string(&mut text)?;
            toml::from_str(&text).map_err(io::Error::other)
        };
        read().unwrap_or_else(|error: io::Error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %self.0.display(), %error, "ignoring an unreadable record of the store format");
            }
            Record { format: ASSUMED_FORMAT, capable: BTreeSet::new(), log_format: None, capabilities: Vec::new() }
        })
    }

    pub(crate) fn write(&self, record: &Record) -> io::Result<()> {
        replace_file(&self.0, toml::to_string(record).map_err(io::Error::other)?.as_bytes())
    }
}

/// Opens a node's store, or creates it in the recorded format.
pub(crate) fn open_store(
    directory: &Path,
    options: StoreOptions,
    file: &RecordFile,
) -> Result<Store, OpenError> {
    let is_missing = |path: &Path| path.try_exists().is_ok_and(|exists| !exists);
    let is_first_start = is_missing(file.path()) && is_missing(&directory.join("manifests"));
    let record = file.read();
    let store = Store::open_as(directory, options, record.format)?;
    if store.format() >= StoreFormat::V2 {
        capabilities::adopt_blocking(&store, capabilities::of_log_format(record.log_format.unwrap_or(1)));
        capabilities::adopt_blocking(&store, CapabilitySet::of_names(&record.capabilities));
    }
    if is_first_start {
        v1::mark_as_new(&store);
    }
    Ok(store)
}

/// A member's response to being told this node's format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// It supports format 2, and its store has this format.
    Has(StoreFormat),
    /// It supports format 2, and its store has format 1 and is marked as new.
    New,
    /// It speaks wire version 4.
    Older,
    /// It is unreachable or did not respond.
    Silent,
}

impl Answer {
    /// The format of the member's store, if the member supports format 2.
    pub(crate) const fn format(self) -> Option<StoreFormat> {
        match self {
            Self::Has(format) => Some(format),
            Self::New => Some(ASSUMED_FORMAT),
            Self::Older | Self::Silent => None,
        }
    }
}

/// Answers a peer that has told its format.
pub(crate) async fn answer(store: Store, theirs: StoreFormat) -> Reply {
    let format = adopt(&store, theirs).await;
    let is_new = tokio::task::spawn_blocking(move || format.is_upgradable() && v1::is_new(&store)).await;
    if is_new.unwrap_or(false) { Reply::NewStore } else { Reply::StoreFormat(format) }
}

/// Tells peers this node's format, and adopts theirs if it is newer.
pub(crate) async fn exchange(
    cluster: &Cluster,
    store: &Store,
    peers: &[PeerStatus],
) -> BTreeMap<NodeId, Answer> {
    let format = current(store).await;
    let mut asking = JoinSet::new();
    for status in peers.iter().filter(|status| status.reachable) {
        let cluster = cluster.clone();
        let peer = status.peer.id;
        let store = store.clone();
        asking.spawn(async move {
            let answer = ask(&cluster, peer, format).await;
            if answer == Answer::Has(StoreFormat::V2) {
                capabilities::exchange(&cluster, &store, peer).await;
            }
            (peer, answer)
        });
    }
    let mut answers: BTreeMap<_, _> = peers.iter().map(|status| (status.peer.id, Answer::Silent)).collect();
    answers.extend(asking.join_all().await);
    let is_believed = |peer: &NodeId| cluster.restriction(*peer).is_none();
    if answers.iter().any(|(peer, answer)| *answer == Answer::Has(StoreFormat::V2) && is_believed(peer)) {
        adopt(store, StoreFormat::V2).await;
    }
    answers
}

async fn ask(cluster: &Cluster, peer: NodeId, format: StoreFormat) -> Answer {
    let Ok(ignored) = ServiceName::new("upgrade") else { return Answer::Silent };
    match cluster.call(peer, ignored, Call::StoreFormat(format), limits::FORMAT_CALL_TIMEOUT).await {
        Ok(Reply::StoreFormat(format)) => Answer::Has(format),
        Ok(Reply::NewStore) => Answer::New,
        Err(RequestError::Unspoken { .. }) => Answer::Older,
        _ => Answer::Silent,
    }
}

/// Reads the store's format on a thread that may block.
async fn current(store: &Store) -> StoreFormat {
    adopt(store, ASSUMED_FORMAT).await
}

/// Upgrades the store if `format` is newer, and returns its format. A failure is logged, and the next exchange tries
/// again.
async fn adopt(store: &Store, format: StoreFormat) -> StoreFormat {
    let store = store.clone();
    let adopt = move || {
        if store.format() < format {
            match store.upgrade() {
                Ok(()) => tracing::info!(%format, "upgraded the store to the cluster's format"),
                Err(error) => tracing::warn!(error = error_chain(&error), "cannot upgrade the store yet"),
            }
        }
        store.format()
    };
    tokio::task::spawn_blocking(adopt).await.unwrap_or(ASSUMED_FORMAT)
}

/// The last exchange with a peer.
#[derive(Debug, Clone, Copy)]
struct Asked {
    at: Instant,
    /// This node's format at the time.
    told: StoreFormat,
    answer: Answer,
}

impl Asked {
    /// Whether to ask again a peer that has been reachable for this long. After a restart it may run another release.
    fn is_stale(&self, format: StoreFormat, reachable_ms: u64) -> bool {
        let interval = match self.answer {
            Answer::Has(theirs) if theirs == format => limits::FORMAT_ASK_EVERY,
            _ => limits::FORMAT_RETRY,
        };
        self.told != format || reachable_ms < clock::since_ms(self.at) || self.at.elapsed() >= interval
    }
}

/// Exchanges formats with the peers, and keeps the record up to date, until it is dropped.
pub(crate) async fn spread(cluster: Cluster, store: Store, file: RecordFile) {
    let reader = file.clone();
    let marked = store.clone();
    let read = tokio::task::spawn_blocking(move || (reader.read(), v1::is_new(&marked)));
    let Ok((mut saved, mut is_undecided)) = read.await else { return };
    let mut record = saved.clone();
    let mut asked = BTreeMap::<NodeId, Asked>::new();
    loop {
        let mut peers = cluster.peers();
        let at = Instant::now();
        let told = current(&store).await;
        let members: BTreeSet<NodeId> = peers.iter().map(|status| status.peer.id).collect();
        asked.retain(|peer, _| members.contains(peer));
        let is_due = |status: &PeerStatus| {
            status.reachable
                && asked.get(&status.peer.id).is_none_or(|asked| asked.is_stale(told, status.for_ms))
        };
        peers.retain(is_due);
        if !peers.is_empty() {
            for (peer, answer) in exchange(&cluster, &store, &peers).await {
                asked.insert(peer, Asked { at, told, answer });
                match answer {
                    Answer::Has(_) | Answer::New => record.capable.extend([peer]),
                    Answer::Older => record.capable.retain(|other| *other != peer),
                    Answer::Silent => {}
                }
            }
        }
        if is_undecided {
            let answer = |peer| asked.get(peer).map_or(Answer::Silent, |asked| asked.answer);
            is_undecided = v1::decide(&cluster, &store, members.iter().map(answer).collect()).await;
        }
        record.format = told;
        record.log_format = Some(capabilities::log_format(&store)).filter(|format| *format > 1);
        record.capabilities = capabilities::later_names(store.capabilities());
        record.capable.retain(|peer| told.is_upgradable() && members.contains(peer));
        if record != saved {
            saved.clone_from(&record);
            let file = file.clone();
            let record = record.clone();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || file.write(&record)).await {
                tracing::warn!(%error, "cannot save the record of the store format");
            }
        }
        tokio::time::sleep(limits::FORMAT_LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_and_a_missing_or_damaged_one_means_format_1() {
        let directory = tempfile::tempdir().unwrap();
        let file = RecordFile::beside(&directory.path().join("node.key"));
        let unknown = Record {
            format: StoreFormat::V1,
            capable: BTreeSet::new(),
            log_format: None,
            capabilities: Vec::new(),
        };
        assert_eq!(file.read(), unknown);
        let seen = Record { capable: [NodeId::from_bytes([3; 32])].into(), ..unknown.clone() };
        for record in [seen, Record::upgraded()] {
            file.write(&record).unwrap();
            assert_eq!(file.read(), record);
        }
        for damaged in [&b"format = \"V2\"\ncapable = [7]"[..], b"\xff", b""] {
            std::fs::write(file.path(), damaged).unwrap();
            assert_eq!(file.read(), unknown);
        }
    }

    #[test]
    fn the_record_of_log_format_2_is_frozen() {
        let directory = tempfile::tempdir().unwrap();
        let file = RecordFile::beside(&directory.path().join("node.key"));
        let record = Record {
            format: StoreFormat::V2,
            capable: BTreeSet::new(),
            log_format: Some(2),
            capabilities: Vec::new(),
        };
        file.write(&record).unwrap();
        crate::frozen::assert_bytes("node-format", &[std::fs::read(file.path()).unwrap()]);
        assert_eq!(file.read(), record);
    }

    #[test]
    fn the_record_of_capabilities_is_frozen() {
        let directory = tempfile::tempdir().unwrap();
        let file = RecordFile::beside(&directory.path().join("node.key"));
        let record = Record {
            format: StoreFormat::V2,
            capable: BTreeSet::new(),
            log_format: Some(2),
            capabilities: vec!["disk-mode".to_owned()],
        };
        file.write(&record).unwrap();
        crate::frozen::assert_bytes("node-format-7", &[std::fs::read(file.path()).unwrap()]);
        assert_eq!(file.read(), record);
    }
}
