//! What clients see: their own addresses in the service, and connections that outlive the primary.
//! `make test-connections` runs the ignored tests, except that of `certificates`.

mod addresses;
mod asynchronous;
mod capacity;
mod certificates;
mod compatibility;
mod echo;
pub(crate) mod lan;
mod proxy_protocol;
mod saved_boot;
mod service;
mod sessions;
mod shared_ports;

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use crate::support::noise;
use echo::{Echo, Traffic};
use service::{ECHO, Service};

/// A refusal takes less than this, and a client that is held waits longer.
const PROMPT: Duration = Duration::from_secs(5);

/// The address that a guest sees for a client on loopback.
fn mapped(client: SocketAddr) -> SocketAddr {
    let SocketAddr::V4(client) = client else { panic!("{client} is not an IPv4 address") };
    let [127, _, third, fourth] = client.ip().octets() else { panic!("{client} is not on loopback") };
    (Ipv4Addr::new(198, 18, third, fourth), client.port()).into()
}

/// Checks that a new client is reset promptly, without any data.
fn assert_refused(entry: SocketAddr) {
    let result = TcpStream::connect(entry).and_then(|mut stream| {
        stream.set_read_timeout(Some(PROMPT))?;
        stream.read(&mut [0])
    });
    assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset), "at {entry}");
}

#[test]
fn guest_sees_its_clients_and_keeps_them_through_a_move_and_a_kill() {
    let mut service = Service::on_loopback().with_echo(&["--durability", "sync"]);
    let clients = [0, 1, 2].map(|node| service.echo(node));
    let addresses = clients.each_ref().map(|client| (client.seen_as, mapped(client.address())));
    let mut traffic = Vec::from(clients.map(Traffic::start));

    // The clients enter at the old primary, the new one, and a node that is neither.
    service.move_to(1);
    traffic.iter_mut().for_each(|traffic| traffic.expect_progress(&service));
    traffic.remove(1).finish(&service);
    service.wait_for_voters();
    service.kill(1);
    for mut traffic in traffic {
        traffic.expect_progress(&service);
        traffic.finish(&service);
    }
    addresses.iter().for_each(|(seen, expected)| assert_eq!(seen, expected));
}

#[test]
#[ignore = "make test-connections runs it"]
fn guest_answers_datagrams_and_refuses_clients_beyond_its_limit() {
    let options = ["--durability", "sync", "--forward", "7007:7/udp", "--max-connections", "3"];
    let service = Service::on_loopback().with_echo(&options);
    let mut clients = Vec::from([0, 1, 2].map(|node| service.echo(node)));
    // The limit applies to the service, not to each node.
    (0..3).for_each(|node| assert_refused(service.entry(node, ECHO)));
    service.until("a warning", || service.log(1).contains("at the connection limit").then_some(()));
    clients.iter_mut().for_each(|client| client.exchange(b"still here").unwrap());
    clients.pop().unwrap().close().unwrap();
    service.until("a free place", || Echo::connect(service.entry(0, ECHO)).ok());

    // The second size needs fragments on Ethernet.
    for (node, bytes) in [(0, 100), (1, 100), (2, 4_000)] {
        let socket = UdpSocket::bind("127.3.4.5:0").unwrap();
        socket.connect(service.entry(node, ECHO)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        let (request, mut reply) = (noise(node as u64, bytes), vec![0; 2 * bytes]);
        let bytes = service.until("a datagram", || socket.send(&request).and(socket.recv(&mut reply)).ok());
        let sender = format!("{}\n", mapped(socket.local_addr().unwrap()));
        let expected = [sender.as_bytes(), &request].concat();
        assert!(reply[..bytes] == expected, "{}", reply[..bytes].escape_ascii());
    }
}

#[test]
#[ignore = "make test-connections runs it"]
fn guest_resets_reach_clients_as_resets() {
    const DYING: u16 = 9000;
    let service = Service::on_loopback().with_echo(&["--forward", &DYING.to_string()]);
    // Nothing listens on the port yet.
    (0..2).for_each(|node| assert_refused(service.entry(node, DYING)));

    // The server exits with the second line unread, so its kernel sends a reset.
    service.shell(&format!(
        "printf '#!/bin/sh\\nread line; echo half\\n' > /tmp/dies; chmod +x /tmp/dies
        (setsid nc -ll -p {DYING} -e /tmp/dies &) > /dev/null 2>&1 < /dev/null
        until netstat -ltn 2> /dev/null | grep -q :{DYING}; do sleep 1; done"
    ));
    for node in 0..2 {
        let mut client = TcpStream::connect(service.entry(node, DYING)).unwrap();
        client.set_read_timeout(Some(service::TIMEOUT)).unwrap();
        client.write_all(b"first\nsecond\n").unwrap();
        let mut answer = String::new();
        let end = client.read_to_string(&mut answer).map_err(|error| error.kind());
        assert_eq!((answer.as_str(), end), ("half\n", Err(ErrorKind::ConnectionReset)), "at node {node}");
    }
}
