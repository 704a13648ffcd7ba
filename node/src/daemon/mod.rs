//! The daemon: loads the keys, opens the store, joins the cluster, and starts the services and the APIs. Everything
//! is bound before anything starts, and stopped in reverse order.

mod descriptors;
pub(crate) mod error;
mod handler;
mod public_ports;
mod run_directory;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::{Cluster, ClusterConfig, NodeKey, Peer, Tuning};
use sustain_proto::NodeId;
use sustain_store::{KeySource, Store, StoreOptions};
use sustain_vmdriver::VmDriver;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::error::DaemonError;
use self::handler::NodeHandler;
use self::public_ports::PublicPorts;
use self::run_directory::RunDirectory;
use crate::api::admin::{self, AdminState, Gathers};
use crate::api::monitor::{self, Monitor};
use crate::config::drivers::{driver_of, spec_of};
use crate::config::{Config, NodeConfig, NodeSettings, ServiceConfig, ServiceSettings, lacks_secret};
use crate::events::{EventLog, Happening};
use crate::limits;
use crate::logic::MachineConfig;
use crate::names::Names;
use crate::replica::repair::Repairer;
use crate::replica::retain::{retain_at_start, retain_returned};
use crate::replica::scrub::{self, ScrubWatch, Scrubber};
use crate::replica::spread::mark_spread;
use crate::service::{
    self, ClientPort, DrillSettings, Endpoints, Helper, Hook, Prober, ReserveDisk, ServiceHandle,
    ServiceParts, VmSettings,
};
use crate::setup::offer::offered;
use sustain_store::error_chain;

/// A running node.
pub struct Daemon {
    cluster: Cluster,
    tasks: TaskTracker,
    cancel: CancellationToken,
    admin_socket: PathBuf,
    /// The member that removed this node from the cluster, once that has happened.
    removal: watch::Receiver<Option<String>>,
    services: Vec<ServiceHandle>,
    disk: ReserveDisk,
    /// Released last, when no VM is left in it.
    _run: RunDirectory,
}

/// The resources that are acquired before anything starts.
struct Bound {
    key: NodeKey,
    run: RunDirectory,
    store: Store,
    disk: ReserveDisk,
    /// For each service, one listener per port.
    clients: Vec<Vec<TcpListener>>,
    admin: UnixListener,
    open: PublicPorts,
}

pub(crate) fn bind_error<'a>(
    doing: &'static str,
    what: impl std::fmt::Display + 'a,
) -> impl FnOnce(io::Error) -> DaemonError + 'a {
    move |source| DaemonError::Bind { doing, what: what.to_string(), source }
}

async fn bind(config: &Config, own: NodeId) -> Result<Bound, DaemonError> {
    let key = NodeKey::load(&config.key_file).map_err(|error| DaemonError::Key(Box::new(error)))?;
    if key.node_id() != own {
        let (path, name) = (config.key_file.clone(), config.name.clone());
        return Err(DaemonError::OtherKey { path, name, found: key.node_id() });
    }
    let keys = config.cluster_keys()?;
    let run =
        RunDirectory::lock(&config.run).map_err(bind_error("lock the directory", config.run.display()))?;
    let disk = ReserveDisk::default();
    let options = StoreOptions {
        key: KeySource::Cluster(keys),
        create: true,
        node: true,
        disk: Arc::new(disk.clone()),
        ..StoreOptions::default()
    };
    let directory = config.store.clone();
    let opened = tokio::task::spawn_blocking(move || Store::open(&directory, options)).await;
    let store = opened.map_err(io::Error::other).map_err(bind_error("open", config.store.display()))??;
    let admin = admin::bind(&config.admin_socket)
        .map_err(bind_error("listen on the admin socket", config.admin_socket.display()))?;
    let open = PublicPorts::bind(config).await?;
    let mut clients = Vec::new();
    for service in &config.services {
        let mut listeners = Vec::new();
        for forward in &service.forwards {
            let what = format!("{} for service {}", forward.listen, service.name);
            listeners.push(TcpListener::bind(forward.listen).await.map_err(bind_error("listen on", what))?);
        }
        clients.push(listeners);
    }
    Ok(Bound { key, run, store, disk, clients, admin, open })
}

impl Daemon {
    /// Starts a node. It runs in the background until [`Daemon::stop`].
    ///
    /// # Errors
    /// If a key, directory, socket or port is unavailable, or the cluster's settings are invalid.
    pub async fn start(config: Config, driver: Arc<dyn VmDriver>) -> Result<Self, DaemonError> {
        Self::start_with(config.into(), driver).await
    }

    /// Like [`Daemon::start`], with all keys of the configuration.
    ///
    /// # Errors
    /// As [`Daemon::start`].
    pub async fn start_with(config: NodeSettings, driver: Arc<dyn VmDriver>) -> Result<Self, DaemonError> {
        let own = config.own().cloned().ok_or_else(|| DaemonError::NoEntry { name: config.name.clone() })?;
        let Bound { key, run, store, disk, clients, admin, open } = bind(&config, own.id).await?;
        let (tasks, cancel) = (TaskTracker::new(), CancellationToken::new());
        let events = Arc::new(EventLog::default());
        let (handles, ends): (Vec<ServiceHandle>, Vec<Endpoints>) =
            config.services.iter().map(|service| ServiceHandle::new(service.name.clone())).unzip();
        let names = Names::default();
        names.learn(config.nodes.iter().map(|node| (node.id, node.name.clone())));
        let (removed, removal) = watch::channel(None);
        let (returned, own_files) = mpsc::channel(limits::RETURNED_FILES_MAX);
        let handler = NodeHandler {
            services: handles.iter().map(|handle| (handle.name().clone(), handle.clone())).collect(),
            names: names.clone(),
            removed,
            node: own.id,
            returned: returned.clone(),
            secret_file: config.secret_file.clone(),
            offered: config.services.iter().map(offered).collect(),
            store: store.clone(),
            events: events.clone(),
            tasks: tasks.clone(),
        };
        let settings = cluster_config(&config, key, &own);
        let cluster = Cluster::start(settings, store.clone(), Arc::new(handler))?;
        let admin_socket = config.admin_socket.clone();
        names.learn(cluster.peers().into_iter().map(|status| (status.peer.id, status.peer.name)));
        let services = handles.clone();
        let node = Daemon { cluster, tasks, cancel, admin_socket, removal, services, disk, _run: run };
        let limit = descriptors::clients_max(descriptors::raise(), config.services.len());
        let file_services = config.file_services();
        let all = file_services.iter().zip(&handles).zip(ends).zip(clients);
        for (((service, handle), ends), listeners) in all {
            let mut parts = node.parts(&config, service, &store, &events, &driver);
            parts.names = names.clone();
            parts.problem = match lacks_secret(&config, service) {
                Some(what) => {
                    events
                        .add(Happening::Problem { service: Some(service.name.clone()), what: what.clone() });
                    Some(what)
                }
                None => check_host(&parts.vm, &events).await,
            };
            parts.machine.eligible = parts.problem.is_none();
            let started = service::start(parts, ends);
            started.map_err(bind_error("start the VM thread of", &service.name))?;
            let slots = Arc::new(Semaphore::new(limit));
            let watch = (limit, slots.clone());
            let (name, cancel) = (service.name.clone(), node.cancel.clone());
            node.tasks.spawn(descriptors::watch_client_limit(name, watch, events.clone(), cancel));
            node.serve_clients(service, handle, listeners, &slots);
            node.start_hook(service, handle, &own, &events);
        }
        node.tasks.spawn(node.cancel.clone().run_until_cancelled_owned(retain_at_start(
            node.cluster.clone(),
            store.clone(),
            config.services.iter().map(|service| (service.name.clone(), service.tolerance)).collect(),
        )));
        let configured = config.services.iter().map(|service| service.name.clone()).collect();
        let marking = mark_spread(node.cluster.clone(), store.clone(), configured, returned);
        node.tasks.spawn(node.cancel.clone().run_until_cancelled_owned(marking));
        let returned = retain_returned(node.cluster.clone(), store.clone(), own_files);
        node.tasks.spawn(node.cancel.clone().run_until_cancelled_owned(returned));
        let watch = node.scrub(&config, &store, &events);
        let cluster = node.cluster.clone();
        let (gathers, started) = (Gathers::default(), Instant::now());
        let state = AdminState {
            config,
            store,
            cluster,
            services: handles,
            events,
            scrub: watch,
            gathers,
            monitor: Monitor::default(),
            started,
        };
        node.answer(Arc::new(state), admin, open);
        Ok(node)
    }

    /// Starts scrubbing and repair.
    fn scrub(&self, config: &Config, store: &Store, events: &Arc<EventLog>) -> Arc<ScrubWatch> {
        let (store, watch) = (store.clone(), Arc::<ScrubWatch>::default());
        let runtime = tokio::runtime::Handle::current();
        let repairer = Repairer { store: store.clone(), cluster: self.cluster.clone(), runtime };
        let (events, cancel) = (events.clone(), self.cancel.clone());
        let scrubber =
            Scrubber { store, repairer, config: config.scrub, events, watch: watch.clone(), cancel };
        scrub::start(scrubber, &self.tasks);
        watch
    }

    /// Accepts the clients of a service on all of its ports.
    fn serve_clients(
        &self,
        service: &ServiceConfig,
        handle: &ServiceHandle,
        listeners: Vec<TcpListener>,
        slots: &Arc<Semaphore>,
    ) {
        for (forward, listener) in service.forwards.iter().zip(listeners) {
            let port = ClientPort {
                service: service.name.clone(),
                guest_port: forward.guest_port,
                cluster: self.cluster.clone(),
                target: handle.target(),
                newest: handle.newest(),
                copies: handle.copies().clone(),
                slots: slots.clone(),
                waiting: handle.waiting(),
                hold: Duration::from_millis(service.hold.as_millis()),
                refusal: forward.refusal.as_deref().map(Into::into),
                is_merged: service.merge.is_some(),
            };
            let (tasks, cancel) = (self.tasks.clone(), self.cancel.clone());
            self.tasks.spawn(service::serve_clients(listener, port, tasks, cancel));
        }
    }

    /// Serves the admin API and the public ports.
    fn answer(&self, state: Arc<AdminState>, admin: UnixListener, open: PublicPorts) {
        self.tasks.spawn(monitor::run(state.clone(), self.cancel.clone()));
        open.serve(&state, &self.tasks, &self.cancel);
        self.tasks.spawn(admin::serve(admin, state, self.cancel.clone()));
    }

    /// Starts the service's hook, if it has one.
    fn start_hook(
        &self,
        service: &ServiceConfig,
        handle: &ServiceHandle,
        own: &NodeConfig,
        events: &Arc<EventLog>,
    ) {
        if service.hook.is_empty() {
            return;
        }
        let hook = Hook {
            service: service.name.clone(),
            command: service.hook.clone(),
            target: handle.target(),
            cluster: self.cluster.clone(),
            own: own.clone(),
            events: events.clone(),
            cancel: self.cancel.clone(),
        };
        self.tasks.spawn(hook.run());
    }

    /// Waits until the node is removed from the cluster, and returns the name of the member that removed it. The
    /// daemon should then be stopped.
    pub async fn removed(&self) -> String {
        let mut removal = self.removal.clone();
        match removal.wait_for(Option::is_some).await {
            Ok(by) => by.clone().unwrap_or_default(),
            // The cluster has shut down, so no removal can arrive.
            Err(_) => std::future::pending().await,
        }
    }

    /// Where the node listens for its peers.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.cluster.local_address()
    }

    fn parts(
        &self,
        config: &Config,
        service: &ServiceSettings,
        store: &Store,
        events: &Arc<EventLog>,
        driver: &Arc<dyn VmDriver>,
    ) -> ServiceParts {
        let node = self.cluster.node_id();
        let first = config.nodes.iter().any(|entry| entry.id == node && entry.name == service.first_server);
        let priority = config.own().map_or(0, |own| own.priority);
        let (quorum, timing) = (service.kind.wants_one_server(), config.timing);
        ServiceParts {
            machine: MachineConfig {
                service: service.name.clone(),
                node,
                peers: self.cluster.peers().iter().map(|status| status.peer.id).collect(),
                priority,
                eligible: true,
                first,
                changes: service.kind.changes(),
                quorum,
                timing: if quorum { timing.for_one_server(Tuning::default().noticed_ms()) } else { timing },
            },
            rule: service.election.rule(),
            vm: VmSettings {
                service: service.name.clone(),
                spec: spec_of(service).into(),
                interval: Duration::from_millis(service.interval.as_millis()),
                is_probed: service.probe.is_some(),
                policy: service.policy(),
                retention: service.retention(),
                // Each service has its own directory, so that their logs stay apart.
                run: config.run.join(service.name.as_str()),
                store: store.clone(),
                cluster: self.cluster.clone(),
                runtime: tokio::runtime::Handle::current(),
                driver: driver_of(service, driver),
            },
            listen: service.forwards.first().map(|forward| forward.listen),
            tolerance: service.tolerance,
            kind: service.kind,
            disk: self.disk.clone(),
            definition: service::definition_of(service),
            standbys: config.nodes.iter().map(|entry| entry.id).filter(|id| *id != node).collect(),
            cluster: self.cluster.clone(),
            events: events.clone(),
            tasks: self.tasks.clone(),
            cancel: self.cancel.clone(),
            helper: service.merge.as_ref().map(|merge| Helper {
                program: merge.helper.clone(),
                deadline: Duration::from_millis(merge.timeout.as_millis()),
            }),
            policy: service::ServicePolicy::default(),
            lost_after: service.lost_after,
            prober: Prober::of(service),
            drill: DrillSettings::of(service),
            seed: rand::random(),
            names: Names::default(),
            problem: None,
        }
    }

    /// Hands the services that run here over to other nodes without loss: a final snapshot is taken and replicated,
    /// and a standby resumes from it. Returns when that is done or has timed out; call [`Daemon::stop`] next. This
    /// node no longer stands in elections.
    pub async fn hand_over(&self) {
        let mut leaving = tokio::task::JoinSet::new();
        for service in self.services.clone() {
            leaving.spawn(async move { service.leave().await });
        }
        leaving.join_all().await;
    }

    /// Stops the VMs, then the cluster. Returns when all tasks have ended or the grace period is over.
    pub async fn stop(self) {
        self.cancel.cancel();
        self.tasks.close();
        if tokio::time::timeout(limits::SHUTDOWN_GRACE, self.tasks.wait()).await.is_err() {
            tracing::warn!(grace = ?limits::SHUTDOWN_GRACE, "some tasks did not end in time");
        }
        self.cluster.shutdown().await;
        // A missing socket tells clients that there is no daemon; a leftover one is harmless.
        let _ = std::fs::remove_file(&self.admin_socket);
    }
}

/// Why this host cannot run the VM, if so. Checked at startup, because testing KVM takes a moment. Such a node still
/// stores snapshots and proxies clients.
async fn check_host(vm: &VmSettings, events: &EventLog) -> Option<String> {
    let (driver, spec, service) = (vm.driver.clone(), vm.spec.clone(), vm.service.clone());
    let problem = match tokio::task::spawn_blocking(move || driver.check_machine(&spec)).await {
        Ok(Ok(report)) => {
            let (by, accel) = (report.qemu_version, report.accel.as_str());
            tracing::info!(%service, by, accel, "can run the service");
            if let Some(problem) = report.boot_problem {
                // Checked again at boot, which never happens once there is a snapshot.
                let what = format!("this node can restore the service's VM, but cannot boot it: {problem}");
                events.add(Happening::Problem { service: Some(service), what });
            }
            return None;
        }
        // Memory may be available by the time of a takeover, which checks again.
        Ok(Err(error)) if error.kind() == sustain_vmdriver::ErrorKind::NoMemory => {
            tracing::warn!(%service, error = %error_chain(&error), "not enough memory for the VM now");
            return None;
        }
        Ok(Err(error)) => error_chain(&error),
        Err(error) => error.to_string(),
    };
    let what = format!("this node cannot run the service's VM, and does not stand in elections: {problem}");
    events.add(Happening::Problem { service: Some(service), what: what.clone() });
    Some(what)
}

fn cluster_config(config: &Config, key: NodeKey, own: &NodeConfig) -> ClusterConfig {
    let others = config.nodes.iter().filter(|entry| entry.id != own.id);
    ClusterConfig {
        key,
        cluster: config.cluster.clone(),
        listen: config.listen.unwrap_or(own.address),
        own: own.details(),
        peers: others.map(|entry| Peer::of(entry.id, &entry.details())).collect(),
        roster: Some(config.roster_file()),
        tuning: config.overlay.tuning(),
        share: config.share.given(),
    }
}
