//! Tests of a daemon's start.

use sustain_proto::RegionName;
use sustain_store::{FileSource, PushLineage, PushRequest, Secret, Secrets};
use sustain_vmdriver::QemuDriver;

use super::*;
use crate::config::{NodeConfig, save_secrets};

/// The runtime has one thread, so the poll is in the inbox before the service's driver first runs.
#[tokio::test]
async fn the_first_ballot_lists_the_stored_snapshots() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let key = NodeKey::generate().unwrap();
    key.save(&path("key")).unwrap();
    save_secrets(&path("secret"), &Secrets::one(Secret::from_bytes([1; 32]))).unwrap();
    let id = key.node_id();
    let address = "127.0.0.1:0".parse().unwrap();
    let own = NodeConfig { name: "a".into(), id, address, priority: 1, domain: String::new() };
    let text = format!(
        "name = 'mail'\nfirst-server = 'a'\ndriver = 'command'\ncommand.folder = '{}'",
        path("absent").display()
    );
    let config = Config {
        key_file: path("key"),
        secret_file: Some(path("secret")),
        store: path("store"),
        admin_socket: path("sock"),
        run: path("run"),
        services: vec![toml::from_str(&text).unwrap()],
        ..Config::new("test".into(), "a".into(), vec![own])
    };
    let service = config.services[0].name.clone();
    let snapshot = {
        let key = KeySource::Cluster(config.cluster_keys().unwrap());
        let options = StoreOptions { key, create: true, node: true, ..StoreOptions::default() };
        let store = Store::open(&config.store, options).unwrap();
        std::fs::write(path("state"), [1; 100]).unwrap();
        let lineage = PushLineage::ContinueNewest { node: id, nonce: 1 };
        let request = PushRequest { service: service.clone(), lineage, time_ms: 0 };
        let mut push = store.begin_push(request).unwrap();
        let source = FileSource::open(&path("state")).unwrap();
        push.ingest(&RegionName::new("state").unwrap(), &source).unwrap();
        push.commit().unwrap().snapshot
    };
    let daemon = Daemon::start(config, Arc::new(QemuDriver::default())).await.unwrap();
    let ballot = daemon.services.handle(&service).unwrap().poll(id, None).await.unwrap();
    daemon.stop().await;
    assert_eq!(ballot.snapshots.iter().map(|one| one.id).collect::<Vec<_>>(), [snapshot]);
}
