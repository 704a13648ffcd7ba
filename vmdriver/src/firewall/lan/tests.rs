//! Tests of the logic of a guest's LAN. `make test-connections` tests it with a bridge and real guests.

use std::net::IpAddr;
use std::sync::atomic::Ordering::SeqCst;

use proptest::prelude::*;
use smoltcp::wire::{IpAddress, Ipv4Packet, Ipv6Packet, TcpPacket, UdpPacket};
use sustain_testkit::host::{Need, lacks};
use sustain_testkit::network::Network;

use super::*;
use crate::firewall::fuzzing::merged;
use crate::firewall::packet::{TCP, UDP};
use crate::firewall::tests::Tickets;
use crate::limits::FIREWALL_HELD_BYTES_MAX;
use crate::spec::OutputHold;

const MAC: MacAddress = MacAddress([2; 6]);

fn commit(hold: &Tickets) {
    hold.released.store(hold.issued.load(SeqCst), SeqCst);
}

#[test]
fn a_frame_needs_a_recent_commit() {
    let hold = Tickets::default();
    let mut outbox = Outbox::new(MAC);
    outbox.announce(0, hold.ticket());
    assert_eq!(outbox.due(5, &hold), None);
    commit(&hold);
    assert!(outbox.due(10, &hold).is_some());
    // The node is frozen before it has sent the frame.
    for now_ms in [1_500, 1_501, 60_000] {
        assert_eq!(outbox.due(now_ms, &hold), None);
    }
}

#[test]
fn frames_leave_even_if_every_commit_is_slow() {
    let hold = Tickets::default();
    let mut outbox = Outbox::new(MAC);
    outbox.announce(0, hold.ticket());
    let leaves = [3_000, 6_000, 9_000].map(|now_ms| {
        commit(&hold);
        outbox.due(now_ms, &hold).is_some()
    });
    assert_eq!(leaves, [false, false, true]);
}

#[test]
fn frames_that_could_cut_the_host_off_are_dropped_and_the_queue_is_bounded() {
    let queued_bytes = |from: [u8; 6], ether_type: u16| {
        let frame = [&[0xff; 6][..], &from, &ether_type.to_be_bytes(), &[0; 1_500]].concat();
        let mut outbox = Outbox::new(MAC);
        (0..5_000).for_each(|_| outbox.push(0, &frame, || 0));
        let mut bytes = 0;
        while let Some(frame) = outbox.due(0, &Tickets::default()) {
            bytes += frame.len();
            outbox.pop();
        }
        bytes
    };
    assert!((FIREWALL_HELD_BYTES_MAX / 2..FIREWALL_HELD_BYTES_MAX).contains(&queued_bytes(MAC.0, 0x0800)));
    assert_eq!(queued_bytes([4; 6], 0x0800), 0);
    // These are spanning tree, a VLAN tag, flow control and 802.1X.
    assert_eq!([0x0026, 0x8100, 0x8808, 0x888e].map(|ether_type| queued_bytes(MAC.0, ether_type)), [0; 4]);
}

#[test]
fn interfaces_that_cannot_carry_a_guest_are_named() {
    for (file, text, why) in [
        ("phy80211", "", "Wi-Fi"),
        ("type", "65534\n", "Ethernet"),
        ("master", "", "bridge"),
        ("operstate", "down\n", "cable"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(port::obstacle(directory.path()), None);
        std::fs::write(directory.path().join(file), text).unwrap();
        assert!(port::obstacle(directory.path()).unwrap().contains(why));
    }
}

#[test]
fn only_the_address_of_one_card_is_accepted() {
    for text in [
        "",
        "02:00:00:00:00",
        "02:00:00:00:00:01:02",
        "+2:00:00:00:00:01",
        "01:00:5e:00:00:fb",
        "00:00:00:00:00:00",
    ] {
        assert!(text.parse::<MacAddress>().is_err(), "{text}");
    }
}

/// Checks the IP header of a frame, and returns its addresses and its payload.
fn parse(frame: &[u8]) -> (IpAddress, IpAddress, &[u8]) {
    if frame[12] == 8 {
        let ip = Ipv4Packet::new_checked(&frame[14..]).unwrap();
        assert!(ip.verify_checksum());
        (ip.src_addr().into(), ip.dst_addr().into(), ip.payload())
    } else {
        let ip = Ipv6Packet::new_checked(&frame[14..]).unwrap();
        (ip.src_addr().into(), ip.dst_addr().into(), ip.payload())
    }
}

#[test]
fn segments_that_the_card_has_merged_without_a_mark_are_split() {
    for to in ["192.0.2.1", "2001:db8::1"] {
        let mut packet = merged(TCP, to.parse().unwrap(), 0, &[7; 9_000]);
        // The header says only that the checksum is valid.
        packet[..2].copy_from_slice(&[2, 0]);
        let mut received_bytes = 0;
        offload::unpack(&mut packet, |frame| {
            assert!(frame.len() <= 1_514);
            let (from, to, transport) = parse(frame);
            let tcp = TcpPacket::new_checked(transport).unwrap();
            assert!(tcp.verify_checksum(&from, &to));
            received_bytes += tcp.payload().len();
        });
        assert_eq!(received_bytes, 9_000);
    }
}

#[test]
fn a_port_has_its_whole_buffer_and_takes_priority_tags_but_no_vlans() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let network = Network::new(1).unwrap();
    for command in ["ip link add near type veth peer name far", "ip link set near up", "ip link set far up"] {
        network.run(0, &Vec::from_iter(command.split(' ')));
    }
    let [near, far] = ["near", "far"].map(|name| network.at(0, || port::open(name, MAC).unwrap()));
    assert!(rustix::net::sockopt::socket_recv_buffer_size(&near).unwrap() >= FIREWALL_QUEUE_BYTES_MAX);
    assert_eq!(network.at(0, || lan_handicaps("near")), []);
    let frame = |tag: &[u8], fill: u8| [&MAC.0[..], &[4; 6], tag, &[0x88, 0xb5], &[fill; 60]].concat();
    for (tag, fill) in [(&[0x81, 0, 0xa0, 5][..], 1), (&[0x81, 0, 0xa0, 0], 2), (&[], 3)] {
        transmit(&far, &frame(tag, fill)).unwrap();
    }
    let mut received = Vec::new();
    while received.len() < 2 {
        assert_eq!(
            poll(&mut [PollFd::new(&near, PollFlags::IN)], Some(&Timespec { tv_sec: 10, tv_nsec: 0 })),
            Ok(1)
        );
        let mut buffer = [0; 2_000];
        let (bytes, _) = recv(&near, &mut buffer, RecvFlags::empty()).unwrap();
        if buffer[offload::HEADER_BYTES..].starts_with(&MAC.0) {
            received.push(buffer[offload::HEADER_BYTES..bytes].to_vec());
        }
    }
    received.sort();
    assert_eq!(received, [frame(&[], 2), frame(&[], 3)]);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(47), ..Default::default() })]

    #[test]
    fn merged_packets_become_frames_that_another_stack_accepts(
        is_tcp: bool, to: IpAddr, part_bytes in 1_u16..60, payload: Vec<u8>,
    ) {
        let mut received = Vec::new();
        offload::unpack(&mut merged(if is_tcp { TCP } else { UDP }, to, part_bytes, &payload), |frame| {
            let (from, to, transport) = parse(frame);
            let part = if is_tcp {
                let tcp = TcpPacket::new_checked(transport).unwrap();
                assert!(tcp.verify_checksum(&from, &to));
                assert_eq!(usize::try_from(tcp.seq_number().0), Ok(received.len()));
                assert_eq!(tcp.cwr(), received.is_empty());
                assert_eq!(tcp.fin(), received.len() + tcp.payload().len() == payload.len());
                tcp.payload()
            } else {
                let udp = UdpPacket::new_checked(transport).unwrap();
                assert!(udp.verify_checksum(&from, &to) && udp.checksum() != 0);
                udp.payload()
            };
            assert!(part.len() <= part_bytes.into());
            received.extend_from_slice(part);
        });
        prop_assert_eq!(received, payload);
    }

    #[test]
    fn an_address_is_read_as_linux_and_windows_print_it(random: [u8; 6]) {
        let mac = MacAddress::local(random);
        prop_assert_eq!(mac.to_string().parse(), Ok(mac));
        prop_assert_eq!(mac.to_string().to_uppercase().replace(':', "-").parse(), Ok(mac));
    }
}
