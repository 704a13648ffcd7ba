//! Tests of registries that exchange facts over real connections, without services.

mod golden;

use std::net::UdpSocket;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::{
    BoxFuture, Cluster, ClusterConfig, Handler, IncomingForward, NodeKey, Peer, Share, Tuning,
};
use sustain_proto::wire::{Message, Request, Response};
use sustain_proto::{NodeId, ServiceName, SnapshotId};
use sustain_store::{KeySource, Secret, Secrets, Store, StoreOptions};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::logic::authority::Signer;
use super::logic::message::Report;
use super::logic::revise::{Author, Edit};
use super::{DefinitionError, Definitions, MemberState, Quorum, State, StoredDefinitions, Written, limits};
use crate::config::{Config, NodeConfig, ServiceConfig, save_secrets};

struct Relay(Definitions);

impl Handler for Relay {
    fn message(&self, _: NodeId, _: Message) {}

    fn control(&self, _: NodeId, _: Request) -> BoxFuture<Response> {
        Box::pin(async { Response::Agreed })
    }

    fn definitions(&self, from: NodeId, request: Vec<u8>) -> BoxFuture<Option<Vec<u8>>> {
        Box::pin(self.0.clone().answer(from, request))
    }

    fn shares(&self, peer: NodeId, service: &ServiceName) -> bool {
        self.0.shares(peer, service)
    }

    fn connect(&self, _: NodeId, _: ServiceName, _: NonZeroU16, incoming: IncomingForward) -> BoxFuture<()> {
        Box::pin(incoming.refuse("there are no services"))
    }

    fn peer_changed(&self, peer: NodeId, reachable: bool) {
        self.0.peer_changed(peer, reachable);
    }

    fn imported(&self, _: Vec<SnapshotId>) {}

    fn level(&self, _: ServiceName, _: SnapshotId, _: Option<u32>) {}
}

struct Running {
    definitions: Definitions,
    cluster: Cluster,
    tasks: TaskTracker,
    cancel: CancellationToken,
}

/// Three members, of which the last has no secret. Each keeps its port and its store while it is stopped.
struct World {
    directory: tempfile::TempDir,
    nodes: Vec<(NodeKey, UdpSocket, Store)>,
    running: [Option<Running>; 3],
    /// The services in the configuration of the nodes that start from now on.
    configured: Vec<ServiceConfig>,
}

fn secrets(byte: u8) -> Secrets {
    Secrets::one(Secret::from_bytes([byte; 32]))
}

fn mail() -> ServiceName {
    "mail".parse().unwrap()
}

async fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let wait = async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), wait).await.expect(what);
}

impl World {
    async fn with(started: &[usize]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        save_secrets(&directory.path().join("secret"), &secrets(1)).unwrap();
        let node = |number: usize| {
            let key = if number < 2 { KeySource::Given([1; 32]) } else { KeySource::None };
            let options = StoreOptions { key, create: true, ..StoreOptions::default() };
            let store = Store::open(&directory.path().join(number.to_string()), options).unwrap();
            (NodeKey::generate().unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap(), store)
        };
        let mut world = Self {
            nodes: (0..3).map(node).collect(),
            directory,
            running: Default::default(),
            configured: Vec::new(),
        };
        for node in started {
            world.start(*node).await;
        }
        world
    }

    /// Starts a node, and waits until it and the running ones reach each other.
    async fn start(&mut self, number: usize) {
        let entry = |(at, (key, socket, _)): (usize, &(NodeKey, UdpSocket, Store))| {
            let (name, address) = (format!("n{at}"), socket.local_addr().unwrap());
            NodeConfig { name, id: key.node_id(), address, priority: 1, domain: String::new() }
        };
        let mut nodes: Vec<NodeConfig> = self.nodes.iter().enumerate().map(entry).collect();
        let secret_file = (number < 2).then(|| self.directory.path().join("secret"));
        let mut config =
            Config { secret_file, ..Config::new("test".to_owned(), format!("n{number}"), nodes.clone()) };
        config.run = self.directory.path().join(format!("run-{number}"));
        config.services.clone_from(&self.configured);
        let ((key, socket, store), own) = (&self.nodes[number], nodes.remove(number));
        let definitions = Definitions::open(&config, own.id, store.clone(), Arc::default()).unwrap();
        let settings = ClusterConfig {
            key: key.clone(),
            cluster: config.cluster,
            listen: own.address,
            own: own.details(),
            peers: nodes.iter().map(|node| Peer::of(node.id, &node.details())).collect(),
            roster: None,
            tuning: Tuning::default(),
            share: Share::default(),
        };
        let handler = Arc::new(Relay(definitions.clone()));
        let cluster =
            Cluster::start_on(socket.try_clone().unwrap(), settings, store.clone(), handler).unwrap();
        let (tasks, cancel) = (TaskTracker::new(), CancellationToken::new());
        definitions.start(&cluster, &tasks, &cancel);
        self.running[number] = Some(Running { definitions, cluster, tasks, cancel });
        self.agree_on_reachability().await;
    }

    async fn stop(&mut self, number: usize) {
        let Running { cluster, tasks, cancel, .. } = self.running[number].take().unwrap();
        cancel.cancel();
        tasks.close();
        tasks.wait().await;
        cluster.shutdown().await;
        drop(cluster);
        self.agree_on_reachability().await;
    }

    async fn agree_on_reachability(&self) {
        let running = || self.running.iter().flatten();
        let reached = |node: &Running| node.cluster.peers().iter().filter(|peer| peer.reachable).count();
        until("reachability", || running().all(|node| reached(node) + 1 == running().count())).await;
    }

    fn at(&self, number: usize) -> &Definitions {
        &self.running[number].as_ref().unwrap().definitions
    }

    /// Repeats a change for as long as a loaded machine keeps the running majority from answering.
    async fn with_majority<T>(&self, change: impl AsyncFn() -> Result<T, DefinitionError>) -> T {
        loop {
            match change().await {
                Err(DefinitionError::NoMajority { .. }) => self.agree_on_reachability().await,
                outcome => return outcome.unwrap(),
            }
        }
    }
}

#[tokio::test]
async fn a_storage_only_node_carries_a_service_and_its_key_but_cannot_change_it() {
    let mut world = World::with(&[0, 2]).await;
    let created = world.at(0).create(mail(), "first".to_owned()).await.unwrap();
    assert_eq!(created.members[1].state, MemberState::Unreachable);
    let target = created.definition.unwrap().target();
    until("the relay", || world.at(2).get(&mail()).is_some()).await;
    assert!(matches!(world.at(2).delete(&target, true).await, Err(DefinitionError::NoSecret)));
    assert!(matches!(world.at(2).change_key(&mail()).await, Err(DefinitionError::NoSecret)));
    let key = world.nodes[0].2.keys(&mail());
    world.stop(0).await;

    world.start(1).await;
    world.at(1).settled().await;
    until("the definition", || world.at(1).get(&mail()).is_some()).await;
    assert_eq!(world.nodes[1].2.keys(&mail()), key);
    assert!(key.can_seal() && !world.nodes[2].2.keys(&mail()).can_seal());
    let on_disk = StoredDefinitions::read(world.nodes[2].2.path(), Some(&secrets(1))).unwrap();
    assert_eq!(on_disk.secrets(&mail())[0].id(), key.keys[0].id);

    // The relay now holds a purge that another cluster's secret has signed.
    let (relay, signers) = (&world.at(2).0, &Signer::all(Some(&secrets(2))));
    let (node, name, view) = (relay.node, &mail(), &world.at(2).view(&mail()));
    let facts = Author { node, now_ms: 1, signers, ledger: &relay.known.lock().ledger, name, view }.edit(
        &target,
        &Edit::Purge,
        true,
    );
    relay.commit(facts.unwrap()).unwrap();
    assert_eq!(world.at(2).get(&mail()), None);
    let cluster = world.at(1).cluster().unwrap();
    while world.at(1).exchange(&cluster, node).await.is_err() {
        world.agree_on_reachability().await;
    }
    assert_eq!(world.at(1).get(&mail()).unwrap().target(), target);
    assert!(world.nodes[1].2.banned_keys().is_empty());
}

#[tokio::test]
async fn a_minority_neither_deletes_nor_purges_nor_encrypts_with_a_new_key() {
    let mut world = World::with(&[0]).await;
    let alone = world.at(0).clone();
    let target = alone.create(mail(), "first".to_owned()).await.unwrap().definition.unwrap().target();
    let refused = alone.update(&target, "second".to_owned(), Quorum::Majority).await;
    assert!(matches!(refused, Err(DefinitionError::NoMajority { answered: 1, members: 3 })));
    assert!(matches!(alone.delete(&target, false).await, Err(DefinitionError::NoMajority { .. })));
    let change = alone.change_key(&mail()).await.unwrap();
    let seals = |world: &World, node: usize| {
        world.nodes[node].2.keys(&mail()).keys.iter().any(|key| key.seals && key.id == change.key)
    };
    assert!(!change.encrypts && !seals(&world, 0));
    assert_eq!(alone.change_key(&mail()).await.unwrap().key, change.key);
    assert!(matches!(alone.forget_keys(&mail()).await, Err(DefinitionError::Unanswered { .. })));
    let deleted = alone.delete(&target, true).await.unwrap().definition.unwrap();
    let State::Deleted { purge_ms } = deleted.state else { panic!("{deleted:?}") };
    assert_eq!(purge_ms - deleted.changed_ms, 7 * 24 * 60 * 60 * 1_000);
    alone.purge_expired(purge_ms).await;
    assert_eq!(alone.get(&mail()), Some(deleted));

    world.start(1).await;
    until("the new key", || seals(&world, 0) && seals(&world, 1)).await;
    // The third member may have restored the service.
    alone.purge_expired(purge_ms).await;
    world.start(2).await;
    alone.purge_expired(purge_ms - 1).await;
    assert!(alone.get(&mail()).is_some() && alone.purges().is_empty());
    while alone.get(&mail()).is_some() {
        alone.purge_expired(purge_ms).await;
        tokio::time::sleep(limits::POLL).await;
    }
    until("the purge", || world.at(1).purges().iter().any(|purge| purge.keys.len() == 2)).await;
}

#[tokio::test]
async fn a_lone_node_whose_clock_jumps_ahead_keeps_a_deleted_service_for_seven_days() {
    let mut world = World::with(&[]).await;
    world.nodes.truncate(1);
    world.start(0).await;
    let created = world.at(0).create(mail(), "first".to_owned()).await.unwrap().definition.unwrap();
    let deleted = world.at(0).delete(&created.target(), false).await.unwrap().definition;
    world.at(0).purge_expired(u64::MAX).await;
    assert_eq!(world.at(0).get(&mail()), deleted);

    // The time since an earlier deletion does not count, but the time before a restart does.
    world.at(0).count_running_time(limits::GRACE_MS).await;
    let restored = world.at(0).undelete(&deleted.unwrap().target(), false).await.unwrap().definition.unwrap();
    until("the next millisecond", || crate::clock::wall_ms() > restored.changed_ms).await;
    world.at(0).delete(&restored.target(), false).await.unwrap();
    for is_kept in [true, false] {
        world.stop(0).await;
        world.start(0).await;
        world.at(0).count_running_time(limits::GRACE_MS / 2).await;
        world.at(0).purge_expired(u64::MAX).await;
        assert_eq!(world.at(0).get(&mail()).is_some(), is_kept);
    }
}

#[tokio::test]
async fn a_member_is_behind_until_it_has_stopped_a_deleted_service() {
    let world = World::with(&[0, 1]).await;
    let created = world.at(0).create(mail(), "old".to_owned()).await.unwrap().definition.unwrap();
    until("the definition", || world.at(1).get(&mail()).is_some()).await;
    let lease = world.at(1).lease(&created).unwrap();
    let deleted = world.with_majority(async || world.at(0).delete(&created.target(), false).await).await;
    let state_in =
        |written: Written| written.members.iter().find(|it| it.node == world.at(1).0.node).unwrap().state;
    assert_eq!(state_in(deleted), MemberState::Behind);
    drop(lease);
    assert_eq!(state_in(world.at(0).await_members(&mail()).await), MemberState::Current);
}

#[tokio::test]
async fn a_name_is_shared_only_with_nodes_that_have_finished_its_purge() {
    let world = World::with(&[0, 1, 2]).await;
    let (one, other) = (world.at(0), world.at(1));
    let old = one.create(mail(), "old".to_owned()).await.unwrap().definition.unwrap();
    until("the definition", || other.get(&mail()).is_some()).await;
    let lease = other.lease(&old).unwrap();
    let deleted = world.with_majority(async || one.delete(&old.target(), false).await).await;
    let target = deleted.definition.unwrap().target();
    tokio::select! {
        purged = one.purge(&target, true) => panic!("the purge has not waited: {:?}", purged.err()),
        () = until("the purge", || one.get(&mail()).is_none()) => {}
    }
    one.finish_purge(one.purges().remove(0)).unwrap();
    let new = one.create(mail(), "new".to_owned()).await.unwrap().definition.unwrap();
    until("the new definition", || other.get(&mail()).is_some_and(|it| it.id == new.id)).await;
    assert!(other.purges().is_empty() && other.lease(&new).is_none(), "the old service still runs there");
    let can_seal = || world.nodes[1].2.keys(&mail()).can_seal();
    assert!(!can_seal(), "the purge would miss a snapshot of the old service under another key");
    let (cluster, peer) = (one.cluster().unwrap(), other.0.node);
    let poll = Request::Poll { service: mail(), lost: None };
    let refused = cluster.request(peer, poll, Duration::from_secs(60)).await.unwrap_err();
    assert!(refused.to_string().contains("being purged"), "{refused}");

    drop(lease);
    other.finish_purge(other.purges().remove(0)).unwrap();
    assert!(other.lease(&new).is_some() && can_seal());
    until("sharing", || one.shares(peer, &mail()) && other.shares(one.0.node, &mail())).await;
}

#[test]
fn a_node_whose_clock_has_jumped_ahead_may_not_purge() {
    let (fingerprint, day_ms) = ([1; 32], 86_400_000);
    let report =
        Report { fingerprint, freed: [0; 32], has_secret: true, wall_ms: day_ms, keys_used: Vec::new() };
    assert!(report.permits_expiry(fingerprint, 0) && report.permits_expiry(fingerprint, day_ms + 60_000));
    assert!(!report.permits_expiry(fingerprint, 8 * day_ms) && !report.permits_expiry([2; 32], day_ms));
}

#[tokio::test]
async fn a_member_with_another_cluster_secret_protects_no_created_service() {
    let mut world = World::with(&[0, 2]).await;
    world.at(0).create(mail(), "first".to_owned()).await.unwrap();
    let path = world.directory.path().join("secret");
    std::fs::remove_file(&path).unwrap();
    save_secrets(&path, &secrets(2)).unwrap();
    world.start(1).await;
    let protects = |node: usize, name| world.at(0).protects(world.at(node).0.node, &name);
    let is_heard = |peer| world.at(0).0.known.lock().peers.get(&peer).is_some_and(|peer| peer.is_heard);
    until("the exchanges", || is_heard(world.at(1).0.node) && protects(2, mail())).await;
    assert!(!protects(1, mail()) && protects(1, "files".parse().unwrap()));
}

#[tokio::test]
async fn a_damaged_file_is_repaired_and_a_configured_namesake_keeps_its_own_key() {
    let mut world = World::with(&[0]).await;
    let id = world.at(0).create(mail(), "first".to_owned()).await.unwrap().definition.unwrap().id;
    let store = world.nodes[0].2.clone();
    let sealing = || store.keys(&mail()).keys.iter().find(|key| key.seals).unwrap().id;
    let (created_key, file) = (sealing(), store.path().join(format!("definitions/mail.{id}")));
    world.stop(0).await;
    let intact = std::fs::read(&file).unwrap();
    std::fs::write(&file, &intact[1..]).unwrap();

    world.configured.push(toml::from_str("name = 'mail'\nfirst-server = 'n0'").unwrap());
    world.start(0).await;
    assert_eq!(world.at(0).get(&mail()).unwrap().id, id);
    until("the repair", || std::fs::read(&file).unwrap() == intact).await;
    assert_ne!(sealing(), created_key, "a purge would remove the snapshots of the configured service");
}
