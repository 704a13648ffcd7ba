//! The tasks that drive the membership state machines, and the state that they share.

pub mod addresses;
mod connection;
pub mod copies;
pub mod health;
pub mod invitations;
pub mod join_client;
pub mod join_server;
mod prober;
pub mod registry;
pub mod startup;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_proto::NodeId;
use sustain_proto::join::Offered;
use tokio::sync::{Notify, Semaphore, mpsc};

use super::neighbour_view::NeighbourView;
use super::probe::ProbeTable;
use super::roster::{RemovedNode, Roster};
use super::swim::config::SwimConfig;
use super::swim::{Health, Swim};
use crate::config::Peer;
use crate::error::StartError;
use crate::identity::random;
use crate::limits;
use crate::net::Net;
use crate::placement::overlay::asking_rank;
use health::HealthTable;
use invitations::Invitations;
use prober::ProbeEvent;
use registry::Registry;

/// Receives the events of the membership layer, and supplies what a joining node is told.
pub trait MembershipObserver: Send + Sync {
    /// A peer became reachable or unreachable.
    fn peer_changed(&self, peer: NodeId, reachable: bool);
    /// The roster changed. `peers` lists all members except this node.
    fn members_changed(&self, peers: Vec<Peer>);
    /// This node was removed from the cluster.
    fn removed(&self, removed: RemovedNode);
    /// The contents of the cluster's secrets file.
    fn secrets(&self) -> Option<String>;
    /// The configured services.
    fn services(&self) -> Vec<Offered>;
}

/// The state of the membership layer.
pub struct Membership {
    pub net: Arc<Net>,
    pub registry: Registry,
    pub health_table: HealthTable,
    pub invitations: Invitations,
    /// Notified when the roster, or the health or reachability of a member, changes. Has a single waiter.
    pub changed: Notify,
    near: Mutex<BTreeSet<NodeId>>,
    /// Limits concurrent joins.
    joins: Semaphore,
    probe_events: mpsc::Sender<ProbeEvent>,
    observer: Arc<dyn MembershipObserver>,
}

impl Membership {
    /// Adds the roster's members as peers, and starts probing, SWIM and roster synchronisation.
    pub fn start(
        net: Arc<Net>,
        (roster, roster_file): (Roster, Option<PathBuf>),
        invitations: Invitations,
        observer: Arc<dyn MembershipObserver>,
    ) -> Result<Arc<Self>, StartError> {
        let (probe_events, probe_inbox) = mpsc::channel(limits::PROBE_EVENTS_MAX);
        let (health_events, health_inbox) = mpsc::channel(limits::SWIM_EVENTS_MAX);
        roster_file.iter().for_each(|path| addresses::remember(&net, path));
        let membership = Arc::new(Self {
            net: net.clone(),
            registry: Registry::new(roster, roster_file),
            health_table: HealthTable::new(health_events),
            invitations,
            changed: Notify::new(),
            near: Mutex::default(),
            joins: Semaphore::new(limits::JOINS_AT_ONCE),
            probe_events,
            observer,
        });
        let (tuning, now_ms) = (&net.tuning, net.now_ms());
        let mut members = membership.registry.members();
        members.remove(&net.id);
        let ids = members.keys().copied();
        let table =
            ProbeTable::new(tuning.probe_interval_ms, tuning.probe_timeout_ms, now_ms, random()?, ids);
        let all = health::members_of(&membership);
        let swim =
            Swim::new(net.id, &all.keys().copied().collect(), SwimConfig::default(), now_ms, random()?);
        let view = NeighbourView::new(net.id, all, tuning.neighbours, tuning.hold_off_ms, now_ms);
        *membership.near.lock() = view.neighbours();
        for (id, details) in &members {
            registry::join(&membership, Peer::of(*id, details))?;
        }
        registry::pin(&membership);
        join_server::update_admission(&membership);
        net.tasks.spawn(net.clone().receive_probes());
        net.tasks.spawn(prober::run(membership.clone(), probe_inbox, table));
        net.tasks.spawn(health::run(membership.clone(), health_inbox, swim, view));
        net.tasks.spawn(registry::compare(membership.clone()));
        debug_assert!(members.len() <= limits::ROSTER_NODES_MAX);
        Ok(membership)
    }

    /// Whether the replicator may count on a member: SWIM has not declared it down, or it answers this node's probes.
    pub fn is_alive(&self, node: &NodeId) -> bool {
        *node == self.net.id
            || self.health_table.view(node).is_some_and(|(health, _)| health != Health::Down)
            || self.net.reachability.reachable(node)
    }

    /// Whether a member that SWIM has declared down keeps its place among the neighbours.
    ///
    /// Unlike [`is_alive`](Self::is_alive), this includes banned peers: they are silent, but not dead.
    fn keeps_place(&self, node: &NodeId) -> bool {
        self.net.reachability.reachable(node) || self.net.ban_of(node).is_some()
    }

    /// This node's current overlay neighbours.
    pub fn neighbours(&self) -> BTreeSet<NodeId> {
        self.near.lock().clone()
    }

    /// The peers in the order in which to request data: neighbours first, unreachable peers last.
    pub fn request_order(&self) -> Vec<NodeId> {
        let neighbours = self.neighbours();
        let mut order: Vec<NodeId> = self.net.peers.ids().into_iter().collect();
        order.sort_by_cached_key(|peer| {
            (!self.net.reachability.reachable(peer), asking_rank(&self.net.id, &neighbours, peer))
        });
        order
    }
}
