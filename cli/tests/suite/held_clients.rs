//! Clients that connect to a surviving node between the failure of the primary and the takeover.

mod load;

use std::io;
use std::net::SocketAddr;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::Value;
use sustain_testkit::http;

use crate::command_failover::{count_durably, example, start};
use crate::support::Bench;

/// Longer than a node holds a client. A client without a response by then was dropped.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Increments the counter over a new connection.
pub(crate) fn count(address: SocketAddr) -> io::Result<Value> {
    http::get(address, "/count", TIMEOUT)?.json()
}

/// Regression: connections opened before the failure was detected were reset on detection. On the nodes that lost the
/// election, connections were reset until the winner's VM ran.
#[test]
fn every_client_that_connects_during_a_failover_is_served_exactly_once() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    let primary = cluster.server(None);
    let (counted, id) = count_durably(&cluster, primary);
    let survivors = [1, 2, 3].map(|node| SocketAddr::from((cluster.address(node), 8080)));
    cluster.kill(primary);
    let killed = Instant::now();
    let mut clients: Vec<(Duration, SocketAddr, JoinHandle<_>)> = Vec::new();
    let is_primary =
        |node: usize| cluster.status(node).is_some_and(|status| status["services"][0]["role"] == "server");
    // Continue until half a second after the restore, to cover the last clients that could be too early.
    let mut restored_at: Option<Instant> = None;
    while restored_at.is_none_or(|at| at.elapsed() < Duration::from_millis(500)) {
        assert!(killed.elapsed() < TIMEOUT, "no standby took over");
        let due = Instant::now() + Duration::from_millis(50);
        for address in survivors {
            clients.push((killed.elapsed(), address, std::thread::spawn(move || count(address))));
        }
        if restored_at.is_none() && (1..4).any(is_primary) {
            restored_at = Some(Instant::now());
        }
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    let number = clients.len();
    let mut counts = Vec::new();
    for (after, address, client) in clients {
        let answer = client.join().unwrap();
        let lost =
            |what: io::Error| panic!("{address} at +{} ms: {what}\n{}", after.as_millis(), cluster.logs());
        let answer = answer.unwrap_or_else(lost);
        assert_eq!(answer["boot_id"], id.as_str(), "the service was restarted, not restored");
        counts.push(answer["count"].as_u64().unwrap());
    }
    counts.sort_unstable();
    assert!(counts[0] > counted, "{counted} was durable, {} came after", counts[0]);
    let all: Vec<u64> = (counts[0]..counts[0] + number as u64).collect();
    assert_eq!(counts, all, "every request must be counted exactly once");
}
