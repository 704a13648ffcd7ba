//! As many connections as a service has by default, all through one node.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::assert_refused;
use super::service::{HTTP, NODES, Service, TIMEOUT};

const CONNECTIONS: usize = 10_000;
/// The number of clients that wait for a response at the same time.
const BATCH: usize = 500;
const ENTRY: usize = 2;
/// The limit on a node's growth, which includes its caches of snapshots. An entry node grows most, by about 35.
const GROWTH_KIB_PER_CONNECTION_MAX: u64 = 48;

/// Sends a request on each connection, and then checks the responses.
fn ask_all(clients: &mut [TcpStream]) -> io::Result<()> {
    for client in &mut *clients {
        client.write_all(b"GET /address HTTP/1.1\r\nHost: test\r\n\r\n")?;
    }
    for client in clients {
        let ending = format!("\r\n\r\n{}\n", super::mapped(client.local_addr()?).ip());
        let (mut response, mut buffer) = (String::new(), [0; 512]);
        while !response.split_once("\r\n\r\n").is_some_and(|(_, body)| body.ends_with('\n')) {
            match client.read(&mut buffer)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                bytes => response += &String::from_utf8_lossy(&buffer[..bytes]),
            }
        }
        assert!(response.starts_with("HTTP/1.1 200 ") && response.ends_with(&ending), "{response:?}");
    }
    Ok(())
}

/// A running node's resident memory, without mapped files and the guest's memory.
fn resident_kib(service: &Service, node: usize) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", service.nodes[node].as_ref()?.id()));
    let status = status.unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    Some(line.trim_end_matches("kB").trim().parse().unwrap())
}

#[test]
#[ignore = "needs the database guest; make test-connections runs it"]
#[expect(clippy::print_stdout, reason = "measurements, shown by --nocapture")]
fn guest_keeps_ten_thousand_connections_through_a_failover() {
    // After a saved boot, the nodes' caches would be empty, and count as the connections' memory when they fill.
    let mut service = super::saved_boot::boot(&["--durability", "sync"]);
    service.wait_until_protected();
    // The nodes have started, so they do not inherit this.
    let limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit }).unwrap();
    let primary = service.primary_other_than(ENTRY);
    let before = [0, 1, 2].map(|node| resident_kib(&service, node).unwrap());
    let report = |service: &Service, what: &str, since: Instant| {
        println!("{CONNECTIONS} connections {what} after {:.1?}", since.elapsed());
        for node in (0..NODES).filter(|node| service.nodes[*node].is_some()) {
            let limit_kib = before[node] + GROWTH_KIB_PER_CONNECTION_MAX * CONNECTIONS as u64;
            // A takeover's replay and the snapshots after it need memory for a while, whatever the connections cost.
            let what = format!("node-{} to keep its connections in {} MiB", node + 1, limit_kib >> 10);
            let now = service.until(&what, || resident_kib(service, node).filter(|now| *now <= limit_kib));
            let role = &service.state(node)["role"];
            println!("  node-{} ({role}): {} MiB, from {} MiB", node + 1, now >> 10, before[node] >> 10);
        }
    };

    let (mut clients, started) = (Vec::new(), Instant::now());
    for first in (0..CONNECTIONS).step_by(BATCH) {
        for _ in 0..BATCH {
            let client = service.expect("a connection", TcpStream::connect(service.entry(ENTRY, HTTP)));
            client.set_read_timeout(Some(TIMEOUT)).unwrap();
            clients.push(client);
        }
        service.expect(&format!("the clients from number {first}"), ask_all(&mut clients[first..]));
    }
    report(&service, "opened and answered", started);
    (0..NODES).for_each(|node| assert_refused(service.entry(node, HTTP)));

    service.wait_for_voters();
    let killed = Instant::now();
    service.kill(primary);
    service.expect("the first client after the failover", ask_all(&mut clients[..1]));
    println!("the first connection answered {:.1?} after the kill", killed.elapsed());
    for batch in clients.chunks_mut(BATCH) {
        service.expect("the clients after the failover", ask_all(batch));
    }
    report(&service, "answered by the next primary", killed);
    service.expect("the clients after the measurement", ask_all(&mut clients[..BATCH]));
    drop(clients);
    service.wait_for_nginx(ENTRY);
}
