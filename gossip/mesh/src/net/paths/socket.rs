//! The node's UDP socket, as its two QUIC endpoints see it.
//!
//! The client endpoint reads the socket, because bulk data travels towards the caller and is then not copied again.
//! Everything else is queued for the server endpoint or the path finder, or is relayed at once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::frame::{HEADER_BYTES, Side};
use super::host;
use super::router::{Hop, Route, Router, Verdict};
use crate::limits;
use crate::net::uplink::Uplink;

/// A path probe that has not been verified.
pub(super) struct ReceivedProbe {
    pub(super) route: Route,
    pub(super) bytes: Vec<u8>,
    /// The local address to which it was sent.
    pub(super) local: Option<IpAddr>,
}

/// Packets that wait for an endpoint.
#[derive(Default)]
struct Inbox {
    /// Each buffer has one packet, or several that the kernel has coalesced.
    packets: VecDeque<(RecvMeta, Vec<u8>)>,
    count: usize,
    waker: Option<Waker>,
}

fn packets_in(meta: &RecvMeta) -> usize {
    meta.len.div_ceil(meta.stride.max(1))
}

/// The one endpoint for which all datagrams of a buffer are, as they are, and the source that it sees.
fn sole_receiver<'a>(
    verdicts: &[Verdict<'_>],
    datagrams: impl Iterator<Item = &'a [u8]>,
) -> Option<(Side, SocketAddr)> {
    let mut receivers = verdicts.iter().zip(datagrams).map(|(verdict, datagram)| match *verdict {
        Verdict::Quic { packet, .. } if packet.len() != datagram.len() => None,
        Verdict::Quic { client: Some(addr), server: None, .. } => Some((Side::Client, addr)),
        Verdict::Quic { client: None, server: Some(addr), .. } => Some((Side::Server, addr)),
        _ => None,
    });
    let first = receivers.next()?;
    if receivers.all(|receiver| receiver == first) { first } else { None }
}

/// What both endpoints share.
pub(super) struct Socket {
    /// The endpoints own it, so that the port is free once they are gone.
    udp: Weak<dyn AsyncUdpSocket>,
    pub(super) local: SocketAddr,
    pub(super) router: Mutex<Router>,
    inboxes: [Mutex<Inbox>; 2],
    /// The local address that each caller last used. A host with several addresses must send from that one,
    /// because the caller's router admits no other.
    called_at: Mutex<BTreeMap<SocketAddr, IpAddr>>,
    probes: mpsc::Sender<ReceivedProbe>,
    uplink: Arc<Uplink>,
    started: Instant,
    /// The bytes of all packets that were sent, with their IP and UDP headers.
    pub(super) sent_bytes: AtomicU64,
}

impl Socket {
    pub(super) fn new(
        udp: &Arc<dyn AsyncUdpSocket>,
        router: Router,
        probes: mpsc::Sender<ReceivedProbe>,
        uplink: Arc<Uplink>,
    ) -> io::Result<Self> {
        let (local, router, started) = (udp.local_addr()?, Mutex::new(router), Instant::now());
        let (inboxes, called_at) = Default::default();
        Ok(Self {
            udp: Arc::downgrade(udp),
            local,
            router,
            inboxes,
            called_at,
            probes,
            uplink,
            started,
            sent_bytes: AtomicU64::new(0),
        })
    }

    pub(super) fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Sends one packet. It is dropped if the socket is full.
    pub(super) fn send_packet(&self, hop: Hop, contents: &[u8], src_ip: Option<IpAddr>) {
        let _ = self.send(
            hop,
            Transmit { destination: hop.address, ecn: None, contents, segment_size: None, src_ip },
        );
    }

    fn send(&self, hop: Hop, transmit: Transmit<'_>) -> io::Result<()> {
        let Some((udp, destination)) = self.udp.upgrade().zip(self.native(hop.address)) else {
            return Ok(());
        };
        let src_ip = transmit.src_ip.or_else(|| self.called_at.lock().get(&hop.address).copied());
        let Some((header, key)) = hop.header else {
            return self.send_counted(&*udp, &Transmit { destination, src_ip, ..transmit });
        };
        let packets = transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX).max(1));
        let mut contents = Vec::with_capacity(transmit.contents.len() + packets.len() * HEADER_BYTES);
        packets.for_each(|packet| header.wrap(&key, packet, &mut contents));
        let segment_size = transmit.segment_size.map(|bytes| bytes + HEADER_BYTES);
        // A relay does not pass congestion marks on.
        self.send_counted(
            &*udp,
            &Transmit { destination, ecn: None, contents: &contents, segment_size, src_ip },
        )
    }

    fn send_counted(&self, udp: &dyn AsyncUdpSocket, transmit: &Transmit<'_>) -> io::Result<()> {
        udp.try_send(transmit)?;
        let packets = transmit.contents.len().div_ceil(transmit.segment_size.unwrap_or(usize::MAX).max(1));
        let header_bytes = if transmit.destination.ip().to_canonical().is_ipv4() { 28 } else { 48 };
        self.sent_bytes
            .fetch_add((transmit.contents.len() + packets * header_bytes) as u64, Ordering::Relaxed);
        Ok(())
    }

    /// An address in the socket's family, or `None` if the socket cannot send to it. The kernel's refusal would make
    /// quinn turn segmentation offload off.
    fn native(&self, address: SocketAddr) -> Option<SocketAddr> {
        match (self.local.ip(), address.ip().to_canonical()) {
            (IpAddr::V6(local), IpAddr::V4(ip))
                if local.is_unspecified() || local.to_ipv4_mapped().is_some() =>
            {
                Some(SocketAddr::new(ip.to_ipv6_mapped().into(), address.port()))
            }
            (local, ip) if local.is_ipv4() != ip.is_ipv4() => None,
            (_, IpAddr::V4(ip)) => Some(SocketAddr::new(ip.into(), address.port())),
            _ => Some(address),
        }
    }

    /// Routes the datagrams of one buffer. If all are for the client endpoint, they stay in place.
    fn sort(&self, buffer: &[u8], meta: &mut RecvMeta, now_ms: u64) {
        let source = match meta.addr.ip().to_canonical() {
            ip @ IpAddr::V4(_) => SocketAddr::new(ip, meta.addr.port()),
            IpAddr::V6(_) => meta.addr,
        };
        let datagrams = buffer[..meta.len].chunks(meta.stride.max(1));
        let mut router = self.router.lock();
        let verdicts: Vec<_> = datagrams.clone().map(|it| router.incoming(source, it, now_ms)).collect();
        drop(router);
        match sole_receiver(&verdicts, datagrams) {
            // Queued packets must not be overtaken.
            Some((Side::Client, addr)) if self.inboxes[Side::Client as usize].lock().packets.is_empty() => {
                (meta.addr, meta.dst_ip) = (addr, None);
                return;
            }
            Some((Side::Server, addr)) if verdicts.len() > 1 => {
                if addr == source {
                    self.note_call(source, self.called_address(meta));
                }
                self.queue(Side::Server, RecvMeta { addr, dst_ip: None, ..*meta }, &buffer[..meta.len]);
            }
            _ => verdicts.into_iter().for_each(|verdict| self.dispatch(verdict, source, meta)),
        }
        meta.len = 0;
    }

    /// The address to which a buffer was sent, if the socket has several.
    fn called_address(&self, meta: &RecvMeta) -> Option<IpAddr> {
        if self.local.ip().is_unspecified() { meta.dst_ip } else { None }
    }

    fn dispatch(&self, verdict: Verdict<'_>, source: SocketAddr, meta: &RecvMeta) {
        let local = self.called_address(meta);
        match verdict {
            Verdict::Quic { packet, client, server } => {
                if server == Some(source) {
                    self.note_call(source, local);
                }
                for (side, addr) in [(Side::Client, client), (Side::Server, server)] {
                    let Some(addr) = addr else { continue };
                    let len = packet.len();
                    self.queue(
                        side,
                        RecvMeta { addr, len, stride: len, ecn: meta.ecn, dst_ip: None },
                        packet,
                    );
                }
            }
            // A full queue is packet loss.
            Verdict::Probe(route, bytes) => {
                drop(self.probes.try_send(ReceivedProbe { route, bytes: bytes.to_vec(), local }))
            }
            Verdict::Forward(hop, packet) => {
                self.note_call(source, local);
                if self.uplink.may_relay(packet.len() + HEADER_BYTES) {
                    self.send_packet(hop, packet, None);
                }
            }
            Verdict::Drop => {}
        }
    }

    fn note_call(&self, caller: SocketAddr, local: Option<IpAddr>) {
        let Some(local) = local else { return };
        let mut called_at = self.called_at.lock();
        if called_at.len() >= limits::CALLERS_REMEMBERED_MAX {
            // The next packet of each caller restores its entry.
            called_at.clear();
        }
        called_at.insert(caller, local);
    }

    /// Stops sending from addresses that the host no longer has.
    pub(super) fn forget_lost_addresses(&self) {
        let mut lost: BTreeSet<IpAddr> = self.called_at.lock().values().copied().collect();
        lost.retain(|ip| !host::is_local(*ip));
        self.called_at.lock().retain(|_, ip| !lost.contains(ip));
    }

    fn queue(&self, side: Side, meta: RecvMeta, packet: &[u8]) {
        let mut inbox = self.inboxes[side as usize].lock();
        if inbox.count < limits::QUEUED_PACKETS_MAX {
            inbox.count += packets_in(&meta);
            inbox.packets.push_back((meta, packet.to_vec()));
        }
        if let Some(waker) = inbox.waker.take() {
            waker.wake();
        }
    }
}

/// One endpoint's view of the socket.
pub(super) struct EndpointSocket {
    pub(super) udp: Arc<dyn AsyncUdpSocket>,
    pub(super) socket: Arc<Socket>,
    pub(super) side: Side,
}

impl std::fmt::Debug for EndpointSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} at {}", self.side, self.socket.local)
    }
}

impl AsyncUdpSocket for EndpointSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.udp.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // Without a path the packet is lost, as it would be on a broken one.
        let Some(hop) = self.socket.router.lock().outgoing(transmit.destination) else { return Ok(()) };
        self.socket.send(hop, transmit.clone())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Self { socket, side, .. } = self;
        let mut inbox = socket.inboxes[*side as usize].lock();
        let count = inbox.packets.len().min(buffers.len()).min(metas.len());
        if count > 0 {
            let Inbox { packets, count: queued, .. } = &mut *inbox;
            for ((meta, packet), (buffer, slot)) in packets.drain(..count).zip(buffers.iter_mut().zip(metas))
            {
                *queued -= packets_in(&meta);
                let room = buffer.get_mut(..packet.len()).map(|room| room.copy_from_slice(&packet));
                *slot = RecvMeta { len: room.map_or(0, |()| meta.len), ..meta };
            }
            return Poll::Ready(Ok(count));
        }
        if *side == Side::Server {
            inbox.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        drop(inbox);
        let count = ready!(self.udp.poll_recv(context, buffers, metas))?;
        let now_ms = socket.now_ms();
        buffers.iter().zip(metas).take(count).for_each(|(buffer, meta)| socket.sort(buffer, meta, now_ms));
        Poll::Ready(Ok(count))
    }

    /// Always IPv6, because virtual addresses are.
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv6Addr::UNSPECIFIED, self.socket.local.port()).into())
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.udp.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}
