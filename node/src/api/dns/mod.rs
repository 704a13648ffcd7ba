//! Every node can answer for a zone of the DNS, if its configuration says so: a service's name leads to the node that
//! serves (P23). Whoever runs the parent zone points it at some of the nodes, and no server but theirs is needed.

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

/// Answers until cancelled.
pub(crate) async fn serve(socket: UdpSocket, state: Arc<AdminState>, cancel: CancellationToken) {
    let Some(zone) = state.config.dns.as_ref().and_then(|dns| Name::new(&dns.zone).ok()) else { return };
    let mut datagram = [0; zone::QUERY_BYTES_MAX];
    let mut seen: Option<(Instant, View)> = None;
    loop {
        let received = tokio::select! {
            () = cancel.cancelled() => return,
            received = socket.recv_from(&mut datagram) => received,
        };
        // What could not be sent to somebody before is told here, too.
        let Ok((bytes, from)) = received else { continue };
        let now = Instant::now();
        let view = match seen.take().filter(|(at, _)| now - *at < limits::DNS_VIEW) {
            Some((at, view)) => (at, view),
            None => (now, look(&state)),
        };
        if let Some(answer) = zone::answer(&zone, &view.1, &datagram[..bytes]) {
            let _ = socket.send_to(&answer, from).await;
        }
        seen = Some(view);
    }
}

/// What this node knows of who is where.
fn look(state: &AdminState) -> View {
    let Some(own) = state.config.own() else { return View::default() };
    let own = (own.name.clone(), own.address.ip());
    let peers = state.cluster.peers();
    let address_of = |handle: &ServiceHandle| -> IpAddr {
        let server = handle.primary();
        let peer = peers.iter().find(|status| Some(status.peer.id) == server);
        peer.map_or(own.1, |status| status.peer.address.ip())
    };
    let services =
        state.services.iter().map(|handle| (handle.name().to_string(), address_of(handle))).collect();
    // Those that can be reached first: few are told as name servers.
    let (near, far): (Vec<_>, Vec<_>) = peers.iter().partition(|status| status.reachable);
    let others = near.into_iter().chain(far);
    let others = others.map(|status| (status.peer.name.clone(), status.peer.address.ip()));
    View { services, nodes: std::iter::once(own.clone()).chain(others).collect() }
}
