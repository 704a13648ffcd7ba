//! The task that takes and releases the cluster's address on this node, and reports on it.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use sustain_gossip::PeerStatus;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::admin::AdminState;
use crate::definitions::{SharedAddress, State};
use crate::hosting::address::choice::{Claim, Duty, duty, holder};
use crate::hosting::address::helper::Helper;
use crate::hosting::address::{CLAIM_LIFE, interface_for, network};
use crate::hosting::messages::Question;
use crate::names::members_ever;

/// The time between two decisions, and between two of the slower steps: looks at the host, and signs to the helper.
const TICK: Duration = Duration::from_millis(200);
const UPKEEP: Duration = Duration::from_secs(1);

/// The time between two announcements and between two probes of a holder. It announces in each upkeep at first.
const RENEWAL: Duration = Duration::from_secs(10);
const EAGER_TIME: Duration = Duration::from_secs(5);

/// The time between two repetitions of a claim, and the time within which that of a newly reached peer arrives.
const CLAIM_INTERVAL: Duration = CLAIM_LIFE.checked_div(3).unwrap();
const CLAIM_PATIENCE_MS: u64 = 3_000;

/// An address without a holder is a problem after this time.
const VACANCY_MAX: Duration = Duration::from_secs(8);

/// The cluster's address, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressReport {
    /// The address.
    pub address: Ipv4Addr,
    /// The name of the node that holds it.
    pub holder: Option<String>,
    /// Whether it came with a recovery, and waits for `snapctl address set`.
    pub is_paused: bool,
    /// Whether it has had no holder for longer than a takeover needs.
    pub is_missing: bool,
    /// Whether this node has found that a machine which is not its holder answers for it.
    pub is_contested: bool,
    /// Why this node cannot hold it, although it is in that network.
    pub obstacle: Option<String>,
}

/// Whether an address came with a recovery. The cluster that has set it may still be running.
pub(super) fn is_paused(state: &AdminState, shared: &SharedAddress) -> bool {
    !members_ever(&state.cluster).contains(&shared.set_on)
}

/// Follows the setting for ever.
pub(crate) async fn run(state: Arc<AdminState>) {
    let mut changes = state.definitions.watch();
    loop {
        let shared = state.definitions.address();
        let is_paused = shared.as_ref().is_some_and(|shared| is_paused(&state, shared));
        *state.monitor.address.lock() = shared.as_ref().map(|shared| AddressReport {
            address: shared.address,
            holder: None,
            is_paused,
            is_missing: false,
            is_contested: false,
            obstacle: None,
        });
        let follow = async {
            match &shared {
                Some(shared) if !is_paused => Keeper::new(&state, shared).run().await,
                // The node that has set it may yet become known.
                Some(_) => sleep(RENEWAL).await,
                None => std::future::pending().await,
            }
        };
        let change =
            async { while state.definitions.address() == shared && changes.changed().await.is_ok() {} };
        tokio::select! {
            () = follow => {}
            () = change => {}
        }
    }
}

/// This node's hold on the address.
struct Hold {
    round: u64,
    since: Instant,
    announced: Instant,
}

struct Keeper<'a> {
    state: &'a AdminState,
    address: Ipv4Addr,
    /// Whether this node is at the address's site. Two homes often use the same range of addresses.
    is_at_site: bool,
    helper: Helper,
    /// The interface in the address's network, if this node can serve clients there.
    interface: Option<String>,
    /// The outcome of the last request to the helper.
    obstacle: Option<String>,
    hold: Option<Hold>,
    /// The greatest round so far.
    round: u64,
    is_contested: bool,
    began: Instant,
    probed: Instant,
    /// When the address last had a holder.
    held: Instant,
}

/// Tells the reachable peers of each change of this node's claim, and repeats it. Without a claim, it is silent.
async fn publish(state: &AdminState, mut claims: watch::Receiver<Option<Claim>>) {
    loop {
        let claim = *claims.borrow_and_update();
        let mut telling = JoinSet::new();
        for status in state.cluster.peers().into_iter().filter(|status| status.reachable) {
            let Some(claim) = claim else { break };
            telling.spawn(state.hosting.clone().ask(
                state.cluster.clone(),
                status.peer.id,
                Question::Claim(claim),
            ));
        }
        // A silent peer delays neither the others nor the next claim.
        let _ = timeout(CLAIM_INTERVAL, claims.changed()).await;
    }
}

impl<'a> Keeper<'a> {
    fn new(state: &'a AdminState, shared: &SharedAddress) -> Self {
        let now = Instant::now();
        Self {
            state,
            address: shared.address,
            is_at_site: state.config.own().is_some_and(|own| own.domain == shared.domain),
            helper: Helper::default(),
            interface: None,
            obstacle: None,
            hold: None,
            round: 0,
            is_contested: false,
            began: now,
            probed: now,
            held: now,
        }
    }

    async fn run(mut self) {
        let state = self.state;
        let claims = watch::Sender::new(None);
        let decide = async {
            let mut last_upkeep: Option<Instant> = None;
            loop {
                let is_upkeep = last_upkeep.is_none_or(|at| at.elapsed() >= UPKEEP);
                if is_upkeep && self.is_at_site {
                    last_upkeep = Some(Instant::now());
                    self.interface = interface_for(&state.current_config(), self.address).ok();
                }
                if let Err(why) = self.step(is_upkeep).await {
                    self.fail(why);
                }
                let claim = self.interface.is_some().then(|| self.claim());
                if *claims.borrow() != claim {
                    claims.send_replace(claim);
                }
                self.report();
                sleep(TICK).await;
            }
        };
        tokio::join!(decide, publish(state, claims.subscribe()));
    }

    fn fail(&mut self, why: String) {
        if self.obstacle.as_ref() != Some(&why) {
            tracing::warn!(address = %self.address, "cannot hold the cluster's address: {why}");
        }
        self.obstacle = Some(why);
        self.hold = None;
        self.helper = Helper::default();
    }

    fn claim(&self) -> Claim {
        let state = self.state;
        let services = state.services();
        let is_started = |name| services.iter().any(|service| *service.name() == name);
        let mut active = state.definitions.list().into_iter().filter(|it| it.state == State::Active);
        let knows_primaries = services.iter().all(|it| it.primary().is_some() || it.refuses_clients());
        Claim {
            node: state.cluster.node_id(),
            address: self.address,
            is_able: self.obstacle.is_none(),
            is_reluctant: state.hosting.is_drained() || !state.node_problems().is_empty(),
            is_settled: knows_primaries && active.all(|it| is_started(it.name)),
            is_primary: services.iter().any(|it| it.primary() == Some(state.cluster.node_id())),
            round: self.hold.as_ref().map(|hold| hold.round),
        }
    }

    /// The claims of the reachable peers.
    fn others(&self, peers: &[PeerStatus]) -> Vec<Claim> {
        let mut claims = self.state.hosting.claims_to(self.address);
        claims.retain(|claim| peers.iter().any(|status| status.peer.id == claim.node && status.reachable));
        claims
    }

    /// Whether a peer that may hold the address has not had the time to say so.
    fn awaits_claims(&self, peers: &[PeerStatus], others: &[Claim]) -> bool {
        let is_silent = |status: &&PeerStatus| {
            status.granted_ports.is_none() && others.iter().all(|claim| claim.node != status.peer.id)
        };
        let is_new = crate::clock::since_ms(self.began) < CLAIM_PATIENCE_MS;
        peers
            .iter()
            .filter(is_silent)
            .any(|status| is_new || (status.reachable && status.for_ms < CLAIM_PATIENCE_MS))
    }

    async fn step(&mut self, is_upkeep: bool) -> Result<(), String> {
        let Some(interface) = self.interface.clone() else {
            self.obstacle = None;
            self.hold = None;
            self.helper = Helper::default();
            return Ok(());
        };
        if self.obstacle.is_some() {
            // Each attempt starts a unit, and a failure to assign the address would repeat at once.
            if self.probed.elapsed() < RENEWAL {
                return Ok(());
            }
            self.probed = Instant::now();
        }
        if is_upkeep || self.obstacle.is_some() {
            self.helper.keep_alive().await?;
            self.obstacle = None;
        }
        let peers = self.state.cluster.peers();
        let others = self.others(&peers);
        self.round = others.iter().filter_map(|claim| claim.round).fold(self.round, u64::max);
        let has_majority = 2 * (1 + peers.iter().filter(|status| status.reachable).count()) > 1 + peers.len();
        match duty(&self.claim(), &others) {
            Duty::Take if self.awaits_claims(&peers, &others) => Ok(()),
            Duty::Take => self.take(&interface, has_majority).await,
            Duty::Abstain => self.release().await,
            Duty::KeepWhileUsed if is_upkeep && network::is_idle(self.address) => self.release().await,
            Duty::Keep | Duty::KeepWhileUsed if is_upkeep => {
                self.keep(&interface, has_majority, &others).await
            }
            Duty::Keep | Duty::KeepWhileUsed => Ok(()),
        }
    }

    /// A node without a majority cannot know that the holder is gone, so it asks the network.
    async fn take(&mut self, interface: &str, has_majority: bool) -> Result<(), String> {
        if !has_majority && self.helper.is_used(self.address, interface).await? {
            sleep(UPKEEP).await;
            return Ok(());
        }
        self.probed = Instant::now();
        self.helper.hold(self.address, interface).await?;
        tracing::info!(address = %self.address, "holding the cluster's address");
        self.round = self.round.saturating_add(has_majority.into());
        let now = Instant::now();
        self.hold =
            Some(Hold { round: if has_majority { self.round } else { 0 }, since: now, announced: now });
        Ok(())
    }

    async fn keep(&mut self, interface: &str, has_majority: bool, others: &[Claim]) -> Result<(), String> {
        if !has_majority || self.is_contested || self.probed.elapsed() >= RENEWAL {
            self.probed = Instant::now();
            self.is_contested = self.helper.is_used(self.address, interface).await?;
        }
        if self.is_contested && !has_majority {
            return self.release().await;
        }
        let Some(hold) = &mut self.hold else { return Ok(()) };
        // Clients may have learned of a rival, so the announcements go on for a while after it has gone.
        if holder(others).is_some() {
            hold.since = Instant::now();
        }
        let is_due = hold.since.elapsed() < EAGER_TIME || hold.announced.elapsed() >= RENEWAL;
        if is_due || !network::is_assigned(self.address) {
            hold.announced = Instant::now();
            self.helper.hold(self.address, interface).await?;
        }
        Ok(())
    }

    async fn release(&mut self) -> Result<(), String> {
        self.is_contested = false;
        if self.hold.take().is_none() {
            return Ok(());
        }
        tracing::info!(address = %self.address, "releasing the cluster's address");
        self.helper.release().await
    }

    fn report(&mut self) {
        let mut claims = self.others(&self.state.cluster.peers());
        claims.extend(self.hold.is_some().then(|| self.claim()));
        let holder = holder(&claims).map(|claim| self.state.name_of(claim.node));
        if holder.is_some() {
            self.held = Instant::now();
        }
        *self.state.monitor.address.lock() = Some(AddressReport {
            address: self.address,
            holder,
            is_paused: false,
            is_missing: self.held.elapsed() >= VACANCY_MAX,
            is_contested: self.is_contested,
            obstacle: self.obstacle.clone(),
        });
    }
}
