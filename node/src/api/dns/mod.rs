//! An optional authoritative DNS server, in which a service's name leads to its nodes. The parent zone delegates to
//! some of the nodes; no other server is needed.

mod budget;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod message;
mod tcp;
#[cfg(test)]
mod tests;
mod udp;
mod view;
mod zone;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::NodeId;
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::api::admin::AdminState;
use crate::config::ResolvedService;
use crate::definitions::State;
use crate::limits;
use budget::Budget;
use message::Transport;
use view::{Node, Service, View};
use zone::Zone;

struct Server {
    state: Arc<AdminState>,
    zone: Zone,
    cached: Mutex<Option<(Instant, Arc<View>)>>,
}

impl Server {
    fn view(&self) -> Arc<View> {
        let cached = self.cached.lock().clone().filter(|(at, _)| at.elapsed() < limits::DNS_VIEW);
        let (_, view) = cached.unwrap_or_else(|| {
            let fresh = (Instant::now(), Arc::new(current_view(&self.state)));
            self.cached.lock().insert(fresh).clone()
        });
        view
    }
}

/// Serves queries until cancelled.
pub(crate) async fn serve(
    socket: UdpSocket,
    listener: Option<TcpListener>,
    state: Arc<AdminState>,
    cancel: CancellationToken,
) {
    let zone = state.config.dns.as_ref().and_then(Zone::new);
    let Some(zone) = zone else { return tracing::error!("the DNS zone is invalid, and is not served") };
    let server = Arc::new(Server { state, zone, cached: Mutex::default() });
    let shared = server.clone();
    let connections = async {
        let Some(listener) = listener else { return };
        tcp::serve(listener, move |asker, query| {
            message::answer(&shared.zone, &shared.view(), (asker, Transport::Tcp), query)
        })
        .await;
    };
    let datagrams = async {
        let (mut budget, started) = (Budget::default(), Instant::now());
        let answer = |asker, query: &[u8]| {
            let second = started.elapsed().as_secs();
            message::answer_datagram((&server.zone, &server.view()), (&mut budget, second), asker, query)
        };
        if let Err(error) = udp::serve(socket, answer).await {
            tracing::error!(%error, "cannot serve DNS over UDP");
        }
    };
    cancel.run_until_cancelled(async { tokio::join!(datagrams, connections) }).await;
}

fn first_listen(service: &ResolvedService) -> Option<SocketAddr> {
    let udp = service.udp_forwards.first().map(|forward| forward.listen);
    service.forwards.first().map(|forward| forward.listen).or(udp)
}

fn current_view(state: &AdminState) -> View {
    let Some(own) = state.config.own() else { return View::default() };
    let peers =
        state.cluster.peers().into_iter().map(|it| (it.peer.id, it.peer.name, it.peer.domain, it.reachable));
    let members = [(own.id, own.name.clone(), own.domain.clone(), true)].into_iter().chain(peers);
    let (ids, nodes): (Vec<NodeId>, Vec<Node>) = members
        .map(|(id, name, domain, is_reachable)| {
            let addresses = state.cluster.client_addresses(id).iter().map(IpAddr::to_canonical).collect();
            let site = sustain_proto::site_of(&domain);
            let is_near = site == sustain_proto::site_of(&own.domain);
            (id, Node { name, addresses, is_reachable, is_near, site })
        })
        .unzip();
    let position = |node: NodeId| ids.iter().position(|id| *id == node);
    let running = state.table.entries().into_iter().map(|entry| Service {
        name: entry.handle.name().to_string(),
        primary: entry.handle.primary().and_then(position),
        proxies: [0].into_iter().chain(entry.handle.proxies().into_iter().filter_map(position)).collect(),
        listen: first_listen(&entry.settings).map(|listen| listen.ip().to_canonical()),
        keeps_connections: entry.settings.vm.is_some(),
    });
    let mut public = state.table.public();
    public.retain(|service| !service.ports.is_empty());
    // A public entry node names only itself, because it exists for clients that cannot reach the other nodes.
    let public = public.iter().map(|service| Service {
        name: service.handle.name().to_string(),
        proxies: vec![0],
        listen: service.ports.first().map(|port| port.address.ip().to_canonical()),
        ..Service::default()
    });
    // The first entry of a name is used.
    let defined = state.definitions.list().into_iter().filter(|definition| definition.state == State::Active);
    let defined =
        defined.map(|definition| Service { name: definition.name.to_string(), ..Service::default() });
    View { nodes, services: running.chain(public).chain(defined).collect() }
}
