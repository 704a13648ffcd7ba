//! The task that starts, reconfigures and stops this node's services.
//!
//! ```text
//! configuration ─┐
//!                ├─▶ wanted services ──compare──▶ instances ──▶ table ──▶ handler, APIs
//! definitions ───┘
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sustain_failover::Role;
use sustain_proto::ServiceName;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};

use super::descriptors::clients_max;
use super::instance::{Instance, Reserved};
use super::ports::Ports;
use super::public_entry::PublicEntry;
use super::resources::Resources;
use super::shared_ports::SharedPorts;
use super::wanted::{self, Wanted};
use crate::api::boot_files::BootFiles;
use crate::config::{Config, Consent};
use crate::definitions::{Definition, Definitions};
use crate::limits;
use crate::service::ServiceHandle;

/// The time between two checks of a host that cannot run a created service. Each starts a process.
const HOST_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Supervisor {
    node: Resources,
    definitions: Definitions,
    boot_files: BootFiles,
    /// The limit on open files.
    descriptors: u64,
    instances: BTreeMap<ServiceName, Instance>,
    public: BTreeMap<ServiceName, PublicEntry>,
    shared: SharedPorts,
    /// For each service that runs or is stopping, a task that ends after all of its tasks.
    ends: BTreeMap<ServiceName, JoinHandle<()>>,
    /// The problems that the last comparison found.
    problems: Vec<(ServiceName, String)>,
    /// Whether a wanted service could not be started yet.
    is_behind: bool,
    /// The services that may have boot files on this node.
    with_files: Vec<ServiceName>,
    hosts_checked: Instant,
}

fn client_limit(descriptors: u64, services: usize, wanted: &Wanted, is_plain: bool) -> usize {
    let has_gateway = !is_plain && wanted.settings.network().may_have_gateway();
    clients_max(descriptors, services, has_gateway).min(wanted.settings.max_connections)
}

/// The ports of every service whose clients this node accepts.
fn all_ports<'a>(
    instances: &'a BTreeMap<ServiceName, Instance>,
    public: &'a BTreeMap<ServiceName, PublicEntry>,
) -> BTreeMap<&'a ServiceName, &'a Ports> {
    let running = instances.iter().map(|(name, instance)| (name, &instance.ports));
    running.chain(public.iter().map(|(name, entry)| (name, &entry.ports))).collect()
}

impl Supervisor {
    pub(super) fn new(
        node: Resources,
        definitions: Definitions,
        boot_files: BootFiles,
        descriptors: u64,
    ) -> Self {
        Self {
            node,
            definitions,
            boot_files,
            descriptors,
            instances: BTreeMap::new(),
            public: BTreeMap::new(),
            shared: SharedPorts::new(descriptors),
            ends: BTreeMap::new(),
            problems: Vec::new(),
            is_behind: false,
            with_files: Vec::new(),
            hosts_checked: Instant::now(),
        }
    }

    /// The limit on open files, less the share of the clients that belong to no service yet.
    fn service_descriptors(&self) -> u64 {
        self.descriptors.saturating_sub(self.shared.descriptors())
    }

    async fn update_shared(&mut self) {
        self.shared.update(&self.node, &all_ports(&self.instances, &self.public)).await;
    }

    /// Starts a service.
    pub(super) async fn start(&mut self, wanted: Wanted, reserved: Reserved) -> std::io::Result<()> {
        let name = wanted.settings.name.clone();
        let services = self.node.config.services.len().max(self.instances.len() + 1);
        let limit = client_limit(self.service_descriptors(), services, &wanted, false);
        let (instance, ended) = Instance::start(&self.node, wanted, reserved, limit).await?;
        let entry = instance.wanted.entry(&instance.handle);
        self.ends.insert(name.clone(), ended);
        self.instances.insert(name, instance);
        self.update_shared().await;
        self.node.table.put(entry);
        Ok(())
    }

    /// Follows the definitions and the reloaded configuration. Runs until it is dropped.
    pub(super) async fn run(mut self, mut config: watch::Receiver<Arc<Config>>) {
        // A service that was deleted while this node was down must not come back.
        self.definitions.settled().await;
        let mut definitions = self.definitions.watch();
        let mut members = self.node.table.members();
        let mut ticks = tokio::time::interval(limits::CLIENTS_WATCH);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.reconcile().await;
        loop {
            self.publish();
            tokio::select! {
                Ok(()) = definitions.changed() => self.reconcile().await,
                Ok(()) = config.changed() => {
                    self.node.config = config.borrow_and_update().clone();
                    self.reconcile().await;
                }
                Ok(()) = members.changed() => {
                    // The standbys are part of a driver's settings.
                    for instance in self.instances.values() {
                        instance.send_settings(&self.node).await;
                    }
                }
                _ = ticks.tick() => self.tick().await,
            }
        }
    }

    /// Makes the instances match the wanted services.
    async fn reconcile(&mut self) {
        let (config, own) = (self.node.config.clone(), self.node.cluster.node_id());
        let created = wanted::created(&config, own, self.definitions.list(), &self.boot_files);
        let active =
            created.wanted.iter().filter_map(|wanted| wanted.definition.as_ref()).chain(&created.unusable);
        let active: Vec<_> = active.map(|definition| definition.id).collect();
        let is_gone = |definition: &Definition| !active.contains(&definition.id);
        let gone = self.instances.values().filter_map(|instance| instance.wanted.definition.as_ref());
        let gone: Vec<ServiceName> = gone.filter(|it| is_gone(it)).map(|it| it.name.clone()).collect();
        let mut unusable: Vec<_> = created.unusable.iter().map(|definition| &definition.name).collect();
        // A public entry node closes the ports of a service that it cannot or may no longer pass clients to.
        unusable.retain(|name| !self.public.contains_key(*name));
        self.shared.assign(created.owners, &unusable);
        // A port that is no longer shared must be free before a service binds it.
        self.update_shared().await;
        for name in gone {
            self.stop(&name, false).await;
        }
        (self.problems, self.is_behind) = (created.problems, false);
        for wanted in created.wanted {
            self.apply(wanted).await;
        }
        self.apply_public(created.public).await;
        let files = self.boot_files.clone();
        self.with_files = tokio::task::spawn_blocking(move || files.services()).await.unwrap_or_default();
        self.remove_boot_files().await;
    }

    /// Makes this node the public entry node of exactly these services.
    async fn apply_public(&mut self, all: Vec<Wanted>) {
        for (name, mut entry) in std::mem::take(&mut self.public) {
            if all.iter().any(|wanted| entry.is_for(wanted)) {
                self.public.insert(name, entry);
            } else {
                entry.ports.close().await;
            }
        }
        let services = self.instances.len() + all.len();
        for wanted in all {
            let name = wanted.settings.name.clone();
            if let Some(entry) = self.public.get_mut(&name) {
                entry.ports.update(&wanted, Vec::new()).await;
                entry.wanted = wanted;
            } else {
                let limit = client_limit(self.service_descriptors(), services, &wanted, false);
                self.public.insert(name, PublicEntry::start(&self.node, wanted, limit).await);
            }
        }
        self.update_shared().await;
    }

    async fn stop(&mut self, name: &ServiceName, hands_over: bool) {
        let Some(instance) = self.instances.remove(name) else { return };
        tracing::info!(service = %name, "stopping the service on this node");
        if hands_over {
            instance.handle.leave().await;
        }
        instance.retire(&self.node).await;
        self.update_shared().await;
        self.node.table.remove(name);
    }

    async fn apply(&mut self, wanted: Wanted) {
        let name = wanted.settings.name.clone();
        // A running VM can change neither its driver nor its network, so a change of those consents hands it over.
        let is_withheld = !wanted.is_outbound() && !self.node.config.allow.contains(&Consent::Outbound);
        let has_other_consent = |instance: &Instance| {
            let (old, new) = (&instance.wanted.settings, &wanted.settings);
            old.command != new.command
                || (instance.has_had_outbound && (is_withheld || old.reach != new.reach))
        };
        if self.instances.get(&name).is_some_and(has_other_consent) {
            self.stop(&name, true).await;
        }
        if let Some(instance) = self.instances.get_mut(&name) {
            if instance.wanted != wanted {
                instance.reconfigure(&self.node, wanted).await;
                let entry = instance.wanted.entry(&instance.handle);
                self.update_shared().await;
                self.node.table.put(entry);
            }
            return;
        }
        // The previous instance uses the same directory.
        if self.ends.get(&name).is_some_and(|ended| !ended.is_finished()) {
            self.is_behind = true;
            return;
        }
        // Without a lease a purge is unfinished, and its end is announced like a change.
        let Some(lease) = wanted.definition.as_ref().and_then(|it| self.definitions.lease(it)) else {
            return;
        };
        let (handle, endpoints) = ServiceHandle::new(name.clone());
        let reserved = Reserved { handle, endpoints, listeners: Vec::new(), lease: Some(lease) };
        if let Err(error) = self.start(wanted, reserved).await {
            self.problems.push((name, format!("this node cannot start its VM thread: {error}")));
            self.is_behind = true;
        }
    }

    /// Repeats what has failed, and shares the descriptors among the current services.
    async fn tick(&mut self) {
        self.ends.retain(|_, ended| !ended.is_finished());
        if self.is_behind {
            self.reconcile().await;
        }
        let is_host_due = self.hosts_checked.elapsed() >= HOST_INTERVAL;
        if is_host_due {
            self.hosts_checked = Instant::now();
        }
        if !self.shared.problems().is_empty() {
            self.update_shared().await;
        }
        let descriptors = self.service_descriptors();
        let services = self.instances.len() + self.public.len();
        let mut proxies = Vec::new();
        for instance in self.instances.values_mut() {
            if is_host_due && instance.obstacle.is_some() && instance.wanted.settings.is_created {
                instance.check_again(&self.node).await;
            }
            proxies.push((&instance.wanted, &mut instance.ports, &mut instance.clients));
        }
        for entry in self.public.values_mut() {
            proxies.push((&entry.wanted, &mut entry.ports, &mut entry.clients));
        }
        for (wanted, ports, clients) in proxies {
            if ports.problems().next().is_some() {
                ports.update(wanted, Vec::new()).await;
            }
            let limit = client_limit(descriptors, services, wanted, ports.handle.entry().is_plain());
            if let Some(what) = clients.check(limit) {
                self.node.report(&wanted.settings.name, what);
            }
        }
        self.remove_boot_files().await;
    }

    /// Writes the public entry node's services and all problems to the table.
    fn publish(&self) {
        self.node.table.set_public(self.public.values().map(|entry| entry.describe(&self.shared)).collect());
        let ports = all_ports(&self.instances, &self.public)
            .into_iter()
            .flat_map(|(name, ports)| ports.problems().map(move |what| (name.clone(), what.clone())));
        let all = self.problems.iter().chain(self.shared.problems()).cloned().chain(ports).collect();
        for (name, what) in self.node.table.set_problems(all) {
            self.node.report(&name, what);
        }
    }

    /// Removes the boot files of purged services, and of those that resume from snapshots from now on. The VM that
    /// booted from a disk image reads it for as long as it exists.
    async fn remove_boot_files(&mut self) {
        for name in self.with_files.clone() {
            let handle = self.instances.get(&name).map(|instance| &instance.handle);
            let own = self.node.cluster.node_id();
            if handle.is_some_and(|handle| handle.leader().borrow().is_some_and(|term| term.node == own)) {
                continue;
            }
            let status = match handle {
                Some(handle) => handle.status().await,
                None => None,
            };
            let is_idle = |role| matches!(role, Role::Candidate | Role::Electing | Role::Gathering);
            let is_stopping =
                handle.is_none() && self.ends.get(&name).is_some_and(|ended| !ended.is_finished());
            if is_stopping || status.is_some_and(|status| !is_idle(status.role)) {
                continue;
            }
            let (files, definitions, store) =
                (self.boot_files.clone(), self.definitions.clone(), self.node.store.clone());
            let service = name.clone();
            let is_removed = tokio::task::spawn_blocking(move || {
                files.remove(&service, || {
                    let is_own =
                        definitions.get(&service).is_some_and(|definition| definition.creator == own);
                    is_own && store.snapshots(Some(&service)).unwrap_or_default().is_empty()
                })
            });
            if is_removed.await.unwrap_or(false) {
                self.with_files.retain(|other| *other != name);
            }
        }
    }
}
