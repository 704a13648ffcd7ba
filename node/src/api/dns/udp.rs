//! DNS over UDP. A response leaves from the address that its query was sent to, because resolvers ignore any other.
//! On a socket that is bound to all addresses, the kernel would choose by its routes.

use std::io::{self, IoSliceMut};
use std::net::IpAddr;

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use crate::limits::DNS_DATAGRAM_BYTES_MAX;

/// Serves queries until it is dropped. Fails if the socket cannot report destination addresses.
pub(super) async fn serve(
    socket: UdpSocket,
    mut answer: impl FnMut(IpAddr, &[u8]) -> Option<Vec<u8>>,
) -> io::Result<()> {
    let state = UdpSocketState::new((&socket).into())?;
    // The kernel may deliver several datagrams of one sender at once.
    let (mut buffer, mut received) = (vec![0; u16::MAX.into()], [RecvMeta::default()]);
    loop {
        let receive = || state.recv((&socket).into(), &mut [IoSliceMut::new(&mut buffer)], &mut received);
        // Errors from earlier sends are also reported here; ignore them.
        let Ok(1) = socket.async_io(Interest::READABLE, receive).await else { continue };
        let RecvMeta { addr: destination, dst_ip: src_ip, len, stride, .. } = received[0];
        for query in buffer[..len].chunks(stride.max(1)) {
            let query = &query[..query.len().min(DNS_DATAGRAM_BYTES_MAX.into())];
            let Some(contents) = &answer(destination.ip(), query) else { continue };
            let response = Transmit { destination, src_ip, contents, ecn: None, segment_size: None };
            // The resolver repeats its query if this fails.
            let _ = state.try_send((&socket).into(), &response);
        }
    }
}
