//! An optional authoritative DNS server, in which a service's name resolves to its primary. The parent zone delegates
//! to some of the nodes; no other server is needed.

mod zone;

use std::net::IpAddr;
use std::sync::Arc;

use simple_dns::Name;
use tokio::net::UdpSocket;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::api::admin::AdminState;
use crate::limits;
use crate::service::ServiceHandle;
use zone::View;

/// Serves queries until cancelled.
pub(crate) async fn serve(socket: UdpSocket, state: Arc<AdminState>, cancel: CancellationToken) {
    let Some(zone) = state.config.dns.as_ref().and_then(|dns| Name::new(&dns.zone).ok()) else { return };
    let mut datagram = [0; zone::QUERY_BYTES_MAX];
    let mut cached: Option<(Instant, View)> = None;
    loop {
        let received = tokio::select! {
            () = cancel.cancelled() => return,
            received = socket.recv_from(&mut datagram) => received,
        };
        // Errors from earlier sends are also reported here; ignore them.
        let Ok((bytes, from)) = received else { continue };
        let now = Instant::now();
        let view = match cached.take().filter(|(at, _)| now - *at < limits::DNS_VIEW) {
            Some((at, view)) => (at, view),
            None => (now, current_view(&state)),
        };
        if let Some(answer) = zone::answer(&zone, &view.1, &datagram[..bytes]) {
            let _ = socket.send_to(&answer, from).await;
        }
        cached = Some(view);
    }
}

/// The current addresses of the services and nodes, as known to this node.
fn current_view(state: &AdminState) -> View {
    let Some(own) = state.config.own() else { return View::default() };
    let own = (own.name.clone(), own.address.ip());
    let peers = state.cluster.peers();
    let address_of = |handle: &ServiceHandle| -> IpAddr {
        let server = handle.primary();
        let peer = peers.iter().find(|status| Some(status.peer.id) == server);
        peer.map_or(own.1, |status| status.peer.address.ip())
    };
    let services =
        state.services().iter().map(|handle| (handle.name().to_string(), address_of(handle))).collect();
    // Reachable nodes come first, because only the first few are listed as name servers.
    let (reachable, unreachable): (Vec<_>, Vec<_>) = peers.iter().partition(|status| status.reachable);
    let others = reachable.into_iter().chain(unreachable);
    let others = others.map(|status| (status.peer.name.clone(), status.peer.address.ip()));
    View { services, nodes: std::iter::once(own.clone()).chain(others).collect() }
}
