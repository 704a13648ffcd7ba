//! How each service type behaves without a quorum and during a merge.

use std::io::{ErrorKind, Read};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::command_failover::{count_durably, example, planned_with};
use crate::held_clients::count;
use crate::merge::{held_merge, split, wait_for_counts};
use crate::support::{Bench, PROGRAM};

/// Starts four nodes with a service of this type and this merge helper.
fn start(programs: &Path, kind: &str, helper: &Path) -> Cluster {
    let options = ["--type", kind, "--merge-helper", helper.to_str().unwrap()];
    let mut cluster = planned_with(PROGRAM.as_ref(), programs, &options);
    if kind == "2" {
        set_refusal(&cluster, 1);
    }
    (0..4).for_each(|node| cluster.spawn(node));
    cluster
}

/// Configures the text that a node sends to refused clients.
fn set_refusal(cluster: &Cluster, node: usize) {
    let text = std::fs::read_to_string(cluster.config(node)).unwrap();
    let edited = text.replacen("guest-port = 80\n", "guest-port = 80\nrefusal = \"421 not now\\r\\n\"\n", 1);
    assert_ne!(edited, text);
    std::fs::write(cluster.config(node), edited).unwrap();
}

fn port(cluster: &Cluster, node: u8) -> SocketAddr {
    (cluster.address(node), 8080).into()
}

/// The text that a silent client receives, or `None` if the port is closed.
fn greeting(cluster: &Cluster, node: u8) -> Option<String> {
    let mut stream = match TcpStream::connect(port(cluster, node)) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return None,
        connected => connected.unwrap(),
    };
    stream.set_read_timeout(Some(std::time::Duration::from_millis(500))).unwrap();
    let mut text = String::new();
    let _ = stream.read_to_string(&mut text);
    Some(text)
}

fn problem(cluster: &Cluster, node: usize) -> Option<String> {
    Some(cluster.status(node)?["services"][0]["problem"]["what"].as_str()?.to_owned())
}

#[test]
fn type_0_is_served_by_an_isolated_primary() {
    let bench = Bench::new();
    let programs = example(&bench);
    let cluster = start(&programs, "0", &programs.join("merge"));
    let primary = cluster.server(None);
    let (counted, _) = count_durably(&cluster, primary);
    let others: Vec<usize> = (0..4).filter(|node| *node != primary).collect();
    others.iter().for_each(|node| cluster.signal(*node, Signal::STOP));
    cluster.wait("the primary to be isolated", || {
        let status = cluster.status(primary)?;
        status["peers"].as_array()?.iter().all(|peer| peer["reachable"] == false).then_some(())
    });
    assert!(count(port(&cluster, primary as u8)).unwrap()["count"].as_u64().unwrap() > counted);
}

#[test]
fn type_2_refuses_clients_without_a_majority_and_resumes_after_removals() {
    let bench = Bench::new();
    let programs = example(&bench);
    let mut cluster = start(&programs, "2", &programs.join("merge"));
    assert_eq!(cluster.server(None), 0);
    let (counted, id) = count_durably(&cluster, 0);
    [2, 3].iter().for_each(|node| cluster.signal(*node, Signal::STOP));
    cluster.wait("the primary's port to close", || greeting(&cluster, 0).is_none().then_some(()));
    cluster.wait("the refusal text", || greeting(&cluster, 1).filter(|text| text == "421 not now\r\n"));
    let why = problem(&cluster, 0).unwrap();
    assert!(why.contains("clients are refused: 2 of 4 nodes are reachable"), "{why}");
    [2, 3].iter().for_each(|node| cluster.signal(*node, Signal::CONT));
    let (again, same) = cluster.wait("a response", || cluster.ask(0, "/count"));
    assert!(same == id && again > counted, "{counted} {again}");
    cluster.wait_for_durability(0);

    // The two remaining nodes are no majority either, and the others may return at any time.
    cluster.kill(0);
    cluster.kill(1);
    cluster.wait("refusals", || greeting(&cluster, 2).or(greeting(&cluster, 3)).is_none().then_some(()));
    assert!(problem(&cluster, 2).unwrap().contains("2 of 4 nodes are reachable"));
    // `--force` is needed because one of them was the primary and may still be running.
    for gone in ["node-1", "node-2"] {
        cluster.wait("its removal", || cluster.at(2, &["remove", gone, "--yes", "--force"]));
    }
    let (restored, same) = cluster.wait("a response", || cluster.ask(3, "/peek"));
    assert!(same == id && restored >= again, "{again} was durable, but {restored} was restored");
}

#[test]
fn type_3_pauses_and_holds_clients_without_a_majority() {
    let bench = Bench::new();
    let programs = example(&bench);
    let cluster = start(&programs, "3", &programs.join("merge"));
    assert_eq!(cluster.server(None), 0);
    let (_, id) = count_durably(&cluster, 0);
    [2, 3].iter().for_each(|node| cluster.signal(*node, Signal::STOP));
    let waits = || problem(&cluster, 0).filter(|what| what.contains("clients wait: 2 of 4 nodes"));
    cluster.wait("the reason", waits);
    let running = || cluster.status(0)?["services"][0]["running_seq"].as_u64();
    let last = cluster.wait("the last snapshot", || {
        let before = running()?;
        std::thread::sleep(std::time::Duration::from_secs(1));
        running().filter(|now| *now == before)
    });
    let address = port(&cluster, 1);
    let client = std::thread::spawn(move || count(address));
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert!(!client.is_finished() && running() == Some(last));
    [2, 3].iter().for_each(|node| cluster.signal(*node, Signal::CONT));
    assert_eq!(client.join().unwrap().unwrap()["boot_id"], id.as_str());
}

#[test]
fn type_3_holds_clients_until_the_merge_is_complete() {
    let bench = Bench::new();
    let programs = example(&bench);
    let (helper, hold) = held_merge(&bench, &programs);
    let cluster = start(&programs, "3", &helper);
    let first = cluster.server(None);
    count_durably(&cluster, first);
    let at_first = split(&cluster, first);
    let second = cluster.server(Some(first));
    cluster.signal(first, Signal::CONT);
    let waits = || {
        problem(&cluster, second)
            .filter(|what| what.contains("clients wait until another primary's branch is merged"))
    };
    cluster.wait("the reason", waits);
    let address = port(&cluster, second as u8);
    let client = std::thread::spawn(move || count(address));
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert!(!client.is_finished(), "the client must wait for the first primary's writes");
    std::fs::remove_file(&hold).unwrap();
    let counted = client.join().unwrap().unwrap();
    assert!(counted["count"].as_u64().unwrap() > at_first.len() as u64, "{counted}");
    wait_for_counts(&cluster, second, &at_first);
}
