//! The nodes' zone as `dig` and Unbound see it, in namespaces without a route out. `make test-connections SLICE=dns`
//! runs it.
//!
//! The first node has a private address, and the next two have public ones. The resolver asks from a public address.
//! It starts from a root server, which delegates the zone.

use std::fs;
use std::process::{Child, Stdio};

use crate::cluster::Cluster;
use crate::command_failover::{add_to, example};
use crate::support::{Bench, PROGRAM};

/// The namespace of the resolver and the root server. Its node never runs.
const OUTSIDE: u8 = 3;
const RESOLVER: &str = "@203.0.113.4";

const ROOT_ZONE: &str = ". 60 SOA root. admin. 1 60 60 600 5
. 60 NS root.
root. 60 A 203.0.113.100
home.sustain. 60 NS node-2.home.sustain.
home.sustain. 60 NS node-3.home.sustain.
node-2.home.sustain. 60 A 203.0.113.2
node-3.home.sustain. 60 A 203.0.113.3
";

/// An Unbound process, killed on drop.
struct Unbound(Child);

impl Drop for Unbound {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn unbound(cluster: &Cluster, bench: &Bench, address: &str, settings: &str) -> Unbound {
    let config = format!(
        "server:\ninterface: {address}\noutgoing-interface: {address}\naccess-control: 0.0.0.0/0 allow\n\
         username: \"\"\nchroot: \"\"\npidfile: \"\"\nuse-syslog: no\ndo-ip6: no\nmodule-config: iterator\n{settings}\n"
    );
    let mut command = cluster.command(OUTSIDE, "unbound".as_ref());
    command.args(["-d", "-c"]).arg(bench.write(address, config.as_bytes()));
    Unbound(command.stdin(Stdio::null()).spawn().unwrap())
}

fn dig(cluster: &Cluster, node: u8, arguments: &str) -> String {
    let command: Vec<&str> =
        ["dig", "-r", "+tries=1", "+time=5"].into_iter().chain(arguments.split(' ')).collect();
    cluster.network().run(node, &command)
}

fn start(bench: &Bench) -> Cluster {
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 4).unwrap();
    add_to(&cluster, PROGRAM.as_ref(), &example(bench), &["--tolerance", "0"]);
    for (node, last) in [(1, 2), (2, 3), (OUTSIDE, 4), (OUTSIDE, 100)] {
        cluster
            .network()
            .run(node, &["ip", "address", "add", &format!("203.0.113.{last}/24"), "dev", "eth0"]);
    }
    let dns = format!(
        "[dns]\nlisten = '[::]:53'\nzone = 'home.sustain'\nmx = [{{ name = '@', preference = 10, host = 'counter' }}]\n\
         txt = [{{ name = 'key._domainkey', text = '{}' }}]\n",
        "k".repeat(2_000)
    );
    for node in 0..OUTSIDE {
        let config = fs::read_to_string(cluster.config(node.into())).unwrap();
        let config = config.replace(&format!("{}:8080", cluster.address(node)), "0.0.0.0:8080");
        let config = config
            .replace("10.77.0.2:7411", "203.0.113.2:7411")
            .replace("10.77.0.3:7411", "203.0.113.3:7411");
        fs::write(cluster.config(node.into()), config + &dns).unwrap();
    }
    cluster.network().run(0, &["ip", "route", "add", "203.0.113.0/24", "dev", "eth0"]);
    (0..OUTSIDE).for_each(|node| cluster.spawn(node));
    cluster
}

/// The checks of RFC 8906, section 8, that apply to a server without DNSSEC.
fn check_protocol(cluster: &Cluster) {
    for (query, expected) in [
        ("+noedns home.sustain SOA", &["NOERROR", "flags: qr aa;", "ANSWER: 1", "ADDITIONAL: 0"][..]),
        ("+noedns home.sustain TYPE1000", &["NOERROR", "ANSWER: 0", "SOA\tnode-2.home.sustain."]),
        ("+noedns +zflag home.sustain SOA", &["NOERROR", "flags: qr aa;"]),
        ("+noedns +opcode=15 +header-only", &["NOTIMP", "flags: qr;"]),
        ("+tcp home.sustain MX", &["10 counter.home.sustain.", "(TCP)"]),
        (
            "+edns=0 +ednsopt=100 +ednsflags=0x40 home.sustain SOA",
            &["NOERROR", "version: 0, flags:; udp: 1232"],
        ),
        ("+dnssec home.sustain SOA", &["NOERROR", "flags: do;"]),
        ("+edns=1 +noednsneg home.sustain SOA", &["BADVERS", "flags: qr;", "ANSWER: 0", "version: 0"]),
        ("+ignore key._domainkey.home.sustain TXT", &["flags: qr aa tc;", "version: 0"]),
        ("key._domainkey.home.sustain TXT", &["retrying in TCP mode", "ANSWER: 1"]),
        ("example.org A", &["REFUSED"]),
    ] {
        let output = dig(cluster, OUTSIDE, &format!("@203.0.113.2 +norecurse {query}"));
        assert!(expected.iter().all(|text| output.contains(text)), "{query}: {expected:?}\n{output}");
    }
    assert!(dig(cluster, 1, "@::1 +tcp home.sustain SOA").contains("ANSWER: 1"));
}

#[test]
#[ignore = "needs root, dig and Unbound; make test-connections SLICE=dns runs it"]
fn a_recursive_resolver_accepts_the_zone_and_finds_the_service() {
    let bench = Bench::new();
    let mut cluster = start(&bench);
    let zone = bench.write("root.zone", ROOT_ZONE.as_bytes());
    let hints = bench.write("hints", b". 60 NS root.\nroot. 60 A 203.0.113.100\n");
    let (zone, hints) = (zone.display(), hints.display());
    let _root = unbound(&cluster, &bench, "203.0.113.100", &format!("auth-zone:\nname: .\nzonefile: {zone}"));
    let strict = format!("root-hints: {hints}\nqname-minimisation-strict: yes\nuse-caps-for-id: yes");
    let resolves_to = |cluster: &Cluster, node: u8, server: &str, expected: &[&str]| {
        cluster.wait(&format!("{server} to answer {expected:?}"), || {
            let output = dig(cluster, node, &format!("{server} +short counter.home.sustain A"));
            let mut found: Vec<&str> = output.lines().collect();
            found.sort_unstable();
            (found == expected).then_some(())
        });
    };
    assert_eq!(cluster.server(None), 0);
    resolves_to(&cluster, 0, "@203.0.113.2", &["10.77.0.1"]);
    check_protocol(&cluster);

    // The primary has no public address, so the resolver gets the nodes that forward to it.
    let _resolver = unbound(&cluster, &bench, &RESOLVER[1..], &strict);
    resolves_to(&cluster, OUTSIDE, RESOLVER, &["203.0.113.2", "203.0.113.3"]);
    let peek = || {
        sustain_testkit::http::get(
            ([203, 0, 113, 3], 8080).into(),
            "/peek",
            std::time::Duration::from_secs(5),
        )
    };
    cluster.wait("the service at that address", || cluster.network().at(OUTSIDE, peek).ok());
    for (query, expected) in [
        ("home.sustain MX", &["NOERROR", "10 counter.home.sustain."][..]),
        ("key._domainkey.home.sustain TXT", &["NOERROR", &"k".repeat(255)]),
        ("counter.home.sustain TLSA", &["NOERROR", "ANSWER: 0", "SOA"]),
        ("counter.home.sustain HTTPS", &["NOERROR", "ANSWER: 0", "SOA"]),
        ("node-1.home.sustain A", &["NOERROR", "ANSWER: 0"]),
        ("nobody.home.sustain A", &["NXDOMAIN"]),
        ("home.sustain NS", &["NOERROR", "ANSWER: 2"]),
    ] {
        let output = dig(&cluster, OUTSIDE, &format!("{RESOLVER} {query}"));
        assert!(expected.iter().all(|text| output.contains(text)), "{query}: {expected:?}\n{output}");
    }

    cluster.wait_for_durability(0);
    cluster.kill(0);
    let next = cluster.server(Some(0));
    resolves_to(&cluster, OUTSIDE, RESOLVER, &[&format!("203.0.113.{}", next + 1)]);
}
