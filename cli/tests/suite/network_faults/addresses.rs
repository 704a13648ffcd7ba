//! Nodes on one LAN whose addresses change.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use super::World;
use crate::cluster::Cluster;

/// Far longer than a search takes on an overloaded machine.
const MEETING_TIMEOUT: Duration = Duration::from_secs(90);

/// Starts nodes that listen on all addresses, as installed ones do.
fn installed(nodes: u8) -> Option<World> {
    World::configured(nodes, |config| {
        let text = fs::read_to_string(config).unwrap();
        fs::write(config, format!("listen = '[::]:7411'\n{text}")).unwrap();
    })
}

fn address(host: u8) -> String {
    format!("10.77.0.{host}:7411")
}

fn run(cluster: &Cluster, node: u8, script: &str) {
    let status = cluster.command(node, "sh".as_ref()).args(["-ec", script]).status().unwrap();
    assert!(status.success(), "{script}");
}

/// Gives each node the address that ends in its number in `hosts`.
fn renumber(cluster: &Cluster, hosts: &[u8]) {
    for (node, _) in (0..).zip(hosts) {
        run(cluster, node, "ip -4 address flush dev eth0");
    }
    for (node, host) in (0..).zip(hosts) {
        run(cluster, node, &format!("ip address add 10.77.0.{host}/24 dev eth0"));
    }
}

/// Applies an nftables verdict to the mDNS packets that a node sends.
fn filter_mdns(cluster: &Cluster, node: u8, verdict: &str) {
    let chain = format!("type filter hook output priority 0; udp dport 5353 {verdict};");
    run(cluster, node, &format!("nft 'table inet mdns {{ chain out {{ {chain} }}; }}'"));
}

fn edit(cluster: &Cluster, node: usize, from: &str, to: &str) {
    let text = fs::read_to_string(cluster.config(node)).unwrap();
    assert!(text.contains(from), "{text}");
    fs::write(cluster.config(node), text.replace(from, to)).unwrap();
}

/// The addresses at which a node reaches its peers directly, in order.
fn paths(cluster: &Cluster, node: usize) -> Option<Vec<String>> {
    let status = cluster.status(node)?;
    let direct = status["peers"].as_array()?.iter().filter_map(|peer| peer["path_address"].as_str());
    let mut paths: Vec<String> = direct.map(str::to_owned).collect();
    paths.sort();
    Some(paths)
}

fn expect_meeting(cluster: &Cluster, hosts: &[u8]) {
    for (node, own) in hosts.iter().enumerate() {
        let mut expected: Vec<String> =
            hosts.iter().filter(|host| *host != own).map(|host| address(*host)).collect();
        expected.sort();
        cluster.wait_up_to(MEETING_TIMEOUT, &format!("paths to {expected:?}"), || {
            (paths(cluster, node)? == expected).then_some(())
        });
    }
}

/// The process with which a node searches the LAN, if it has one.
fn searcher(cluster: &Cluster, node: usize) -> Option<String> {
    let threads = fs::read_dir(format!("/proc/{}/task", cluster.nodes[node].as_ref()?.id())).ok()?;
    let children: String =
        threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("children")).ok()).collect();
    let searches = |child: &&str| {
        fs::read_to_string(format!("/proc/{child}/cmdline")).is_ok_and(|line| line.contains("\0discover\0"))
    };
    children.split_whitespace().find(searches).map(str::to_owned)
}

#[test]
fn nodes_meet_without_an_edit_after_a_swap_of_addresses_and_after_new_ones() {
    let Some(mut world) = installed(3) else { return };
    let cluster = &mut world.cluster;
    (0..3).for_each(|node| cluster.kill(node));
    renumber(cluster, &[2, 3, 1]);
    (0..3).for_each(|node| cluster.spawn(node));
    expect_meeting(cluster, &[2, 3, 1]);

    // This time the nodes keep running.
    renumber(cluster, &[31, 32, 33]);
    expect_meeting(cluster, &[31, 32, 33]);
    for node in 0..3 {
        cluster.wait("a healthy cluster", || cluster.at(node, &["status", "--check"]));
        cluster.wait("the end of the search", || searcher(cluster, node).is_none().then_some(()));
    }
}

#[test]
fn a_configured_address_takes_precedence_over_the_rosters() {
    let Some(mut world) = installed(2) else { return };
    let cluster = &mut world.cluster;
    // The roster's address still works.
    run(cluster, 1, "ip address add 10.77.0.22/24 dev eth0");
    cluster.kill(0);
    edit(cluster, 0, &address(2), &address(22));
    cluster.spawn(0);
    expect_meeting(cluster, &[1, 22]);

    (0..2).for_each(|node| cluster.kill(node));
    renumber(cluster, &[31, 32]);
    edit(cluster, 0, &address(22), &address(32));
    for node in 0..2 {
        filter_mdns(cluster, node, "drop");
        cluster.spawn(node);
    }
    expect_meeting(cluster, &[31, 32]);
}

/// An mDNS response with 60 addresses of hosts that no other one names.
fn response(number: u32) -> Vec<u8> {
    let mut packet = vec![0, 0, 0x84, 0, 0, 0, 0, 60, 0, 0, 0, 0];
    for record in 0..60 {
        packet.extend(format!("\x0a{number:08x}{record:02}\x05local\0").bytes());
        packet.extend([0, 1, 0, 1, 0, 0, 0xff, 0xff, 0, 4, 10, 77, 0, 99]);
    }
    packet
}

#[test]
#[ignore = "make test-long runs it"]
fn long_endless_mdns_records_cost_only_one_search() {
    let Some(mut world) = installed(2) else { return };
    let cluster = &mut world.cluster;
    cluster.kill(1);
    renumber(cluster, &[31, 32]);
    let first = cluster.wait_up_to(MEETING_TIMEOUT, "a search", || searcher(cluster, 0));
    let socket = cluster.network().at(1, || UdpSocket::bind("10.77.0.32:5353").unwrap());
    let mut number = 0;
    while let Ok(status) = fs::read_to_string(format!("/proc/{first}/status")) {
        let Some(line) = status.lines().find_map(|line| line.strip_prefix("RssAnon:")) else { break };
        let kibibytes: u64 = line.split_whitespace().next().unwrap().parse().unwrap();
        assert!(kibibytes <= 32 << 10, "{status}");
        socket.send_to(&response(number), "10.77.0.31:5353").unwrap();
        number += 1;
    }
    cluster
        .wait_up_to(MEETING_TIMEOUT, "a warning", || cluster.log(0).find("the search of the LAN has failed"));
    drop(socket);
    cluster.spawn(1);
    expect_meeting(cluster, &[31, 32]);
}

#[test]
#[ignore = "make test-long runs it"]
fn long_only_a_node_that_misses_a_peer_on_a_lan_sends_multicast() {
    let Some(mut world) = installed(2) else { return };
    let cluster = &mut world.cluster;
    (0..2).for_each(|node| filter_mdns(cluster, node, "counter"));
    let is_silent = |cluster: &Cluster, node| {
        cluster.network().run(node, &["nft", "list", "table", "inet", "mdns"]).contains("packets 0 ")
    };
    let has_lasted = |cluster: &Cluster, node| {
        (cluster.status(node)?["peers"][0]["for_ms"].as_u64()? > 10_000).then_some(())
    };
    cluster.wait("10 s with the peer", || has_lasted(cluster, 0));
    assert!(is_silent(cluster, 0) && is_silent(cluster, 1));

    cluster.kill(1);
    edit(cluster, 1, "10.77.0.", "127.0.0.");
    cluster.spawn(1);
    cluster.network_mut().partition(&[]);
    cluster.wait_up_to(MEETING_TIMEOUT, "a search", || (!is_silent(cluster, 0)).then_some(()));
    cluster.wait("10 s without the peer", || has_lasted(cluster, 1));
    assert!(is_silent(cluster, 1), "a node on a loopback address has sent multicast");
}
