//! The PROXY protocol with the command driver. The test itself is the server.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;

use super::service::{NAME, Service, TIMEOUT};
use crate::cluster::Cluster;
use crate::support::Bench;

/// The service only reports where its server must listen.
const PROGRAMS: [(&str, &str); 3] = [
    (
        "start",
        r#"echo "$SUSTAIN_LISTEN_25 $SUSTAIN_LISTEN_80" > "$(dirname "$0")/addresses"; exec sleep 600"#,
    ),
    ("snapshot", r#"echo state > "$SUSTAIN_SNAPSHOT/state""#),
    ("restore", "true"),
];

#[test]
fn a_header_with_the_clients_address_comes_first_on_the_chosen_port_only() {
    let bench = Bench::new();
    for (name, script) in PROGRAMS {
        let program = bench.write(name, format!("#!/bin/sh\n{script}\n").as_bytes());
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut service = Service::planned(Cluster::planned(2, &[]));
    for node in 0..2 {
        service.allow(node, &["command-driver"]);
        service.start(node);
    }
    let ports = ["--forward", "2525:25", "--forward", "8080:80", "--proxy-protocol", "25"];
    let programs = ["--no-wait", "--command-dir", bench.folder.path().to_str().unwrap()];
    service.create_service(0, NAME, &[&ports[..], &programs].concat());
    let addresses = service.until("the server's addresses", || {
        fs::read_to_string(bench.path("addresses")).ok().filter(|text| text.ends_with('\n'))
    });

    for (address, (port, has_header)) in addresses.split_whitespace().zip([(2525, true), (8080, false)]) {
        let listener = TcpListener::bind(address).unwrap();
        listener.set_nonblocking(true).unwrap();
        for entry in [0, 1].map(|node| service.entry(node, port)) {
            let mut client = service.until("the node's port", || TcpStream::connect(entry).ok());
            let (mut server, _) = service.until("the client", || listener.accept().ok());
            server.set_read_timeout(Some(TIMEOUT)).unwrap();
            if has_header {
                // An SMTP server needs the header before the client has sent anything.
                let source = client.local_addr().unwrap();
                let expected =
                    format!("PROXY TCP4 {} {} {} {port}\r\n", source.ip(), entry.ip(), source.port());
                let mut header = vec![0; expected.len()];
                service.expect("the header", server.read_exact(&mut header));
                assert_eq!(String::from_utf8_lossy(&header), expected);
            }
            client.write_all(b"request").unwrap();
            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(service.expect("the request", std::io::read_to_string(server)), "request");
            client.set_read_timeout(Some(TIMEOUT)).unwrap();
            assert_eq!(service.expect("the end", std::io::read_to_string(client)), "");
        }
    }
}
