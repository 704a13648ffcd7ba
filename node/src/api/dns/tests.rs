//! Tests of the responses, as a resolver reads them.

use std::net::IpAddr;

use domain::base::iana::OptRcode;
use domain::base::{Message, ParsedName, RecordSection};
use domain::rdata::AllRecordData;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::budget::Budget;
use super::fuzzing::{self, query, view, zone};
use super::message::{Transport, answer, answer_datagram};
use super::view::View;
use crate::limits::{DNS_AMPLIFIED_BYTES_PER_SECOND_MAX, DNS_CONNECTIONS_MAX};

const A: u16 = 1;
const NS: u16 = 2;
const MX: u16 = 15;
const TXT: u16 = 16;
const AAAA: u16 = 28;
const PUBLIC: &str = "203.0.113.9";
const PRIVATE: &str = "::ffff:192.168.0.9";

fn send(view: &View, asker: &str, transport: Transport, bytes: &[u8]) -> Message<Vec<u8>> {
    let response = answer(&zone().unwrap(), view, (asker.parse().unwrap(), transport), bytes);
    Message::from_octets(response.unwrap()).unwrap()
}

fn ask(name: &str, kind: u16) -> Message<Vec<u8>> {
    send(&view(), PUBLIC, Transport::Udp, &query(name, kind, None))
}

fn data(section: RecordSection<'_, Vec<u8>>) -> String {
    let records = section.limit_to::<AllRecordData<_, ParsedName<_>>>();
    records.map(|record| record.unwrap().data().to_string()).collect::<Vec<_>>().join(" ")
}

fn addresses(view: &View, asker: &str, label: &str) -> [String; 2] {
    let ask = |kind| send(view, asker, Transport::Udp, &query(&format!("{label}.home.example"), kind, None));
    [A, AAAA].map(|kind| data(ask(kind).answer().unwrap()))
}

#[test]
fn a_service_has_addresses_that_the_asker_can_reach() {
    let mut view = view();
    assert_eq!(addresses(&view, PRIVATE, "MAIL"), ["192.168.0.2", "2001:db8::2"]);
    assert_eq!(addresses(&view, PUBLIC, "mail"), ["192.0.2.1 198.51.100.3", "2001:db8::2"]);
    view.services[0].listen = Some(IpAddr::from([0, 0, 0, 0]));
    assert_eq!(addresses(&view, PRIVATE, "mail"), ["192.168.0.2", ""], "nothing listens on IPv6");
    view.nodes[1].is_reachable = false;
    assert_eq!(addresses(&view, PRIVATE, "mail")[0], "192.168.0.1 192.0.2.1 198.51.100.3");
    view.services[0].primary = Some(2);
    assert_eq!(
        addresses(&view, PRIVATE, "mail")[0],
        "198.51.100.3",
        "its private address is in another home"
    );
    (view.services[0].primary, view.services[0].listen) = (Some(0), Some(IpAddr::from([10, 9, 9, 9])));
    assert_eq!(addresses(&view, PRIVATE, "mail")[0], "192.0.2.1 10.9.9.9");
    view.services[0].listen = Some(IpAddr::from([127, 0, 0, 1]));
    assert_eq!(addresses(&view, PRIVATE, "mail")[0], "");
}

#[test]
fn the_name_of_a_vm_avoids_its_primary_and_prefers_that_site() {
    let mut view = view();
    view.services[0].keeps_connections = true;
    let everywhere = ["192.168.0.1 192.0.2.1 198.51.100.3", "2001:db8::2"];
    assert_eq!(addresses(&view, PRIVATE, "mail"), everywhere, "only the primary has IPv6");
    (view.nodes[0].site, view.nodes[1].site) = ("home".to_owned(), "home".to_owned());
    assert_eq!(addresses(&view, PUBLIC, "mail")[0], "192.0.2.1");
    view.nodes[0].addresses.truncate(1);
    assert_eq!(addresses(&view, PRIVATE, "mail")[0], "192.168.0.1");
    assert_eq!(addresses(&view, PUBLIC, "mail")[0], "198.51.100.3", "the site has no public address");
    view.services[0].primary = None;
    assert_eq!(addresses(&view, PRIVATE, "mail")[0], "192.168.0.1 192.168.0.2 198.51.100.3");
    view.services[0].primary = Some(1);
    (view.nodes[0].is_reachable, view.nodes[2].is_reachable) = (false, false);
    assert_eq!(addresses(&view, PRIVATE, "mail")[0], "192.168.0.2");
}

#[test]
fn nodes_and_name_servers_have_addresses_that_the_asker_can_reach() {
    let mut view = view();
    assert_eq!(addresses(&view, PUBLIC, "attic"), ["192.0.2.1", ""]);
    assert_eq!(addresses(&view, PRIVATE, "attic"), ["192.168.0.1 192.0.2.1", ""]);
    assert_eq!(addresses(&view, PRIVATE, "store.lan"), ["10.0.0.4", ""]);
    view.nodes[2].is_reachable = false;
    let response = send(&view, PUBLIC, Transport::Udp, &query("home.example", NS, None));
    assert_eq!(data(response.answer().unwrap()), "attic.home.example. cellar.home.example.");
    assert_eq!(data(response.additional().unwrap()), "192.0.2.1 2001:db8::2");
    view.nodes[1].addresses.retain(IpAddr::is_ipv4);
    view.nodes[1].is_near = false;
    let response = send(&view, PRIVATE, Transport::Udp, &query("home.example", NS, None));
    assert!(!data(response.answer().unwrap()).contains("cellar"), "it is in another home");
}

#[test]
fn static_records_are_served() {
    for (name, kind, expected) in [
        ("home.example", MX, "10 mail.home.example."),
        ("home.example", TXT, "\"v=spf1 mx -all\""),
        ("empty.home.example", TXT, "\"\""),
        ("home.example", 255, "10 mail.home.example."),
    ] {
        assert_eq!(data(ask(name, kind).answer().unwrap()), expected);
    }
    assert!(ask("mail.home.example", MX).as_slice().ends_with(&[0, 3, 0, 0, 0]), "a null MX");
}

#[test]
fn negative_answers_tell_no_data_from_no_name() {
    for (name, kind, code, has_soa) in [
        ("mail.home.example", 52, OptRcode::NOERROR, true),
        ("attic.home.example", 65_280, OptRcode::NOERROR, true),
        ("home.example", A, OptRcode::NOERROR, true),
        ("_domainkey.home.example", A, OptRcode::NOERROR, true),
        ("lan.home.example", A, OptRcode::NOERROR, true),
        ("a.mail.home.example", 52, OptRcode::NXDOMAIN, true),
        ("wiki.home.example", A, OptRcode::SERVFAIL, false),
        ("myhome.example", A, OptRcode::REFUSED, false),
        ("home.example", 252, OptRcode::REFUSED, false),
    ] {
        let response = ask(name, kind);
        let soa = data(response.authority().unwrap());
        assert_eq!((response.opt_rcode(), response.header_counts().ancount()), (code, 0), "{name}");
        assert_eq!(
            (soa.starts_with("attic.home.example"), response.header().aa()),
            (has_soa, has_soa),
            "{name}"
        );
    }
}

#[test]
fn a_response_is_truncated_to_what_the_transport_and_the_asker_accept() {
    for (label, transport, size, fits) in [
        ("key._domainkey", Transport::Udp, None, false),
        ("key._domainkey", Transport::Udp, Some(600), false),
        ("key._domainkey", Transport::Udp, Some(1_232), true),
        ("empty", Transport::Udp, Some(0), true),
        ("long", Transport::Udp, Some(4_096), false),
        ("long", Transport::Tcp, None, true),
    ] {
        let query = query(&format!("{label}.home.example"), TXT, size.map(|size| (0, size)));
        let response = send(&view(), PUBLIC, transport, &query);
        assert_eq!(
            (response.header().tc(), response.header_counts().ancount()),
            (!fits, fits.into()),
            "{label}"
        );
        assert_eq!(response.opt().is_some(), size.is_some());
    }
}

/// Regression: every small query for a long record was answered in full, whoever it claimed to be from.
#[test]
fn a_flood_of_queries_is_not_amplified_and_addresses_still_resolve() {
    let (zone, view, mut budget) = (zone().unwrap(), view(), Budget::default());
    let mut ask = |second, bytes: &[u8]| {
        let response = answer_datagram((&zone, &view), (&mut budget, second), PUBLIC.parse().unwrap(), bytes);
        Message::from_octets(response.unwrap()).unwrap()
    };
    let key = query("key._domainkey.home.example", TXT, Some((0, 1_232)));
    let sent_bytes: usize = (0..200).map(|_| ask(0, &key).as_slice().len()).sum();
    assert!(sent_bytes <= DNS_AMPLIFIED_BYTES_PER_SECOND_MAX + 200 * key.len(), "{sent_bytes}");
    assert!(ask(0, &key).header().tc());
    for _ in 0..20 {
        assert_eq!(ask(0, &query("mail.home.example", A, None)).header_counts().ancount(), 2);
    }
    assert_eq!(ask(1, &key).header_counts().ancount(), 1);
}

#[test]
fn unsupported_and_malformed_queries_get_their_error_codes() {
    let code = |change: fn(&mut Vec<u8>)| {
        let mut bytes = query("mail.home.example", A, Some((0, 1_232)));
        change(&mut bytes);
        send(&view(), PUBLIC, Transport::Udp, &bytes).opt_rcode()
    };
    assert_eq!(code(|_| ()), OptRcode::NOERROR);
    assert_eq!(code(|bytes| *bytes = query("mail.home.example", A, Some((1, 1_232)))), OptRcode::BADVERS);
    assert_eq!(code(|bytes| bytes[2] = 5 << 3), OptRcode::NOTIMP);
    assert_eq!(code(|bytes| bytes.truncate(20)), OptRcode::FORMERR);
    assert_eq!(code(|bytes| bytes[5] = 2), OptRcode::FORMERR);
    let repeat_opt = |bytes: &mut Vec<u8>| {
        bytes[11] = 2;
        bytes.extend_from_within(bytes.len() - 11..);
    };
    assert_eq!(code(repeat_opt), OptRcode::FORMERR);
}

#[tokio::test]
async fn tcp_answers_pipelined_queries_while_idle_connections_fill_the_limit() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let client = async {
        let mut idle = Vec::new();
        for _ in 0..DNS_CONNECTIONS_MAX {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let (mut stream, mut responses) = (TcpStream::connect(address).await.unwrap(), Vec::new());
        // The third length is over the limit, which ends the connection.
        stream.write_all(&[0, 1, 7, 0, 2, 8, 9, 255, 255]).await.unwrap();
        stream.read_to_end(&mut responses).await.unwrap();
        assert_eq!(responses, [0, 2, 7, 7, 0, 4, 8, 9, 8, 9]);
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0, "the oldest connection was closed");
    };
    tokio::select! {
        () = super::tcp::serve(listener, |_, query| Some(query.repeat(2))) => unreachable!(),
        finished = tokio::time::timeout(crate::limits::DNS_QUERY_TIMEOUT / 2, client) => finished.unwrap(),
    }
}

/// Regression: a host with several addresses answered from another one, which resolvers ignore.
#[tokio::test]
async fn udp_answers_from_the_address_that_was_asked() {
    let server = UdpSocket::bind("0.0.0.0:0").await.unwrap();
    let asked = std::net::SocketAddr::from(([127, 0, 0, 53], server.local_addr().unwrap().port()));
    let client = async {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.send_to(&[], asked).await.unwrap();
        socket.send_to(&[7], asked).await.unwrap();
        assert_eq!(socket.recv_from(&mut [0; 9]).await.unwrap(), (2, asked));
    };
    tokio::select! {
        biased;
        ended = super::udp::serve(server, |_, query| Some(query.repeat(2))) => panic!("{ended:?}"),
        finished = tokio::time::timeout(crate::limits::DNS_QUERY_TIMEOUT, client) => finished.unwrap(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(53), ..Default::default() })]

    #[test]
    fn damaged_queries_get_bounded_responses(
        kind in 0_u16..66,
        changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..4),
        length in 0_usize..120,
    ) {
        let mut bytes = query("key._domainkey.home.example", kind, Some((0, 4_096)));
        changes.into_iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = byte);
        bytes.truncate(length);
        fuzzing::message(&bytes);
    }
}
