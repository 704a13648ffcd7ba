//! Clients on another machine, as the unmodified servers of the database guest see them. The nodes run as `nobody`.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use sustain_testkit::host::{NOBODY, Need, as_nobody, copy_for_nobody, lacks, tool};
use sustain_testkit::http;
use sustain_testkit::outside::{Outside, Subnet};
use sustain_testkit::process::output;

use super::service::{DNS, HTTP, NAME, NODES, SMTP, Service, TIMEOUT};
use crate::cluster::Cluster;
use crate::support::PROGRAM;

const ALL_NODES: std::ops::Range<u8> = 0..NODES as u8;
/// The addresses of clients that have none in the guest's own family or routes.
const HASHED: std::ops::RangeInclusive<Ipv4Addr> =
    Ipv4Addr::new(198, 19, 1, 0)..=Ipv4Addr::new(198, 19, 255, 255);

#[test]
#[ignore = "needs the database guest and root; make test-connections runs it"]
fn guest_sees_outside_clients_over_tcp_and_udp_without_privileges() {
    if lacks(Need::NetworkNamespaces) || lacks(Need::Routers) || lacks(Need::OtherUser) {
        return;
    }
    let copies = copy_for_nobody(&[PROGRAM.as_ref()]);
    let mut service = Service::planned(Cluster::planned_in_network(copies.path(), NODES as u8).unwrap());
    super::saved_boot::load(&service);
    let outside = Outside::beside(service.network(), NODES as u8).unwrap();
    for config in (0..NODES).map(|node| service.config(node)) {
        let text = fs::read_to_string(&config).unwrap();
        fs::write(config, format!("service-address = \"::\"\n{text}")).unwrap();
    }
    output(tool("chown").args(["-R", &format!("{NOBODY}:{NOBODY}")]).arg(copies.path())).unwrap();
    let launcher = as_nobody(&copies.path().join("snapctl"));
    service.launcher =
        [launcher.get_program()].into_iter().chain(launcher.get_args()).map(Into::into).collect();
    let mut service = service.with_database();

    // The checks share the guest, and a failure does not hide the later ones.
    let checks: [fn(&mut Service, &Outside); 7] = [
        |service, outside| nginx_sees_addresses(service, outside),
        |service, outside| postfix_relays_for_nobody(service, outside),
        |service, outside| dnsmasq_answers(service, outside),
        |service, outside| replies_come_from_the_address_that_was_asked(service, outside),
        |service, outside| {
            // The guest does not ask for its addresses again.
            service.move_to(1);
            nginx_sees_addresses(service, outside);
        },
        datagrams_wait_for_a_quorum,
        |service, outside| postfix_relays_for_hidden_clients(service, outside),
    ];
    let passed = checks.map(|check| catch_unwind(AssertUnwindSafe(|| check(&mut service, &outside))).is_ok());
    assert_eq!(passed, [true; 7]);
}

/// The client's address according to nginx.
fn seen_by_nginx(service: &Service, node: IpAddr) -> IpAddr {
    let response = http::get((node, HTTP).into(), "/address", TIMEOUT).and_then(http::Response::text);
    service.expect(&format!("nginx at {node}"), response).trim().parse().unwrap()
}

fn nginx_sees_addresses(service: &Service, outside: &Outside) {
    for node in ALL_NODES {
        let seen = |subnet: Subnet| outside.at(|| seen_by_nginx(service, subnet.node(node)));
        assert_eq!(seen(Subnet::Ipv4), Subnet::Ipv4.client());
        assert_eq!(seen(Subnet::Ipv6), Subnet::Ipv6.client());
        assert_eq!(seen(Subnet::LikeGuest).to_string(), "198.19.0.200");
        for (loopback, expected) in [("127.0.0.1", "198.18.0.1"), ("::1", "2001:2::1")] {
            let seen = service.network().at(node, || seen_by_nginx(service, loopback.parse().unwrap()));
            assert_eq!(seen.to_string(), expected);
        }
    }
}

/// Postfix's responses to a recipient in its own domain, and to one elsewhere.
fn offer_mail(node: IpAddr) -> io::Result<[String; 2]> {
    let stream = TcpStream::connect(SocketAddr::from((node, SMTP)))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut lines = BufReader::new(&stream).lines();
    let mut request = |line: &str| {
        (&stream).write_all(line.as_bytes())?;
        lines.next().unwrap_or(Err(io::ErrorKind::UnexpectedEof.into()))
    };
    for (line, code) in
        [("", "220"), ("HELO client.test\r\n", "250"), ("MAIL FROM:<a@client.test>\r\n", "250")]
    {
        let response = request(line)?;
        assert!(response.starts_with(code), "{line:?} at {node}: {response}");
    }
    Ok([request("RCPT TO:<b@db.test>\r\n")?, request("RCPT TO:<c@elsewhere.test>\r\n")?])
}

fn postfix_relays_for_nobody(service: &Service, outside: &Outside) {
    let trusted = service.shell("/usr/sbin/postconf -h mynetworks");
    assert!(trusted.contains("10.0.2.0/24") && trusted.contains("127.0.0.0/8"), "{trusted}");
    let assert_refusal = |node: IpAddr| {
        let [local, foreign] = service.expect(&format!("Postfix at {node}"), offer_mail(node));
        assert!(
            local.starts_with("250") && foreign.contains("Relay access denied"),
            "{node}: {local}, {foreign}"
        );
    };
    for node in ALL_NODES {
        for subnet in [Subnet::Ipv4, Subnet::Ipv6, Subnet::LikeGuest] {
            outside.at(|| assert_refusal(subnet.node(node)));
        }
        for loopback in ["127.0.0.1", "::1"] {
            service.network().at(node, || assert_refusal(loopback.parse().unwrap()));
        }
    }

    // Postfix listens on IPv4 only. An IPv6 client has the same substitute through every node.
    let sessions = ALL_NODES.map(|node| {
        let stream = outside.at(|| TcpStream::connect((Subnet::Ipv6.node(node), SMTP))).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        service.expect("the greeting", stream.peek(&mut [0]));
        stream
    });
    let _sessions: Vec<TcpStream> = sessions.collect();
    service.until("three sessions from one address", || {
        let sockets = service.shell("ss -Htn state established sport = :25");
        let peer = |line: &str| line.split_whitespace().last().unwrap().parse::<SocketAddr>().unwrap().ip();
        let peers: Vec<IpAddr> = sockets.lines().map(peer).collect();
        let is_hashed = |peer: &IpAddr| matches!(peer, IpAddr::V4(peer) if HASHED.contains(peer));
        (peers.len() == NODES)
            .then(|| assert!(is_hashed(&peers[0]) && peers == [peers[0]; NODES], "{sockets}"))
    });
}

/// This also shows that the refusals depend on the client's address.
fn postfix_relays_for_hidden_clients(service: &Service, outside: &Outside) {
    service.run(&["service", "set", NAME, "--yes", "--client-addresses", "hidden"]);
    for node in ALL_NODES.map(|node| Subnet::Ipv4.node(node)) {
        service.until("a hidden address", || {
            let response = outside.at(|| http::get((node, HTTP).into(), "/address", Duration::from_secs(10)));
            (response.ok()?.body == "10.0.2.2\n").then_some(())
        });
        let [_, foreign] = service.until("Postfix", || outside.at(|| offer_mail(node)).ok());
        assert!(foreign.starts_with("250"), "{node}: {foreign}");
    }
}

/// The records of an answer. A truncated answer is not retried over TCP.
fn dig(outside: &Outside, node: IpAddr, query: &[&str]) -> io::Result<String> {
    let mut dig = outside.command("dig");
    dig.args(["-r", &format!("@{node}"), "-p", &DNS.to_string()]);
    output(dig.args(["+short", "+ignore", "+bufsize=4096", "+tries=2", "+timeout=5"]).args(query))
}

fn dnsmasq_answers(service: &Service, outside: &Outside) {
    let mut strings: Vec<String> = ('a'..='l').map(|letter| format!("\"{letter}{:0250}\"", 0)).collect();
    strings.sort();
    for subnet in [Subnet::Ipv4, Subnet::Ipv6] {
        for (node, transport) in ALL_NODES.flat_map(|node| [(node, "+notcp"), (node, "+tcp")]) {
            let what = format!("dig {transport} at {}", subnet.node(node));
            let ask =
                |name, kind| service.expect(&what, dig(outside, subnet.node(node), &[transport, name, kind]));
            assert_eq!(ask("www.db.test", "A"), "192.0.2.80\n", "{what}");
            let large = ask("large.db.test", "TXT");
            let mut found: Vec<&str> = large.split_whitespace().collect();
            found.sort_unstable();
            assert_eq!(found, strings, "{what}");
        }
    }
    let log = service.shell("grep 'query\\[' /var/log/dnsmasq.log");
    let clients: Vec<IpAddr> =
        log.lines().map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect();
    let expected = [Subnet::Ipv4.client(), Subnet::Ipv6.client()];
    assert!(clients.len() >= 24 && clients.iter().all(|client| expected.contains(client)), "{log}");
    assert_eq!([clients[0], clients[clients.len() - 1]], expected, "{log}");
}

/// A resolver ignores a reply from another address, such as the node's own in place of a floating one.
fn replies_come_from_the_address_that_was_asked(service: &Service, outside: &Outside) {
    for subnet in [Subnet::Ipv4, Subnet::Ipv6] {
        for node in [subnet.node(0), subnet.alias(0)] {
            let answer = service.expect(&format!("dig at {node}"), dig(outside, node, &["www.db.test"]));
            assert_eq!(answer, "192.0.2.80\n");
        }
    }
}

fn datagrams_wait_for_a_quorum(service: &mut Service, outside: &Outside) {
    service.wait_until_protected();
    let primary = service.primary();
    let ask = || dig(outside, Subnet::Ipv4.node(primary as u8), &["www.db.test"]);
    assert_eq!(service.expect("dig with a quorum", ask()), "192.0.2.80\n");
    let standbys = (0..NODES).filter(|node| *node != primary);
    standbys.clone().for_each(|node| service.kill(node));
    let answer = ask();
    // 9 is dig's exit code for a missing reply.
    assert!(answer.as_ref().is_err_and(|error| error.to_string().contains("exit status: 9")), "{answer:?}");
    standbys.for_each(|node| service.start(node));
    assert_eq!(service.until("an answer with a quorum", || ask().ok()), "192.0.2.80\n");
    service.wait_until_protected();
}
