//! Handover: a primary that shuts down cleanly, or is asked to move, loses no acknowledged write.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, start};
use crate::support::{Bench, snapctl};

/// Waits for a signalled node to exit, and returns its exit code.
fn ended(cluster: &mut Cluster, node: usize) -> Option<i32> {
    let mut process = cluster.nodes[node].take().unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while process.try_wait().unwrap().is_none() {
        assert!(Instant::now() < deadline, "it does not end\n{}", cluster.log(node));
        std::thread::sleep(Duration::from_millis(10));
    }
    process.wait().unwrap().code()
}

/// Regression: the service was killed when its last snapshot was a second old, and later writes were lost.
#[test]
fn a_server_that_is_stopped_hands_over_all_that_it_did() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    let first = cluster.server(None);
    let (_, id) = count_durably(&cluster, first);
    // Hand over twice, so that the second primary is itself a restored one.
    let mut server = first;
    for asked in [2, 3] {
        let (before, _) = cluster.wait("a count", || cluster.ask(asked, "/count"));
        cluster.signal(server, Signal::TERM);
        assert_eq!(ended(&mut cluster, server), Some(0));
        let (counted, same) = cluster.wait("an answer", || cluster.ask(asked, "/count"));
        assert_eq!((counted, &same), (before + 1, &id), "{}", cluster.log(server));
        let log = cluster.log(server);
        assert!(log.contains("handed over with all that it did, in snapshot"), "{log}");
        server = cluster.server(Some(server));
    }
}

/// No node is left to take over. The final state is in the stores, and the next start resumes from it.
#[test]
fn a_cluster_that_is_stopped_as_a_whole_goes_on_where_it_was() {
    let bench = Bench::new();
    let mut cluster = start(&example(&bench));
    let server = cluster.server(None);
    count_durably(&cluster, server);
    let (before, id) = cluster.wait("a count", || cluster.ask(3, "/count"));
    (0..4).for_each(|node| cluster.signal(node, Signal::TERM));
    for node in 0..4 {
        assert_eq!(ended(&mut cluster, node), Some(0));
    }
    (0..4).for_each(|node| cluster.spawn(node));
    let counted = cluster.wait("an answer", || cluster.ask(3, "/count"));
    assert_eq!(counted, (before + 1, id));
}

/// A third node moves the service to the node with the lowest priority. Then the service moves back.
#[test]
fn a_service_moves_to_the_node_that_is_named() {
    let bench = Bench::new();
    let cluster = start(&example(&bench));
    let first = cluster.server(None);
    let (_, id) = count_durably(&cluster, first);
    let mut before = cluster.wait("a count", || cluster.ask(1, "/count")).0;
    for (at, to) in [(1, 3), (2, 0), (0, 0)] {
        let name = format!("node-{}", to + 1);
        let moved = cluster.at(at, &["move", "counter", &name]).unwrap();
        assert_eq!(moved["to"], name);
        assert_eq!(cluster.server(None), to, "{moved}");
        let (counted, same) = cluster.wait("an answer", || cluster.ask(2, "/count"));
        assert_eq!((counted, &same), (before + 1, &id), "{}", cluster.log(first));
        before = counted;
    }
    let refused = |node: &str| {
        let mut command = snapctl();
        let command = command.args(["move", "counter", node, "--config"]).arg(cluster.config(1));
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, said) = refused("nobody");
    assert!(code == Some(10) && said.contains("nobody is no member"), "{said}");
    cluster.signal(2, Signal::STOP);
    let (code, said) = refused("node-3");
    assert!(code == Some(11) || code == Some(12), "{said}");
    assert!(said.contains("stays on node-1") || said.contains("not moved from node-1"), "{said}");
    cluster.signal(2, Signal::CONT);
}
