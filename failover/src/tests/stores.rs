//! Simulations of diverged primaries with a real store on each node. Snapshot contents are read back from the store,
//! primaries rebase, which changes snapshot IDs, and the other nodes follow as real nodes do.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use sustain_proto::{Held, RegionName, ServiceName, SnapshotId, Stored, Term, TermOrigin};
use sustain_store::{
    DirectoryTarget, KeySource, NoProgress, PushLineage, PushRequest, RebaseOptions, RegionSource,
    SnapshotInfo, Store, StoreOptions,
};

use super::merging::{check, inject_faults};
use super::sim::cluster::{Cluster, NODES, id};
use super::sim::merges::Content;

/// A primary rebases after this many snapshots.
const REBASE_AFTER: u32 = 6;
/// The number of losses that its newest durable snapshot survives.
const LEVEL: u32 = 1;
const PATIENCE: Duration = Duration::from_secs(5);

/// A region, in memory.
struct Bytes<'a>(&'a [u8]);

impl RegionSource for Bytes<'_> {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap();
        buffer.copy_from_slice(&self.0[start..start + buffer.len()]);
        Ok(())
    }
}

/// The position of a snapshot in its lineage.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Position {
    pub(crate) term: Term,
    pub(crate) origin: Option<TermOrigin>,
    pub(crate) seq: u64,
}

/// The nodes' stores.
pub(crate) struct Stores {
    /// In memory if possible, since these tests simulate no power failure.
    directories: Vec<tempfile::TempDir>,
    open: Vec<Option<Store>>,
    /// The contents of each snapshot, by term and number, which a rebase preserves.
    pushed: BTreeMap<Held, Vec<u8>>,
    durable: BTreeSet<Held>,
    since_rebase: [u32; NODES],
}

fn service() -> ServiceName {
    ServiceName::new("counter").unwrap()
}

fn items() -> RegionName {
    RegionName::new("items").unwrap()
}

impl Stores {
    pub(crate) fn new() -> Self {
        let memory = Path::new("/dev/shm");
        let directory = || tempfile::tempdir_in(memory).or_else(|_| tempfile::tempdir()).unwrap();
        let directories = (0..NODES).map(|_| directory()).collect();
        let open = (0..NODES).map(|_| None).collect();
        Self {
            directories,
            open,
            pushed: BTreeMap::new(),
            durable: BTreeSet::new(),
            since_rebase: [0; NODES],
        }
    }

    /// Opens a node's store with its previous contents.
    pub(crate) fn open(&mut self, node: usize) {
        let options =
            StoreOptions { key: KeySource::Given([3; 32]), create: true, ..StoreOptions::default() };
        self.open[node] = Some(Store::open(self.directories[node].path(), options).unwrap());
    }

    pub(crate) fn close(&mut self, node: usize) {
        self.open[node] = None;
    }

    fn of(&self, node: usize) -> &Store {
        self.open[node].as_ref().unwrap()
    }

    fn infos(&self, node: usize) -> Vec<SnapshotInfo> {
        self.of(node).snapshots(Some(&service())).unwrap()
    }

    pub(crate) fn list(&self, node: usize) -> Vec<Stored> {
        self.infos(node).into_iter().map(Stored::from).collect()
    }

    pub(crate) fn push(
        &mut self,
        node: usize,
        content: &Content,
        Position { term, origin, seq }: Position,
        parents: Vec<SnapshotId>,
        time_ms: u64,
    ) -> SnapshotId {
        let mut bytes = serde_json::to_vec(content).unwrap();
        // Several chunks, most of which do not change.
        bytes.resize(bytes.len().next_multiple_of(4_096).max(200_000), b' ');
        let lineage = PushLineage::Explicit { term, origin, parents, seq };
        let request = PushRequest { service: service(), lineage, time_ms };
        let mut push = self.of(node).begin_push(request).unwrap();
        push.ingest(&items(), &Bytes(&bytes)).unwrap();
        let id = push.commit().unwrap().snapshot;
        self.pushed.insert(Held { term, seq }, bytes);
        self.since_rebase[node] += 1;
        id
    }

    /// The contents of a snapshot, or `None` if it is no longer here.
    pub(crate) fn content(&self, node: usize, id: SnapshotId) -> Option<Content> {
        let store = self.of(node);
        let id = store.resolve(&id.to_string()).ok()?;
        let (manifest, _) = store.manifest(id).ok()?;
        let directory = tempfile::tempdir_in(self.directories[node].path()).unwrap();
        store.restore(id, &DirectoryTarget::new(directory.path().to_owned()), &NoProgress).unwrap();
        let bytes = std::fs::read(directory.path().join("items")).unwrap();
        let held = Held { term: manifest.term, seq: manifest.seq };
        assert!(bytes == self.pushed[&held], "a restore yields what was pushed: {held:?}");
        Some(serde_json::from_slice(&bytes).unwrap())
    }

    /// Copies a snapshot and follows any rebase. Returns false if the source no longer has it.
    pub(crate) fn copy(&mut self, from: usize, to: usize, id: SnapshotId) -> bool {
        let (from, to) = (self.of(from), self.of(to));
        if to.has_snapshot(&id) {
            return true;
        }
        let Ok(manifests) = from.manifests_for(id) else { return false };
        for pack in to.packs_lacking(&manifests).unwrap() {
            let Ok(reader) = from.read_pack(pack) else { return false };
            let mut bytes = vec![0; usize::try_from(reader.len()).unwrap()];
            reader.read_at(0, &mut bytes).unwrap();
            let mut receiver = to.receive_pack(pack, reader.len()).unwrap();
            receiver.write(&bytes).unwrap();
            receiver.finish().unwrap();
        }
        to.import(&manifests).unwrap();
        to.retire_older_generations(&service(), PATIENCE).unwrap();
        true
    }

    /// Records that a snapshot and its predecessors in its term are durable.
    pub(crate) fn is_durable(&mut self, node: usize, held: Held) {
        self.durable.insert(held);
        self.mark(node);
    }

    /// Marks the node's durable snapshots.
    fn mark(&self, node: usize) {
        let is_durable = |info: &SnapshotInfo| {
            let same_line = |held: &&Held| held.term == info.term && held.seq >= info.seq;
            !info.durable && self.durable.iter().any(|held| same_line(&held))
        };
        for info in self.infos(node).into_iter().filter(is_durable) {
            self.of(node).mark_durable(info.id, LEVEL).unwrap();
        }
        self.of(node).retire_older_generations(&service(), PATIENCE).unwrap();
    }

    /// Rebases onto the newest durable snapshot of a term, if that is due. Returns the old and new ID of each
    /// snapshot.
    pub(crate) fn rebase(&mut self, node: usize, term: Term) -> Vec<(SnapshotId, SnapshotId)> {
        if self.since_rebase[node] < REBASE_AFTER {
            return Vec::new();
        }
        let durable = self.infos(node).into_iter().rfind(|info| info.durable && info.term == term);
        let Some(promote) = durable.map(|info| info.id) else { return Vec::new() };
        let options = RebaseOptions { promote: Some(promote), ..RebaseOptions::default() };
        let prepared = self.of(node).prepare_rebase_with(&service(), options, &NoProgress).unwrap();
        self.since_rebase[node] = 0;
        prepared.commit(Duration::ZERO).unwrap().kept
    }

    /// Fetches the snapshots that `other` has and `node` lacks. A snapshot that a local rebase replaced is fetched
    /// again only if no version of it is here.
    pub(crate) fn fetch(&mut self, node: usize, other: usize, is_needed: impl Fn(&Stored) -> bool) {
        let (here, there) = (self.infos(node), self.infos(other));
        let age = |info: &SnapshotInfo| (info.term, info.seq, info.came_from.len());
        let is_replaced = |info: &SnapshotInfo| {
            let of = info.base.unwrap_or(info.id);
            let Some(base) = there.iter().find(|base| base.id == of) else { return false };
            let mut rebased = here.iter().filter(|newer| newer.id != of && !newer.came_from.is_empty());
            rebased.any(|newer| age(newer) > age(base) || newer.came_from.contains(&of))
        };
        let is_here =
            |info: &SnapshotInfo| here.iter().any(|own| (own.term, own.seq) == (info.term, info.seq));
        let wanted = there.iter().filter(|info| !here.iter().any(|own| own.id == info.id));
        let wanted = wanted.filter(|info| !is_replaced(info) || !is_here(info));
        let wanted: Vec<SnapshotId> =
            wanted.filter(|info| is_needed(&Stored::from((*info).clone()))).map(|info| info.id).collect();
        wanted.into_iter().for_each(|id| _ = self.copy(other, node, id));
        self.mark(node);
    }
}

pub(crate) fn seeds(default: u64) -> std::ops::Range<u64> {
    let set = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match set("SUSTAIN_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..set("SUSTAIN_SEEDS").unwrap_or(default),
    }
}

/// `SUSTAIN_SEEDS` sets the number of clusters (`make sim`), and `SUSTAIN_SEED` replays one.
#[test]
fn branches_are_merged_from_real_stores() {
    merge_from_real_stores(seeds(2));
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_branches_are_merged_from_real_stores() {
    merge_from_real_stores(seeds(4));
}

fn merge_from_real_stores(seeds: std::ops::Range<u64>) {
    let inject_faults = |seed| inject_faults(Cluster::storing(seed), seed, 10, 6_000);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let merges = std::thread::scope(|scope| {
        let of = |first: usize| seeds.clone().skip(first).step_by(threads).map(inject_faults).sum::<usize>();
        let running: Vec<_> = (0..threads).map(|first| scope.spawn(move || of(first))).collect();
        running.into_iter().map(|thread| thread.join().unwrap()).sum::<usize>()
    });
    assert!(merges > 0 || seeds.end - seeds.start == 1);
}

/// Snapshot IDs may differ between the nodes.
#[test]
fn a_healed_partition_ends_with_one_generation() {
    let mut cluster = Cluster::storing(1);
    cluster.run(12_000);
    cluster.partition([0, 0, 1, 1, 1]);
    cluster.run(20_000);
    cluster.partition([0; NODES]);
    cluster.run(60_000);
    check(&cluster, 1);
    let primary = cluster.only_primary();
    let stores = cluster.world.as_ref().unwrap().stores.as_ref().unwrap();
    let bases = |node: usize| -> BTreeSet<SnapshotId> {
        stores.infos(node).iter().map(|info| info.base.unwrap_or(info.id)).collect()
    };
    assert!(bases(primary).len() == 1, "{:?}", bases(primary));
    assert!((0..NODES).all(|node| stores.infos(node).iter().any(|info| info.term.node == id(primary))));
}

/// Regression: pruning was not retried after the store was busy, so a snapshot was listed under its old and new IDs.
#[test]
fn an_old_generation_is_pruned_even_if_the_store_was_busy() {
    let mut stores = Stores::new();
    (0..2).for_each(|node| stores.open(node));
    let term = Term { counter: 1, node: id(0), nonce: 0 };
    let mut newest = None;
    for seq in 1..=u64::from(REBASE_AFTER) {
        let position = Position { term, origin: None, seq };
        newest = Some(stores.push(0, &Content::default(), position, newest.into_iter().collect(), seq));
        assert!(stores.copy(0, 1, newest.unwrap()));
    }
    (0..2).for_each(|node| stores.is_durable(node, Held { term, seq: REBASE_AFTER.into() }));
    let rebased = stores.rebase(0, term);
    let lineage = PushLineage::ContinueNewest { node: id(1), nonce: 1 };
    let request = PushRequest { service: service(), lineage, time_ms: 0 };
    let push = stores.of(1).begin_push(request).unwrap();
    let busy = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(200));
        drop(push);
    });
    assert!(stores.copy(0, 1, rebased[0].1));
    busy.join().unwrap();
    let left: Vec<_> = stores.infos(1).iter().map(|info| info.id).collect();
    assert_eq!(left, [rebased[0].1]);
}
