//! Tests of the firewall's decisions, and of its thread with sockets in QEMU's place.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use proptest::prelude::*;

use super::fuzzing::{self, frame, routes, with_length};
use super::packet::{ACK, SYN, TCP, UDP};
use super::*;
use crate::limits::{FIREWALL_HELD_BYTES_MAX, FIREWALL_QUEUE_BYTES_MAX};

fn to(protocol: u8, address: &str, flags: u8) -> Vec<u8> {
    frame(protocol, address.parse().unwrap(), flags)
}

fn passes(frame: &[u8]) -> bool {
    judge(frame, Reach::default(), routes().as_ref()) == Verdict::Pass
}

/// A segment from this port of the guest.
fn from(port: u16, address: &str, flags: u8) -> Vec<u8> {
    let mut frame = to(TCP, address, flags);
    let at = frame.len() - 20;
    frame[at..at + 2].copy_from_slice(&port.to_be_bytes());
    frame
}

/// Returns the filter, and the sockets of the guest and the network.
fn start(policy: Policy) -> (Firewall, UnixStream, UnixStream) {
    let ((guest, from_guest), (to_network, network)) =
        (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
    guest.set_write_timeout(Some(Duration::from_secs(30))).unwrap();
    network.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    (Firewall::start(from_guest, to_network, "mail".parse().unwrap(), policy, None).unwrap(), guest, network)
}

#[derive(Debug, Default)]
pub(super) struct Tickets {
    pub(super) issued: AtomicU64,
    pub(super) released: AtomicU64,
    wake: Mutex<Option<Weak<dyn Fn() + Send + Sync>>>,
}

impl OutputHold for Tickets {
    fn ticket(&self) -> u64 {
        self.issued.fetch_add(1, SeqCst) + 1
    }

    fn released(&self) -> u64 {
        self.released.load(SeqCst)
    }

    fn watch(&self, wake: Weak<dyn Fn() + Send + Sync>) {
        *self.wake.lock() = Some(wake);
    }
}

#[test]
fn each_consent_opens_only_its_own_destinations() {
    let internet = "1.1.1.1 203.0.113.1 2001:db8:3::1 2001:db8:2:1::1 64:ff9b::101:101";
    let lan = "192.168.1.1 10.1.2.3 172.16.0.1 100.64.0.1 169.254.0.9 198.51.100.1 fd00::1 fe80::1 \
               2001:db8:1:ff::1 2001:db8:2::1 64:ff9b::a00:1";
    let host =
        "10.0.2.2 10.0.2.3 127.0.0.1 0.0.0.0 192.168.1.5 198.51.100.5 ::1 fec0::2 fec0::9 2001:db8:2::5";
    let both = "255.255.255.255 198.51.100.255 224.0.0.251 ff02::1 :: ::ffff:127.0.0.1 ::ffff:192.168.1.1";
    for (host_allowed, lan_allowed) in [(false, false), (true, false), (false, true)] {
        let reach = Reach { host: host_allowed, lan: lan_allowed };
        for (addresses, expected) in [(internet, true), (lan, reach.lan), (host, reach.host), (both, false)] {
            for address in addresses.split(' ').map(|ip| SocketAddr::new(ip.parse().unwrap(), 80)) {
                for protocol in [TCP, UDP] {
                    let verdict = judge(&frame(protocol, address, SYN), reach, routes().as_ref());
                    assert_eq!(verdict == Verdict::Pass, expected, "{address} {reach:?}");
                }
            }
        }
    }
}

#[test]
fn dns_dhcp_neighbour_discovery_and_forwarded_ports_need_no_consent() {
    let mut solicitation = to(58, "[ff02::2]:0", 0);
    solicitation[54] = 133;
    let arp = [&[0; 12][..], &[8, 6], &[0; 28]].concat();
    for frame in [
        to(UDP, "10.0.2.3:53", 0),
        to(TCP, "[fec0::3]:53", SYN),
        to(UDP, "255.255.255.255:67", 0),
        to(UDP, "10.0.2.2:67", 0),
        to(UDP, "[ff02::1:2]:547", 0),
        to(TCP, "10.0.2.2:40000", SYN | ACK),
        to(1, "10.0.2.2:0", 0),
        solicitation,
        arp,
    ] {
        assert_eq!(judge(&frame, Reach::default(), None), Verdict::Pass, "{frame:?}");
    }
    for address in ["10.0.2.2:53", "192.168.1.1:53", "192.168.1.1:67", "[fec0::2]:547"] {
        assert!(!passes(&to(UDP, address, 0)), "{address}");
    }
    assert!(!passes(&to(1, "192.168.1.1:0", 0)));
}

#[test]
fn a_packet_is_not_exempt_unless_its_transport_header_is_certain() {
    // The offsets of: IP options, more fragments, a fragment offset, a length that ends before the flags, a VLAN tag.
    for (at, byte) in [(14, 0x46), (20, 0x20), (21, 1), (17, 33), (12, 0x81)] {
        let mut frame = to(TCP, "10.0.2.2:22", ACK);
        frame[at] = byte;
        assert!(!passes(&frame), "{at}");
    }
    let mut fragment = to(UDP, "1.1.1.1:9", 0);
    fragment[21] = 1;
    assert!(passes(&fragment));
    assert_ne!(judge(&fragment, Reach::default(), None), Verdict::Pass, "the routes are unknown");
}

#[test]
fn the_routes_of_this_host_are_understood_and_damaged_ones_are_not() {
    read_routes().unwrap();
    assert!(Routes::parse("  /24 link UNICAST", "").is_none() && Routes::parse("", "fe80 40").is_none());
}

#[test]
fn a_network_that_does_not_read_never_blocks_the_guest() {
    let (firewall, mut guest, mut network) = start(Policy { reach: Reach::default(), hold: None });
    let allowed = with_length(&[to(TCP, "10.0.2.2:999", ACK), vec![0; 1_400]].concat());
    let refused = [with_length(&to(TCP, "10.0.2.2:22", SYN)), with_length(&allowed.repeat(50))].concat();
    guest.write_all(&refused).unwrap();
    guest.write_all(&allowed.repeat(3 * FIREWALL_QUEUE_BYTES_MAX / allowed.len())).unwrap();
    let mut received = vec![0; FIREWALL_QUEUE_BYTES_MAX / 2];
    network.read_exact(&mut received).unwrap();
    assert!(received.chunks_exact(allowed.len()).all(|frame| frame == allowed));
    drop(firewall);
}

#[test]
fn the_queue_is_bounded() {
    let mut stream = Stream::default();
    stream.push(&with_length(&[0; 1_020]).repeat(FIREWALL_QUEUE_BYTES_MAX / 512), |_| true);
    assert_eq!(stream.output.len(), FIREWALL_QUEUE_BYTES_MAX);
}

#[test]
fn only_configuration_and_forwarded_connections_do_not_wait() {
    let mut solicitation = to(58, "[ff02::2]:0", 0);
    solicitation[54] = 133;
    for frame in [
        [&[0; 12][..], &[8, 6], &[0; 28]].concat(),
        solicitation,
        to(UDP, "255.255.255.255:67", 0),
        to(UDP, "[ff02::1:2]:547", 0),
        from(80, "10.0.2.2:40000", SYN | ACK),
        from(80, "10.0.2.2:40000", ACK),
    ] {
        assert!(Held::default().admit(&frame, &[80], || panic!("a checkpoint for {frame:?}")));
    }
    for frame in [
        from(80, "10.0.2.2:40000", SYN),
        from(81, "10.0.2.2:40000", ACK),
        from(80, "10.0.2.3:53", ACK),
        from(80, "203.0.113.1:80", ACK),
        from(80, "[fec0::2]:40000", ACK),
        to(UDP, "10.0.2.3:53", 0),
        to(UDP, "203.0.113.1:67", 0),
        to(1, "203.0.113.1:0", 0),
        vec![0; 5],
    ] {
        let mut held = Held::default();
        assert!(!held.admit(&frame, &[80], || 7) && !held.is_due(6) && held.is_due(7), "{frame:?}");
    }
}

#[test]
fn a_connection_that_the_guest_opens_is_never_taken_for_a_forwarded_one() {
    // The port is forwarded before or after the connection is opened.
    for forwarded in [&[80][..], &[]] {
        let mut held = Held::default();
        assert!(!held.admit(&from(80, "10.0.2.2:25", SYN), forwarded, || 1));
        for flags in [ACK, SYN | ACK, 0] {
            assert!(!held.admit(&from(80, "10.0.2.2:25", flags), &[80], || 1));
        }
        assert!(held.admit(&from(80, "10.0.2.2:40000", ACK), &[80], || 1));
    }
    // IP options or fragmentation hide the ports of the SYN.
    for (at, byte) in [(14, 0x46), (20, 0x20)] {
        let (mut held, mut opening) = (Held::default(), from(80, "10.0.2.2:25", SYN));
        opening[at] = byte;
        assert!(!held.admit(&opening, &[80], || 1));
        assert!(!held.admit(&from(80, "10.0.2.2:25", ACK), &[80], || 1));
    }
}

#[test]
fn held_frames_are_bounded_and_leave_room_for_the_others() {
    let (mut held, mut tickets) = (Held::default(), 0);
    for _ in 0..2 {
        for _ in 0..FIREWALL_HELD_BYTES_MAX / 512 {
            held.admit(&[0; 960], &[], || {
                tickets += 1;
                1
            });
        }
        assert_eq!(std::mem::take(&mut tickets), FIREWALL_HELD_BYTES_MAX / 1_024);
        let mut bytes = 0;
        while held.is_due(1) {
            let mut stream = Stream::default();
            held.release(1, &mut stream);
            assert!(stream.output.len() < FIREWALL_QUEUE_BYTES_MAX / 2 + 964);
            bytes += stream.output.len();
        }
        assert_eq!(bytes, FIREWALL_HELD_BYTES_MAX / 1_024 * 964);
    }
}

#[test]
fn a_frame_leaves_when_its_ticket_is_released_and_not_after_the_end() {
    let tickets = Arc::new(Tickets::default());
    let (firewall, mut guest, mut network) =
        start(Policy { reach: Reach::ALL, hold: Some(SharedHold(tickets.clone())) });
    firewall.set_forwards(&[PortForward { host: "127.0.0.1:1".parse().unwrap(), guest_port: 80 }]);
    let mut expect = |frame: &[u8]| {
        let mut found = vec![0; frame.len()];
        network.read_exact(&mut found).unwrap();
        assert_eq!(found, frame);
    };
    let forwarded = with_length(&from(80, "10.0.2.2:40000", ACK));
    let outbound = [1, 2, 3].map(|port| with_length(&from(port, "10.0.2.2:25", ACK)));
    for frame in &outbound {
        guest.write_all(&[&frame[..], &forwarded].concat()).unwrap();
        expect(&forwarded);
    }
    let wake = tickets.wake.lock().clone().unwrap();
    tickets.released.store(2, SeqCst);
    wake.upgrade().unwrap()();
    expect(&outbound[..2].concat());
    drop(firewall);
    assert_eq!((network.read(&mut [0]).unwrap(), tickets.issued.load(SeqCst)), (0, 3));
    assert!(wake.upgrade().is_none());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(7), ..Default::default() })]

    #[test]
    fn damaged_streams_are_filtered_consistently(
        changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..6),
    ) {
        let mut bytes = fuzzing::seed();
        changes.into_iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = byte);
        fuzzing::frames(&bytes);
    }

    #[test]
    fn no_damaged_header_lets_a_datagram_reach_the_host(
        changes in prop::collection::vec((prop_oneof![14_usize..23, 24_usize..30, 34_usize..54], any::<u8>()), 0..6),
    ) {
        let mut frame = to(UDP, "127.0.0.1:53", ACK);
        changes.into_iter().for_each(|(at, byte)| frame[at] = byte);
        prop_assert!(!passes(&frame));
    }

    #[test]
    fn any_text_is_parsed_or_refused(text in "([|/ -]{1,4}|[0-9a-f.é]{1,9}| link LOCAL|\n){0,12}") {
        for routes in [Routes::parse(&text, ""), Routes::parse("", &text)].into_iter().flatten() {
            prop_assert!(routes.place([127, 0, 0, 1].into()) >= Place::Host);
        }
    }
}
