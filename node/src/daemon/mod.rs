//! The daemon: loads the keys, opens the store, joins the cluster, and starts the services and the APIs. Everything
//! is bound before anything starts, and stopped in reverse order. Created services come and go later: see
//! `supervisor`.

mod defaults;
mod descriptors;
pub(crate) mod error;
mod handler;
mod instance;
mod leaving;
mod mounts;
mod network;
mod ports;
mod public_entry;
mod public_ports;
mod resources;
mod run_directory;
mod shared_ports;
mod supervisor;
#[cfg(test)]
mod tests;
mod wanted;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use sustain_gossip::{Cluster, NodeKey};
use sustain_proto::{NodeId, ServiceName};
use sustain_store::disk::{Disk, RealDisk};
use sustain_store::{KeySource, Store, StoreOptions};
use sustain_vmdriver::VmDriver;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::error::DaemonError;
use self::handler::NodeHandler;
use self::instance::Reserved;
use self::public_ports::PublicPorts;
use self::resources::Resources;
use self::run_directory::RunDirectory;
use self::supervisor::Supervisor;
use self::wanted::Wanted;
use crate::api::admin::{self, AdminState, Gathers};
use crate::api::boot_files::BootFiles;
use crate::api::monitor::{self, Monitor};
use crate::archive::{self, ArchiveParts, Archiver};
use crate::config::service::TOLERANCE_DEFAULT;
use crate::config::{Config, ServiceSpec};
use crate::definitions::Definitions;
use crate::events::EventLog;
use crate::hosting::{Hosting, survey};
use crate::limits;
use crate::names::Names;
use crate::replica::format::{self, RecordFile};
use crate::replica::log::LogReplicas;
use crate::replica::observers::Observers;
use crate::replica::repair::Repairer;
use crate::replica::retain::{retain_at_start, retain_returned};
use crate::replica::scrub::{self, ScrubWatch, Scrubber};
use crate::replica::spread::mark_spread;
use crate::replica::{logged, purge};
use crate::service::{ReserveDisk, ServiceHandle};
use crate::table::ServiceTable;

/// A running node.
pub struct Daemon {
    cluster: Cluster,
    tasks: TaskTracker,
    cancel: CancellationToken,
    /// The configuration, with the keys that were reloaded.
    config: watch::Sender<Arc<Config>>,
    /// The member that removed this node from the cluster, once that has happened.
    removal: watch::Receiver<Option<String>>,
    services: ServiceTable,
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

async fn bind(config: &Config, own: NodeId, disk: Arc<dyn Disk>) -> Result<Bound, DaemonError> {
    if config.key_file.try_exists().is_ok_and(|exists| !exists) {
        return Err(DaemonError::NoKey { path: config.key_file.clone() });
    }
    let key = NodeKey::load(&config.key_file).map_err(|error| DaemonError::Key(Box::new(error)))?;
    if key.node_id() != own {
        let (path, name) = (config.key_file.clone(), config.name.clone());
        return Err(DaemonError::OtherKey { path, name, found: key.node_id() });
    }
    let keys = config.cluster_keys()?;
    mounts::check(&config.key_file, [&config.store, &config.run])?;
    let run =
        RunDirectory::lock(&config.run).map_err(bind_error("lock the directory", config.run.display()))?;
    let disk = ReserveDisk::new(disk);
    let options = StoreOptions {
        key: KeySource::Cluster(keys),
        create: true,
        node: true,
        disk: Arc::new(disk.clone()),
        ..StoreOptions::default()
    };
    let (directory, record) = (config.store.clone(), RecordFile::beside(&config.key_file));
    let open = move || format::open_store(&directory, options, &record);
    let opened = tokio::task::spawn_blocking(open).await;
    let store = opened.map_err(io::Error::other).map_err(bind_error("open", config.store.display()))??;
    mounts::record(&config.key_file, [&config.store, &config.run]);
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

async fn open_definitions(
    config: &Arc<Config>,
    own: NodeId,
    store: &Store,
    events: &Arc<EventLog>,
) -> Result<Definitions, DaemonError> {
    let (settings, store, events) = (config.clone(), store.clone(), events.clone());
    let opened = tokio::task::spawn_blocking(move || Definitions::open(&settings, own, store, events)).await;
    Ok(opened.map_err(io::Error::other).map_err(bind_error("open", config.store.display()))??)
}

/// Enters the configuration's services in the table before the cluster starts, so that peers' requests wait for them.
fn reserve_file_services(
    config: &Config,
    clients: Vec<Vec<TcpListener>>,
    table: &ServiceTable,
) -> Vec<(Wanted, Reserved)> {
    let reserve = |(wanted, listeners): (Wanted, _)| {
        let (handle, endpoints) = ServiceHandle::new(wanted.settings.name.clone());
        table.put(wanted.entry(&handle));
        (wanted, Reserved { handle, endpoints, listeners, lease: None })
    };
    wanted::in_file(config).into_iter().zip(clients).map(reserve).collect()
}

impl Daemon {
    /// Starts a node. It runs in the background until [`Daemon::stop`].
    ///
    /// # Errors
    /// If a key, directory, socket or port is unavailable, or the cluster's settings are invalid.
    pub async fn start(config: Config, driver: Arc<dyn VmDriver>) -> Result<Self, DaemonError> {
        Self::start_on(config, driver, Arc::new(RealDisk)).await
    }

    /// Like [`Daemon::start`], with the disk through which the store and the logs are read and written.
    ///
    /// # Errors
    /// As [`Daemon::start`].
    pub async fn start_on(
        config: Config,
        driver: Arc<dyn VmDriver>,
        disk: Arc<dyn Disk>,
    ) -> Result<Self, DaemonError> {
        let own = config.own().cloned().ok_or_else(|| DaemonError::NoEntry { name: config.name.clone() })?;
        let Bound { key, run, store, disk, clients, admin, open } = bind(&config, own.id, disk).await?;
        let tasks = TaskTracker::new();
        let cancel = CancellationToken::new();
        let config = defaults::recall(config, &store).await;
        let (events, table, names) =
            (Arc::new(EventLog::default()), ServiceTable::default(), Names::default());
        let definitions = open_definitions(&config, own.id, &store, &events).await?;
        let in_file = reserve_file_services(&config, clients, &table);
        names.learn(config.nodes.iter().map(|node| (node.id, node.name.clone())));
        let (removed, removal) = watch::channel(None);
        let (returned, own_files) = mpsc::channel(limits::RETURNED_FILES_MAX);
        let reloaded = watch::Sender::new(config.clone());
        let handler = Arc::new(NodeHandler {
            services: table.clone(),
            definitions: definitions.clone(),
            names: names.clone(),
            removed,
            node: own.id,
            returned,
            secret_file: config.secret_file.clone(),
            config: reloaded.subscribe(),
            store: store.clone(),
            logs: LogReplicas::new(store.clone(), Arc::new(disk.clone())),
            observers: Observers::new(definitions.clone(), config.timing),
            hosting: Hosting::load(reloaded.subscribe(), store.clone()),
            is_witness: config.is_witness(),
            events: events.clone(),
            tasks: tasks.clone(),
        });
        let cluster = network::start(&config, (key, &own), store.clone(), handler.clone()).await?;
        definitions.start(&cluster, &tasks, &cancel);
        names.learn(cluster.peers().into_iter().map(|status| (status.peer.id, status.peer.name)));
        let (config, in_file) = defaults::settle(&reloaded, in_file, &cluster).await;
        let node = Daemon {
            cluster: cluster.clone(),
            tasks: tasks.clone(),
            cancel: cancel.clone(),
            config: reloaded,
            removal,
            services: table.clone(),
            _run: run,
        };
        let archiver = node.archiver(&config, &store, &definitions);
        let state = Arc::new(AdminState {
            reloaded: node.config.subscribe(),
            boot_files: BootFiles::new(&config.run),
            scrub: node.scrub(&config, &store, &events, archiver.clone()),
            hosting: handler.hosting.clone(),
            gathers: Gathers::default(),
            monitor: Monitor::default(),
            archiver,
            started: Instant::now(),
            config,
            store,
            cluster,
            definitions,
            table,
            driver,
            events,
            tasks,
            cancel,
        });
        node.supervise(&state, in_file, &handler, disk).await?;
        node.keep_replicas(&state, &handler, own_files);
        node.spawn(archive::run(state.archiver.clone()));
        node.answer(state, admin, open);
        Ok(node)
    }

    /// Loads the settings and records of the node's archive.
    fn archiver(&self, config: &Arc<Config>, store: &Store, definitions: &Definitions) -> Arc<Archiver> {
        Arc::new(Archiver::load(ArchiveParts {
            config: config.clone(),
            store: store.clone(),
            cluster: self.cluster.clone(),
            definitions: definitions.clone(),
            table: self.services.clone(),
            cancel: self.cancel.clone(),
        }))
    }

    /// Runs a task until the node stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.cancel.clone().run_until_cancelled_owned(task));
    }

    /// Starts the configuration's services, and then the task that follows the definitions.
    async fn supervise(
        &self,
        state: &AdminState,
        in_file: Vec<(Wanted, Reserved)>,
        handler: &NodeHandler,
        disk: ReserveDisk,
    ) -> Result<(), DaemonError> {
        let resources = Resources {
            config: state.config.clone(),
            store: state.store.clone(),
            scrub: state.scrub.clone(),
            cluster: self.cluster.clone(),
            events: state.events.clone(),
            names: handler.names.clone(),
            logs: handler.logs.clone(),
            observers: handler.observers.clone(),
            disk,
            hosting: state.hosting.clone(),
            vms: state.driver.clone(),
            table: self.services.clone(),
            tasks: self.tasks.clone(),
            cancel: self.cancel.clone(),
        };
        self.spawn(survey::run(state.hosting.clone(), self.cluster.clone()));
        let (definitions, boot_files) = (state.definitions.clone(), state.boot_files.clone());
        let mut supervisor = Supervisor::new(resources, definitions, boot_files, descriptors::raise());
        for (wanted, reserved) in in_file {
            let failed = bind_error("start the VM thread of", wanted.settings.name.clone());
            supervisor.start(wanted, reserved).await.map_err(failed)?;
        }
        self.spawn(supervisor.run(self.config.subscribe()));
        Ok(())
    }

    /// Starts the tasks that publish and purge what the store holds.
    fn keep_replicas(
        &self,
        state: &AdminState,
        handler: &NodeHandler,
        own_files: mpsc::Receiver<ServiceName>,
    ) {
        let (cluster, store) = (&self.cluster, &state.store);
        let in_file = state.config.services.iter().map(|service| (service.name.clone(), service.tolerance));
        let created = state.definitions.list().into_iter().map(|definition| {
            let spec = ServiceSpec::parse(&definition.settings);
            (definition.name, spec.map_or(TOLERANCE_DEFAULT, |spec| spec.resolve().tolerance))
        });
        self.spawn(retain_at_start(cluster.clone(), store.clone(), in_file.chain(created).collect()));
        self.spawn(mark_spread(
            cluster.clone(),
            store.clone(),
            handler.is_service(),
            handler.returned.clone(),
        ));
        self.spawn(retain_returned(cluster.clone(), store.clone(), own_files));
        self.spawn(format::spread(
            cluster.clone(),
            store.clone(),
            RecordFile::beside(&state.config.key_file),
        ));
        self.spawn(purge::run(
            state.definitions.clone(),
            cluster.clone(),
            handler.logs.clone(),
            handler.observers.clone(),
        ));
        self.spawn(handler.logs.carrier.clone().run(cluster.clone()));
        self.spawn(logged::run(cluster.clone(), store.clone(), handler.logs.clone()));
    }

    /// Starts scrubbing and repair.
    fn scrub(
        &self,
        config: &Config,
        store: &Store,
        events: &Arc<EventLog>,
        archive: Arc<Archiver>,
    ) -> Arc<ScrubWatch> {
        let (store, watch) = (store.clone(), Arc::<ScrubWatch>::default());
        let runtime = tokio::runtime::Handle::current();
        let repairer = Repairer { store: store.clone(), cluster: self.cluster.clone(), runtime };
        let (events, cancel) = (events.clone(), self.cancel.clone());
        let scrubber =
            Scrubber { store, repairer, archive, config: config.scrub, events, watch: watch.clone(), cancel };
        scrub::start(scrubber, &self.tasks);
        watch
    }

    /// Serves the admin API and the public ports.
    fn answer(&self, state: Arc<AdminState>, admin: UnixListener, open: PublicPorts) {
        self.tasks.spawn(monitor::run(state.clone(), self.cancel.clone()));
        self.spawn(crate::api::address::run(state.clone()));
        open.serve(&state, &self.tasks, &self.cancel);
        self.tasks.spawn(admin::serve(admin, state, self.cancel.clone()));
    }

    /// Applies `allow`, `service-address` and `public-entry` from a configuration that was read again. The other keys
    /// are read only at startup. Returns whether `config` is now fully in effect.
    pub fn reload(&self, config: &Config) -> bool {
        let mut current = Config::clone(&self.config.borrow());
        current.allow.clone_from(&config.allow);
        current.service_address = config.service_address;
        current.public_entry.clone_from(&config.public_entry);
        let is_complete = current == *config;
        self.config.send_replace(Arc::new(current));
        is_complete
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

    /// Hands the services that run here over to other nodes without loss: a final snapshot is taken and replicated,
    /// and a standby resumes from it. Returns when that is done and no peer needs this node to save a guest, or when
    /// the time to stop is over; call [`Daemon::stop`] next. This node no longer stands in elections.
    pub async fn hand_over(&self) {
        leaving::leave(&self.cluster, &self.services).await;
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
        let _ = std::fs::remove_file(&self.config.borrow().admin_socket);
    }
}
