//! Test nodes, and helpers that wait for their events.

use std::net::{SocketAddr, UdpSocket};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sustain_proto::StoreFormat;
use sustain_proto::wire::{Ballot, Message, Request, Response};
use sustain_proto::{NodeId, PackId, RegionName, ServiceName, SnapshotId};
use sustain_store::{
    DirectoryTarget, KeySource, NoProgress, PushLineage, PushReport, PushRequest, RegionSource, Store,
    StoreOptions,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;

use crate::*;

/// The timeout for anything that must happen. It allows for a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// The only port of the `echo` service.
pub(super) const ECHO_PORT: NonZeroU16 = NonZeroU16::MAX;

/// A callback that a node received.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Event {
    Message(NodeId, Message),
    Changed(NodeId, bool),
    Imported(Vec<SnapshotId>),
    Level(SnapshotId, Option<u32>),
    Ban(NodeId, String),
}

/// A handler that records its callbacks. It answers polls with its number as the priority, echoes connections to the
/// `echo` service, and refuses all other services.
pub(super) struct Recorder {
    number: u32,
    events: Mutex<Vec<Event>>,
    news: Notify,
}

impl Recorder {
    fn note(&self, event: Event) {
        self.events.lock().push(event);
        self.news.notify_waiters();
    }

    pub(super) fn events(&self) -> Vec<Event> {
        self.events.lock().clone()
    }

    pub(super) fn forget(&self) {
        self.events.lock().clear();
    }

    /// Waits until the recorded events satisfy `reached`.
    pub(super) async fn wait(&self, what: &str, reached: impl Fn(&[Event]) -> bool) {
        let until = Instant::now() + TIMEOUT;
        loop {
            let news = self.news.notified();
            if reached(&self.events.lock()) {
                return;
            }
            let left = until.saturating_duration_since(Instant::now());
            let waited = tokio::time::timeout(left, news).await;
            assert!(waited.is_ok(), "node {}: {what} did not happen: {:?}", self.number, self.events());
        }
    }

    pub(super) async fn wait_for(&self, event: Event) {
        self.wait(&format!("{event:?}"), |events| events.contains(&event)).await;
    }
}

impl Handler for Recorder {
    fn message(&self, from: NodeId, message: Message) {
        self.note(Event::Message(from, message));
    }

    fn control(&self, _from: NodeId, request: Request) -> BoxFuture<Response> {
        let priority = self.number;
        Box::pin(async move {
            match request {
                Request::Poll { .. } => Response::Ballot(Ballot {
                    hears: None,
                    term_known: None,
                    priority,
                    eligible: true,
                    able: true,
                    failed: Vec::new(),
                    snapshots: Vec::new(),
                }),
                _ => Response::refused("not today"),
            }
        })
    }

    fn connect(
        &self,
        _from: NodeId,
        service: ServiceName,
        guest_port: NonZeroU16,
        incoming: IncomingForward,
    ) -> BoxFuture<()> {
        Box::pin(async move {
            if service.as_str() != "echo" {
                return incoming.refuse(&format!("{service} does not run here")).await;
            }
            if guest_port != ECHO_PORT {
                return incoming.refuse(&format!("{service} has no port {guest_port}")).await;
            }
            let mut stream = incoming.accept().await.unwrap();
            let mut buffer = vec![0; 10_000];
            let mut count = 0_u64;
            loop {
                match stream.read(&mut buffer).await.unwrap() {
                    0 => break,
                    bytes => {
                        count += bytes as u64;
                        stream.write_all(&buffer[..bytes]).await.unwrap();
                    }
                }
            }
            // Shows that this side can still send after the other side has finished.
            stream.write_all(format!("{count} bytes").as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
        })
    }

    /// Accepts the stream, and never reads it.
    fn log(&self, _from: NodeId, _service: ServiceName, incoming: IncomingForward) -> BoxFuture<()> {
        Box::pin(async move { incoming.accept().await.unwrap().aborted().await })
    }

    fn peer_changed(&self, peer: NodeId, reachable: bool) {
        self.note(Event::Changed(peer, reachable));
    }

    fn shut_out(&self, peer: NodeId, reason: &str, _time: Duration) {
        self.note(Event::Ban(peer, reason.to_owned()));
    }

    fn imported(&self, snapshots: Vec<SnapshotId>) {
        self.note(Event::Imported(snapshots));
    }

    fn level(&self, _service: ServiceName, snapshot: SnapshotId, level: Option<u32>) {
        self.note(Event::Level(snapshot, level));
    }
}

/// A running node.
pub(super) struct TestNode {
    pub(super) cluster: Cluster,
    pub(super) store: Store,
    pub(super) recorder: Arc<Recorder>,
    pub(super) config: ClusterConfig,
    pub(super) directory: TempDir,
}

impl TestNode {
    pub(super) fn id(&self) -> NodeId {
        self.config.key.node_id()
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.config.listen
    }

    /// Starts a node on a bound socket.
    pub(super) fn start(number: u32, socket: UdpSocket, config: ClusterConfig) -> Self {
        Self::start_as(number, socket, config, StoreFormat::V2)
    }

    fn start_as(number: u32, socket: UdpSocket, config: ClusterConfig, format: StoreFormat) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = store_as(&directory, format);
        let recorder = Arc::new(Recorder { number, events: Mutex::default(), news: Notify::new() });
        let handler = recorder.clone();
        let cluster = Cluster::start_on(socket, config.clone(), store.clone(), handler).unwrap();
        Self { cluster, store, recorder, config, directory }
    }

    /// Restarts the node, with the same store, after a shutdown.
    pub(super) async fn restart(&self) -> Cluster {
        restart(&self.config, &self.store, &self.recorder).await
    }

    /// Pushes a region `ram` into this node's store.
    pub(super) fn push(&self, service: &str, bytes: &[u8]) -> PushReport {
        self.push_regions(service, &[("ram", bytes)])
    }

    /// Pushes regions into this node's store.
    pub(super) fn push_regions(&self, service: &str, regions: &[(&str, &[u8])]) -> PushReport {
        push_to(&self.store, service, PushLineage::ContinueNewest { node: self.id(), nonce: 1 }, regions)
    }

    /// Makes this node the primary of the branch of its newest snapshot.
    pub(super) fn retain(&self, service: &str, tolerance: u32) {
        self.retain_warm(service, tolerance, Vec::new());
    }

    /// As `retain`, with nodes that must hold all data.
    pub(super) fn retain_warm(&self, service: &str, tolerance: u32, warm: Vec<NodeId>) {
        let service = service_name(service);
        let newest = self.store.snapshots(Some(&service)).unwrap().pop().unwrap();
        let (term, origin) = (newest.term, newest.origin);
        self.cluster.retain(Retain { service, term, origin, tolerance, warm, merged: Default::default() });
    }

    /// Waits until a snapshot survives `level` node losses.
    pub(super) async fn wait_level(&self, snapshot: SnapshotId, level: u32) {
        let reached = |events: &[Event]| {
            let mut last = events.iter().rev().filter_map(|event| match event {
                Event::Level(id, level) if *id == snapshot => Some(*level),
                _ => None,
            });
            last.next() >= Some(Some(level))
        };
        self.recorder.wait(&format!("level {level}"), reached).await;
    }

    /// Whether this node's store marks a snapshot as durable.
    pub(super) fn is_marked(&self, snapshot: SnapshotId) -> bool {
        self.store.snapshots(None).unwrap().iter().any(|info| info.id == snapshot && info.durable)
    }

    /// Waits until the store marks a snapshot as durable.
    pub(super) async fn wait_marked(&self, snapshot: SnapshotId) {
        let until = Instant::now() + TIMEOUT;
        while !self.is_marked(snapshot) {
            assert!(Instant::now() < until, "{snapshot} is not marked as durable");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Restores the `ram` region of a snapshot from this node's store.
    pub(super) fn restored(&self, snapshot: SnapshotId) -> Vec<u8> {
        let directory = tempfile::tempdir().unwrap();
        self.store.restore(snapshot, &DirectoryTarget::new(directory.path()), &NoProgress).unwrap();
        std::fs::read(directory.path().join("ram")).unwrap()
    }

    /// Waits until the replication status satisfies `reached`.
    pub(super) async fn wait_status(&self, what: &str, reached: impl Fn(&ReplicationStatus) -> bool) {
        let until = Instant::now() + 3 * TIMEOUT;
        loop {
            let status = self.cluster.keeping().await;
            if status.as_ref().is_some_and(&reached) {
                return;
            }
            assert!(
                Instant::now() < until,
                "node {}: timed out waiting for {what}: {status:#?}",
                self.recorder.number
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Corrupts all of the node's fragment files throughout.
    pub(super) fn damage_fragments(&self) {
        let segments = files(self.directory.path().join("store").join("fragments"));
        for path in segments.iter().filter(|path| path.extension().is_some_and(|it| it == "segment")) {
            let bytes = std::fs::metadata(path).unwrap().len();
            let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
            for at in (0..bytes).step_by(1_000) {
                std::os::unix::fs::FileExt::write_all_at(&file, b"rot", at).unwrap();
            }
        }
    }

    /// Flips a byte in the middle of every pack file.
    pub(super) fn damage_packs(&self) -> usize {
        self.damage_packs_if(|_| true)
    }

    /// As `damage_packs`, for the selected packs.
    pub(super) fn damage_packs_if(&self, is_meant: impl Fn(&PackId) -> bool) -> usize {
        let id = |path: &PathBuf| path.file_stem().and_then(|name| name.to_str()?.parse().ok());
        let mut packs = self.pack_files();
        packs.retain(|path| id(path).is_some_and(|id| is_meant(&id)));
        for path in &packs {
            let mut bytes = std::fs::read(path).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
        packs.len()
    }

    /// The pack files of the node's store.
    pub(super) fn pack_files(&self) -> Vec<PathBuf> {
        files(self.directory.path().join("store").join("packs"))
    }

    pub(super) async fn wait_reachable(&self, peers: &[NodeId]) {
        let view = |events: &[Event], peer: NodeId| {
            let changes = events.iter().rev();
            changes.into_iter().find_map(|event| match event {
                Event::Changed(who, reachable) if *who == peer => Some(*reachable),
                _ => None,
            })
        };
        let reached = |events: &[Event]| peers.iter().all(|peer| view(events, *peer) == Some(true));
        self.recorder.wait("reaching peers", reached).await;
    }
}

/// Creates a store with the key that all test nodes share.
pub(super) fn store_in(directory: &TempDir) -> Store {
    store_as(directory, StoreFormat::V2)
}

fn store_as(directory: &TempDir, format: StoreFormat) -> Store {
    let options = StoreOptions { key: KeySource::Given([7; 32]), create: true, ..StoreOptions::default() };
    Store::open_as(&directory.path().join("store"), options, format).unwrap()
}

/// Pushes regions into a store.
pub(super) fn push_to(
    store: &Store,
    service: &str,
    lineage: PushLineage,
    regions: &[(&str, &[u8])],
) -> PushReport {
    let request = PushRequest { service: service_name(service), lineage, time_ms: 0 };
    let mut push = store.begin_push(request).unwrap();
    for (name, bytes) in regions {
        push.ingest(&RegionName::new(*name).unwrap(), &Bytes(bytes)).unwrap();
    }
    push.commit().unwrap()
}

/// Restarts a node on its previous port.
pub(super) async fn restart(config: &ClusterConfig, store: &Store, recorder: &Arc<Recorder>) -> Cluster {
    let socket = bind_again(config.listen).await;
    let (config, store, handler) = (config.clone(), store.clone(), recorder.clone());
    Cluster::start_on(socket, config, store, handler).unwrap()
}

/// All files under a directory, recursively.
fn files(directory: PathBuf) -> Vec<PathBuf> {
    let (mut found, mut directories) = (Vec::new(), vec![directory]);
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path: PathBuf = entry.unwrap().path();
            if path.is_dir() { directories.push(path) } else { found.push(path) }
        }
    }
    found
}

pub(super) struct Bytes<'a>(pub(super) &'a [u8]);

impl RegionSource for Bytes<'_> {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        let start = offset as usize;
        buf.copy_from_slice(&self.0[start..start + buf.len()]);
        Ok(())
    }
}

pub(super) fn service_name(name: &str) -> ServiceName {
    ServiceName::new(name).unwrap()
}

pub(super) fn bind() -> UdpSocket {
    UdpSocket::bind("127.0.0.1:0").unwrap()
}

/// Binds a port that was in use a moment ago.
pub(super) async fn bind_again(address: SocketAddr) -> UdpSocket {
    let until = Instant::now() + TIMEOUT;
    loop {
        match UdpSocket::bind(address) {
            Ok(socket) => return socket,
            Err(error) => assert!(Instant::now() < until, "{address} is still in use: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The sockets and configurations of a cluster of `count` nodes.
pub(super) fn configs(count: usize, tuning: &Tuning) -> Vec<(UdpSocket, ClusterConfig)> {
    let sockets: Vec<UdpSocket> = (0..count).map(|_| bind()).collect();
    let keys: Vec<NodeKey> = (0..count).map(|_| NodeKey::generate().unwrap()).collect();
    let peer = |number: usize| Peer {
        id: keys[number].node_id(),
        name: format!("node{number}"),
        address: sockets[number].local_addr().unwrap(),
        priority: number as u32,
        domain: String::new(),
    };
    let config = |number: usize| ClusterConfig {
        share: crate::Share::default(),
        key: keys[number].clone(),
        cluster: "test".to_owned(),
        listen: sockets[number].local_addr().unwrap(),
        own: peer(number).details(),
        roster: None,
        peers: (0..count).filter(|other| *other != number).map(peer).collect(),
        tuning: tuning.clone(),
    };
    let configs: Vec<ClusterConfig> = (0..count).map(config).collect();
    sockets.into_iter().zip(configs).collect()
}

/// Starts a cluster and waits until all nodes reach one another.
pub(super) async fn start(count: usize, tuning: &Tuning) -> Vec<TestNode> {
    start_with(configs(count, tuning)).await
}

/// As [`start`], with stores of this format.
pub(super) async fn start_as(count: usize, tuning: &Tuning, format: StoreFormat) -> Vec<TestNode> {
    let nodes = launch_as(configs(count, tuning), format);
    wait_connected(&nodes).await;
    nodes
}

/// Starts these nodes and waits until all of them reach one another.
pub(super) async fn start_with(configs: Vec<(UdpSocket, ClusterConfig)>) -> Vec<TestNode> {
    let nodes = launch(configs);
    wait_connected(&nodes).await;
    nodes
}

/// Waits until all nodes reach one another.
pub(super) async fn wait_connected(nodes: &[TestNode]) {
    for node in nodes {
        let others: Vec<NodeId> = nodes.iter().map(TestNode::id).filter(|id| *id != node.id()).collect();
        node.wait_reachable(&others).await;
    }
}

/// Starts these nodes.
pub(super) fn launch(configs: Vec<(UdpSocket, ClusterConfig)>) -> Vec<TestNode> {
    launch_as(configs, StoreFormat::V2)
}

/// Starts these nodes with stores of this format.
pub(super) fn launch_as(configs: Vec<(UdpSocket, ClusterConfig)>, format: StoreFormat) -> Vec<TestNode> {
    let configs = configs.into_iter().zip(0..);
    configs.map(|((socket, config), number)| TestNode::start_as(number, socket, config, format)).collect()
}

pub(super) async fn stop(nodes: &[TestNode]) {
    for node in nodes {
        node.cluster.shutdown().await;
    }
}

/// Deterministic, incompressible bytes.
pub(super) fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes());
    hasher.finalize_xof().fill(&mut noise);
    noise
}
