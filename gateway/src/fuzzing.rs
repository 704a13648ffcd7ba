//! Entry points for fuzzing, and their seeds. None may panic on any input. This is not a stable interface.
//!
//! Each input is a sequence of parts, each preceded by its length in four bytes, big endian.

use std::net::{IpAddr, Ipv6Addr};

use smoltcp::wire::{NdiscRepr, TcpControl};

use crate::address::{Ends, ROUTER_V6};
use crate::entry::Received;
use crate::frame::Packet;
use crate::image::{BLOCKS_AT, Image};
use crate::limits::{FRAMES_BYTES_MAX, OUTPUT_BYTES_MAX};
use crate::message::{Peer, goodbye};
use crate::rig::{GUEST_V6, Rig, Socket, TCP_PORT, UDP_PORT, dhcp_request, discovery, reversed, sent, split};
use crate::router::Router;

/// An image with room for this much output stands in for a whole one, which would take too long to allocate.
const SHORT_IMAGE_BYTES: usize = BLOCKS_AT + (128 << 10);

const CLIENTS: [IpAddr; 2] = [
    IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 9)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 9)),
];

fn join(parts: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    parts.into_iter().flat_map(|part| [(part.len() as u32).to_be_bytes().to_vec(), part]).flatten().collect()
}

fn peer(ip: IpAddr) -> Peer {
    Peer { client: (ip, 9).into(), local: None, guest_port: UDP_PORT }
}

/// For each IP version: a connection with input in flight and output held back, one without an answer, and a flow.
fn live() -> (Rig, Vec<Socket>) {
    let (mut rig, mut sockets) = (Rig::new(), Vec::new());
    rig.released = 0;
    for ip in CLIENTS {
        if let Some((number, mut socket)) = rig.connect((ip, 7).into()) {
            let _ = rig.entry.write(number, &[1; 2_000]);
            rig.frame(&socket.send(TcpControl::Psh, &[2; 600]));
            sockets.push(socket);
        }
        rig.entry.open((ip, 8).into(), TCP_PORT);
        rig.entry.send_datagram(peer(ip), b"question");
        sockets.extend(rig.settle().iter().filter_map(|frame| Socket::of_syn(frame)));
    }
    assert_eq!(sockets.len(), 4);
    (rig, sockets)
}

/// Lets time pass, and checks the router's bounds and frames.
fn tick(rig: &mut Rig) {
    rig.now_ms += 150;
    assert!(rig.router.frames.bytes.len() < FRAMES_BYTES_MAX + (64 << 10));
    assert!(rig.router.output_bytes() <= OUTPUT_BYTES_MAX);
    assert!(rig.settle().iter().all(|frame| Packet::of_frame(frame).is_some()));
}

/// When the entry nodes are gone, nothing may remain.
fn assert_ends(rig: &mut Rig) {
    rig.entry = crate::entry::Entry::default();
    rig.attach(2);
    for _ in 0..20 {
        rig.now_ms += 5_000;
        rig.settle();
    }
    let router = &rig.router;
    assert_eq!((router.connections(), router.output_bytes(), router.has_unanswered()), (0, 0, false));
    assert!(router.slots.iter().all(Option::is_none));
}

fn short_image(router: &mut Router) -> Vec<u8> {
    let mut image = Image::of(vec![0; SHORT_IMAGE_BYTES]);
    image.capture(router);
    image.bytes().to_vec()
}

/// Frames from the guest. None may break the tunnel, or lead to a state that cannot be restored.
pub fn frames(bytes: &[u8]) {
    let (mut rig, _) = live();
    for (index, frame) in split(bytes).enumerate() {
        rig.frame(frame);
        rig.released = (index as u64 / 2).min(1);
        tick(&mut rig);
    }
    assert!(rig.tunnel.is_some());
    assert!(rig.router.slots.iter().flatten().all(|connection| connection.tcp.state.is_valid()));
    assert_ends(&mut rig);
}

/// Seeds for [`frames`]: TCP, UDP, and the configuration of addresses.
#[must_use]
pub fn frame_seeds() -> Vec<Vec<u8>> {
    let (mut tcp, mut udp) = (Vec::new(), Vec::new());
    for pair in live().1.chunks(2) {
        let (mut open, mut opening) = (pair[0], pair[1]);
        open.input += 1_460;
        tcp.extend([opening.send(TcpControl::Syn, &[]), open.send(TcpControl::Psh, b"answer")]);
        tcp.extend([open.send(TcpControl::Fin, b"end"), opening.send(TcpControl::Rst, &[])]);
        let ends = Ends {
            client: (open.ends.client.ip(), 9).into(),
            guest: (open.ends.guest.ip(), UDP_PORT).into(),
        };
        udp.extend(sent(|frames| {
            [5, 1_450].into_iter().for_each(|bytes| frames.udp(reversed(ends), &vec![3; bytes]))
        }));
        let question = sent(|frames| frames.udp(ends, b"question")).concat();
        udp.extend(sent(|frames| {
            Packet::of_frame(&question).iter().for_each(|(_, it)| frames.port_unreachable(it))
        }));
    }
    let neighbour = NdiscRepr::NeighborSolicit { target_addr: ROUTER_V6, lladdr: None };
    let asks = [NdiscRepr::RouterSolicit { lladdr: None }, neighbour].map(|it| discovery(GUEST_V6, it));
    let lan = [
        dhcp_request(&[53, 1, 1]),
        dhcp_request(&[53, 1, 3, 50, 4, 10, 0, 2, 15]),
        crate::rig::announcement(),
    ];
    vec![join(tcp), join(udp), join(lan.into_iter().chain(asks))]
}

/// Bytes from a tunnel into a router. One that fails is replaced.
pub fn to_router(bytes: &[u8]) {
    let (mut rig, _) = live();
    rig.released = 1;
    rig.settle();
    rig.entry.fence();
    for part in split(bytes) {
        rig.deliver(part, &[]);
        tick(&mut rig);
        if rig.tunnel.is_none() {
            rig.attach(1);
            rig.entry.fence();
        }
    }
    assert_ends(&mut rig);
}

/// Bytes from a tunnel into an entry node. One that fails is replaced.
pub fn to_entry(bytes: &[u8]) {
    let (mut entry, mut buffer) = (live().0.entry, [0; 700]);
    entry.set_merged(true);
    for part in split(bytes) {
        if entry.receive(part, |_| {}).is_err() {
            entry.attach();
        }
        for number in 1..=4 {
            let _ = entry.write(number, b"more");
            if entry.read(number, &mut buffer) == Received::End {
                entry.shut_down(number);
                entry.close(number);
            }
        }
        entry.take(&mut Vec::new(), 1 << 20);
    }
    entry.fail().into_iter().for_each(|number| entry.close(number));
    assert_eq!(entry.connections(), 0);
}

/// Seeds for [`to_router`] and for [`to_entry`]: all messages, and a resumption.
#[must_use]
pub fn tunnel_seeds() -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let (mut rig, mut sockets) = live();
    let (mut ups, mut downs) = (Vec::new(), Vec::new());
    let mut exchange = |rig: &mut Rig, last: &[u8]| {
        let (up, down) = rig.messages();
        rig.deliver(&up, &down);
        ups.push([&up, last].concat());
        downs.push([&down, last].concat());
    };
    rig.released = 1;
    sockets[0].input += 1_460;
    rig.frame(&sockets[0].send(TcpControl::Fin, b"end"));
    rig.frame(&sockets[1].send(TcpControl::Rst, &[]));
    let _ = rig.entry.write(3, b"request");
    rig.entry.shut_down(3);
    rig.entry.open((CLIENTS[0], 10).into(), TCP_PORT + 1);
    rig.entry.send_datagram(peer(CLIENTS[1]), b"question");
    frame_seeds().iter().skip(1).flat_map(|seed| split(seed).take(1)).for_each(|frame| _ = rig.frame(frame));
    exchange(&mut rig, &[]);
    // The goodbye ends the tunnel in either direction.
    exchange(&mut rig, &goodbye(5));
    rig.attach(1);
    (0..3).for_each(|_| exchange(&mut rig, &[]));
    (vec![join(ups)], vec![join(downs)])
}

/// Parts of an image, each preceded by its offset in four bytes, big endian.
pub fn image(bytes: &[u8]) {
    let mut image = vec![0; SHORT_IMAGE_BYTES];
    for (at, part) in split(bytes).filter_map(<[u8]>::split_first_chunk) {
        let place = image.get_mut(u32::from_be_bytes(*at) as usize..).unwrap_or(&mut []);
        place.iter_mut().zip(part).for_each(|(place, byte)| *place = *byte);
    }
    let Ok((mut image, router)) = Image::of(image).read(2) else { return };
    let (mut rig, sockets) = live();
    rig.released = 1;
    rig.resume(router);
    for mut socket in sockets {
        rig.frame(&socket.send(TcpControl::Psh, &[4; 500]));
        image.capture(&mut rig.router);
        tick(&mut rig);
    }
    assert_ends(&mut rig);
    image.capture(&mut rig.router);
}

/// A seed for [`image`], with all kinds of records.
#[must_use]
pub fn image_seed() -> Vec<u8> {
    let (mut rig, _) = live();
    rig.entry.close(4);
    rig.settle();
    rig.call(|router, moment| router.freeze(5, moment));
    let image = short_image(&mut rig.router);
    let parts = image.chunks(256).zip((0_u32..).step_by(256)).filter_map(|(part, at)| {
        let last = part.iter().rposition(|byte| *byte != 0)?;
        Some([&at.to_be_bytes(), &part[..=last]].concat())
    });
    join(parts)
}
