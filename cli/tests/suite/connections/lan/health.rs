//! Probes, idleness and updates of a guest on the LAN.

use std::io::{ErrorKind, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::{Value, json};

use super::{
    Echo, GUEST, NAME, NODES, PROGRAM, ROUTER, Service, TIMEOUT, echo_options, in_namespaces, on_the_lan,
    start,
};
use crate::counter::post;

fn expect_verdict(service: &Service, node: usize, safety: &str, words: &str) {
    service.until(words, || {
        let verdict = service.admin(node, "/v1/status").ok()?["verdicts"][0].take();
        (verdict["safety"] == safety && verdict.to_string().contains(words)).then_some(())
    });
}

/// Runs an update that waits for a line from the router. Its clients must not be answered meanwhile.
fn update_with_download(service: &Service) {
    let listener = TcpListener::bind((ROUTER, 9000)).unwrap();
    listener.set_nonblocking(true).unwrap();
    service.shell(&format!(
        "mkdir -p /usr/lib/sustain; cd /usr/lib/sustain
         printf '#!/bin/sh\\nexec nc {ROUTER} 9000 -e grep -q plugin\\n' >apply; chmod +x apply"
    ));
    let call = json!({ "service": NAME, "revision": 1, "timeout_ms": 120_000, "may_download": true });
    let outcome = post(service, 1, "/v1/update", &call, 2 * TIMEOUT);
    let mut download = service.until("the download", || listener.accept().ok()).0;
    let client = UdpSocket::bind((ROUTER, 0)).unwrap();
    client.send_to(b"held", (GUEST, 7)).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    assert_eq!(client.recv(&mut [0; 64]).unwrap_err().kind(), ErrorKind::WouldBlock);
    writeln!(download, "plugin").unwrap();
    assert_eq!(outcome(service)["undone"], Value::Null);
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    service.expect("the answer after the update", client.recv(&mut [0; 64]));
}

#[test]
#[ignore = "needs dnsmasq and root; make test-connections SLICE=lan runs it"]
fn guest_on_the_lan_is_probed_and_updated_and_not_idle_with_clients() {
    in_namespaces(|| {
        let (service, _dhcp) = start(PROGRAM, [Some("eth0"); NODES]);
        let probe = ["--probe=http:/peek", "--probe-port=8080", "--probe-interval=10s", "--probe-timeout=2m"];
        let pace = ["--interval=1s", "--idle-interval=5s"];
        service
            .run(&[&["service", "create", NAME], &on_the_lan(&echo_options())[..], &probe, &pace].concat());
        service.shell(&format!("ip address add {GUEST}/24 dev eth0"));
        service.wait_until_protected();
        let drill = service.until("a drill", || service.at(1, &["drill", NAME]));
        assert!(drill["answer_ms"].is_u64(), "{drill}");

        let mut echo = service.until("the guest", || Echo::connect((GUEST, 7).into()).ok());
        let is_idle = || service.state(0)["pace"]["cause"] == "idle";
        service.until("idleness", || is_idle().then_some(()));
        service.until("the end of idleness", || {
            service.expect("the echo", echo.exchange(b"busy"));
            (!is_idle()).then_some(())
        });

        update_with_download(&service);
        service.move_to(1);
        expect_verdict(&service, 2, "safe", "runs on node-2");
        service.shell("nc -l -p 9001 -e killall qemu-ga </dev/null >/dev/null 2>&1 &");
        service.until("the end of the agent", || TcpStream::connect((GUEST, 9001)).ok());
        expect_verdict(&service, 1, "at-risk", "fails its probe on node-2, but it still answers");
        service.expect("the echo without an agent", echo.exchange(b"alive"));
    });
}
