//! DNS over UDP. A response leaves from the address that its query was sent to, because resolvers ignore any other.

use std::io;
use std::net::IpAddr;

use tokio::net::UdpSocket;

use crate::limits::DNS_DATAGRAM_BYTES_MAX;
use crate::service::DatagramSocket;

/// Serves queries until it is dropped. Fails if the socket cannot report destination addresses.
pub(super) async fn serve(
    socket: UdpSocket,
    mut answer: impl FnMut(IpAddr, &[u8]) -> Option<Vec<u8>>,
) -> io::Result<()> {
    let (socket, mut query) = (DatagramSocket::new(socket)?, vec![0; DNS_DATAGRAM_BYTES_MAX.into()]);
    loop {
        // Errors from earlier sends are also reported here. Ignore them, and empty datagrams.
        let Ok((length @ 1.., asker, local)) = socket.receive(&mut query).await else { continue };
        let Some(response) = answer(asker.ip(), &query[..length]) else { continue };
        // The resolver repeats its query if this fails.
        let _ = socket.try_send(&response, asker, local);
    }
}
