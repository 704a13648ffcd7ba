//! A UDP socket whose replies leave from the address that was asked, because clients ignore any other. On a socket
//! that is bound to all addresses, the kernel would choose by its routes.
//!
//! `quinn::udp` reports destination addresses. It also turns on receive offload and forbids fragmentation, which suits
//! only QUIC, so batches are split here and fragmentation is allowed again.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, UdpSocketState};
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use socket2::{MsgHdr, SockAddr, SockRef};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The level and type of control messages. See ip(7) and ipv6(7).
const IP_PKTINFO: [i32; 2] = [0, 8];
const IPV6_PKTINFO: [i32; 2] = [41, 50];
const IPV6_DONTFRAG: [i32; 2] = [41, 62];

/// A datagram's length, its sender, and the local address that it was sent to.
type Received = (usize, SocketAddr, Option<IpAddr>);

/// A UDP socket that knows the local address of each datagram. It reports IPv4-mapped addresses as IPv4 addresses, and
/// accepts both forms.
pub(crate) struct DatagramSocket {
    socket: UdpSocket,
    state: UdpSocketState,
    batch: Mutex<Batch>,
}

/// Datagrams of one sender that the kernel delivered at once. All but the last have `meta.stride` bytes.
struct Batch {
    bytes: Vec<u8>,
    meta: RecvMeta,
    /// The start of the next datagram, if there is one.
    next: Option<usize>,
}

impl Batch {
    fn take(&mut self, buffer: &mut [u8]) -> Option<Received> {
        let RecvMeta { addr: mut sender, dst_ip, len, stride, .. } = self.meta;
        let start = self.next.take()?;
        let end = len.min(start + stride.max(1));
        self.next = (end < len).then_some(end);
        let length = buffer.len().min(end - start);
        buffer[..length].copy_from_slice(self.bytes.get(start..start + length)?);
        sender.set_ip(sender.ip().to_canonical());
        let can_reply = |local: &IpAddr| !local.is_multicast() && *local != Ipv4Addr::BROADCAST;
        Some((length, sender, dst_ip.map(|local| local.to_canonical()).filter(can_reply)))
    }
}

impl DatagramSocket {
    pub(crate) async fn bind(address: SocketAddr) -> io::Result<Self> {
        Self::new(UdpSocket::bind(address).await?)
    }

    /// Fails if the socket cannot report destination addresses.
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;
        if socket.local_addr()?.is_ipv6() {
            sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::WANT)?;
        }
        let batch = Batch { bytes: vec![0; 1 << 16], meta: RecvMeta::default(), next: None };
        Ok(Self { socket, state, batch: Mutex::new(batch) })
    }

    /// Receives one datagram, and truncates it to the buffer. Cancelling the call loses none.
    pub(crate) async fn receive(&self, buffer: &mut [u8]) -> io::Result<Received> {
        // The socket stays readable until a call would block, and so for as long as the batch has datagrams.
        let receive = || {
            let mut batch = self.batch.lock();
            loop {
                if let Some(received) = batch.take(buffer) {
                    return Ok(received);
                }
                let Batch { bytes, meta, next } = &mut *batch;
                let (buffers, meta) = (&mut [IoSliceMut::new(bytes)], std::slice::from_mut(meta));
                *next = (self.state.recv((&self.socket).into(), buffers, meta)? > 0).then_some(0);
            }
        };
        self.socket.async_io(Interest::READABLE, receive).await
    }

    /// Sends one datagram, in fragments if necessary. Fails with `WouldBlock` if the socket's buffer is full.
    pub(crate) fn try_send(&self, datagram: &[u8], to: SocketAddr, from: Option<IpAddr>) -> io::Result<()> {
        // The kernel ignores this message for an IPv4 destination.
        let mut control = control_message(IPV6_DONTFRAG, &[0; 4]);
        // The fields that are 0 leave the interface to the routes.
        control.extend(match from.map(|from| from.to_canonical()) {
            Some(IpAddr::V4(from)) => control_message(IP_PKTINFO, &[[0; 4], from.octets(), [0; 4]].concat()),
            Some(IpAddr::V6(from)) => control_message(IPV6_PKTINFO, &[&from.octets()[..], &[0; 4]].concat()),
            None => Vec::new(),
        });
        let (to, buffers) = (SockAddr::from(to), [IoSlice::new(datagram)]);
        let message = MsgHdr::new().with_addr(&to).with_buffers(&buffers).with_control(&control);
        SockRef::from(&self.socket).sendmsg(&message, 0).map(drop)
    }
}

/// Linux's `cmsghdr` with its data and padding. See cmsg(3).
fn control_message(kind: [i32; 2], data: &[u8]) -> Vec<u8> {
    let length = size_of::<usize>() + size_of_val(&kind) + data.len();
    let [level, kind] = kind.map(i32::to_ne_bytes);
    let mut message = [&length.to_ne_bytes()[..], &level, &kind, data].concat();
    message.resize(length.next_multiple_of(size_of::<usize>()), 0);
    message
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quinn::udp::Transmit;

    use super::*;

    async fn soon<T>(future: impl Future<Output = io::Result<T>>) -> T {
        tokio::time::timeout(Duration::from_secs(10), future).await.unwrap().unwrap()
    }

    /// Checks a request and a reply of `bytes` bytes.
    async fn exchange(listen: &str, client: &str, asked: &str, bytes: usize) {
        let server = DatagramSocket::bind(listen.parse().unwrap()).await.unwrap();
        let asked = SocketAddr::new(asked.parse().unwrap(), server.socket.local_addr().unwrap().port());
        let (client, mut buffer) = (UdpSocket::bind(client).await.unwrap(), vec![0; 1 << 16]);
        client.send_to(&vec![1; bytes], asked).await.unwrap();
        let (length, sender, local) = soon(server.receive(&mut buffer)).await;
        assert_eq!((length, sender, local), (bytes, client.local_addr().unwrap(), Some(asked.ip())));
        server.try_send(&vec![2; bytes], sender, local).unwrap();
        assert_eq!(soon(client.recv_from(&mut buffer)).await, (bytes, asked));
        assert_eq!(buffer[..bytes], vec![2; bytes]);
    }

    #[tokio::test]
    async fn a_reply_comes_from_the_address_that_was_asked() {
        for bytes in [0, 1, 65_507] {
            exchange("0.0.0.0:0", "127.0.0.1:0", "127.0.0.53", bytes).await;
            exchange("[::]:0", "127.0.0.1:0", "127.0.0.53", bytes).await;
        }
    }

    #[tokio::test]
    async fn a_reply_that_exceeds_the_mtu_is_fragmented() {
        // With its headers, the largest IPv6 datagram exceeds the 65,536 bytes of the loopback interface.
        exchange("[::]:0", "[::1]:0", "::1", 65_527).await;
    }

    #[tokio::test]
    async fn a_batch_is_received_as_single_datagrams() {
        let server = DatagramSocket::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let client = DatagramSocket::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let (destination, contents) = (server.socket.local_addr().unwrap(), b"aaabbbc");
        let batch = Transmit { destination, contents, segment_size: Some(3), ecn: None, src_ip: None };
        client.state.try_send((&client.socket).into(), &batch).unwrap();
        for (room, expected) in [(9, "aaa"), (2, "bb"), (9, "c")] {
            let mut buffer = vec![0; room];
            let (length, ..) = soon(server.receive(&mut buffer)).await;
            assert_eq!(&buffer[..length], expected.as_bytes());
        }
    }
}
