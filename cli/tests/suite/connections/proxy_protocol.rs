//! The PROXY protocol and resets with the command driver. The test itself is the server.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::num::NonZeroU16;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use sustain_gossip::{BoxFuture, ClusterConfig, Handler, IncomingForward, NodeKey, Peer, Share, Tuning};
use sustain_proto::wire::{Message, Request, Response};
use sustain_proto::{NodeId, ServiceName, SnapshotId};
use sustain_store::{Store, StoreOptions};

use super::service::{NAME, Service, TIMEOUT};
use crate::cluster::Cluster;
use crate::support::Bench;

/// The service only reports where its server must listen.
pub(super) const PROGRAMS: [(&str, &str); 3] = [
    (
        "start",
        r#"echo "$SUSTAIN_LISTEN_25 $SUSTAIN_LISTEN_80" > "$(dirname "$0")/addresses"; exec sleep 600"#,
    ),
    ("snapshot", r#"echo state > "$SUSTAIN_SNAPSHOT/state""#),
    ("restore", "true"),
];

/// Starts two of the nodes and the service, of whose ports only 25 gets a header. Also returns the server's addresses.
fn start(bench: &Bench, nodes: u8) -> (Service, String) {
    for (name, script) in PROGRAMS {
        let program = bench.write(name, format!("#!/bin/sh\n{script}\n").as_bytes());
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut service = Service::planned(Cluster::planned(nodes, &[]));
    for node in 0..2 {
        service.allow(node, &["command-driver"]);
        service.start(node);
    }
    let ports = ["--forward", "2525:25", "--forward", "8080:80", "--proxy-protocol", "25"];
    let programs = ["--no-wait", "--command-dir", bench.folder.path().to_str().unwrap()];
    service.create_service(0, NAME, &[&ports[..], &programs].concat());
    let addresses = service.until("the server's addresses", || {
        fs::read_to_string(bench.path("addresses")).ok().filter(|text| text.ends_with('\n'))
    });
    (service, addresses)
}

#[test]
fn a_header_with_the_clients_address_comes_first_on_the_chosen_port_only() {
    let bench = Bench::new();
    let (service, addresses) = start(&bench, 2);
    for (address, (port, has_header)) in addresses.split_whitespace().zip([(2525, true), (8080, false)]) {
        let listener = TcpListener::bind(address).unwrap();
        listener.set_nonblocking(true).unwrap();
        for entry in [0, 1].map(|node| service.entry(node, port)) {
            let mut client = service.until("the node's port", || TcpStream::connect(entry).ok());
            let (mut server, _) = service.until("the client", || listener.accept().ok());
            server.set_read_timeout(Some(TIMEOUT)).unwrap();
            if has_header {
                // An SMTP server needs the header before the client has sent anything.
                let source = client.local_addr().unwrap();
                let expected =
                    format!("PROXY TCP4 {} {} {} {port}\r\n", source.ip(), entry.ip(), source.port());
                let mut header = vec![0; expected.len()];
                service.expect("the header", server.read_exact(&mut header));
                assert_eq!(String::from_utf8_lossy(&header), expected);
            }
            client.write_all(b"request").unwrap();
            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(service.expect("the request", std::io::read_to_string(server)), "request");
            client.set_read_timeout(Some(TIMEOUT)).unwrap();
            assert_eq!(service.expect("the end", std::io::read_to_string(client)), "");
        }
    }
}

#[test]
fn resets_pass_in_both_directions_without_a_gateway() {
    let bench = Bench::new();
    let (service, addresses) = start(&bench, 2);
    let listener = TcpListener::bind(addresses.split_whitespace().last().unwrap()).unwrap();
    listener.set_nonblocking(true).unwrap();
    let ends = [(0, true), (0, false), (1, true), (1, false)].map(|(node, server_dies)| {
        let client = service.until("the node's port", || TcpStream::connect(service.entry(node, 8080)).ok());
        let (server, _) = service.until("the client", || listener.accept().ok());
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        server.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (dying, mut other) = if server_dies { (server, client) } else { (client, server) };
        // Closing a socket with unread data sends a reset.
        other.write_all(b"unread").unwrap();
        service.expect("the data", dying.peek(&mut [0]));
        drop(dying);
        other.read(&mut [0]).map_err(|error| error.kind())
    });
    assert_eq!(ends, [Err(ErrorKind::ConnectionReset); 4]);
}

/// A member that runs no service.
struct Bystander;

impl Handler for Bystander {
    fn message(&self, _: NodeId, _: Message) {}

    fn control(&self, _: NodeId, _: Request) -> BoxFuture<Response> {
        Box::pin(async { Response::Refused { reason: "there are no services".to_owned() } })
    }

    fn connect(&self, _: NodeId, _: ServiceName, _: NonZeroU16, incoming: IncomingForward) -> BoxFuture<()> {
        Box::pin(incoming.refuse("there are no services"))
    }

    fn peer_changed(&self, _: NodeId, _: bool) {}

    fn imported(&self, _: Vec<SnapshotId>) {}

    fn level(&self, _: ServiceName, _: SnapshotId, _: Option<u32>) {}
}

/// Runs a [`Bystander`] in place of a node that has not started. Also returns the ID of the first node.
fn stand_in(service: &Service, node: usize) -> (sustain_gossip::Cluster, NodeId) {
    let config = sustain_node::config::load(&service.config(node)).unwrap();
    let own = config.own().unwrap();
    let others = config.nodes.iter().filter(|other| other.id != own.id);
    let settings = ClusterConfig {
        key: NodeKey::load(&config.key_file).unwrap(),
        cluster: config.cluster.clone(),
        listen: own.address,
        own: own.details(),
        peers: others.map(|other| Peer::of(other.id, &other.details())).collect(),
        roster: None,
        tuning: Tuning::default(),
        share: Share::default(),
    };
    let options =
        StoreOptions { key: sustain_store::KeySource::None, create: true, ..StoreOptions::default() };
    let store = Store::open(&config.store, options).unwrap();
    (sustain_gossip::Cluster::start(settings, store, Arc::new(Bystander)).unwrap(), config.nodes[0].id)
}

/// A node with wire version 4 sends neither the client's address nor a header, so the server would take the client's
/// first line for one.
#[test]
fn a_client_forwarded_without_its_address_cannot_supply_its_own_header() {
    let bench = Bench::new();
    let (service, addresses) = start(&bench, 3);
    let _servers: Vec<_> = addresses.split_whitespace().map(|it| TcpListener::bind(it).unwrap()).collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (entry, primary) = runtime.block_on(async { stand_in(&service, 2) });
    let name: ServiceName = NAME.parse().unwrap();
    let [with_header, plain] = [25, 80].map(|port| NonZeroU16::new(port).unwrap());
    // This is the only request for a connection that wire version 4 has.
    let forward = |port| runtime.block_on(entry.forward(primary, name.clone(), port)).map(drop);
    service.until("the port without a header", || forward(plain).ok());

    let refusal = forward(with_header).unwrap_err().to_string();
    assert!(refusal.contains("the port needs the PROXY protocol"), "{refusal}");
    let client = "192.0.2.1:4000".parse().unwrap();
    runtime.block_on(async {
        entry.forward_from(primary, name.clone(), with_header, client).await.unwrap();
        entry.shutdown().await;
    });
}
