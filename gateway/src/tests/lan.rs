//! The configuration of the guest's addresses, and its own connections.

use std::net::Ipv6Addr;

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    DhcpMessageType, DhcpPacket, DhcpRepr, Icmpv4Packet, Icmpv6Packet, Icmpv6Repr, NdiscRepr, TcpControl,
    TcpSeqNumber,
};

use super::{CLIENT_V6, address};
use crate::address::{Ends, GUEST, PREFIX_V6, ROUTER, ROUTER_V6};
use crate::frame::{Packet, datagram};
use crate::limits::ADVERTISE_MS;
use crate::rig::{
    GUEST_V6, Rig, bare, dhcp_request, discovery, from_guest, reversed, segment_of, sent, settings,
};
use crate::{Settings, Uplink};

const OUTBOUND: Uplink = Uplink { is_outbound: true, has_ipv6: true };

/// The only frame that the router sends.
fn only(rig: &mut Rig) -> Vec<u8> {
    let [frame] = rig.settle().try_into().unwrap();
    frame
}

fn payload(frame: &[u8]) -> &[u8] {
    Packet::of_frame(frame).unwrap().1.payload
}

fn discovery_of(frame: &[u8]) -> NdiscRepr<'_> {
    let packet = Packet::of_frame(frame).unwrap().1;
    let ip = smoltcp::wire::Ipv6Packet::new_checked(packet.whole).unwrap();
    assert_eq!((ip.src_addr(), ip.hop_limit()), (ROUTER_V6, 255));
    let icmp = Icmpv6Packet::new_checked(packet.payload).unwrap();
    match Icmpv6Repr::parse(&ip.src_addr(), &ip.dst_addr(), &icmp, &ChecksumCapabilities::default()) {
        Ok(Icmpv6Repr::Ndisc(message)) => message,
        other => panic!("{other:?}"),
    }
}

#[test]
fn dhcp_grants_one_address_with_a_router_and_the_mtu() {
    let cases: [(&[u8], _); 3] = [
        (&[53, 1, 1], DhcpMessageType::Offer),
        (&[53, 1, 3, 50, 4, 10, 0, 2, 15], DhcpMessageType::Ack),
        (&[53, 1, 3, 50, 4, 192, 168, 1, 2], DhcpMessageType::Nak),
    ];
    for ((options, expected), uplink) in
        cases.into_iter().flat_map(|case| [(case, Uplink::default()), (case, OUTBOUND)])
    {
        let mut rig = Rig::new();
        rig.router.plug(uplink);
        rig.settle();
        assert!(rig.frame(&dhcp_request(options)));
        let frame = only(&mut rig);
        let packet = DhcpPacket::new_checked(datagram(payload(&frame)).unwrap()).unwrap();
        let (reply, grants) = (DhcpRepr::parse(&packet).unwrap(), expected != DhcpMessageType::Nak);
        assert_eq!(
            (&frame[..6], reply.message_type, reply.transaction_id),
            (&[0xff; 6][..], expected, 0xaabb_ccdd)
        );
        assert_eq!((reply.your_ip == GUEST, reply.router), (grants, grants.then_some(ROUTER)));
        assert_eq!(reply.dns_servers.is_some(), grants && uplink.is_outbound);
        assert_eq!(packet.options().any(|it| it.kind == 26 && it.data == 9_000_u16.to_be_bytes()), grants);
    }
}

#[test]
fn with_hidden_addresses_the_user_network_configures_the_guest() {
    let mut rig = Rig::new();
    rig.router.configure(Settings { has_real_addresses: false, ..settings() });
    assert!(!rig.frame(&dhcp_request(&[53, 1, 1])));
    assert!(!rig.frame(&discovery(GUEST_V6, NdiscRepr::RouterSolicit { lladdr: None })));
    assert_eq!((rig.settle().len(), rig.router.due_ms()), (0, None));
}

#[test]
fn the_router_is_advertised_and_answers_unless_the_user_network_does() {
    let mut rig = Rig::new();
    let solicitation = discovery(GUEST_V6, NdiscRepr::RouterSolicit { lladdr: None });
    let question = discovery(GUEST_V6, NdiscRepr::NeighborSolicit { target_addr: ROUTER_V6, lladdr: None });
    rig.frame(&solicitation);
    let advertisement = only(&mut rig);
    let found = discovery_of(&advertisement);
    assert!(matches!(found, NdiscRepr::RouterAdvert { prefix_info: Some(it), .. } if it.prefix == PREFIX_V6));
    rig.frame(&question);
    assert!(matches!(
        discovery_of(&only(&mut rig)),
        NdiscRepr::NeighborAdvert { target_addr: ROUTER_V6, lladdr: Some(_), .. }
    ));
    rig.now_ms += ADVERTISE_MS;
    assert_eq!(rig.router.due_ms(), Some(rig.now_ms));
    assert_eq!(only(&mut rig), advertisement);
    rig.router.plug(OUTBOUND);
    assert!(!rig.frame(&solicitation) && !rig.frame(&question));
    assert_eq!(rig.settle().len(), 0);
}

#[test]
fn a_temporary_address_does_not_replace_the_first_after_a_solicitation() {
    let mut rig = Rig::new();
    let [first, temporary] = [0x21, 0x22].map(|host| Ipv6Addr::new(0xfec0, 0, 0, 0, 0, 0, 0, host));
    rig.frame(&discovery(Ipv6Addr::UNSPECIFIED, NdiscRepr::RouterSolicit { lladdr: None }));
    for target_addr in [first, temporary] {
        rig.frame(&discovery(
            Ipv6Addr::UNSPECIFIED,
            NdiscRepr::NeighborSolicit { target_addr, lladdr: None },
        ));
    }
    assert_eq!(rig.connect(address(CLIENT_V6)).unwrap().1.ends.guest.ip(), first);
}

#[test]
fn outbound_attempts_are_refused_at_once_unless_they_are_allowed() {
    for (guest, server) in [("10.0.2.15:40000", "192.0.2.1:443"), ("[fec0::15]:40000", "[2001:db8::1]:443")] {
        let (mut rig, ends) = (Rig::new(), Ends { client: address(server), guest: address(guest) });
        let syn = from_guest(ends, bare(TcpControl::Syn, TcpSeqNumber(8), None));
        let query = sent(|frames| frames.udp(reversed(ends), b"query")).concat();
        assert!(rig.frame(&syn));
        let frame = only(&mut rig);
        let (to, reset) = segment_of(&frame).unwrap();
        assert_eq!(
            (reversed(to), reset.control, reset.ack_number),
            (ends, TcpControl::Rst, Some(TcpSeqNumber(9)))
        );
        assert!(rig.frame(&query));
        let frame = only(&mut rig);
        let error = payload(&frame);
        assert_eq!(
            (&error[..2], &error[8..]),
            (if ends.guest.is_ipv4() { &[3, 3][..] } else { &[1, 4] }, &query[14..])
        );
        assert!(ends.guest.is_ipv6() || Icmpv4Packet::new_unchecked(error).verify_checksum());
        rig.router.plug(OUTBOUND);
        assert!(!rig.frame(&syn) && !rig.frame(&query));
        assert_eq!(rig.settle().len(), 0);
    }
}

#[test]
fn replies_to_health_probes_go_to_the_user_network() {
    let ends = Ends { client: address("10.0.2.2:50000"), guest: address("10.0.2.15:25") };
    assert!(
        !Rig::new().frame(&from_guest(ends, bare(TcpControl::Syn, TcpSeqNumber(8), Some(TcpSeqNumber(1)))))
    );
}
