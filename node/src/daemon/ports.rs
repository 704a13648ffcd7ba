//! The ports on which this node accepts one service's clients.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::Cluster;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::wanted::Wanted;
use crate::config::ForwardConfig;
use crate::service::{self, ClientPort, DatagramSocket, Destination, Refusals, ServiceHandle, Uplink};
use crate::table::listeners::Listener;

pub(super) struct Ports {
    pub(super) handle: ServiceHandle,
    cluster: Cluster,
    /// The client limit, shared by all ports.
    slots: Arc<Semaphore>,
    tasks: TaskTracker,
    /// Ends the clients' connections too.
    cancel: CancellationToken,
    open: Vec<Port>,
    /// The service's side of the ports that it shares. The node listens on those.
    pub(super) shared: BTreeMap<SocketAddr, Arc<ClientPort>>,
}

struct Port {
    settings: PortSettings,
    /// The task that accepts clients, or why the port cannot be bound.
    accepting: Result<JoinHandle<()>, String>,
}

#[derive(Clone, PartialEq)]
struct PortSettings {
    forward: ForwardConfig,
    hold: Duration,
    is_merged: bool,
    is_vm: bool,
    has_header: bool,
    listener: Listener,
}

/// Ends the task that accepts a port's clients, and waits until the port is free.
pub(super) async fn stop_accepting(task: JoinHandle<()>) {
    task.abort();
    let _ = task.await;
}

pub(super) fn cannot_listen(port: impl Display, error: &io::Error) -> String {
    format!("this node cannot listen on {port}: {error}")
}

impl Ports {
    /// Starts the task that keeps the tunnel to the primary. No port is open before [`Self::update`].
    pub(super) fn start(
        handle: &ServiceHandle,
        cluster: &Cluster,
        slots: Arc<Semaphore>,
        tasks: &TaskTracker,
        cancel: &CancellationToken,
    ) -> Self {
        let uplink = Uplink {
            service: handle.name().clone(),
            cluster: cluster.clone(),
            entry: handle.entry().clone(),
            target: handle.target(),
            waiting: handle.waiting(),
            tasks: tasks.clone(),
            cancel: cancel.clone(),
        };
        tasks.spawn(uplink.run());
        Self {
            handle: handle.clone(),
            cluster: cluster.clone(),
            slots,
            tasks: tasks.clone(),
            cancel: cancel.clone(),
            open: Vec::new(),
            shared: BTreeMap::new(),
        }
    }

    /// Listens on exactly the service's ports. A port that is unchanged stays open, and no connection is ended.
    /// `bound` is empty, or has a listener for each TCP port of a service that is starting.
    pub(super) async fn update(&mut self, wanted: &Wanted, mut bound: Vec<TcpListener>) {
        let Wanted { settings: service, yielded, .. } = wanted;
        let hold = Duration::from_millis(service.hold.as_millis());
        // As with a merge, the effects of an unanswered request may outlast its connection in disk mode.
        let is_merged = service.merge.is_some() || !service.durability.saves_memory();
        self.handle.entry().set_merged(is_merged);
        let settings = |forward: ForwardConfig, is_udp: bool| {
            let has_header = !is_udp && service.proxy_protocol.contains(&forward.guest_port);
            let listener =
                if is_udp { Listener::udp(forward.listen) } else { Listener::tcp(service, &forward) };
            PortSettings { forward, hold, is_merged, is_vm: service.vm.is_some(), has_header, listener }
        };
        let udp = service.udp_forwards.iter().map(|forward| {
            settings(
                ForwardConfig { listen: forward.listen, guest_port: forward.guest_port, refusal: None },
                true,
            )
        });
        let tcp = service.forwards.iter().map(|forward| settings(forward.clone(), false));
        let mut wanted: Vec<PortSettings> = tcp.chain(udp).collect();
        wanted.retain(|port| !yielded.contains(&port.listener));
        let shared = wanted.iter().filter(|port| port.listener.is_shared);
        self.shared = shared.map(|port| (port.forward.listen, self.client_port(port))).collect();
        wanted.retain(|port| !port.listener.is_shared);
        for port in std::mem::take(&mut self.open) {
            match port.accepting {
                Ok(_) if wanted.contains(&port.settings) => self.open.push(port),
                Ok(task) => stop_accepting(task).await,
                Err(_) => {}
            }
        }
        for settings in wanted {
            if self.open.iter().any(|port| port.settings == settings) {
                continue;
            }
            let listen = settings.forward.listen;
            let accepting = if settings.listener.is_udp {
                DatagramSocket::bind(listen).await.map(|socket| self.receive(socket, &settings))
            } else {
                let listener =
                    if bound.is_empty() { TcpListener::bind(listen).await } else { Ok(bound.remove(0)) };
                listener.map(|listener| self.accept(listener, &settings))
            };
            let accepting = accepting.map_err(|error| cannot_listen(settings.listener, &error));
            self.open.push(Port { settings, accepting });
        }
    }

    fn receive(&self, socket: DatagramSocket, settings: &PortSettings) -> JoinHandle<()> {
        let served = self.handle.entry().clone().serve_datagrams(socket, settings.forward.guest_port);
        let cancel = self.cancel.clone();
        self.tasks.spawn(async move { _ = cancel.run_until_cancelled(served).await })
    }

    fn accept(&self, listener: TcpListener, settings: &PortSettings) -> JoinHandle<()> {
        let destination = Destination::Service(self.client_port(settings));
        self.tasks.spawn(service::serve_clients(listener, destination, self.cancel.clone()))
    }

    fn client_port(&self, settings: &PortSettings) -> Arc<ClientPort> {
        let handle = &self.handle;
        Arc::new(ClientPort {
            service: handle.name().clone(),
            guest_port: settings.forward.guest_port,
            cluster: self.cluster.clone(),
            target: handle.target(),
            newest: handle.newest(),
            copies: handle.copies().clone(),
            entry: settings.is_vm.then(|| handle.entry().clone()),
            has_header: settings.has_header,
            slots: self.slots.clone(),
            waiting: handle.waiting(),
            hold: settings.hold,
            refusal: settings.forward.refusal.as_deref().map(Into::into),
            is_merged: settings.is_merged,
            refusals: Refusals::default(),
            tasks: self.tasks.clone(),
            cancel: self.cancel.clone(),
        })
    }

    /// Stops accepting clients.
    pub(super) async fn close(&mut self) {
        for task in self.open.drain(..).filter_map(|port| port.accepting.ok()) {
            stop_accepting(task).await;
        }
    }

    /// Whether a port that the service does not share has been bound.
    pub(super) fn is_bound(&self, listener: Listener) -> bool {
        self.open.iter().any(|port| port.settings.listener == listener && port.accepting.is_ok())
    }

    /// The ports that cannot be bound.
    pub(super) fn problems(&self) -> impl Iterator<Item = &String> {
        self.open.iter().filter_map(|port| port.accepting.as_ref().err())
    }
}
