//! The nodes as name servers: a service's name resolves to its primary.

use std::fs::OpenOptions;
use std::io::Write;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::command_failover::{example, planned};
use crate::support::Bench;

const PORT: u16 = 5_353;

/// Queries a name server. Returns the response code and the address, if any.
fn ask(primary: Ipv4Addr, name: &str) -> Option<(u8, Option<Ipv4Addr>)> {
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    socket.send_to(&query, (primary, PORT)).unwrap();
    let mut reply = [0; 512];
    let bytes = socket.recv(&mut reply).ok()?;
    assert_eq!(reply[..2], query[..2]);
    // In a response with a single answer, the address is the last field.
    let address = reply[..bytes].last_chunk::<4>().filter(|_| reply[7] == 1);
    Some((reply[3] & 15, address.map(|address| Ipv4Addr::from(*address))))
}

#[test]
fn every_node_resolves_the_name_to_the_next_primary() {
    let bench = Bench::new();
    let mut cluster: Cluster = planned(&example(&bench));
    for node in 0..4 {
        let mut config = OpenOptions::new().append(true).open(cluster.config(usize::from(node))).unwrap();
        let address = cluster.address(node);
        writeln!(config, "\n[dns]\nlisten = \"{address}:{PORT}\"\nzone = \"home.test\"").unwrap();
        cluster.spawn(node);
    }
    let all_resolve_to = |cluster: &Cluster, primary: usize, except: Option<usize>| {
        let found = Some((0, Some(cluster.address(primary as u8))));
        let resolves = |node: u8| ask(cluster.address(node), "counter.home.test") == found;
        let asked = || (0..4).filter(|node| Some(usize::from(*node)) != except).all(resolves).then_some(());
        cluster.wait("all nodes to resolve the name to the primary", asked);
    };
    let first = cluster.server(None);
    all_resolve_to(&cluster, first, None);
    let reply = |name: &str| cluster.wait(name, || ask(cluster.address(1), name));
    assert_eq!(reply("node-3.home.test"), (0, Some(cluster.address(2))));
    assert_eq!(reply("nobody.home.test"), (3, None));
    cluster.wait_for_durability(first);
    cluster.kill(first);
    let next = cluster.server(Some(first));
    all_resolve_to(&cluster, next, Some(first));
}
