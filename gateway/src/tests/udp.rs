//! UDP flows.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use smoltcp::wire::{IpProtocol, TcpControl, UdpPacket};

use super::random::stream;
use super::{CLIENT, CLIENT_V6, address};
use crate::address::Ends;
use crate::frame::Packet;
use crate::limits::FLOW_MS;
use crate::rig::{Rig, UDP_PORT, reversed, sent, settings, split};
use crate::{Peer, Settings};

fn peer(client: SocketAddr) -> Peer {
    Peer { client, local: Some([192, 0, 2, 1].into()), guest_port: UDP_PORT }
}

/// Sends a datagram. Returns its ends and data, as the guest reassembles them.
fn ask(rig: &mut Rig, client: SocketAddr, data: &[u8]) -> (Ends, Vec<u8>) {
    rig.entry.send_datagram(peer(client), data);
    reassemble(&rig.settle())
}

fn reassemble(frames: &[Vec<u8>]) -> (Ends, Vec<u8>) {
    let packets: Vec<Packet<'_>> = frames
        .iter()
        .map(|frame| Packet::of_frame(frame).unwrap().1)
        .filter(|it| it.protocol == IpProtocol::Udp)
        .collect();
    let mut bytes = Vec::new();
    for (index, packet) in packets.iter().enumerate() {
        let place = packet.fragment.map_or((0, true), |fragment| (fragment.offset, fragment.is_last));
        assert_eq!(place, (bytes.len(), index + 1 == packets.len()));
        assert!(packet.whole.len() <= 1_500);
        bytes.extend(packet.payload);
    }
    let datagram = UdpPacket::new_checked(&bytes[..]).unwrap();
    assert!(datagram.verify_checksum(&packets[0].from.into(), &packets[0].to.into()));
    (reversed(packets[0].ends().unwrap()), datagram.payload().to_vec())
}

/// Returns whether the router has taken all fragments.
fn answer(rig: &mut Rig, ends: Ends, data: &[u8]) -> bool {
    let is_taken = sent(|frames| frames.udp(reversed(ends), data)).iter().all(|frame| rig.frame(frame));
    rig.settle();
    is_taken
}

#[test]
fn datagrams_of_any_size_pass_and_replies_wait_for_their_ticket() {
    for client in [CLIENT, CLIENT_V6, "[fe80::9%3]:7"].map(address) {
        for bytes in [0, 1, 1_440, 1_441, 2_888, 9_000, 65_507] {
            let (mut rig, question, reply) = (Rig::new(), stream(1, 0..bytes), stream(2, 0..bytes));
            let (ends, data) = ask(&mut rig, client, &question);
            assert_eq!((ends.client.is_ipv6(), ends.client.port(), data), (client.is_ipv6(), 7, question));
            rig.released = 0;
            assert!(answer(&mut rig, ends, &reply));
            assert_eq!(rig.datagrams, []);
            assert!(!rig.router.is_due(rig.tunnel.unwrap(), 0) && rig.router.is_due(rig.tunnel.unwrap(), 1));
            rig.released = 1;
            rig.settle();
            assert_eq!(rig.datagrams, [(peer(client), reply)]);
        }
    }
}

#[test]
fn a_reply_that_lacks_a_fragment_is_dropped() {
    let mut rig = Rig::new();
    let (ends, _) = ask(&mut rig, address(CLIENT), b"question");
    let mut fragments = sent(|frames| frames.udp(reversed(ends), &[1; 4_000]));
    fragments.remove(1);
    fragments.iter().for_each(|frame| _ = rig.frame(frame));
    assert!(answer(&mut rig, ends, b"next"));
    assert_eq!(rig.datagrams, [(peer(address(CLIENT)), b"next".to_vec())]);
}

#[test]
fn a_flow_expires_and_other_ports_have_none() {
    let mut rig = Rig::new();
    rig.entry.send_datagram(Peer { guest_port: UDP_PORT + 1, ..peer(address(CLIENT)) }, b"question");
    assert_eq!(rig.settle().len(), 0);
    let (ends, _) = ask(&mut rig, address(CLIENT), b"question");
    rig.now_ms += FLOW_MS;
    assert!(answer(&mut rig, ends, b"late"));
    rig.now_ms += FLOW_MS;
    assert!(!answer(&mut rig, ends, b"too late"));
}

#[test]
fn hidden_clients_with_one_source_port_each_keep_a_port() {
    let mut rig = Rig::new();
    rig.router.configure(Settings { has_real_addresses: false, ..settings() });
    let clients: Vec<SocketAddr> =
        (0..5_000_u32).map(|host| ((0xcb00_0000 + host).to_be_bytes(), 123).into()).collect();
    let ends: Vec<Ends> = clients.iter().map(|client| ask(&mut rig, *client, b"time").0).collect();
    assert_eq!(ends.iter().collect::<BTreeSet<_>>().len(), clients.len());
    // The first client's flow expires meanwhile.
    for _ in 0..3 {
        rig.now_ms += FLOW_MS;
        assert_eq!(ask(&mut rig, clients[1], b"time").0, ends[1]);
    }
    assert!(answer(&mut rig, ends[1], b"noon"));
    assert_eq!(rig.datagrams, [(peer(clients[1]), b"noon".to_vec())]);
}

#[test]
fn a_port_that_is_closed_over_ipv6_is_tried_over_ipv4() {
    for (bytes, is_repeated) in [(100, true), (1_200, false)] {
        let (mut rig, data) = (Rig::new(), vec![1; bytes]);
        rig.entry.send_datagram(peer(address(CLIENT_V6)), &data);
        // The guest refuses the client, and then the canary.
        for _ in 0..2 {
            let question = rig.settle().concat();
            assert!(
                rig.frame(
                    &sent(|frames| frames.port_unreachable(&Packet::of_frame(&question).unwrap().1))[0]
                )
            );
        }
        let (ends, received) =
            if is_repeated { reassemble(&rig.settle()) } else { ask(&mut rig, address(CLIENT_V6), &data) };
        assert!(ends.client.is_ipv4() && received == data);
    }
}

#[test]
fn a_flood_leaves_the_connections_their_turn() {
    let mut rig = Rig::new();
    let (number, _) = rig.connect(address(CLIENT)).unwrap();
    (0..600).for_each(|_| rig.entry.send_datagram(peer(address(CLIENT)), &[1; 1_000]));
    rig.entry.write(number, b"request").unwrap();
    let (up, _) = rig.messages();
    rig.deliver(&up, &[]);
    // The guest takes a few frames.
    let taken: usize = split(&rig.router.frames.bytes).take(4).map(|frame| 4 + frame.len()).sum();
    rig.router.frames.bytes.drain(..taken);
    let last = rig.call(|router, moment| split(router.transmit(moment)).last().unwrap().to_vec());
    assert_eq!(crate::rig::segment_of(&last).map(|(_, segment)| segment.control), Some(TcpControl::Psh));
}
