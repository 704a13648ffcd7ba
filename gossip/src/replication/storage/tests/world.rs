//! Fixtures: nodes with real stores, and transfers between them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sustain_proto::limits::GROUP_BYTES;
use sustain_proto::{Cut, NodeId, RegionName, ServiceName, Signature, SnapshotId, Term};
use sustain_store::disk::{Disk, RealDisk};
use sustain_store::{
    DirectoryTarget, KeySource, NoProgress, PushLineage, PushRequest, RegionSource, Store, StoreOptions,
};
pub(super) use sustain_testkit::random::noise;
use tempfile::TempDir;

use crate::replication::logic::{Catalog, Entry, Pack, Part, PersistedState, Version};
use crate::replication::storage::{ReplicaStore, ReplicaStoreError};

pub(super) const SERVICE: &str = "mail";
pub(super) const GROUP: usize = GROUP_BYTES as usize;

pub(super) fn service(name: &str) -> ServiceName {
    ServiceName::new(name).unwrap()
}

pub(super) fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

pub(super) fn term(counter: u64, number: u8) -> Term {
    Term { counter, node: node(number), nonce: 1 }
}

pub(super) struct Bytes<'a>(pub(super) &'a [u8]);

impl RegionSource for Bytes<'_> {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        buf.copy_from_slice(&self.0[offset as usize..][..buf.len()]);
        Ok(())
    }
}

pub(super) fn open_store(disk: &Arc<dyn Disk>, root: &Path, key: KeySource) -> Store {
    try_open_store(disk, root, key).unwrap()
}

pub(super) fn try_open_store(
    disk: &Arc<dyn Disk>,
    root: &Path,
    key: KeySource,
) -> Result<Store, sustain_store::OpenError> {
    let options = StoreOptions { key, create: true, disk: disk.clone(), ..StoreOptions::default() };
    Store::open(root, options)
}

/// A node with its store and replica store.
pub(super) struct Node {
    pub(super) me: NodeId,
    pub(super) directory: TempDir,
    pub(super) key: KeySource,
    pub(super) store: Store,
    pub(super) replica: Option<ReplicaStore>,
    pub(super) persisted: PersistedState,
}

impl Node {
    pub(super) fn new(number: u8) -> Self {
        Self::with_key(number, KeySource::Given([3; 32]))
    }

    pub(super) fn with_key(number: u8, key: KeySource) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let store = open_store(&disk, &directory.path().join("store"), key.clone());
        let (replica, persisted) =
            ReplicaStore::open(store.clone(), node(number), &directory.path().join("kept")).unwrap();
        Self { me: node(number), directory, key, store, replica: Some(replica), persisted }
    }

    /// A node that has stored `catalog`.
    pub(super) fn with_catalog(number: u8, catalog: &Arc<Catalog>) -> Self {
        let node = Self::new(number);
        node.replica().save_catalog(catalog).unwrap();
        node
    }

    pub(super) fn replica(&self) -> &ReplicaStore {
        self.replica.as_ref().unwrap()
    }

    /// Closes and reopens the node.
    pub(super) fn reopen(self) -> Self {
        let Self { me, directory, key, store, replica, .. } = self;
        drop((replica, store));
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let store = open_store(&disk, &directory.path().join("store"), key.clone());
        let (replica, persisted) =
            ReplicaStore::open(store.clone(), me, &directory.path().join("kept")).unwrap();
        Self { me, directory, key, store, replica: Some(replica), persisted }
    }

    pub(super) fn push(&self, bytes: &[u8]) -> SnapshotId {
        push(&self.store, SERVICE, self.me, bytes)
    }

    pub(super) fn restored(&self, id: SnapshotId) -> Vec<u8> {
        let directory = tempfile::tempdir().unwrap();
        self.store.restore(id, &DirectoryTarget::new(directory.path()), &NoProgress).unwrap();
        std::fs::read(directory.path().join("ram")).unwrap()
    }

    /// The path of a pack's file.
    pub(super) fn pack_file(&self, pack: &Pack) -> PathBuf {
        let name = pack.id.to_string();
        self.directory.path().join("store/packs").join(&name[..2]).join(format!("{name}.pack"))
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join("kept").join(name)
    }

    /// The parts that the replica store reported when it was opened.
    pub(super) fn parts(&self) -> BTreeSet<Part> {
        self.persisted.parts.iter().map(|(part, _)| *part).collect()
    }
}

pub(super) fn push(store: &Store, name: &str, node: NodeId, bytes: &[u8]) -> SnapshotId {
    let lineage = PushLineage::ContinueNewest { node, nonce: 1 };
    let mut push = store.begin_push(PushRequest { service: service(name), lineage, time_ms: 0 }).unwrap();
    push.ingest(&RegionName::new("ram").unwrap(), &Bytes(bytes)).unwrap();
    push.commit().unwrap().snapshot
}

/// A catalog of `entries` that succeeds `known`.
pub(super) fn catalog(
    primary: u8,
    known: Option<&Catalog>,
    mut entries: Vec<Entry>,
    warm: &[NodeId],
) -> Arc<Catalog> {
    let number = known.map_or(1, |known| known.version.number + 100);
    let mut packs: std::collections::BTreeMap<_, u64> = std::collections::BTreeMap::new();
    for (at, entry) in entries.iter_mut().enumerate() {
        let before = known.and_then(|known| known.entries.iter().find(|other| other.id == entry.id));
        entry.added = before.map_or(number + at as u64, |before| before.added);
        for pack in &mut entry.packs {
            pack.added = *packs.entry(pack.id).or_insert(entry.added);
        }
    }
    Arc::new(Catalog {
        service: service(SERVICE),
        version: Version { term: term(1, primary), number: number + 99 },
        inherits: None,
        server: node(primary),
        tolerance: 1,
        warm: warm.iter().copied().collect(),
        encoders: BTreeSet::new(),
        spread_to: 0,
        terms: Default::default(),
        merged: BTreeSet::new(),
        entries,
        signature: Signature::from_bytes(&[0; 64]),
    })
}

/// Publishes the primary's snapshots as the catalog that succeeds `known`.
pub(super) fn published(
    primary: &Node,
    known: Option<&Catalog>,
    cut: Option<Cut>,
    warm: &[NodeId],
) -> Arc<Catalog> {
    let entries =
        primary.replica().entries(&service(SERVICE), term(1, primary.me.as_bytes()[0]), cut, known).unwrap();
    let catalog = catalog(primary.me.as_bytes()[0], known, entries, warm);
    primary.replica().save_catalog(&catalog).unwrap();
    catalog
}

/// Reads a complete part.
pub(super) fn bytes_of(
    replica: &ReplicaStore,
    part: &Part,
    pack: &Pack,
) -> Result<Vec<u8>, ReplicaStoreError> {
    let mut bytes = Vec::new();
    replica.read(part, pack, 0..pack.part_bytes(part.which), &mut |more| {
        bytes.extend(more);
        true
    })?;
    Ok(bytes)
}

/// Transfers a part group by group in reverse order, without syncing it.
pub(super) fn receive(
    from: &ReplicaStore,
    to: &ReplicaStore,
    part: &Part,
    pack: &Pack,
) -> Result<(), ReplicaStoreError> {
    let list = from.list(part, pack)?.unwrap();
    let bytes = bytes_of(from, part, pack)?;
    let receiver = to.receive(pack, part, list)?;
    for (group, bytes) in bytes.chunks(GROUP).enumerate().rev() {
        receiver.write(group, bytes)?;
    }
    assert!(receiver.is_whole());
    Ok(())
}

/// The parts that a report lists as synced.
pub(super) fn synced(report: &super::super::SyncReport) -> BTreeSet<Part> {
    report.parts.iter().filter(|(_, outcome)| outcome.is_ok()).map(|(part, _)| *part).collect()
}
