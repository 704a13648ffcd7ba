//! The fuzz target for the guest's frames, and the host and frames that it and the tests use.

use std::net::{IpAddr, SocketAddr};

use super::held::Held;
use super::packet::{ACK, Kind, SYN, TCP, UDP, Verdict, classify, judge};
use super::routes::Routes;
use super::stream::Stream;
use crate::spec::Reach;

/// A host with a private and a public IPv4 network, two IPv6 networks, and a tunnel that has the default routes.
pub(super) fn routes() -> Option<Routes> {
    let ipv4 = "Main:
  +-- 0.0.0.0/0 3 0 5
     |-- 0.0.0.0
        /1 link UNICAST
        /0 universe UNICAST
     |-- 192.168.1.5
        /32 host LOCAL
     |-- 198.51.100.0
        /24 link UNICAST
     |-- 198.51.100.5
        /32 host LOCAL
     |-- 198.51.100.255
        /32 link BROADCAST
     |-- 203.0.113.0
        /24 universe UNICAST
";
    let ipv6 = [
        (0x2001_0db8_0001_u128 << 80, 56, 1),
        ((0x2001_0db8_0002 << 80) + 5, 128, 0x8020_0001_u32),
        (0x2001_0db8_0003 << 80, 48, 3),
        (0x2000 << 112, 3, 1),
    ];
    let line = |(prefix, bits, flags)| format!("{prefix:032x} {bits:02x} 0 00 0 0 0 0 {flags:08x} eth0\n");
    Routes::parse(ipv4, &ipv6.map(line).concat())
}

/// A frame with a transport header of 20 bytes. `flags` are those of TCP.
pub(super) fn frame(protocol: u8, to: SocketAddr, flags: u8) -> Vec<u8> {
    let mut transport = [0; 20];
    transport[2..4].copy_from_slice(&to.port().to_be_bytes());
    transport[13] = flags;
    let header = match to.ip() {
        IpAddr::V4(ip) => {
            [&[8, 0, 0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, protocol][..], &[0; 6], &ip.octets()].concat()
        }
        IpAddr::V6(ip) => {
            [&[0x86, 0xdd, 0x60, 0, 0, 0, 0, 20, protocol, 64][..], &[0; 16], &ip.octets()].concat()
        }
    };
    [&[0; 12][..], &header, &transport].concat()
}

pub(super) fn with_length(frame: &[u8]) -> Vec<u8> {
    [&(frame.len() as u32).to_be_bytes(), frame].concat()
}

/// A stream with frames of each verdict.
pub(crate) fn seed() -> Vec<u8> {
    let frames = [
        (TCP, "10.0.2.2:22", SYN),
        (TCP, "10.0.2.2:999", ACK),
        (UDP, "[fec0::3]:53", 0),
        (UDP, "[2001:db8::1]:1", 0),
    ];
    let encoded =
        |(protocol, to, flags): (u8, &str, u8)| Some(with_length(&frame(protocol, to.parse().ok()?, flags)));
    frames.into_iter().filter_map(encoded).flatten().collect()
}

/// The output does not depend on how the stream is split, and passes the filter again unchanged.
pub(crate) fn frames(bytes: &[u8]) {
    let routes = routes();
    let filtered = |bytes: &[u8], step: usize| {
        let mut stream = Stream::default();
        for chunk in bytes.chunks(step) {
            stream.push(chunk, |frame| judge(frame, Reach::default(), routes.as_ref()) == Verdict::Pass);
        }
        stream.output
    };
    let output = filtered(bytes, usize::MAX);
    assert!(filtered(bytes, 7) == output && filtered(&output, usize::MAX) == output);
    holds(bytes);
}

/// Only local frames and segments from a forwarded port leave at once. The others leave in order, each with its ticket.
fn holds(bytes: &[u8]) {
    let (mut held, mut waiting) = (Held::default(), Vec::new());
    Stream::default().push(bytes, |frame| {
        let passes = held.admit(frame, &[0], || {
            waiting.push(with_length(frame));
            waiting.len() as u64
        });
        let passage = crate::spec::hold::Passage { update: 1, may_download: true, has_shares: false };
        let is_download = super::downloads::Downloads::default().admit(Some(passage), frame);
        assert!(!is_download || !super::packet::is_data_for_peer(frame));
        assert!(!passes || matches!(classify(frame), Kind::Local | Kind::Segment { from: 0, .. }));
        passes
    });
    for (ticket, frame) in (1..).zip(waiting) {
        let mut stream = Stream::default();
        held.release(ticket, &mut stream);
        assert!(stream.output == frame);
    }
    assert!(!held.is_due(u64::MAX));
}

/// A packet as a packet socket delivers it, with a payload that is to be cut into parts of this size.
pub(crate) fn merged(protocol: u8, to: IpAddr, part_bytes: u16, payload: &[u8]) -> Vec<u8> {
    let mut headers = frame(protocol, (to, 7).into(), 0x99);
    let transport_at = headers.len() - 20;
    headers[transport_at + 12] = 5 << 4;
    if protocol == UDP {
        headers.truncate(transport_at + 8);
    }
    [&[1, 1, 0, 0][..], &part_bytes.to_le_bytes(), &[0; 4], &headers, payload].concat()
}
