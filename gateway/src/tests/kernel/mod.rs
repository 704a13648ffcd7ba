//! The router against Linux's TCP, UDP and firewall. Where that takes no long wait, a direct client does the same.

mod guest;

use std::fs;
use std::io::ErrorKind::{ConnectionRefused, ConnectionReset};
use std::io::Write;
use std::net::{IpAddr, Shutdown, TcpListener, UdpSocket};

use socket2::SockRef;

use self::guest::{Guest, Way, abort, shell};
use super::{CLIENT, CLIENT_V6, address};
use crate::Peer;
use crate::rig::{TCP_PORT, UDP_PORT};

const CLIENTS: [(Way, &str); 4] =
    [(Way::Direct, CLIENT), (Way::Direct, CLIENT_V6), (Way::Gateway, CLIENT), (Way::Gateway, CLIENT_V6)];

/// A client that [`ban`] does not cover.
const OTHER_V6: &str = "[2001:db8:1::9]:7";

/// The addresses on which servers listen.
const BOTH_FAMILIES: &str = "::";
const IPV4_ONLY: &str = "0.0.0.0";

fn listen(ip: &str) -> TcpListener {
    let listener = TcpListener::bind((ip, TCP_PORT)).unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

/// Replaces the firewall with one that applies this verdict to all of [`CLIENTS`].
fn ban(_guest: &Guest, verdict: &str) {
    shell(&format!(
        "nft 'add table inet bans; flush table inet bans
        add chain inet bans input {{ type filter hook input priority 0; }}
        add rule inet bans input ip saddr 203.0.113.0/24 {verdict}
        add rule inet bans input ip6 saddr 2001:db8::/64 {verdict}'"
    ));
}

#[test]
fn a_reset_follows_the_data_in_both_directions() {
    let Some(mut guest) = Guest::boot() else { return };
    let listener = listen(BOTH_FAMILIES);
    for (way, from) in CLIENTS {
        let client = guest.connect(way, from);
        let mut server = guest.accept(&listener);
        server.write_all(b"half").unwrap();
        abort(server);
        assert_eq!(guest.read(&client), ("half".into(), Err(ConnectionReset)), "{way:?} {from}");

        let client = guest.connect(way, from);
        let server = guest.accept(&listener);
        guest.write(&client, "half");
        guest.leave(client);
        assert_eq!(guest.read_socket(&server), ("half".into(), Err(ConnectionReset)), "{way:?} {from}");
    }
}

#[test]
fn either_side_still_receives_after_its_half_close() {
    let Some(mut guest) = Guest::boot() else { return };
    let listener = listen(BOTH_FAMILIES);
    for (way, from) in CLIENTS {
        let client = guest.connect(way, from);
        let mut server = guest.accept(&listener);
        guest.shut_down(&client);
        assert_eq!(guest.read_socket(&server), (String::new(), Ok(())), "{way:?} {from}");
        server.write_all(b"late").unwrap();
        drop(server);
        assert_eq!(guest.read(&client), ("late".into(), Ok(())), "{way:?} {from}");

        let client = guest.connect(way, from);
        let server = guest.accept(&listener);
        server.shutdown(Shutdown::Write).unwrap();
        assert_eq!(guest.read(&client), (String::new(), Ok(())), "{way:?} {from}");
        guest.write(&client, "late");
        guest.shut_down(&client);
        assert_eq!(guest.read_socket(&server), ("late".into(), Ok(())), "{way:?} {from}");
    }
}

fn assert_all_refused(guest: &mut Guest) {
    for (way, from) in CLIENTS {
        let client = guest.connect(way, from);
        assert_eq!(guest.read(&client), (String::new(), Err(ConnectionRefused)), "{way:?} {from}");
    }
}

#[test]
fn a_closed_port_refuses_at_once() {
    let Some(mut guest) = Guest::boot() else { return };
    assert_all_refused(&mut guest);
}

#[test]
fn a_ban_by_icmp_refuses_at_once() {
    let Some(mut guest) = Guest::boot() else { return };
    let _listener = listen(BOTH_FAMILIES);
    ban(&guest, "reject");
    assert_all_refused(&mut guest);
    ban(&guest, "reject with icmpx admin-prohibited");
    for from in [CLIENT, CLIENT_V6] {
        let client = guest.connect(Way::Gateway, from);
        assert_eq!(guest.read(&client).1, Err(ConnectionRefused));
    }
    guest.pass(40_000);
    assert!(!guest.rig.router.is_ignored());
}

#[test]
fn a_ban_by_reset_is_not_bypassed_over_ipv4() {
    let Some(mut guest) = Guest::boot() else { return };
    let listener = listen(BOTH_FAMILIES);
    ban(&guest, "reject with tcp reset");
    assert_all_refused(&mut guest);
    guest.connect(Way::Gateway, OTHER_V6);
    assert_eq!(guest.accept(&listener).peer_addr().unwrap(), address(OTHER_V6));
}

#[test]
fn a_ban_is_not_bypassed_while_the_guest_stalls() {
    let Some(mut guest) = Guest::boot() else { return };
    let listener = listen(BOTH_FAMILIES);
    ban(&guest, "drop");
    let client = guest.connect(Way::Gateway, CLIENT_V6);
    let mut queued = Vec::new();
    for _ in 0..100 {
        guest.rig.now_ms += 100;
        queued.extend(guest.rig.settle());
    }
    guest.send(&queued);
    guest.pass(60_000);
    assert!(listener.accept().is_err());
    assert_eq!(guest.read(&client).1, Err(ConnectionRefused));
}

#[test]
fn a_missing_route_is_reported_but_a_silent_ban_is_not() {
    let Some(mut guest) = Guest::boot() else { return };
    let _listener = listen(BOTH_FAMILIES);
    ban(&guest, "drop");
    for from in [CLIENT, CLIENT_V6] {
        guest.connect(Way::Gateway, from);
        guest.pass(60_000);
        assert!(!guest.rig.router.is_ignored(), "{from}");
    }
    ban(&guest, "accept");
    shell("ip route delete default dev card");
    guest.connect(Way::Gateway, CLIENT);
    guest.pass(60_000);
    assert!(guest.rig.router.is_ignored());
}

#[test]
fn an_ipv4_server_serves_ipv6_clients() {
    let Some(mut guest) = Guest::boot() else { return };
    let listener = listen(IPV4_ONLY);
    guest.connect(Way::Gateway, CLIENT_V6);
    assert!(guest.accept(&listener).peer_addr().unwrap().to_string().starts_with("198.19."));

    let server = bind(IPV4_ONLY);
    // An error cannot quote the longer datagrams.
    for (from, bytes) in [(CLIENT_V6, 100), (OTHER_V6, 1_300), (CLIENT_V6, 4_000)] {
        send(&mut guest, from, bytes);
        let (received, sender) = receive(&mut guest, &server);
        assert!(received == bytes && sender.to_string().starts_with("198.19."), "{received} from {sender}");
        guest.pass(10_000);
    }
}

#[test]
fn a_connection_does_not_linger_after_a_ban() {
    let Some(mut guest) = Guest::boot() else { return };
    let listener = listen(BOTH_FAMILIES);
    for (from, verdict, limit_ms) in [(CLIENT, "reject", 60_000), (CLIENT_V6, "drop", 1_000_000)] {
        ban(&guest, "accept");
        let client = guest.connect(Way::Gateway, from);
        let server = guest.accept(&listener);
        server.shutdown(Shutdown::Write).unwrap();
        assert_eq!(guest.read(&client).1, Ok(()));
        ban(&guest, verdict);
        guest.shut_down(&client);
        guest.leave(client);
        guest.pass(limit_ms);
        assert_eq!((guest.rig.entry.connections(), guest.rig.router.leftovers()), (0, 0), "{verdict}");
    }
}

#[test]
fn a_connection_outlasts_a_short_ban() {
    let Some(mut guest) = Guest::boot() else { return };
    let listener = listen(BOTH_FAMILIES);
    for (way, from) in CLIENTS {
        let client = guest.connect(way, from);
        let server = guest.accept(&listener);
        ban(&guest, "reject");
        guest.write(&client, "request");
        guest.pass(10_000);
        ban(&guest, "accept");
        guest.shut_down(&client);
        guest.pass(10_000);
        assert_eq!(guest.read_socket(&server), ("request".into(), Ok(())), "{way:?} {from}");
    }
}

#[test]
fn a_connection_replaces_one_in_time_wait() {
    let Some(mut guest) = Guest::boot() else { return };
    let listener = listen(BOTH_FAMILIES);
    for ignores_resets in ["0", "0", "1", "1"] {
        fs::write("/proc/sys/net/ipv4/tcp_rfc1337", ignores_resets).unwrap();
        let client = guest.connect(Way::Gateway, CLIENT);
        let server = guest.accept(&listener);
        assert_eq!(server.peer_addr().unwrap().port(), address(CLIENT).port());
        server.shutdown(Shutdown::Write).unwrap();
        assert_eq!(guest.read(&client).1, Ok(()));
        // The input overtakes the clock from which sequence numbers start.
        guest.write(&client, "upload");
        guest.shut_down(&client);
        assert_eq!(guest.read_socket(&server), ("upload".into(), Ok(())));
        guest.until("the end", |guest| (guest.rig.router.connections() == 0).then_some(()));
    }
}

/// A burst of clients, each of which sends these pieces, for a server with a backlog of 5.
fn assert_burst_is_served(pieces: &[&str]) {
    let Some(mut guest) = Guest::boot() else { return };
    fs::write("/proc/sys/net/ipv4/tcp_syncookies", "2").unwrap();
    let listener = listen(BOTH_FAMILIES);
    SockRef::from(&listener).listen(5).unwrap();
    let clients = [(); 100].map(|()| guest.connect(Way::Gateway, CLIENT));
    let mut servers = Vec::new();
    for step in 0..1_500 {
        if let Some(piece) = pieces.get(step) {
            clients.iter().for_each(|client| guest.write(client, piece));
        }
        guest.pass(20);
        servers.extend(listener.incoming().map_while(Result::ok));
    }
    assert_eq!(servers.len(), clients.len());
    clients.iter().for_each(|client| guest.shut_down(client));
    for server in servers {
        assert_eq!(guest.read_socket(&server), (pieces.concat(), Ok(())));
    }
}

#[test]
fn syn_cookies_lose_no_client_that_waits_for_a_greeting() {
    assert_burst_is_served(&[]);
}

/// Linux takes a segment that starts up to three bytes late for the first, with another segment size in its cookie.
#[test]
fn syn_cookies_lose_no_input() {
    assert_burst_is_served(&["a", "second piece", "third piece"]);
}

fn bind(ip: &str) -> UdpSocket {
    let socket = UdpSocket::bind((ip, UDP_PORT)).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

fn send(guest: &mut Guest, from: &str, bytes: usize) {
    let peer = Peer { client: address(from), local: None, guest_port: UDP_PORT };
    guest.rig.entry.send_datagram(peer, &vec![1; bytes]);
    guest.exchange();
}

/// The length and the sender of the next datagram that is not empty.
fn receive(guest: &mut Guest, server: &UdpSocket) -> (usize, IpAddr) {
    let (bytes, from) =
        guest.until("a datagram", |_| server.recv_from(&mut [0; 9_000]).ok().filter(|(bytes, _)| *bytes > 0));
    (bytes, from.ip())
}

fn assert_only_others_are_heard(guest: &mut Guest, server: &UdpSocket) {
    for _ in 0..2 {
        send(guest, CLIENT, 1);
        send(guest, CLIENT_V6, 2);
        send(guest, OTHER_V6, 3);
        guest.pass(3_000);
        assert_eq!(receive(guest, server), (3, address(OTHER_V6).ip()));
    }
}

#[test]
fn a_ban_of_datagrams_is_not_bypassed_and_moves_nobody_to_ipv4() {
    let Some(mut guest) = Guest::boot() else { return };
    let server = bind(BOTH_FAMILIES);
    for verdict in ["reject", "reject with icmpx admin-prohibited", "drop"] {
        ban(&guest, verdict);
        assert_only_others_are_heard(&mut guest, &server);
    }
}

#[test]
fn a_ban_of_datagrams_holds_after_the_server_has_restarted() {
    let Some(mut guest) = Guest::boot() else { return };
    ban(&guest, "reject");
    send(&mut guest, OTHER_V6, 4);
    guest.pass(1_000);
    assert_only_others_are_heard(&mut guest, &bind(BOTH_FAMILIES));
}
