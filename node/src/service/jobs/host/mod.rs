//! Whether this node and its peers could take over a service, and the handover of a primary whose disk is full.

pub(crate) mod definition;
pub(crate) mod monitor;
pub(crate) mod reserve;

use serde::{Deserialize, Serialize};
use sustain_proto::wire::Readiness;
use sustain_proto::{NodeId, Term, limits};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::host::definition::{Definition, difference};
use super::host::monitor::{Findings, Orders, watch_host};
use super::host::reserve::ReserveDisk;
use crate::logic::Role;
use crate::logic::branches::{Conditions, Input};
use crate::service::driver::Driver;
use crate::service::types::trouble::Trouble;
use crate::service::vm::thread::VmSettings;

/// The bounds of the space that a primary reserves for its last snapshot. Guesses.
const RESERVE_BYTES: (u64, u64) = (64 << 20, 1 << 30);

/// Within these bounds the reserve is this many times the largest snapshot taken here.
const RESERVE_SNAPSHOTS: u64 = 2;

/// The primary's problems that every node shows.
const SHARED: [Trouble; 4] = [Trouble::Snapshot, Trouble::Rebase, Trouble::Merge, Trouble::Lag];

/// A node that has the service in its configuration and is not its primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Standby {
    /// The node's id.
    pub id: NodeId,
    /// The node's name.
    pub node: String,
    /// Why it could not take over now; none if it could.
    pub obstacle: Option<String>,
}

/// The state of this host.
pub(crate) struct Host {
    definition: Definition,
    /// How the definition differed from that of the last primary.
    difference: Option<String>,
    orders: watch::Sender<Orders>,
    findings: watch::Receiver<Findings>,
    /// A failure of this node's own, and until when it disqualifies the node.
    failure: Option<(String, u64)>,
    largest_snapshot_bytes: u64,
    /// Why the guest's clock is not kept in step with the host's.
    pub(crate) clock_warning: Option<String>,
    /// The last snapshot failed for lack of space.
    pub(crate) is_out_of_space: bool,
    /// No other evacuation starts before then.
    evacuated_until_ms: u64,
}

impl Host {
    pub(crate) fn watch(
        definition: Definition,
        settings: &VmSettings,
        disk: ReserveDisk,
        tasks: &TaskTracker,
    ) -> Self {
        let ((orders, ordered), (found, findings)) =
            (watch::channel(Orders::default()), watch::channel(Findings::default()));
        tasks.spawn(watch_host(settings.clone(), disk, ordered, found));
        Self {
            definition,
            difference: None,
            orders,
            findings,
            failure: None,
            clock_warning: None,
            largest_snapshot_bytes: 0,
            is_out_of_space: false,
            evacuated_until_ms: 0,
        }
    }

    pub(crate) fn snapshot_stored(&mut self, bytes: u64) {
        self.largest_snapshot_bytes = self.largest_snapshot_bytes.max(bytes);
        self.is_out_of_space = false;
    }

    fn definition(&self) -> Definition {
        let accel =
            self.findings.borrow().accel.map(|accel| ("accelerator".to_owned(), accel.as_str().to_owned()));
        self.definition.iter().cloned().chain(accel).collect()
    }

    /// Why this node does not stand in elections.
    fn disqualification(&self) -> Option<String> {
        let failure = || self.failure.as_ref().map(|(what, _)| what.clone());
        self.findings.borrow().disk_shortage.clone().or_else(failure)
    }

    /// Why it stands only after all others. These findings may be outdated, so they must not keep the service down.
    pub(crate) fn doubt(&self) -> Option<String> {
        let findings = self.findings.borrow();
        let replica = findings.replica_error.as_ref().map(|why| format!("it cannot store snapshots: {why}"));
        self.difference.clone().or_else(|| findings.driver_error.clone()).or(replica)
    }
}

/// Bounds a text from or for a peer, and makes it safe to print.
pub(crate) fn printable(text: &str) -> String {
    let kept = text.char_indices().take_while(|(at, _)| *at < limits::MESSAGE_TEXT_BYTES_MAX);
    kept.map(|(_, character)| if character.is_control() { ' ' } else { character }).collect()
}

impl Driver {
    pub(crate) fn conditions(&self) -> Conditions {
        Conditions {
            has_waiting_client: self.waiting.any(),
            is_disqualified: self.host.disqualification().is_some() || self.cluster.is_refused_as_duplicate(),
            is_last_resort: self.host.doubt().is_some(),
            is_busy: self.leaving.is_some() || self.merger.joining.is_some(),
        }
    }

    /// What the peers are told.
    pub(crate) fn readiness(&self) -> Readiness {
        let lasting = self.troubles.first_of(&[Trouble::Host, Trouble::Key]).map(str::to_owned);
        let obstacle = lasting.or_else(|| self.host.disqualification()).or_else(|| self.host.doubt());
        let obstacle = obstacle.or_else(|| self.troubles.first_of(&[Trouble::Start]).map(str::to_owned));
        let Findings { disk_shortage, replica_error, .. } = self.host.findings.borrow().clone();
        Readiness {
            obstacle: obstacle.as_deref().map(printable),
            is_full: disk_shortage.is_some() || replica_error.is_some(),
            problem: self.troubles.first_of(&SHARED).map(printable),
            definition: self.host.definition(),
        }
    }

    /// All standbys by name, this node included.
    pub(crate) fn standbys(&self) -> Vec<Standby> {
        let (own, primary) = (self.cluster.node_id(), self.machine.live_primary(self.clock.now_ms()));
        let obstacle = |id: NodeId| match self.machine.last_view(&id) {
            _ if id == own => self.readiness().obstacle,
            _ if !self.machine.reaches(&id) => Some("it is unreachable".to_owned()),
            view => view?.readiness.obstacle.as_deref().map(printable),
        };
        let nodes = self.peers.iter().copied().chain([own]);
        let nodes = nodes
            .filter(|id| primary.is_none_or(|term| term.node != *id) && !self.machine.is_storage_only(id));
        let mut standbys: Vec<Standby> =
            nodes.map(|id| Standby { id, node: self.names.of(&id), obstacle: obstacle(id) }).collect();
        standbys.sort_by(|one, other| one.node.cmp(&other.node));
        standbys
    }

    /// Updates the problems that concern other nodes.
    pub(crate) fn note_readiness(&mut self) {
        let (now_ms, own) = (self.clock.now_ms(), self.cluster.node_id());
        // A full disk explains the failure, and disqualifies the node only for as long as it lasts.
        let is_explained = self.host.findings.borrow().disk_shortage.is_some();
        self.host.failure.take_if(|(_, until_ms)| is_explained || now_ms >= *until_ms);
        let primary = self.machine.live_primary(now_ms).map(|term| term.node);
        // A failed takeover is history once the service runs elsewhere and this node may try again.
        if primary.is_some_and(|node| node != own) && self.machine.eligible(now_ms) {
            self.troubles.end(&[Trouble::Start, Trouble::Gather, Trouble::Lost]);
        }
        let theirs = primary.and_then(|node| self.machine.last_view(&node)).map(|view| &view.readiness);
        if primary.is_some() {
            self.host.difference =
                theirs.and_then(|theirs| difference(&self.host.definition(), &theirs.definition));
        }
        let problem = primary.zip(theirs.and_then(|theirs| theirs.problem.as_deref()));
        let problem = problem
            .map(|(node, what)| format!("on the primary {}: {}", self.names.of(&node), printable(what)));
        self.report_trouble(Trouble::Primary, problem);
        // The cluster has logged it.
        match self.cluster.duplicate_identities().pop() {
            Some(what) => self.troubles.begin(Trouble::Duplicate, what, now_ms),
            None => self.troubles.end(&[Trouble::Duplicate]),
        }
        // An unreachable node is the cluster's problem, until it makes this service less durable.
        let reachable =
            self.standbys().into_iter().filter(|one| one.id == own || self.machine.reaches(&one.id));
        let unready: Vec<String> = reachable
            .filter_map(|one| Some(format!("{} could not take over: {}", one.node, one.obstacle?)))
            .collect();
        self.report_trouble(Trouble::Standby, (!unready.is_empty()).then(|| unready.join("; ")));
    }

    /// A takeover failed for a reason that lies in this node.
    pub(crate) fn node_failed(&mut self, term: Term, what: String) {
        if self.machine.state().reign().is_some_and(|reign| reign.term == term) {
            self.host.failure = Some((what, self.clock.now_ms() + self.timing.penalty_ms));
            self.input(Input::NodeFailed { term });
        }
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.host.is_out_of_space || self.host.findings.borrow().disk_shortage.is_some()
    }

    /// Keeps the reserve while the VM runs. When the disk fills, spends it on a last snapshot and hands over.
    pub(crate) fn manage_reserve(&mut self) {
        let now_ms = self.clock.now_ms();
        let is_serving =
            self.machine.role() == Role::Server && self.leaving.is_none() && !self.machine.is_switching();
        let has_successor = || self.machine.views(now_ms).any(|(_, view)| view.readiness.obstacle.is_none());
        let evacuates =
            is_serving && self.is_disk_full() && now_ms >= self.host.evacuated_until_ms && has_successor();
        if evacuates {
            self.host.evacuated_until_ms = now_ms + 2 * self.timing.penalty_ms;
            if self.host.disqualification().is_none() {
                let what = "no space left for a snapshot".to_owned();
                self.host.failure = Some((what, now_ms + self.timing.claim_ms + self.timing.penalty_ms));
            }
        } else if !is_serving && self.leaving.is_none() && !self.is_disk_full() {
            self.host.evacuated_until_ms = 0;
        }
        let wanted_bytes = self.host.largest_snapshot_bytes.saturating_mul(RESERVE_SNAPSHOTS);
        let orders = Orders {
            reserve_bytes: if is_serving && !evacuates {
                wanted_bytes.clamp(RESERVE_BYTES.0, RESERVE_BYTES.1)
            } else {
                0
            },
            has_evacuated: now_ms < self.host.evacuated_until_ms,
            has_vm: self.machine.state().kept_reign().is_some(),
        };
        self.host.orders.send_if_modified(|before| std::mem::replace(before, orders) != orders);
        if evacuates {
            self.problem("the disk is full: handing the service over to a standby".to_owned());
            self.begin_leaving(None);
        }
    }
}
