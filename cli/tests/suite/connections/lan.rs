//! Guests with `--network lan`. The test's thread is the household's router, with a bridge and dnsmasq.

#![expect(clippy::print_stdout, reason = "measurements, shown by --nocapture")]

mod health;

use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use sustain_testkit::network::Network;
use sustain_testkit::process::{Process, output};
use sustain_testkit::timed::time_max;

use super::echo::{Echo, Traffic};
use super::service::{NAME, NODES, POSTGRES, Service, TIMEOUT, echo_options};
use super::sessions::Dialogue;
use crate::cluster::Cluster;
use crate::faults::workload::copy_database_disk;
use crate::layouts::in_namespaces;
use crate::support::{Bench, PROGRAM};

const MAC: &str = "02:00:00:00:00:47";
pub(crate) const LAN: [&str; 4] = ["--network", "lan", "--mac", MAC];
pub(crate) const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);
pub(crate) const GUEST: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 147);
/// The address that the guest derives from the router's prefix.
const GUEST_IPV6: &str = "[fd77::ff:fe00:47]";

/// The bound for a failover, which TCP's backoff can double.
const OUTAGE_MAX: Duration = Duration::from_secs(15);

fn sh(script: &str) -> String {
    output(Command::new("sh").args(["-ec", script])).unwrap()
}

/// Moves this thread to the router for good, and starts the DHCP server with its log in this directory.
pub(crate) fn become_router(network: &Network, logs: &Path) -> Process {
    network.enter_hub();
    sh(&format!("ip address add {ROUTER}/24 dev bridge; ip address add fd77::1/64 dev bridge nodad"));
    sh("ip link set lo up; ip route add 224.0.0.0/4 dev bridge");
    let mut dnsmasq = Command::new("dnsmasq");
    dnsmasq.args([
        "--no-daemon",
        "--conf-file=/dev/null",
        "--port=0",
        "--leasefile-ro",
        "--interface=bridge",
    ]);
    dnsmasq.args([
        "--dhcp-range=10.77.0.0,static",
        "--dhcp-range=fd77::,ra-only",
        &format!("--dhcp-host={MAC},{GUEST}"),
    ]);
    Process::start_logged(&mut dnsmasq, &logs.join("dnsmasq.log")).unwrap()
}

/// Starts the nodes with these interfaces and the DHCP server, and moves this thread to the router.
fn start(snapctl: &str, interfaces: [Option<&str>; NODES]) -> (Service, Process) {
    let mut service =
        Service::planned(Cluster::planned_in_network(&std::env::temp_dir(), NODES as u8).unwrap());
    service.launcher = vec![snapctl.into()];
    let dhcp = become_router(service.network(), service.directory());
    for (node, interface) in interfaces.into_iter().enumerate() {
        start_node(&mut service, node, interface);
    }
    (0..NODES).for_each(|node| service.wait_for_peers(node));
    (service, dhcp)
}

fn start_node(service: &mut Service, node: usize, interface: Option<&str>) {
    let config = fs::read_to_string(service.config(node)).unwrap().replace("lan-interface", "#");
    let consent = interface.map(|name| format!("lan-interface = '{name}'\n")).unwrap_or_default();
    fs::write(service.config(node), consent + &config).unwrap();
    service.start(node);
}

/// Whether the switch sends the guest's frames to this node.
fn leads_to(node: usize) -> bool {
    sh("bridge fdb show br bridge").contains(&format!("{MAC} dev port{node} "))
}

/// Cuts a node's power.
fn unplug(service: &mut Service, node: usize) {
    service.network().set_link(node as u8, false);
    service.kill(node);
}

fn plug(service: &mut Service, node: usize) {
    service.network().set_link(node as u8, true);
    let is_up = || service.network().run(node as u8, &["cat", "/sys/class/net/eth0/operstate"]) == "up\n";
    service.until("the link", || is_up().then_some(()));
    service.start(node);
    service.wait_until_protected();
}

/// Replaces the forwards at the end of a guest's options by the LAN.
fn on_the_lan(options: &[String]) -> Vec<&str> {
    options.iter().map(String::as_str).take_while(|word| *word != "--forward").chain(LAN).collect()
}

/// Creates the counter guest after some attempts that must fail, and gives it an address.
fn create_counter(service: &Service) {
    let usual = echo_options();
    let options = on_the_lan(&usual);
    let refusal = |node, more: &[&str]| {
        service
            .try_at(node, &[&["service", "create", "other"], &options[..], more].concat())
            .unwrap_err()
            .to_string()
    };
    for (node, more, why) in [
        (1, &[][..], "lan-interface"),
        (2, &[], "not Ethernet"),
        (0, &["--durability=async"], "sync"),
        (0, &["--forward=80"], "no forwards"),
    ] {
        assert!(refusal(node, more).contains(why), "{}", refusal(node, more));
    }
    service.run(&[&["service", "create", "deleted"], &options[..]].concat());
    service.run(&["service", "delete", "deleted", "--yes"]);
    service.run(&[&["service", "create", NAME], &options[..]].concat());
    let error = service.try_at(0, &["service", "undelete", "deleted"]).unwrap_err().to_string();
    assert!(error.contains("already has the MAC address"), "{error}");
    assert!(refusal(0, &[]).contains("already has the MAC address"));
    service.until("the MAC address on a standby", || (service.state(1)["lan_mac"] == MAC).then_some(()));
    service.until("the obstacles", || {
        let standbys = service.state(0)["standbys"].to_string();
        (standbys.contains("lan-interface") && standbys.contains("not Ethernet")).then_some(())
    });
    service.shell(&format!("ip address flush dev eth0 scope global; ip address add {GUEST}/24 dev eth0"));
}

#[test]
fn guest_on_the_lan_sends_only_through_a_primary_that_commits() {
    in_namespaces(|| {
        let (mut service, _dhcp) = start(PROGRAM, [Some("eth0"), None, Some("lo")]);
        create_counter(&service);
        for node in 1..NODES {
            service.shut_down(node);
            start_node(&mut service, node, Some("eth0"));
            service.wait_until_protected();
        }
        let mut echo = service.until("the guest", || Echo::connect((GUEST, 7).into()).ok());
        assert_eq!(echo.seen_as, echo.address());

        let socket = UdpSocket::bind((ROUTER, 0)).unwrap();
        socket.set_broadcast(true).unwrap();
        (1..NODES).for_each(|node| service.signal(node, Signal::STOP));
        socket.send_to(b"held", ("10.77.0.255", 7)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        assert_eq!(socket.recv(&mut [0; 64]).unwrap_err().kind(), ErrorKind::WouldBlock);
        (1..NODES).for_each(|node| service.signal(node, Signal::CONT));
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        service.expect("the answer to a broadcast", socket.recv(&mut [0; 64]));
        service.wait_until_protected();

        service.move_to(1);
        let announcement_max = time_max(Duration::from_secs(3));
        service.wait_up_to(announcement_max, "an announcement", || leads_to(1).then_some(()));
        service.expect("the echo after a move", echo.exchange(b"moved"));
        service.wait_until_protected();
        let mut traffic = Traffic::start(echo);
        traffic.expect_progress(&service);
        service.signal(1, Signal::STOP);
        traffic.expect_progress(&service);
        sh(&format!(
            "nft 'add table netdev t; add chain netdev t c {{ type filter hook ingress device port1 priority 0; }}; \
             add rule netdev t c ether saddr {MAC} counter'"
        ));
        service.signal(1, Signal::CONT);
        service.until("the end of the old VM", || (service.state(1)["role"] == "candidate").then_some(()));
        // The freeze can fall between the check of a frame's age and the call that sends it.
        let counted = sh("nft list table netdev t");
        assert!(counted.contains("packets 0 ") || counted.contains("packets 1 "), "{counted}");
        service.wait_until_protected();

        let primary = service.primary();
        let began = Instant::now();
        unplug(&mut service, primary);
        traffic.expect_progress(&service);
        println!("the echo continued after {:.1?}", began.elapsed());
        assert!(began.elapsed() < time_max(OUTAGE_MAX));
        traffic.finish(&service);
    });
}

#[test]
#[ignore = "needs dnsmasq and root; make test-connections SLICE=lan runs it"]
fn guest_without_its_cable_is_down_until_it_moves_to_a_node_that_has_one() {
    in_namespaces(|| {
        let mut service =
            Service::planned(Cluster::planned_in_network(&std::env::temp_dir(), NODES as u8).unwrap());
        let _dhcp = become_router(service.network(), service.directory());
        let router = rustix::thread::gettid().as_raw_nonzero();
        for node in 0..NODES {
            let add = format!("ip link add eth1 up arp off type veth peer name cable{node} netns {router}");
            service.network().run(node as u8, &["sh", "-c", &add]);
            sh(&format!("ip link set cable{node} up master bridge"));
            let state = || service.network().run(node as u8, &["cat", "/sys/class/net/eth1/operstate"]);
            service.until("the link", || (state() == "up\n").then_some(()));
            start_node(&mut service, node, Some("eth1"));
        }
        service.wait_for_peers(0);
        service.run(&[&["service", "create", NAME], &on_the_lan(&echo_options())[..]].concat());
        service.shell(&format!("ip address add {GUEST}/24 dev eth0"));
        let mut echo = service.until("the guest", || Echo::connect((GUEST, 7).into()).ok());
        let expect_verdict = |safety: &str, words: &str| {
            for node in 0..NODES {
                service.until(safety, || {
                    let verdict = service.admin(node, "/v1/status").ok()?["verdicts"][0].take();
                    (verdict["safety"] == safety && verdict.to_string().contains(words)).then_some(())
                });
            }
        };
        expect_verdict("safe", "runs on node-1");
        sh("ip link set cable1 down; ip link set cable2 down");
        expect_verdict("at-risk", "No standby could take over");
        sh("ip link set cable0 down");
        expect_verdict("down", "node-1 has no link");
        sh("ip link set cable2 up");
        service.expect("the echo after the move", echo.exchange(b"moved"));
        sh("ip link set cable0 up");
        expect_verdict("safe", "runs on node-3");
    });
}

#[test]
#[ignore = "needs the database guest, dnsmasq and root; make test-connections SLICE=lan runs it"]
fn guest_on_the_lan_keeps_real_sessions_through_the_loss_of_each_node() {
    in_namespaces(|| {
        let bench = Bench::new();
        let (mut service, _dhcp) = start(PROGRAM, [Some("eth0"); NODES]);
        let disk = copy_database_disk(service.directory());
        service.run(&[&["service", "create", NAME, "--disk", disk.to_str().unwrap()], &LAN[..]].concat());
        service.wait_for_database();
        service.until("DHCP and IPv6", || {
            let addresses = service.shell("ip address show scope global -tentative");
            (addresses.contains(&GUEST.to_string()) && addresses.contains("fd77:")).then_some(())
        });
        let mut login = Dialogue::ssh(&service, &bench, format!("{GUEST_IPV6}:22").parse().unwrap());
        let mut transaction = Dialogue::psql((GUEST, POSTGRES).into());
        transaction.expect(&service, "CREATE TABLE steps (step int);", "CREATE TABLE");
        transaction.expect(&service, "BEGIN;", "BEGIN");
        let listener = TcpListener::bind((ROUTER, 9000)).unwrap();
        let open = format!("bash -c 'exec 3<>/dev/tcp/{ROUTER}/9000 && echo opened && cat <&3 >&3' &");
        login.expect(&service, &open, "opened");
        let mut opened = BufReader::new(listener.accept().unwrap().0);
        opened.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
        multicast_passes_both_ways(&service, &mut login);

        // Each node is lost as the primary, and then as a standby.
        for (step, node) in (1..).zip([0, 0, 1, 1, 2, 2]) {
            if step % 2 == 1 && service.primary() != node {
                service.move_to(node);
                service.wait_until_protected();
            }
            transaction.send(&service, &format!("INSERT INTO steps SELECT {step} FROM pg_sleep(0.2);"));
            login.send(&service, "sleep 0.2; n=$((n + 1)); echo $n");
            let began = Instant::now();
            unplug(&mut service, node);
            writeln!(opened.get_mut(), "{step}").unwrap();
            transaction.expect_reply(&service, "INSERT 0 1");
            login.expect_reply(&service, &step.to_string());
            let mut line = String::new();
            service.expect("the guest's own connection", opened.read_line(&mut line));
            assert_eq!(line, format!("{step}\n"));
            println!("{step}. loss of node-{}: answered after {:.1?}", node + 1, began.elapsed());
            assert!(began.elapsed() < OUTAGE_MAX, "{}", service.logs());
            plug(&mut service, node);
        }
        transaction.expect(&service, "COMMIT;", "COMMIT");
        transaction.expect(&service, "SELECT count(*), sum(step) FROM steps;", "6|21");
    });
}

/// Exchanges datagrams on the group and port of mDNS.
fn multicast_passes_both_ways(service: &Service, login: &mut Dialogue) {
    let group = Ipv4Addr::new(224, 0, 0, 251);
    let responder = r#"$g = inet_aton("224.0.0.251"); $to = pack_sockaddr_in(5353, $g);
        socket(S, AF_INET, SOCK_DGRAM, 0);
        bind(S, $to); setsockopt(S, 0, Socket::IP_ADD_MEMBERSHIP, $g . INADDR_ANY); syswrite(STDOUT, "joined\n");
        recv(S, $m, 99, 0); send(S, uc($m), 0, $to)"#;
    login.expect(service, &format!("perl -MSocket -e '{responder}'"), "joined");
    let socket = UdpSocket::bind((group, 5353)).unwrap();
    socket.join_multicast_v4(&group, &ROUTER).unwrap();
    socket.set_multicast_loop_v4(false).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.send_to(b"who", (group, 5353)).unwrap();
    let mut answer = [0; 3];
    service.expect("a multicast", socket.recv(&mut answer));
    assert_eq!(&answer, b"WHO");
}
