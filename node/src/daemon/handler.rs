//! Passes the cluster's callbacks on to the services that they concern.

use std::collections::BTreeSet;
use std::future::ready;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sustain_base::error_chain;
use sustain_failover::Input;
use sustain_failover::handover::target::withdrawal;
use sustain_gossip::membership::RemovedNode;
use sustain_gossip::{BoxFuture, Handler, IncomingForward, Peer, SecretFile, service_of};
use sustain_proto::join::Offered;
use sustain_proto::wire::{Ballot, Call, Message, Reply, Request, Response};
use sustain_proto::{InputPart, NodeId, ServiceName, SnapshotId, Term};
use sustain_store::Store;
use tokio::sync::{mpsc, watch};
use tokio_util::task::TaskTracker;

use super::public_entry::Reach;
use crate::api::admin::common_cpu;
use crate::config::{Config, ServiceSpec, load_secrets};
use crate::definitions::{Definitions, State};
use crate::events::{EventLog, Happening};
use crate::hosting::Hosting;
use crate::limits;
use crate::names::Names;
use crate::replica::follow::follow_rebase;
use crate::replica::log::LogReplicas;
use crate::replica::observers::Observers;
use crate::replica::{ballot, capabilities, format};
use crate::service::access::raw;
use crate::service::{STOPPING, ServiceHandle, serve_forwarded, serve_tunnel};
use crate::table::{Entry, ServiceTable};

/// Why a node that has just started refuses a request for a service.
const NOT_STARTED: &str = "it has not finished starting the service";

/// The node's side of the cluster.
pub(crate) struct NodeHandler {
    pub(crate) services: ServiceTable,
    pub(crate) definitions: Definitions,
    pub(crate) names: Names,
    /// The member that removed this node.
    pub(crate) removed: watch::Sender<Option<String>>,
    pub(crate) node: NodeId,
    /// Receives the services whose plain files this node may have to publish again: they have returned to a store
    /// that had lost them, or an older generation was pruned.
    pub(crate) returned: mpsc::Sender<ServiceName>,
    /// The file with the cluster's secrets.
    pub(crate) secret_file: Option<PathBuf>,
    /// The configuration, whose services are offered to a joining node. Created ones reach it by themselves.
    pub(crate) config: watch::Receiver<Arc<Config>>,
    pub(crate) store: Store,
    pub(crate) logs: LogReplicas,
    pub(crate) observers: Observers,
    pub(crate) hosting: Arc<Hosting>,
    pub(crate) is_witness: bool,
    pub(crate) events: Arc<EventLog>,
    pub(crate) tasks: TaskTracker,
}

impl NodeHandler {
    /// Tells the names of services, deleted ones included, from those of pushed files.
    pub(super) fn is_service(&self) -> impl Fn(&ServiceName) -> bool + Send + Sync + use<> {
        let (services, definitions) = (self.services.clone(), self.definitions.clone());
        move |name| services.get(name).is_some() || definitions.get(name).is_some()
    }

    /// What the sender of a stream may reach of a service.
    fn reach(&self, from: NodeId, service: ServiceName, incoming: &IncomingForward) -> Reach {
        Reach::new(self.services.clone(), self.definitions.clone(), service, from, incoming.grant().clone())
    }

    /// Answers the primary of `term`, which offers a service to this node. A node that is still starting the service,
    /// or has not heard its primary yet, answers when it has. A withdrawal does not wait, because it could
    /// then cancel a later offer.
    fn answer_offer(&self, name: ServiceName, term: Term) -> BoxFuture<Response> {
        let services = self.services.clone();
        let definitions = self.definitions.clone();
        let deadline = Instant::now() + limits::MOVE_START_PATIENCE;
        Box::pin(async move {
            loop {
                let service = services.handle(&name);
                let is_starting = match &service {
                    Some(service) => service.leader().borrow().is_none(),
                    None => is_due(&definitions, &name),
                };
                if is_starting && term != withdrawal(term.node) && Instant::now() < deadline {
                    tokio::time::sleep(limits::MOVE_RETRY).await;
                    continue;
                }
                let Some(service) = service else { return refused(&absence(&definitions, &name)) };
                return if service.accept_handover(term).await {
                    Response::Agreed
                } else {
                    refused("it cannot take over the service now")
                };
            }
        })
    }

    /// Takes part in an election for a service that this node does not run, and refuses other requests.
    fn answer_as_observer(
        &self,
        from: NodeId,
        service: ServiceName,
        request: &Request,
    ) -> BoxFuture<Response> {
        let refusal = refused(&absence(&self.definitions, &service));
        let definition = self.definitions.get(&service);
        let lost = match *request {
            Request::Poll { lost, .. } => lost,
            // Only a definition tells for how long this node must veto elections once it has confirmed a claim.
            Request::Claim { term, .. } if definition.as_ref().is_some_and(|it| !it.has_key) => {
                let greatest = self.observers.hear(&service, term);
                return Box::pin(ready(greatest.map_or(refusal, |greatest| Response::Claimed { greatest })));
            }
            _ => return Box::pin(ready(refusal)),
        };
        let greatest = self.observers.polled(&service, from, lost);
        let hears = self.observers.primary(&service);
        let store = self.store.clone();
        let is_expected = definition.is_some() || self.is_witness;
        let read = self.tasks.spawn_blocking(move || ballot::ballot(&store, &service, is_expected));
        Box::pin(async move {
            match read.await {
                Ok(Ok(Some(ballot))) => {
                    Response::Ballot(Ballot { hears, term_known: ballot.term_known.max(greatest), ..ballot })
                }
                Ok(Ok(None)) => refusal,
                Ok(Err(error)) => refused(&error_chain(&error)),
                Err(_) => refused(STOPPING),
            }
        })
    }
}

impl Handler for NodeHandler {
    fn message(&self, from: NodeId, message: Message) {
        match message {
            Message::Heartbeat(heartbeat) => {
                if let Some(service) = self.services.handle(&heartbeat.service) {
                    service.offer(Input::Heartbeat(heartbeat));
                } else {
                    self.observers.hear(&heartbeat.service, heartbeat.term);
                }
            }
            Message::Copy { service } => {
                if let Some(service) = self.services.handle(&service) {
                    service.copies().heard(from, Instant::now());
                }
            }
            _ => {}
        }
    }

    fn control(&self, from: NodeId, request: Request) -> BoxFuture<Response> {
        let Some(name) = service_of(&request) else {
            return Box::pin(async { refused("not a control request") });
        };
        if let Request::Favour { term, .. } = request {
            return self.answer_offer(name.clone(), term);
        }
        let Some(service) = self.services.handle(name) else {
            return self.answer_as_observer(from, name.clone(), &request);
        };
        Box::pin(async move {
            match request {
                Request::Poll { lost, .. } => match service.poll(from, lost).await {
                    Some(ballot) => Response::Ballot(ballot),
                    None => refused(STOPPING),
                },
                Request::Claim { term, origin, .. } => match service.claim(term, origin).await {
                    Some(greatest) => Response::Claimed { greatest },
                    None => refused(STOPPING),
                },
                Request::Move { to, .. } => match service.move_to(to).await {
                    Ok(()) => Response::Agreed,
                    Err(reason) => refused(&reason),
                },
                Request::Forks { .. } => match service.forks().await {
                    Some(forks) => Response::Forks(Box::new(forks)),
                    None => refused(STOPPING),
                },
                Request::Copy { is_to_end, .. } => match service.copy(!is_to_end).await {
                    Ok(()) => Response::Agreed,
                    Err(reason) => refused(&reason),
                },
                Request::Mark { .. } => match service.mark().await {
                    Ok(mark) => Response::Mark(mark),
                    Err(reason) => refused(&reason),
                },
                _ => refused("not a control request"),
            }
        })
    }

    fn call(&self, from: NodeId, service: ServiceName, call: Call) -> BoxFuture<Reply> {
        match call {
            Call::StoreFormat(_) => Box::pin(format::answer(self.store.clone())),
            Call::Capabilities(theirs) => Box::pin(capabilities::answer(self.store.clone(), theirs)),
            Call::CpuModel { .. } if self.secret_file.is_none() => Box::pin(ready(Reply::NoService)),
            Call::CpuModel { is_emulated } => Box::pin(common_cpu::answer(service, is_emulated)),
            Call::Leaving => Box::pin(super::leaving::answer(self.services.clone(), from)),
            Call::Hosting(question) => Box::pin(self.hosting.clone().reply(question)),
            call => match self.services.handle(&service) {
                Some(service) => Box::pin(async move { service.call(call).await }),
                None if matches!(call, Call::AnnotatedView(_)) => {
                    Box::pin(self.logs.clone().report_end(service))
                }
                None => Box::pin(async { Reply::NoService }),
            },
        }
    }

    fn describe_host(&self, question: Vec<u8>) -> BoxFuture<Reply> {
        Box::pin(self.hosting.clone().reply_to_keyless(question))
    }

    fn connect(
        &self,
        from: NodeId,
        service: ServiceName,
        guest_port: NonZeroU16,
        incoming: IncomingForward,
    ) -> BoxFuture<()> {
        let Some(Entry { handle, settings, .. }) = self.services.get(&service) else {
            return Box::pin(incoming.refuse("there is no such service"));
        };
        let reach = self.reach(from, service, &incoming).ports();
        if reach.is_some_and(|ports| !ports.tcp.contains(&guest_port.get())) {
            return Box::pin(incoming.refuse("the port is not open to this public entry node"));
        }
        // A plain `Connect` has no address for the header, so its client could send a forged one.
        if settings.proxy_protocol.contains(&guest_port)
            && incoming.address().is_none()
            && !incoming.is_probe()
        {
            return Box::pin(
                incoming.refuse("the port needs the PROXY protocol, which the forwarding node lacks"),
            );
        }
        Box::pin(serve_forwarded(handle.target(), handle.entry().clone(), guest_port, incoming))
    }

    fn tunnel(
        &self,
        from: NodeId,
        service: ServiceName,
        id: u64,
        incoming: IncomingForward,
    ) -> BoxFuture<()> {
        let Some(handle) = self.services.handle(&service) else {
            return Box::pin(incoming.refuse("there is no such service"));
        };
        let reach = self.reach(from, service, &incoming);
        Box::pin(serve_tunnel(handle.target(), from, id, incoming, move || reach.ports()))
    }

    fn input(
        &self,
        from: NodeId,
        service: ServiceName,
        part: InputPart,
        incoming: IncomingForward,
    ) -> BoxFuture<()> {
        match self.services.handle(&service) {
            Some(handle) => Box::pin(raw::receive(handle, from, part, incoming)),
            None => Box::pin(incoming.refuse("there is no such service")),
        }
    }

    fn log(&self, from: NodeId, service: ServiceName, incoming: IncomingForward) -> BoxFuture<()> {
        Box::pin(self.logs.clone().serve(from, service, incoming))
    }

    fn peer_changed(&self, peer: NodeId, reachable: bool) {
        let name = self.names.of(&peer);
        self.events.add(Happening::Peer { node: peer, name, reachable });
        self.services.peer_changed(peer, reachable);
        self.definitions.peer_changed(peer, reachable);
    }

    fn definitions(&self, from: NodeId, request: Vec<u8>) -> BoxFuture<Option<Vec<u8>>> {
        Box::pin(self.definitions.clone().answer(from, request))
    }

    fn shares(&self, peer: NodeId, service: &ServiceName) -> bool {
        self.definitions.shares(peer, service)
    }

    fn protects(&self, peer: NodeId, service: &ServiceName) -> bool {
        self.definitions.protects(peer, service)
    }

    fn shut_out(&self, peer: NodeId, reason: &str, time: Duration) {
        let for_ms = crate::clock::millis(time);
        let (name, reason) = (self.names.of(&peer), reason.to_owned());
        self.events.add(Happening::ShutOut { node: peer, name, reason, for_ms });
    }

    fn members_changed(&self, peers: Vec<Peer>) {
        self.names.learn(peers.iter().map(|peer| (peer.id, peer.name.clone())));
        self.services.members_changed(peers.iter().map(|peer| peer.id).collect());
    }

    fn removed(&self, removed: RemovedNode) {
        self.removed.send_replace(Some(self.names.of(&removed.by)));
    }

    fn secrets(&self) -> Option<String> {
        let path = self.secret_file.as_deref()?;
        match load_secrets(path) {
            Ok(secrets) => Some(secrets.format()),
            Err(error) => {
                tracing::error!(error = error_chain(&error), "cannot load the secret for a joining node");
                None
            }
        }
    }

    fn secret_files(&self) -> Vec<SecretFile> {
        let config = self.config.borrow().clone();
        let own = config.services.iter().filter_map(|service| service.secret_file.as_ref());
        let read = |path: &PathBuf| Some(SecretFile::new(load_secrets(path).ok()?, &path.metadata().ok()?));
        self.secret_file.iter().chain(own).filter_map(read).collect()
    }

    fn services(&self) -> Vec<Offered> {
        self.config.borrow().file_services().iter().map(Into::into).collect()
    }

    fn imported(&self, snapshots: Vec<SnapshotId>) {
        self.logs.imported();
        let (store, services) = (self.store.clone(), self.services.clone());
        let (node, returned, is_service) = (self.node, self.returned.clone(), self.is_service());
        self.tasks.spawn_blocking(move || {
            let manifests = snapshots.iter().filter_map(|snapshot| store.manifest(*snapshot).ok());
            let mut concerned = BTreeSet::new();
            for (manifest, _) in manifests {
                if manifest.term.node == node && !is_service(&manifest.service) {
                    // If the queue is full, a later snapshot of the service or the next start catches up.
                    let _ = returned.try_send(manifest.service.clone());
                }
                concerned.insert(manifest.service);
            }
            let handles: Vec<_> = concerned.iter().filter_map(|service| services.handle(service)).collect();
            follow_rebases(&store, concerned, is_service, &returned);
            handles.iter().for_each(ServiceHandle::refresh);
        });
    }

    fn unlisted(&self, services: BTreeSet<ServiceName>) {
        let (store, is_service, returned) = (self.store.clone(), self.is_service(), self.returned.clone());
        let handles: Vec<_> = services.iter().filter_map(|service| self.services.handle(service)).collect();
        self.tasks.spawn_blocking(move || {
            follow_rebases(&store, services, is_service, &returned);
            handles.iter().for_each(ServiceHandle::refresh);
        });
    }

    fn needs_other_site(&self, service: &ServiceName) -> bool {
        // The definition exists before a created service starts here, and changes before its entry in the table.
        match self.services.get(service).filter(|entry| !entry.settings.is_created) {
            Some(entry) => entry.settings.site_durability,
            None => self.definitions.get(service).is_some_and(|definition| {
                ServiceSpec::parse(&definition.settings).map_or(true, |spec| spec.resolve().site_durability)
            }),
        }
    }

    fn level(&self, service: ServiceName, snapshot: SnapshotId, level: Option<u32>) {
        match self.services.handle(&service) {
            Some(service) => service.level(snapshot, level),
            None => {
                tracing::debug!(%service, snapshot = %snapshot.short(), level, "replication level changed")
            }
        }
    }
}

/// Prunes what rebases of these services have replaced. For plain files that may include snapshots that this node has
/// published and peers still wait for, so those are published again.
fn follow_rebases(
    store: &Store,
    services: BTreeSet<ServiceName>,
    is_service: impl Fn(&ServiceName) -> bool,
    returned: &mpsc::Sender<ServiceName>,
) {
    let changed = services.into_iter().filter(|service| follow_rebase(store, service));
    changed.filter(|service| !is_service(service)).for_each(|service| {
        // If the queue is full, a later snapshot of the service or the next start catches up.
        let _ = returned.try_send(service);
    });
}

/// Whether this node will run a service that is not in its table, or cannot know that yet.
fn is_due(definitions: &Definitions, name: &ServiceName) -> bool {
    match definitions.get(name) {
        Some(definition) => definition.has_key && definition.state == State::Active,
        None => !definitions.is_settled(),
    }
}

/// Why a service is not in the table.
fn absence(definitions: &Definitions, name: &ServiceName) -> String {
    if is_due(definitions, name) {
        NOT_STARTED.to_owned()
    } else {
        format!("this node has no service {name}")
    }
}

fn refused(reason: &str) -> Response {
    Response::Refused { reason: reason.to_owned() }
}
