//! What the services of a node share: its memory, its disk space, and whether an operator has drained it.
//!
//! Each service's driver enters its [`Tenant`] here. The [`survey`] adds the reports of this host and of its peers, and
//! leaves a [`Prospect`] for each service.

pub(crate) mod address;
pub(crate) mod drain;
pub(crate) mod messages;
pub(crate) mod survey;
pub(crate) mod usage;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use sustain_failover::layout::{Guest, Host, Layout};
use sustain_failover::{Reluctance, Role};
use sustain_gossip::Cluster;
use sustain_proto::{NodeId, ServiceName};
use sustain_store::Store;
use tokio::sync::watch;

use self::drain::Duty;
use self::messages::Report;
use crate::config::Config;

/// How long a takeover counts as allocating its memory. One that takes longer waits for its data instead.
const START_TIME_MAX: Duration = Duration::from_secs(60);

/// The least time between the starts of two moves, within which the first one shows as a handover.
const MOVE_GAP: Duration = Duration::from_secs(1);

/// A service, as its driver on this node sees it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tenant {
    /// The memory that its VM needs here, or 0 while it is stopped.
    pub(crate) needed_bytes: u64,
    /// The memory that this node holds as its hot standby.
    pub(crate) hot_bytes: u64,
    pub(crate) pid: Option<u32>,
    /// Its present primary, or else the last one.
    pub(crate) primary: Option<NodeId>,
    /// Whether that node has completed its takeover, and is not handing the service over.
    pub(crate) is_settled: bool,
    /// The standbys that could take it over if it were the only service.
    pub(crate) standbys: Vec<NodeId>,
    /// Whether this node is its primary.
    pub(crate) is_primary: bool,
    pub(crate) duty: Duty,
}

/// What the plans for all services mean for one of them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Prospect {
    /// See [`Layout::losses_max`].
    pub(crate) losses_max: u32,
    is_crowded: bool,
    /// The node to which this one moves the service, because it is drained.
    pub(crate) refuge: Option<NodeId>,
}

/// How a service uses this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Claim {
    Starting(Instant),
    Running,
}

#[derive(Debug, Default)]
struct State {
    tenants: BTreeMap<ServiceName, Tenant>,
    claims: BTreeMap<ServiceName, Claim>,
    prospects: BTreeMap<ServiceName, Prospect>,
    /// The layout from which those follow.
    layout: Layout,
    own: Report,
    peers: BTreeMap<NodeId, Report>,
    /// The peers that were drained when they were last heard of. They may be switched off now.
    drained_peers: BTreeSet<NodeId>,
    /// How far each reachable peer's clock is at least ahead of this node's, or behind it if the number is negative.
    clock_offsets_ms: BTreeMap<NodeId, i64>,
    moved_at: Option<Instant>,
    /// When this node passed its last check for the heartbeat; none if it has failed that.
    passed_at: Option<Instant>,
    claims_to_address: address::Claims,
    /// The last measurement, and its time.
    usage: Option<(Arc<usage::Usage>, Instant)>,
}

impl State {
    fn is_starting(&self) -> bool {
        self.claims
            .values()
            .any(|claim| matches!(claim, Claim::Starting(since) if since.elapsed() < START_TIME_MAX))
    }

    /// Whether this node has no service to plan for, and waits for no peer to be undrained.
    fn needs_no_reports(&self) -> bool {
        self.tenants.is_empty() && self.drained_peers.is_empty()
    }

    fn keep_reports(&mut self, is_kept: impl Fn(&NodeId) -> bool) {
        self.peers.retain(|peer, _| is_kept(peer));
        self.clock_offsets_ms.retain(|peer, _| is_kept(peer));
    }

    fn need(&self, service: &ServiceName) -> u64 {
        self.tenants.get(service).map_or(0, |tenant| tenant.needed_bytes)
    }

    /// The memory that remains if all services that this node has claimed use all of theirs.
    fn room_bytes(&self) -> u64 {
        let capacity_bytes = self.own.capacity_bytes.unwrap_or(u64::MAX);
        self.claims.keys().map(|service| self.need(service)).fold(capacity_bytes, u64::saturating_sub)
    }

    /// Whether a service may soon need this node, or has not finished its takeover here.
    fn may_arrive(&self, tenant: &Tenant) -> bool {
        let host = tenant.primary.and_then(|primary| self.peers.get(&primary));
        tenant.needed_bytes > 0 && (!tenant.is_settled || host.is_some_and(|report| report.is_drained))
    }

    /// See [`Hosting::needs_hot_memory_of`].
    fn needs_hot_memory_of(&self, service: &ServiceName) -> bool {
        let Some(tenant) = self.tenants.get(service) else { return false };
        let is_crowded = self.prospects.get(service).is_some_and(|prospect| prospect.is_crowded);
        if self.claims.contains_key(service) || (self.may_arrive(tenant) && !is_crowded) {
            return false;
        }
        let mut is_contested = false;
        let mut room_bytes = self.room_bytes();
        for (other, arriving) in &self.tenants {
            if other != service && self.may_arrive(arriving) {
                is_contested = true;
                if !self.claims.contains_key(other) {
                    room_bytes = room_bytes.saturating_sub(arriving.needed_bytes);
                }
            }
        }
        is_contested && tenant.needed_bytes > room_bytes
    }
}

pub(crate) struct Hosting {
    config: Arc<Config>,
    /// The configuration, with the keys that were reloaded.
    reloaded: watch::Receiver<Arc<Config>>,
    store: Store,
    state: Mutex<State>,
    /// Is held during a step of an election, so that two services cannot claim the same memory.
    election: Mutex<()>,
    /// Is held while the file of the drained peers is written.
    recording: Mutex<()>,
    /// Is held while the usage is measured.
    measuring: Arc<tokio::sync::Mutex<()>>,
}

impl Hosting {
    pub(crate) fn load(reloaded: watch::Receiver<Arc<Config>>, store: Store) -> Arc<Self> {
        let config = reloaded.borrow().clone();
        let hosting = Self {
            config,
            reloaded,
            store,
            measuring: Arc::default(),
            state: Mutex::default(),
            election: Mutex::default(),
            recording: Mutex::default(),
        };
        hosting.state.lock().own.is_drained = hosting.drain_file().exists();
        hosting.state.lock().drained_peers = hosting.read_drained_peers();
        Arc::new(hosting)
    }

    /// The file that exists while the node is drained. No service can have its name.
    fn drain_file(&self) -> PathBuf {
        self.config.run.join(".drained")
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.state.lock().own.is_drained
    }

    /// Whether a peer was drained when it was last heard of.
    pub(crate) fn was_drained(&self, peer: &NodeId) -> bool {
        self.state.lock().drained_peers.contains(peer)
    }

    pub(crate) fn clock_offsets_ms(&self) -> BTreeMap<NodeId, i64> {
        self.state.lock().clock_offsets_ms.clone()
    }

    pub(crate) fn enter(&self, service: &ServiceName, tenant: Tenant) {
        let mut state = self.state.lock();
        state.own.needs.insert(service.clone(), tenant.needed_bytes);
        state.tenants.insert(service.clone(), tenant);
    }

    pub(crate) fn remove(&self, service: &ServiceName) {
        let mut state = self.state.lock();
        state.own.needs.remove(service);
        state.tenants.remove(service);
        state.claims.remove(service);
    }

    /// Keeps the other services from deciding an election until the result is dropped.
    pub(crate) fn lock_elections(&self) -> MutexGuard<'_, ()> {
        self.election.lock()
    }

    /// Reserves or frees a service's memory according to this node's role.
    pub(crate) fn set_role(&self, service: &ServiceName, role: Role) {
        let claims = &mut self.state.lock().claims;
        match role {
            Role::Candidate | Role::Electing => _ = claims.remove(service),
            Role::Gathering | Role::Restoring => {
                claims.entry(service.clone()).or_insert_with(|| Claim::Starting(Instant::now()));
            }
            _ => _ = claims.insert(service.clone(), Claim::Running),
        }
    }

    pub(crate) fn reluctance(&self, service: &ServiceName) -> Reluctance {
        let state = self.state.lock();
        let lacks_room = !state.claims.contains_key(service) && state.need(service) > state.room_bytes();
        if lacks_room && state.is_starting() {
            Reluctance::Occupied
        } else if lacks_room || state.prospects.get(service).is_some_and(|prospect| prospect.is_crowded) {
            Reluctance::Crowded
        } else if state.own.is_drained {
            Reluctance::Drained
        } else {
            Reluctance::None
        }
    }

    /// Whether other services may need the memory that this node would hold as a service's hot standby. The plans
    /// count that memory as free.
    pub(crate) fn needs_hot_memory_of(&self, service: &ServiceName) -> bool {
        self.state.lock().needs_hot_memory_of(service)
    }

    pub(crate) fn prospect(&self, service: &ServiceName) -> Option<Prospect> {
        self.state.lock().prospects.get(service).copied()
    }

    /// Returns whether a service may leave this drained node now. They leave one at a time, as they share the uplink.
    pub(crate) fn begin_move(&self) -> bool {
        let mut state = self.state.lock();
        let is_moving = state.tenants.values().any(|tenant| tenant.is_primary && !tenant.is_settled);
        if is_moving || state.moved_at.is_some_and(|at| at.elapsed() < MOVE_GAP) {
            return false;
        }
        state.moved_at = Some(Instant::now());
        true
    }

    /// The last reports of this node and of its peers.
    pub(crate) fn reports(&self, cluster: &Cluster) -> BTreeMap<NodeId, Report> {
        let state = self.state.lock();
        state.peers.clone().into_iter().chain([(cluster.node_id(), state.own.clone())]).collect()
    }

    pub(crate) fn drained(&self, cluster: &Cluster) -> Vec<NodeId> {
        self.reports(cluster)
            .into_iter()
            .filter_map(|(node, report)| report.is_drained.then_some(node))
            .collect()
    }

    /// Describes the reachable nodes. One of an older release reports nothing, and checks each service by itself.
    pub(crate) fn layout(&self, cluster: &Cluster) -> Layout {
        let mut reports = self.reports(cluster);
        let own = (self.config.own().map_or(0, |own| own.priority), cluster.node_id());
        let reachable = cluster.peers().into_iter().filter(|status| status.reachable);
        let mut ranks: Vec<(u32, NodeId)> =
            reachable.map(|it| (it.peer.priority, it.peer.id)).chain([own]).collect();
        ranks.sort_by_key(|rank| {
            (reports.get(&rank.1).is_some_and(|report| report.is_drained), Reverse(*rank))
        });
        let mut layout = Layout::default();
        for (_, id) in ranks {
            let Report { capacity_bytes, needs, .. } = reports.remove(&id).unwrap_or_default();
            layout.hosts.push(Host { id, capacity_bytes: capacity_bytes.unwrap_or(u64::MAX), needs });
        }
        for (service, Tenant { primary, standbys, .. }) in &self.state.lock().tenants {
            layout.guests.push(Guest {
                service: service.clone(),
                primary: *primary,
                standbys: standbys.clone(),
            });
        }
        layout
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse;

    #[test]
    fn a_hot_standby_yields_its_memory_to_services_that_lack_a_node() {
        let [hot, first, second] =
            ["hot", "first", "second"].map(|name| name.parse::<ServiceName>().unwrap());
        let [steady, leaving] = [1, 2].map(|byte| NodeId::from_bytes([byte; 32]));
        let mut state = State::default();
        state.own.capacity_bytes = Some(5);
        for (service, node) in [(&hot, steady), (&first, leaving), (&second, leaving)] {
            let tenant =
                Tenant { needed_bytes: 2, primary: Some(node), is_settled: true, ..Tenant::default() };
            state.tenants.insert(service.clone(), tenant);
        }
        assert!(!state.needs_hot_memory_of(&hot));
        state.peers.insert(leaving, Report { is_drained: true, ..Report::default() });
        assert!(state.needs_hot_memory_of(&hot));
        assert!(!state.needs_hot_memory_of(&first), "that service is about to use its memory");

        state.peers.clear();
        state.tenants.get_mut(&first).unwrap().is_settled = false;
        assert!(!state.needs_hot_memory_of(&hot), "there is room for both");
        state.tenants.get_mut(&second).unwrap().is_settled = false;
        assert!(state.needs_hot_memory_of(&hot));
        state.claims.insert(first.clone(), Claim::Running);
        state.tenants.get_mut(&first).unwrap().is_settled = true;
        assert!(state.needs_hot_memory_of(&hot));
    }

    #[test]
    fn the_mark_of_a_drained_node_is_frozen() {
        let directory = tempfile::tempdir().unwrap();
        let text = format!(
            "cluster = 'c'\nname = 'a'\nkey-file = 'k'\nstore = 's'\nadmin-socket = 'a'\nrun = '.'\n\
             [[nodes]]\nname = 'a'\nid = '{}'\naddress = '127.0.0.1:7946'\npriority = 1\n",
            "1".repeat(64)
        );
        let config = Arc::new(parse(&text, &directory.path().join("config.toml")).unwrap());
        let options = sustain_store::StoreOptions { create: true, ..Default::default() };
        let store = Store::open(&config.store, options).unwrap();
        assert!(!Hosting::load(watch::channel(config.clone()).1, store.clone()).is_drained());
        std::fs::write(directory.path().join(".drained"), "").unwrap();
        assert!(Hosting::load(watch::channel(config).1, store).is_drained());
    }
}
