//! `snapctl address`, in network namespaces with real ARP caches and the package's helper.

#![expect(clippy::print_stdout, reason = "the test prints the times")]

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use sustain_testkit::host::{Need, lacks};
use sustain_testkit::http;

use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::marks::{enable_http, http_of};
use crate::support::{Bench, PROGRAM};

const SHARED: &str = "10.77.0.100";
const NODES: u8 = 3;
const CLIENT: u8 = NODES;

fn socket(cluster: &Cluster, node: u8) -> PathBuf {
    cluster.config(node.into()).with_file_name("address.sock")
}

/// Does what `sustain-address.socket` does.
fn serve_helper(cluster: &Cluster, node: u8) {
    let listener = UnixListener::bind(socket(cluster, node)).unwrap();
    let mut helper =
        cluster.command(node, &Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/hold-address"));
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let input = OwnedFd::from(stream.try_clone().unwrap());
            let mut child = helper.stdin(input).stdout(OwnedFd::from(stream)).spawn().unwrap();
            // The command would keep the connection open.
            helper.stdin(std::process::Stdio::null()).stdout(std::process::Stdio::null());
            std::thread::spawn(move || child.wait());
        }
    });
}

fn spawn(cluster: &mut Cluster, node: u8) {
    let mut command = cluster.command(node, PROGRAM.as_ref());
    command.env("SUSTAIN_ADDRESS_SOCKET", socket(cluster, node));
    let log = File::create(cluster.config(node.into()).with_file_name("log")).unwrap();
    cluster.try_spawn_with(node, command, log).unwrap();
}

fn holders(cluster: &Cluster) -> Vec<u8> {
    (0..NODES).filter(|node| cluster.network().run(*node, &["ip", "address"]).contains(SHARED)).collect()
}

/// Waits until one node has the address, and the client gets an answer there.
fn only_holder(cluster: &Cluster, is_expected: impl Fn(u8) -> bool) -> u8 {
    cluster.wait("one holder", || match holders(cluster)[..] {
        [only] if is_expected(only) && answers(cluster) => Some(only),
        _ => None,
    })
}

fn answers(cluster: &Cluster) -> bool {
    let address = format!("{SHARED}:8080").parse().unwrap();
    let get = || http::get_with(address, "/peek", Duration::from_millis(250), Duration::from_secs(2));
    cluster.network().at(CLIENT, || get().is_ok_and(|response| response.json().is_ok()))
}

fn problems(cluster: &Cluster, node: u8) -> String {
    cluster.status(node.into()).unwrap_or_default()["problems"].to_string()
}

/// Starts the nodes, of which the last has no helper yet, and sets the address.
fn start(bench: &Bench) -> Cluster {
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), NODES).unwrap();
    cluster.network_mut().add_host().unwrap();
    enable_http(&cluster);
    for node in 0..NODES {
        cluster.allow(node.into(), &["command-driver"]);
        spawn(&mut cluster, node);
    }
    cluster.wait_for_peers(0);
    cluster.create_example(0, "counter", &example(bench), &[]);
    let refusal = |address: &str| cluster.try_at(1, &["address", "set", address]).unwrap_err().to_string();
    cluster.wait("the missing helper", || refusal(SHARED).contains("sustain-address.socket").then_some(()));
    (0..NODES - 1).for_each(|node| serve_helper(&cluster, node));
    for (address, reason) in [
        ("10.77.0.4", "is in use"),
        ("10.77.0.2", "is in use"),
        ("10.77.1.100", "outside its networks [10.77.0.0/24]"),
        ("fd00::1", "expected an IPv4 address"),
    ] {
        assert!(refusal(address).contains(reason), "{}", refusal(address));
    }
    let change = cluster.try_at(1, &["address", "set", &format!("{SHARED}/24")]).unwrap();
    assert!(change["unable"][0].as_str().unwrap().starts_with("node-3: "), "{change}");
    cluster
}

#[test]
fn the_address_follows_failures_partitions_and_drains() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let bench = Bench::new();
    let mut cluster = start(&bench);
    only_holder(&cluster, |node| node == 1);
    cluster.wait("the problem", || problems(&cluster, 2).contains("cannot hold").then_some(()));
    serve_helper(&cluster, 2);
    cluster.wait("its end", || (problems(&cluster, 2) == "[]").then_some(()));
    assert_eq!(cluster.status(0).unwrap()["shared_address"]["holder"], "node-2");
    let metrics = || http::get(http_of(&cluster, 0), "/metrics", Duration::from_secs(10)).unwrap().body;
    assert!(cluster.network().at(0, metrics).contains("\nsustain_address_held 1\n"));

    let began = Instant::now();
    cluster.network().set_link(1, false);
    cluster.kill(1);
    cluster.wait("an answer", || answers(&cluster).then_some(()));
    let seconds_max = if std::env::var_os("SUSTAIN_TIMED").is_some() { 3 } else { 15 };
    println!("the client has waited for {:.2?}", began.elapsed());
    assert!(began.elapsed() < Duration::from_secs(seconds_max));
    cluster.network().set_link(1, true);
    spawn(&mut cluster, 1);
    cluster.wait("the node's return", || (problems(&cluster, 1) == "[]").then_some(()));
    only_holder(&cluster, |node| node == 2);

    // The client reaches both sides.
    cluster.network_mut().block_groups(&[0, 1], &[2]);
    cluster.network_mut().block_groups(&[2], &[0, 1]);
    let holder = only_holder(&cluster, |node| node != 2);
    cluster.network_mut().heal();
    cluster.wait_for_peers(2);
    cluster.wait("a drain", || cluster.at(0, &["drain", &format!("node-{}", holder + 1)]));
    let holder = only_holder(&cluster, |node| node != holder);

    let on_client = |verb| {
        cluster.network().run(CLIENT, &["ip", "address", verb, &format!("{SHARED}/32"), "dev", "eth0"])
    };
    on_client("add");
    let is_contested = || (0..NODES).any(|node| problems(&cluster, node).contains("another machine answers"));
    cluster.wait("the conflict", || is_contested().then_some(()));
    on_client("delete");
    cluster.try_at(holder.into(), &["address", "off"]).unwrap();
    cluster.wait("no holder", || holders(&cluster).is_empty().then_some(()));
}
