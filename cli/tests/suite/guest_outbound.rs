//! What a guest with `--outbound` reaches, in namespaces without a route out. `make test-vm` runs it.
//!
//! The service runs on the first two nodes. The third namespace is their router, their LAN and the Internet.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{TcpListener, UdpSocket};

use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::counter::empty_file_system;
use crate::support::{Bench, PROGRAM, snapctl};

const ROUTER: u8 = 2;

const INTERNET: [&str; 2] = ["203.0.113.1", "2001:db8:ffff::1"];
/// On-link private and public addresses, and private ones behind the router.
const LAN: [&str; 5] = ["10.77.0.3", "198.51.100.3", "2001:db8:1::3", "192.168.9.1", "fd00:9::1"];
/// QEMU's aliases of loopback, and addresses that the first two namespaces have.
const HOST: [&str; 5] = ["10.0.2.2", "fec0::2", "172.16.0.1", "192.0.2.77", "2001:db8:77::1"];

fn build_network(cluster: &Cluster) {
    let run = |node, line: String| {
        let status = cluster.command(node, "ip".as_ref()).args(line.split(' ')).status().unwrap();
        assert!(status.success(), "{line}");
    };
    for node in 0..=ROUTER {
        run(node, format!("address add 198.51.100.{}/24 dev eth0", node + 1));
        run(node, format!("address add 2001:db8:1::{}/64 dev eth0 nodad", node + 1));
        let own = if node == ROUTER { [&INTERNET[..], &LAN[3..]].concat() } else { HOST[2..].to_vec() };
        own.into_iter().for_each(|address| run(node, format!("address add {address} dev lo")));
        for gateway in [LAN[0], LAN[2]].into_iter().filter(|_| node != ROUTER) {
            run(node, format!("route add default via {gateway}"));
        }
        // The server answers with the number of bytes that it has received.
        let listener = cluster.network().at(node, || TcpListener::bind("[::]:9000").unwrap());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                std::thread::spawn(move || {
                    io::copy(&mut stream, &mut io::sink()).and_then(|bytes| writeln!(stream, "{bytes}"))
                });
            }
        });
    }
}

/// Starts a node without root's capabilities. Its own DNS server on loopback is its host's resolver.
fn spawn(cluster: &mut Cluster, bench: &Bench, node: u8) {
    let config = cluster.config(node.into());
    let dns = "[dns]\nlisten = '127.0.0.1:53'\nzone = 'home.test'\n";
    fs::write(&config, fs::read_to_string(&config).unwrap() + dns).unwrap();
    // `ip netns exec` gives the process mounts of its own.
    let script =
        r#"mount --bind "$0" /etc/resolv.conf && exec setpriv --bounding-set=-all,+net_bind_service "$@""#;
    let mut command = cluster.command(node, "sh".as_ref());
    command.args(["-c", script]).arg(bench.write("resolv.conf", b"nameserver 127.0.0.1\n")).arg(PROGRAM);
    cluster.try_spawn_with(node, command, File::create(config.with_file_name("log")).unwrap()).unwrap();
}

/// The output of a script in the guest, once that succeeds.
fn shell(cluster: &Cluster, script: &str) -> String {
    cluster.wait(script, || {
        let mut command = snapctl();
        command.args(["exec", "web", "--config"]).arg(cluster.config(ROUTER.into()));
        let output = command.args(["--", "sh", "-c", script]).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    })
}

/// Checks that the guest on this node reaches exactly these addresses, and has DNS, DHCP and its forwarded port.
fn assert_reaches(cluster: &Cluster, node: u8, expected: &[&[&str]]) {
    cluster.wait("the move", || cluster.find_primary([node.into()]));
    let all = [&INTERNET[..], &LAN, &HOST].concat().join(" ");
    let script = format!(
        "for to in {all}; do (timeout 4 nc $to 9000 </dev/null | grep -q 0 && echo $to) & done 2>/dev/null; wait"
    );
    let expected: BTreeSet<&str> = expected.concat().into_iter().collect();
    cluster.wait(&format!("connections to {expected:?}"), || {
        let output = shell(cluster, &script);
        let reached: BTreeSet<&str> = output.lines().collect();
        assert!(reached.is_subset(&expected), "{reached:?}\n{}", cluster.logs());
        (reached == expected).then_some(())
    });
    // The node's loopback ports again, for UDP.
    let socket = cluster.network().at(node, || UdpSocket::bind("127.0.0.1:9001").unwrap());
    socket.set_nonblocking(true).unwrap();
    shell(cluster, "timeout 2 nslookup probe.test 10.0.2.2:9001; true");
    assert_eq!(socket.recv(&mut [0; 512]).is_ok(), expected.contains(HOST[0]));
    shell(cluster, "nslookup -type=a node-3.home.test 10.0.2.3 | grep 10.77.0.3");
    shell(cluster, "udhcpc -i eth0 -n -q -s /bin/true");
    cluster.wait("the forwarded port", || cluster.network().at(ROUTER, || cluster.ask(node, "/count")));
}

#[test]
#[ignore = "needs root and boots a VM; make test-vm runs it"]
fn guest_reaches_its_host_and_lan_only_where_the_node_allows_it() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap();
    build_network(&cluster);
    cluster.allow(0, &["outbound"]);
    cluster.allow(1, &["outbound", "outbound-lan"]);
    (0..=ROUTER).for_each(|node| spawn(&mut cluster, &bench, node));
    cluster.create_guest("web", &["--outbound", "--durability", "sync"]);
    assert_reaches(&cluster, 0, &[&INTERNET]);
    assert!(["outbound-host", "outbound-lan"].iter().all(|consent| cluster.log(0).contains(consent)));
    let received = shell(&cluster, &format!("dd if=/dev/zero bs=1M count=8 | nc {} 9000", INTERNET[0]));
    assert_eq!(received.trim(), (8 << 20).to_string());
    let boot_id = "cat /proc/sys/kernel/random/boot_id";
    let booted = shell(&cluster, boot_id);

    // Each change of a primary's consent hands the service over, to the other node that allows `outbound`.
    let change = |node: usize, consents: &[&str]| {
        cluster.allow(node, consents);
        cluster.signal(node, Signal::HUP);
    };
    change(0, &["outbound", "outbound-host"]);
    assert_reaches(&cluster, 1, &[&INTERNET, &LAN]);
    change(1, &["outbound", "outbound-host", "outbound-lan"]);
    assert_reaches(&cluster, 0, &[&INTERNET, &HOST]);
    change(0, &["outbound"]);
    assert_reaches(&cluster, 1, &[&INTERNET, &LAN, &HOST]);
    cluster.wait_for_durability(1);
    cluster.kill_with_vm(1);
    assert_reaches(&cluster, 0, &[&INTERNET]);
    assert_eq!(shell(&cluster, boot_id), booted);
}

/// A clone of a mail server would otherwise send its queue a second time.
#[test]
#[ignore = "needs root and boots a VM; make test-vm runs it"]
fn guest_that_is_a_clone_reaches_nothing() {
    let bench = Bench::new();
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap();
    build_network(&cluster);
    (0..2).for_each(|node| cluster.allow(node, &["outbound"]));
    (0..=ROUTER).for_each(|node| spawn(&mut cluster, &bench, node));
    let disk = empty_file_system();
    cluster.create_guest("mail", &["--outbound", "--disk", disk.path().to_str().unwrap()]);
    cluster.wait("the guest's agent", || cluster.try_at(0, &["pin", "mail@latest"]).ok());
    let connect = format!("timeout 4 nc {} 9000 </dev/null; true", INTERNET[0]);
    for (options, answer) in [(&["--outbound"][..], "0"), (&[], "")] {
        cluster.try_at(0, &[&["service", "clone", "mail@latest", "web"], options].concat()).unwrap();
        assert_eq!(shell(&cluster, &connect).trim(), answer);
        cluster.try_at(0, &["service", "delete", "web", "--purge", "--yes"]).unwrap();
    }
}
