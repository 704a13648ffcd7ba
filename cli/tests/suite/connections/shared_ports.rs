//! Services of the command driver that share a port by hostname. The test itself is their server.

use std::fs;
use std::io::{Read, Write, read_to_string};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;

use sustain_testkit::process::output;

use super::proxy_protocol::PROGRAMS;
use super::service::{HTTP, SMTP, Service, TIMEOUT};
use crate::cluster::Cluster;
use crate::support::{Bench, snapctl};

/// A ClientHello for `git.example.org` with a post-quantum key share, in three records.
const CLIENT_HELLO: &[u8] = include_bytes!("../../../../dev/fuzz/corpus/opening/seed-00");

const SHARED: &str = "--forward 8080:80 --shared-port 8080";

/// The server of one service.
pub(super) struct Site {
    programs: Bench,
    /// The listeners for the guest's port 25, if it is forwarded, and for its port 80.
    listeners: Vec<TcpListener>,
}

impl Site {
    pub(super) fn create(cluster: &Service, node: usize, name: &str, options: &str) -> Self {
        let programs = Bench::new();
        for (name, script) in PROGRAMS {
            let program = programs.write(name, format!("#!/bin/sh\n{script}\n").as_bytes());
            fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
        }
        let mut arguments = vec!["--command-dir", programs.folder.path().to_str().unwrap()];
        arguments.extend(options.split(' '));
        cluster.create_service(node, name, &arguments);
        let addresses = cluster.until("the server's addresses", || {
            fs::read_to_string(programs.path("addresses")).ok().filter(|text| text.ends_with('\n'))
        });
        let listeners: Vec<_> =
            addresses.split_whitespace().map(|it| TcpListener::bind(it).unwrap()).collect();
        for listener in &listeners {
            listener.set_nonblocking(true).unwrap();
        }
        Self { programs, listeners }
    }

    /// Accepts the next client of port 80, and checks its first bytes.
    fn expect(&self, cluster: &Service, bytes: &[u8]) -> TcpStream {
        let (mut server, _) = cluster.until("the client", || self.listeners.last()?.accept().ok());
        expect_bytes(&mut server, bytes);
        server
    }

    /// Checks that a request for the host arrives here. Returns the client's end and the server's.
    pub(super) fn visit(&self, cluster: &Service, entry: SocketAddr, host: &str) -> (TcpStream, TcpStream) {
        let mut client = send(entry, &request(host));
        let mut server = self.expect(cluster, &request(host));
        pass(&mut server, &mut client);
        (client, server)
    }
}

fn start(nodes: u8) -> Service {
    let mut cluster = Service::planned(Cluster::planned(nodes, &[]));
    for node in 0..nodes.into() {
        cluster.allow(node, &["command-driver"]);
        cluster.start(node);
    }
    cluster
}

/// Runs `snapctl` at a node, and returns its output or its error.
fn run(cluster: &Service, node: usize, words: &str) -> Result<String, String> {
    output(snapctl().args(words.split(' ')).arg("--config").arg(cluster.config(node)))
        .map_err(|error| error.to_string())
}

fn wait_for_text(cluster: &Service, node: usize, command: &str, text: &str) {
    cluster.wait(text, || {
        let output = snapctl().args(command.split(' ')).arg("--config").arg(cluster.config(node)).output();
        String::from_utf8_lossy(&output.unwrap().stdout).contains(text).then_some(())
    });
}

fn request(host: &str) -> Vec<u8> {
    format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n").into_bytes()
}

fn send(entry: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut client = TcpStream::connect(entry).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.write_all(bytes).unwrap();
    client
}

fn expect_bytes(stream: &mut TcpStream, expected: &[u8]) {
    let mut received = vec![0; expected.len()];
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.read_exact(&mut received).unwrap();
    assert_eq!(received.escape_ascii().to_string(), expected.escape_ascii().to_string());
}

fn pass(from: &mut TcpStream, to: &mut TcpStream) {
    from.write_all(b"data").unwrap();
    expect_bytes(to, b"data");
}

/// Checks that a request with a body gets this status and an orderly end.
fn expect_refusal(entry: SocketAddr, host: &str, status: &str) {
    let response = read_to_string(send(entry, &[request(host), vec![0; 20_000]].concat())).unwrap();
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{host}: {response}");
}

#[test]
fn every_node_routes_by_name_and_leaves_other_ports_alone() {
    let cluster = start(2);
    let options = format!("{SHARED} --hostname Git.Example.org. --forward 2525:25 --proxy-protocol 80");
    let git = Site::create(&cluster, 0, "git", &options);
    let rest = Site::create(&cluster, 1, "rest", &format!("{SHARED} --hostname *.example.org"));
    for node in 0..2 {
        let entry = cluster.entry(node, HTTP);
        wait_for_text(&cluster, node, "status", &format!("{entry} to 80 (for git.example.org)"));
        wait_for_text(&cluster, node, "status", &format!("{entry} to 80 (for *.example.org)"));
        let _silent = send(entry, b"");
        for opening in [CLIENT_HELLO, &request("GIT.example.org.:8080")] {
            let client = send(entry, opening);
            let source = client.local_addr().unwrap();
            let header = format!("PROXY TCP4 {} {} {} {HTTP}\r\n", source.ip(), entry.ip(), source.port());
            git.expect(&cluster, &[header.as_bytes(), opening].concat());
        }
        rest.visit(&cluster, entry, "a.git.example.org");
        expect_refusal(entry, "example.org", "421");
        expect_refusal(entry, "two words", "400");

        let mut client = send(cluster.entry(node, SMTP), b"");
        let (mut server, _) = cluster.until("the silent client", || git.listeners[0].accept().ok());
        pass(&mut server, &mut client);
    }
    wait_for_text(&cluster, 0, "service ls", ":8080 to 80 (shared) (PROXY)");
    wait_for_text(&cluster, 0, "service ls", "rest: hostnames: *.example.org");
    wait_for_text(&cluster, 0, "doctor", ":8080 for service rest is open");
    run(&cluster, 0, "service check").unwrap();
}

#[test]
fn changes_to_one_service_neither_disturb_another_nor_take_its_name() {
    let cluster = start(1);
    let entry = cluster.entry(0, HTTP);
    let change = |words: &str| run(&cluster, 0, &format!("service {words}")).unwrap();
    let refuse = |words: &str, expected: &str| {
        let error = run(&cluster, 0, &format!("service {words}")).unwrap_err();
        assert!(error.contains(expected), "{error}");
    };
    let wiki = Site::create(&cluster, 0, "wiki", "--forward 8080:80");
    let (mut client, mut server) = wiki.visit(&cluster, entry, "any");
    let create = format!(
        "create git {SHARED} --client-addresses=hidden --command-dir {}",
        wiki.programs.folder.path().display()
    );
    refuse(&format!("{create} --hostname git"), "the service wiki uses that port");
    assert!(change("set wiki --hostname wiki --shared-port 8080").contains("its port 80 for wiki"));
    let unrecognized_name = [21, 3, 3, 0, 2, 2, 112];
    expect_bytes(&mut send(entry, CLIENT_HELLO), &unrecognized_name);
    refuse(&format!("{create} --hostname WIKI"), "the service wiki has it");

    let git = Site::create(&cluster, 0, "git", &format!("{SHARED} --hostname git"));
    refuse("set git --hostname wiki", "the service wiki has it");
    refuse("set git --remove-hostname git", "the service wiki uses that port");
    refuse("set git --remove-hostname other", "git has no hostname other");
    let mut undecided = send(entry, b"GET / HTTP/1.1\r\n");
    change("set git --hostname code --remove-hostname git");
    undecided.write_all(b"Host: wiki\r\n\r\n").unwrap();
    wiki.expect(&cluster, &request("wiki"));
    expect_refusal(entry, "git", "421");

    change("set wiki --hostname *");
    wiki.visit(&cluster, entry, "192.0.2.1");
    git.visit(&cluster, entry, "code");
    change("stop git --yes");
    expect_refusal(entry, "code", "503");
    change("delete git --yes");
    wiki.visit(&cluster, entry, "code");
    change("set wiki --hostname code");
    refuse("undelete git", "the service wiki has it");

    change("set wiki --remove-hostname * --remove-hostname code --remove-hostname wiki");
    let _silent = send(entry, b"");
    wiki.expect(&cluster, b"");
    pass(&mut client, &mut server);
    pass(&mut server, &mut client);
}

#[test]
fn a_node_reports_a_shared_port_that_it_cannot_bind_and_retries() {
    let cluster = start(2);
    let entry = cluster.entry(1, HTTP);
    let other_program = TcpListener::bind(entry).unwrap();
    let wiki = Site::create(&cluster, 0, "wiki", &format!("{SHARED} --hostname wiki"));
    wait_for_text(&cluster, 1, "service ls", &format!("this node cannot listen on {entry}"));
    drop(other_program);
    cluster.until("the port", || TcpStream::connect(entry).ok());
    wiki.visit(&cluster, entry, "wiki");
    run(&cluster, 1, "service delete wiki --yes").unwrap();
    cluster.until("the port to close", || TcpStream::connect(entry).err());
}

#[test]
fn all_nodes_give_a_name_that_was_claimed_twice_to_the_earlier_edit() {
    let mut cluster = start(2);
    let _sites =
        ["git", "wiki"].map(|name| Site::create(&cluster, 0, name, &format!("{SHARED} --hostname {name}")));
    wait_for_text(&cluster, 1, "status", "(for wiki)");
    cluster.kill(1);
    run(&cluster, 0, "service set wiki --hostname www").unwrap();
    cluster.kill(0);
    cluster.start(1);
    cluster.until("the second edit", || run(&cluster, 1, "service set git --hostname www").ok());
    cluster.start(0);
    for node in 0..2 {
        let entry = cluster.entry(node, HTTP);
        wait_for_text(
            &cluster,
            node,
            "status",
            &format!("its hostname www on {entry} leads to the service wiki"),
        );
    }
    run(&cluster, 0, "service set git --remove-hostname www").unwrap();
}
