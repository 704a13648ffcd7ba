//! The fuzz target for everything that arrives on the socket before QUIC sees it.

use std::net::SocketAddr;

use sustain_proto::NodeId;

use super::finder::{Finder, Hints};
use super::frame::{self, Frame, Header, Kind, PROBE_PREFIX, Side, short};
use super::probe::{Announcement, Body, Probe};
use super::router::{Route, Router, Selection, Verdict};

const KEY: [u8; 32] = [7; 32];

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn address(number: u8) -> SocketAddr {
    ([192, 0, 2, number], 7411).into()
}

/// Passes a datagram from node 2 to node 1. Its tag is corrected and its signature ignored, as a member makes both.
pub fn datagram(bytes: &[u8]) {
    let (mut router, mut finder) = (Router::new(node(1), true), Finder::new(node(1), Vec::new(), 250, KEY));
    for peer in [2, 3] {
        let route = Some(Route::Direct(address(peer)));
        router.select(node(peer), Selection { route, is_proven: true, is_sole: false, is_inviting: true });
        for side in [Side::Client, Side::Server] {
            router.key(node(peer), side).into_iter().for_each(|key| *key = Some(KEY));
        }
        finder.set_peer(node(peer), address(peer), Hints::default(), 0);
    }
    let mut datagram = Vec::new();
    match frame::parse(bytes) {
        Frame::Relayed(header, packet) => header.wrap(&KEY, packet, &mut datagram),
        _ => datagram.extend(bytes),
    }
    assert_eq!(datagram.len(), bytes.len());
    let Verdict::Probe(route, bytes) = router.incoming(address(2), &datagram, 0) else { return };
    let mut decoded = None;
    Probe::open(bytes, |probe| decoded.replace(probe.clone()).is_some());
    let Some(mut probe) = decoded else { return };
    finder.tick(0, |_| None);
    for action in finder.actions() {
        if let super::finder::PathAction::Send(_, ping) = action {
            probe.nonce = ping.nonce;
            finder.probe(route, probe.clone(), 1);
        }
    }
    finder.tick(1_000, |_| None);
    assert!(finder.remembered().values().flatten().all(|it| it.to_string().parse().as_ref() == Ok(it)));
}

/// Valid inputs of [`datagram`].
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let names = "pc.example.org:7411".parse().into_iter().collect();
    let announcement =
        Announcement { names, own: vec![address(2)], observed: vec![address(9)], is_inviting: true };
    let body = Body::Pong { instance: 1, observed: Some(address(1)), announcement };
    let key = ring::signature::Ed25519KeyPair::from_seed_unchecked(&KEY).ok();
    let pong = key.and_then(|key| Probe { from: node(2), to: node(1), nonce: 1, body }.seal(&key));
    let pong = pong.unwrap_or_else(|| PROBE_PREFIX.to_vec());
    let wrap = |kind| {
        let mut datagram = Vec::new();
        Header { kind, sender: short(node(2)), subject: short(node(3)) }.wrap(&KEY, &pong, &mut datagram);
        datagram
    };
    let guest = [&[0xc0, 0, 0, 0, 1, 12][..], &Side::Server.tag(node(3)), &[0; 30]].concat();
    vec![wrap(Kind::Forward), wrap(Kind::Deliver), guest, pong]
}
