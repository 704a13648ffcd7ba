//! The ports on which this node accepts one service's clients.

use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::Cluster;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{ForwardConfig, ServiceConfig};
use crate::service::{self, ClientPort, ServiceHandle};

pub(super) struct Ports {
    pub(super) handle: ServiceHandle,
    pub(super) cluster: Cluster,
    /// The client limit, shared by all ports.
    pub(super) slots: Arc<Semaphore>,
    pub(super) tasks: TaskTracker,
    /// Ends the clients' connections too.
    pub(super) cancel: CancellationToken,
    pub(super) open: Vec<Port>,
}

pub(super) struct Port {
    settings: PortSettings,
    /// The task that accepts clients, or why the port cannot be bound.
    accepting: Result<JoinHandle<()>, String>,
}

#[derive(Clone, PartialEq)]
struct PortSettings {
    forward: ForwardConfig,
    hold: Duration,
    is_merged: bool,
}

impl Ports {
    /// Listens on exactly the service's ports. A port that is unchanged stays open, and no connection is ended.
    /// `bound` is empty, or has a listener for each port of a service that is starting.
    pub(super) async fn update(&mut self, service: &ServiceConfig, mut bound: Vec<TcpListener>) {
        let (hold, is_merged) = (Duration::from_millis(service.hold.as_millis()), service.merge.is_some());
        let settings = |forward: &ForwardConfig| PortSettings { forward: forward.clone(), hold, is_merged };
        let wanted: Vec<PortSettings> = service.forwards.iter().map(settings).collect();
        for port in std::mem::take(&mut self.open) {
            match port.accepting {
                Ok(_) if wanted.contains(&port.settings) => self.open.push(port),
                Ok(task) => {
                    task.abort();
                    // The port is free once the task has ended.
                    let _ = task.await;
                }
                Err(_) => {}
            }
        }
        for settings in wanted {
            if self.open.iter().any(|port| port.settings == settings) {
                continue;
            }
            let listen = settings.forward.listen;
            let listener =
                if bound.is_empty() { TcpListener::bind(listen).await } else { Ok(bound.remove(0)) };
            let accepting = listener.map(|listener| self.accept(listener, &settings));
            let accepting =
                accepting.map_err(|error| format!("this node cannot listen on {listen}: {error}"));
            self.open.push(Port { settings, accepting });
        }
    }

    fn accept(&self, listener: TcpListener, settings: &PortSettings) -> JoinHandle<()> {
        let handle = &self.handle;
        let port = ClientPort {
            service: handle.name().clone(),
            guest_port: settings.forward.guest_port,
            cluster: self.cluster.clone(),
            target: handle.target(),
            newest: handle.newest(),
            copies: handle.copies().clone(),
            slots: self.slots.clone(),
            waiting: handle.waiting(),
            hold: settings.hold,
            refusal: settings.forward.refusal.as_deref().map(Into::into),
            is_merged: settings.is_merged,
        };
        self.tasks.spawn(service::serve_clients(listener, port, self.tasks.clone(), self.cancel.clone()))
    }

    /// Stops accepting clients.
    pub(super) async fn close(&mut self) {
        for task in self.open.drain(..).filter_map(|port| port.accepting.ok()) {
            task.abort();
            let _ = task.await;
        }
    }

    /// The ports that cannot be bound.
    pub(super) fn problems(&self) -> impl Iterator<Item = &String> {
        self.open.iter().filter_map(|port| port.accepting.as_ref().err())
    }
}
