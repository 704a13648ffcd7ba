//! A floating address that follows the service, tested in network namespaces with real ARP caches.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use sustain_testkit::host::{Need, lacks};
use sustain_testkit::http;

use crate::cluster::Cluster;
use crate::command_failover::example;
use crate::support::{Bench, snapctl};

const FLOATING: &str = "10.77.0.100";
const CLIENT: u8 = 4;

/// The service's response at the floating address, as seen from the client's machine, and the MAC address it came
/// from.
fn ask(cluster: &Cluster, path: &str) -> Option<(Value, String)> {
    let response = cluster.network().at(CLIENT, || {
        let address = format!("{FLOATING}:8080").parse().unwrap();
        http::get_with(address, path, Duration::from_millis(500), Duration::from_secs(2)).ok()?.json().ok()
    });
    let neighbours = cluster.network().run(CLIENT, &["ip", "neigh", "show", FLOATING]);
    let mac = neighbours.split_whitespace().skip_while(|word| *word != "lladdr").nth(1)?.to_owned();
    Some((response?, mac))
}

/// Starts the service on four of five nodes, with the hook in `packaging/hooks`.
fn start(bench: &Bench) -> std::io::Result<Cluster> {
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), CLIENT + 1)?;
    let mut add = snapctl();
    add.args([
        "service",
        "add",
        "counter",
        "--interval",
        "250ms",
        "--forward",
        "8080:80",
        "--client-addresses=hidden",
        "--command-dir",
    ]);
    add.arg(example(bench));
    for node in 0..4 {
        add.arg("--config").arg(cluster.config(node));
    }
    assert!(add.output().unwrap().status.success());
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/hooks/address");
    let hook = format!(
        "hook = [{:?}, \"{FLOATING}/24\", \"eth0\"]\ndriver = \"command\"",
        program.display().to_string()
    );
    for node in 0..4_u8 {
        let path = cluster.config(node.into());
        let config = std::fs::read_to_string(&path).unwrap();
        let config = config.replace("driver = \"command\"", &hook);
        let config = config.replace(&format!("{}:8080", cluster.address(node)), "0.0.0.0:8080");
        std::fs::write(&path, config).unwrap();
        cluster.spawn(node);
    }
    Ok(cluster)
}

#[test]
fn clients_reach_the_next_primary_at_the_same_address() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let bench = Bench::new();
    let mut cluster = start(&bench).unwrap();
    let first = cluster.server(None);
    let (before, mac) = cluster.wait("a response", || ask(&cluster, "/count"));
    cluster.wait_for_durability(first);
    cluster.kill(first);
    let expiring = cluster.network().run(first as u8, &["ip", "address", "show", "dev", "eth0", "dynamic"]);
    assert!(expiring.contains(FLOATING), "the address would outlive its daemon: {expiring}");
    cluster.network().set_link(first as u8, false);
    let (after, next_mac) = cluster.wait("a response from the next primary", || ask(&cluster, "/peek"));
    assert_eq!(after["boot_id"], before["boot_id"]);
    assert!(after["count"].as_u64() >= before["count"].as_u64(), "{before}, then {after}");
    assert_ne!(mac, next_mac, "the client's ARP cache was not updated");

    // The old primary releases the address before it is reconnected.
    cluster.spawn(first as u8);
    let has =
        || cluster.network().run(first as u8, &["ip", "address", "show", "dev", "eth0"]).contains(FLOATING);
    cluster.wait("the old primary to release the address", || (!has()).then_some(()));
    cluster.network().set_link(first as u8, true);
    cluster.wait("the old primary to become a standby", || {
        let status = cluster.status(first)?;
        let service = &status["services"][0];
        (service["server"].is_string() && service["server"] != status["id"]).then_some(())
    });
    let (_, same) = cluster.wait("a response after the reconnection", || ask(&cluster, "/count"));
    assert_eq!(same, next_mac);
    assert!(!has());
}

#[test]
fn the_hooks_of_all_nodes_learn_a_new_address_of_the_primary() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let bench = Bench::new();
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 2).unwrap();
    for node in 0..2 {
        cluster.allow(node, &["command-driver", "hooks"]);
        let config = std::fs::read_to_string(cluster.config(node)).unwrap();
        // A failover would call the hooks whatever the address.
        let config = format!("listen = \"0.0.0.0:7411\"\n{config}\n[timing]\nsuspect-ms = 30000\n");
        std::fs::write(cluster.config(node), config).unwrap();
        cluster.spawn(node as u8);
    }
    let calls = bench.write("calls", b"");
    let script = format!("--hook-arg=echo $0 $SUSTAIN_SERVER_ADDRESS >> {calls:?}");
    cluster.create_example(0, "counter", &example(&bench), &["--hook=/bin/sh", "--hook-arg=-c", &script]);
    let wait_for_calls = |address: &str| {
        for location in ["here", "elsewhere"] {
            let call = format!("{location} {address}");
            cluster.wait(&call, || std::fs::read_to_string(&calls).ok()?.lines().position(|it| it == call));
        }
    };
    wait_for_calls("10.77.0.1");
    cluster
        .network()
        .run(0, &["sh", "-c", "ip -4 address flush eth0; ip address add 10.77.0.50/24 dev eth0"]);
    wait_for_calls("10.77.0.50");
}
