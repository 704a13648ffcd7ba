//! The frozen encodings of path probes and relay headers.

use ring::signature::{Ed25519KeyPair, KeyPair};
use sustain_proto::NodeId;

use super::frame::{Frame, Header, Kind, Side, is_authentic, parse};
use super::probe::{Announcement, Body, Probe};
use crate::frozen;

const KEY: [u8; 32] = [7; 32];

#[test]
fn probes_are_frozen() {
    let key = Ed25519KeyPair::from_seed_unchecked(&KEY).unwrap();
    let from = NodeId::from_bytes(key.public_key().as_ref().try_into().unwrap());
    let announcement = Announcement {
        names: vec!["pc.example.org:7411".parse().unwrap()],
        own: vec!["[2001:db8::2]:7411".parse().unwrap()],
        observed: vec!["192.0.2.9:7412".parse().unwrap()],
        is_inviting: true,
    };
    let pong = Body::Pong { instance: 5, observed: Some("192.0.2.1:7413".parse().unwrap()), announcement };
    let probe = |body| Probe { from, to: NodeId::from_bytes([0x11; 32]), nonce: 300, body };
    let decode = |datagram: &[u8]| match parse(datagram) {
        Frame::Probe(bytes) => Probe::open(bytes, |_| true).unwrap(),
        other => panic!("{other:?}"),
    };
    let probes = [Body::Ping { is_reply: true }, pong].map(probe);
    frozen::assert_values("path-probe", &probes, |probe| probe.seal(&key).unwrap(), decode);
}

#[test]
fn echoes_are_frozen() {
    let encode = |body: Body| postcard::to_vec(&body).unwrap();
    assert_eq!(encode(Body::Echo { padding: vec![0; 3] }), [2, 3, 0, 0, 0]);
    assert_eq!(encode(Body::EchoReply { padding: Vec::new() }), [3, 0]);
}

#[test]
fn relay_headers_are_frozen() {
    let kinds = [Kind::Forward, Kind::ForwardSole, Kind::Deliver, Kind::FromGuest, Kind::ToGuest];
    let encode = |header: &Header| {
        let mut datagram = Vec::new();
        header.wrap(&KEY, b"packet", &mut datagram);
        datagram
    };
    let decode = |datagram: &[u8]| match parse(datagram) {
        Frame::Relayed(header, b"packet") if is_authentic(&KEY, datagram) => header,
        other => panic!("{other:?}"),
    };
    let headers = kinds.map(|kind| Header { kind, sender: [0x11; 6], subject: [0x22; 6] });
    frozen::assert_values("relay-header", &headers, encode, decode);
    // Relays route joining nodes by the start of a connection id.
    let node = NodeId::from_bytes(std::array::from_fn(|at| at as u8));
    assert_eq!([Side::Client.tag(node), Side::Server.tag(node)], [*b"c\0\x01\x02", *b"s\0\x01\x02"]);
}
