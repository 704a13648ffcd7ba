//! A router and an entry node joined by a tunnel, and frames as a guest would send them, for tests and fuzzing.

use std::net::{Ipv6Addr, SocketAddr};

use smoltcp::wire::{Icmpv6Repr, NdiscRepr, TcpControl, TcpRepr, TcpSeqNumber};

use crate::address::Ends;
use crate::entry::{Entry, News};
use crate::frame::{CARD, Frames, Packet};
use crate::message::Peer;
use crate::router::{Moment, Router, Settings, Tunnel};

pub(crate) const GUEST_V6: Ipv6Addr = Ipv6Addr::new(0xfec0, 0, 0, 0, 0, 0, 0, 0x15);
pub(crate) const TCP_PORT: u16 = 25;
pub(crate) const UDP_PORT: u16 = 53;

/// Removes and splits what [`Router::transmit`] has returned.
pub(crate) fn take_frames(bytes: &mut Vec<u8>) -> Vec<Vec<u8>> {
    let frames = split(bytes).map(<[u8]>::to_vec).collect();
    bytes.clear();
    frames
}

/// Splits bytes into parts, each preceded by its length. The last may be cut short.
pub(crate) fn split(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk()?;
        let part;
        (part, bytes) = rest.split_at(rest.len().min(u32::from_be_bytes(*length) as usize));
        Some(part)
    })
}

pub(crate) const fn reversed(ends: Ends) -> Ends {
    Ends { client: ends.guest, guest: ends.client }
}

/// The ends are reversed if the frame is for the guest.
pub(crate) fn segment_of(frame: &[u8]) -> Option<(Ends, TcpRepr<'_>)> {
    let (_, packet) =
        Packet::of_frame(frame).filter(|(_, it)| it.protocol == smoltcp::wire::IpProtocol::Tcp)?;
    packet.ends().zip(packet.segment())
}

/// A segment without ports, options or data.
pub(crate) const fn bare(
    control: TcpControl,
    seq_number: TcpSeqNumber,
    ack_number: Option<TcpSeqNumber>,
) -> TcpRepr<'static> {
    TcpRepr {
        src_port: 0,
        dst_port: 0,
        control,
        seq_number,
        ack_number,
        window_len: u16::MAX,
        window_scale: None,
        max_seg_size: None,
        sack_permitted: false,
        sack_ranges: [None; 3],
        timestamp: None,
        payload: &[],
    }
}

/// The frames that `build` appends, as if the guest had sent them.
pub(crate) fn sent(build: impl FnOnce(&mut Frames)) -> Vec<Vec<u8>> {
    let mut frames = Frames::new();
    build(&mut frames);
    let mut frames = take_frames(&mut frames.bytes);
    frames.iter_mut().for_each(|frame| frame[6..12].copy_from_slice(&CARD));
    frames
}

pub(crate) fn to_guest(ends: Ends, segment: TcpRepr<'_>) -> Vec<u8> {
    let segment = TcpRepr { src_port: ends.client.port(), dst_port: ends.guest.port(), ..segment };
    sent(|frames| frames.tcp(ends, &segment)).concat()
}

pub(crate) fn from_guest(ends: Ends, segment: TcpRepr<'_>) -> Vec<u8> {
    to_guest(reversed(ends), segment)
}

pub(crate) fn discovery(from: Ipv6Addr, message: NdiscRepr<'_>) -> Vec<u8> {
    let to = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    sent(|frames| frames.icmpv6(from, to, &Icmpv6Repr::Ndisc(message))).concat()
}

/// The guest checks that its IPv6 address is free.
pub(crate) fn announcement() -> Vec<u8> {
    discovery(Ipv6Addr::UNSPECIFIED, NdiscRepr::NeighborSolicit { target_addr: GUEST_V6, lladdr: None })
}

/// A broadcast with these options.
pub(crate) fn dhcp_request(options: &[u8]) -> Vec<u8> {
    let start = [1, 1, 6, 0, 0xaa, 0xbb, 0xcc, 0xdd];
    let request = [&start[..], &[0; 20], &CARD, &[0; 202], &[99, 130, 83, 99], options, &[255]].concat();
    let ends = Ends { client: ([0; 4], 68).into(), guest: ([255; 4], 67).into() };
    sent(|frames| frames.udp(ends, &request)).concat()
}

/// The guest's end of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Socket {
    pub(crate) ends: Ends,
    /// The next sequence numbers of the input and the output.
    pub(crate) input: TcpSeqNumber,
    pub(crate) output: TcpSeqNumber,
    pub(crate) window: u16,
}

impl Socket {
    /// None unless the frame is a SYN.
    pub(crate) fn of_syn(frame: &[u8]) -> Option<Self> {
        let (ends, syn) = segment_of(frame).filter(|(_, it)| it.control == TcpControl::Syn)?;
        Some(Self {
            ends: reversed(ends),
            input: syn.seq_number + 1,
            output: TcpSeqNumber(-5),
            window: u16::MAX,
        })
    }

    pub(crate) fn send(&mut self, control: TcpControl, payload: &[u8]) -> Vec<u8> {
        let mut segment =
            TcpRepr { payload, window_len: self.window, ..bare(control, self.output, Some(self.input)) };
        if control == TcpControl::Syn {
            (segment.max_seg_size, segment.window_scale) = (Some(1_460), Some(2));
        }
        self.output += segment.segment_len();
        from_guest(self.ends, segment)
    }
}

#[derive(Debug)]
pub(crate) struct Rig {
    pub(crate) router: Router,
    pub(crate) entry: Entry,
    id: u64,
    pub(crate) tunnel: Option<Tunnel>,
    pub(crate) now_ms: u64,
    /// Every ticket is 1, so this holds back all output while it is 0.
    pub(crate) released: u64,
    pub(crate) datagrams: Vec<(Peer, Vec<u8>)>,
}

pub(crate) fn settings() -> Settings {
    Settings {
        has_real_addresses: true,
        tcp_ports: vec![TCP_PORT],
        udp_ports: vec![UDP_PORT],
        ..Settings::default()
    }
}

impl Rig {
    pub(crate) fn new() -> Self {
        let (router, entry) = (Router::new(1), Entry::default());
        let mut rig =
            Self { router, entry, id: 1, tunnel: None, now_ms: 1, released: 1, datagrams: Vec::new() };
        rig.router.configure(settings());
        rig.attach(1);
        rig.frame(&announcement());
        rig.settle();
        rig
    }

    pub(crate) fn call<T>(&mut self, call: impl FnOnce(&mut Router, &mut Moment<'_>) -> T) -> T {
        call(&mut self.router, &mut Moment { now_ms: self.now_ms, ticket: &mut || 1 })
    }

    pub(crate) fn attach(&mut self, id: u64) {
        self.tunnel = self.call(|router, moment| router.attach([7; 32], id, moment));
        self.entry.attach();
        self.id = id;
    }

    /// Continues with a restored router.
    pub(crate) fn resume(&mut self, router: Router) {
        self.router = router;
        self.router.configure(settings());
        self.attach(self.id);
    }

    /// Passes a frame from the guest. Returns whether the router has taken it.
    pub(crate) fn frame(&mut self, frame: &[u8]) -> bool {
        self.call(|router, moment| router.receive_frame(frame, moment))
    }

    /// What the entry node and the router have for each other.
    pub(crate) fn messages(&mut self) -> (Vec<u8>, Vec<u8>) {
        let (mut up, mut down) = (Vec::new(), Vec::new());
        self.entry.take(&mut up, 1 << 20);
        self.tunnel =
            self.tunnel.filter(|it| self.router.take(*it, self.released, &mut down, 1 << 20).is_ok());
        (up, down)
    }

    pub(crate) fn deliver(&mut self, up: &[u8], down: &[u8]) {
        let received = self.entry.receive(down, |news| {
            if let News::Datagram(peer, data) = news {
                self.datagrams.push((peer, data.to_vec()));
            }
        });
        let tunnel =
            self.tunnel.filter(|it| self.call(|router, moment| router.receive(*it, up, moment)).is_ok());
        self.tunnel = tunnel.filter(|_| received.is_ok());
    }

    /// Runs the tunnel until it is idle. Returns the frames for the guest.
    pub(crate) fn settle(&mut self) -> Vec<Vec<u8>> {
        let mut all = Vec::new();
        loop {
            let frames = self.call(|router, moment| take_frames(router.transmit(moment)));
            let (up, down) = self.messages();
            self.deliver(&up, &down);
            if up.is_empty() && down.is_empty() && frames.is_empty() {
                return all;
            }
            all.extend(frames);
        }
    }

    /// Opens a connection, which the guest accepts.
    pub(crate) fn connect(&mut self, client: SocketAddr) -> Option<(u64, Socket)> {
        let number = self.entry.open(client, TCP_PORT);
        let mut socket = self.settle().iter().find_map(|frame| Socket::of_syn(frame))?;
        self.frame(&socket.send(TcpControl::Syn, &[]));
        self.settle();
        Some((number, socket))
    }
}
