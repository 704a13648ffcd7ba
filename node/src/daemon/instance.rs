//! One service on this node with everything that belongs to it: its driver, ports, hook and tasks.

use std::io;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::descriptors::ClientLimit;
use super::ports::Ports;
use super::resources::Resources;
use super::wanted::Wanted;
use crate::config::drivers::machine_of;
use crate::definitions::{Definition, Lease};
use crate::service::{self, Endpoints, Hook, ServiceHandle, ServiceTask};
use crate::table::Entry;

pub(super) struct Instance {
    pub(super) wanted: Wanted,
    /// Why this node cannot run the service.
    pub(super) obstacle: Option<String>,
    /// Whether its VM may have outbound access. A running one keeps that when the setting is turned off.
    pub(super) has_had_outbound: bool,
    pub(super) ports: Ports,
    pub(super) clients: ClientLimit,
    pub(super) handle: ServiceHandle,
    task: ServiceTask,
    hook: Option<(CancellationToken, JoinHandle<()>)>,
    tasks: TaskTracker,
    cancel: CancellationToken,
}

/// What a service has before it starts.
pub(super) struct Reserved {
    pub(super) handle: ServiceHandle,
    pub(super) endpoints: Endpoints,
    /// One listener per port, or none.
    pub(super) listeners: Vec<TcpListener>,
    /// Keeps a purge away from the data of a created service.
    pub(super) lease: Option<Lease>,
}

impl Wanted {
    pub(super) fn is_outbound(&self) -> bool {
        self.settings.network().has_egress()
    }

    /// The service's entry in the table.
    pub(super) fn entry(&self, handle: &ServiceHandle) -> Entry {
        let applied = self.definition.as_ref().map(Definition::target);
        Entry { handle: handle.clone(), settings: Arc::new(self.settings.clone()), applied }
    }
}

impl Instance {
    /// Starts the service. Also returns a task that ends after all of the service's tasks.
    pub(super) async fn start(
        node: &Resources,
        wanted: Wanted,
        reserved: Reserved,
        clients_max: usize,
    ) -> io::Result<(Self, JoinHandle<()>)> {
        let Reserved { handle, endpoints, listeners, lease } = reserved;
        let (tasks, cancel) = (TaskTracker::new(), node.cancel.child_token());
        let obstacle = node.obstacle(&wanted).await;
        if let Some(what) = &obstacle {
            node.report(handle.name(), what.clone());
        }
        let task = service::start(node.parts(&wanted, obstacle.clone(), (&tasks, &cancel)), endpoints)?;
        let (all, cancelled) = (tasks.clone(), cancel.clone());
        let ended = node.tasks.spawn(async move {
            cancelled.cancelled().await;
            all.close();
            all.wait().await;
            drop(lease);
        });
        let clients = ClientLimit::new(clients_max);
        let mut ports = Ports::start(&handle, &node.cluster, clients.slots(), &tasks, &cancel);
        ports.update(&wanted, listeners).await;
        let has_had_outbound = wanted.is_outbound();
        let mut instance = Self {
            wanted,
            obstacle,
            has_had_outbound,
            ports,
            clients,
            handle,
            task,
            hook: None,
            tasks,
            cancel,
        };
        instance.restart_hook(node);
        Ok((instance, ended))
    }

    /// Applies new settings without interrupting the guest or its clients.
    pub(super) async fn reconfigure(&mut self, node: &Resources, wanted: Wanted) {
        self.has_had_outbound |= wanted.is_outbound();
        let before = std::mem::replace(&mut self.wanted, wanted);
        let (old, new) = (&before.settings, &self.wanted.settings);
        if before.refusal != self.wanted.refusal || machine_of(old) != machine_of(new) {
            self.obstacle = node.obstacle(&self.wanted).await;
        }
        let has_new_hook = old.hook != new.hook;
        self.send_settings(node).await;
        self.ports.update(&self.wanted, Vec::new()).await;
        if has_new_hook {
            self.restart_hook(node);
        }
    }

    /// Checks the host again, because the operator may have removed the obstacle.
    pub(super) async fn check_again(&mut self, node: &Resources) {
        let obstacle = node.obstacle(&self.wanted).await;
        if std::mem::replace(&mut self.obstacle, obstacle) != self.obstacle {
            self.send_settings(node).await;
        }
    }

    pub(super) async fn send_settings(&self, node: &Resources) {
        let parts = node.parts(&self.wanted, self.obstacle.clone(), (&self.tasks, &self.cancel));
        self.task.reconfigure(parts).await;
    }

    /// Starts the service's hook, once the previous one has finished its last invocation.
    fn restart_hook(&mut self, node: &Resources) {
        let previous = self.hook.take().map(|(cancel, task)| {
            cancel.cancel();
            task
        });
        let command = self.wanted.settings.hook.clone();
        let Some(own) = node.config.own().filter(|_| !command.is_empty()) else { return };
        let cancel = self.cancel.child_token();
        let hook = Hook {
            handle: self.handle.clone(),
            command,
            cluster: node.cluster.clone(),
            own: own.clone(),
            events: node.events.clone(),
            cancel: cancel.clone(),
        };
        let task = self.tasks.spawn(async move {
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            hook.run().await;
        });
        self.hook = Some((cancel, task));
    }

    /// Closes the ports, and ends the service in the background. A primary first stores a last snapshot, from which
    /// the service resumes if it is undeleted.
    pub(super) async fn retire(mut self, node: &Resources) {
        self.ports.close().await;
        let Self { task, cancel, .. } = self;
        node.tasks.spawn(async move {
            task.retire().await;
            cancel.cancel();
        });
    }
}
