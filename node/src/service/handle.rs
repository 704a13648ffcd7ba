//! What the rest of the node holds of a service: a way to reach its task, and where its clients go.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use sustain_gossip::RemoteSnapshot;
use sustain_proto::wire::{Ballot, Call, Reply, SnapshotSummary};
use sustain_proto::{Forks, Held, KeyId, NodeId, ServiceName, SnapshotId, Stored, Term, TermOrigin};
use sustain_vmdriver::PortForward;
use tokio::sync::{mpsc, oneshot, watch};

use super::driver::fate::Fate;
use super::jobs::copy::CopyNote;
use super::jobs::drill::{DrillAnswer, DrillReport};
use super::jobs::merge::export::MergeError;
use super::jobs::merge::losses::{GivingUp, Loss, LossAnswer};
use super::proxy::copies::Copies;
use super::proxy::replay::{Followed, Newest};
use super::proxy::waiting::WaitingClients;
use super::types::output_gate::OutputGate;
use super::types::trouble::Trouble;
use super::vm::messages::VmCommand;
use super::{ServiceHealth, ServiceStatus};
use crate::logic::branches::Input;
use crate::logic::{Event, Head};

/// Where clients are sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    /// There is no server now, or clients wait for another reason.
    Nowhere,
    /// Clients are turned away.
    Refusing,
    /// The VM runs here, and its ports are reached like this.
    Here(Followed, Ports),
    /// Another node serves.
    Node(Followed),
}

impl Target {
    /// The reign of the server, if there is one.
    pub(crate) fn followed(&self) -> Option<Followed> {
        match self {
            Self::Nowhere | Self::Refusing => None,
            Self::Here(followed, _) | Self::Node(followed) => Some(*followed),
        }
    }
}

/// The ports of a VM that runs on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ports(Arc<[PortForward]>, Option<OutputGate>);

impl Ports {
    /// As the VM's driver says.
    pub(crate) fn new(forwards: &[PortForward]) -> Self {
        Self(forwards.into(), None)
    }

    /// The same ports behind a new output gate, for the primary's VM.
    pub(crate) fn gated(self) -> Self {
        Self(self.0, Some(OutputGate::default()))
    }

    /// The same ports for a probe, whose answers are not client traffic.
    pub(crate) fn ungated(&self) -> Self {
        Self(self.0.clone(), None)
    }

    pub(crate) const fn gate(&self) -> Option<&OutputGate> {
        self.1.as_ref()
    }

    /// Where the port with this number inside the guest is reached on this machine.
    pub(crate) fn address(&self, guest_port: NonZeroU16) -> Option<SocketAddr> {
        let forward = self.0.iter().find(|forward| forward.guest_port == guest_port.get());
        forward.map(|forward| forward.host)
    }
}

/// What the service's task is asked or told.
pub(crate) enum Command {
    Event(Event),
    Input(Input),
    /// This node's catalog of a term lacks the term's last snapshot.
    Unlisted(SnapshotSummary),
    Call(Call, oneshot::Sender<Reply>),
    /// The takeover in this term failed for a reason that lies in this node.
    NodeFailed(Term, String),
    /// The outcome of pinning a branch that a resolution has left behind.
    Pinned(Result<Held, String>),
    /// The snapshots from number `seq` on have this head as an ancestor, so the stores may prune it.
    Pruned {
        term: Term,
        head: Head,
        seq: Option<u64>,
    },
    /// What restoring a snapshot takes is here, and the rest elsewhere.
    Startable {
        term: Term,
        remote: Arc<RemoteSnapshot>,
    },
    Poll {
        from: NodeId,
        lost: Option<Term>,
        answer: oneshot::Sender<Ballot>,
    },
    Claim {
        term: Term,
        origin: Option<TermOrigin>,
        answer: oneshot::Sender<Option<Term>>,
    },
    Status {
        answer: oneshot::Sender<(ServiceStatus, ServiceHealth)>,
    },
    /// A snapshot survives so many losses now.
    Level {
        snapshot: SnapshotId,
        level: Option<u32>,
    },
    /// Something is wrong that only its own task knows of.
    Trouble(Trouble, String),
    /// The node is to end.
    Leave {
        /// Told when the service may end here.
        done: oneshot::Sender<()>,
    },
    /// A peer refuses to be asked about the service.
    Refused(NodeId),
    /// The store's snapshots of this service may have changed.
    Refresh,
    /// They are these.
    Known {
        stored: Vec<Stored>,
        /// Those that were merged, as the service's servers say.
        merged: BTreeSet<Held>,
        /// The key of the newest one, if it is not here.
        lacking: Option<KeyId>,
    },
    /// The server of this term is going to hand the service over to this node; the answer is whether it can take it.
    Favour {
        term: Term,
        answer: oneshot::Sender<bool>,
    },
    /// This server is to hand the service over to that node; the answer is why it does not.
    Move {
        to: NodeId,
        answer: oneshot::Sender<Result<(), String>>,
    },
    /// That node is ready to take over from this term.
    HandOver(Term),
    /// Another node knows this of where lines parted.
    Forks(Box<Forks>),
    /// Another node asks for that.
    TellForks {
        answer: oneshot::Sender<Forks>,
    },
    /// What became of a merge that the server of this term has begun: the number of the first snapshot that has it, and
    /// its bytes.
    Joined {
        term: Term,
        head: Head,
        outcome: Result<(u64, u64), MergeError>,
    },
    /// A state that nobody has merged, and is going to, is given up.
    GiveUp {
        head: Head,
        why: String,
        answer: Option<LossAnswer>,
    },
    /// The running service's snapshots say so from this number on; none if it could not be told.
    GivenUp(Box<GivingUp>, Option<u64>),
    /// These last states of other servers are not in this node's store.
    Missing(Vec<Head>),
    /// Which snapshot is the first that has all that was done until now?
    Mark {
        answer: oneshot::Sender<Result<Held, String>>,
    },
    /// What became of that snapshot, and with it of what was done before?
    Fate {
        mark: Held,
        answer: oneshot::Sender<Fate>,
    },
    /// The service was asked whether it works: that of this reign here, or one elsewhere.
    Probed {
        term: Option<Term>,
        outcome: Result<(), String>,
    },
    /// The newest durable snapshot is to be tried here.
    Drill {
        answer: DrillAnswer,
    },
    /// What came of that; none if it was given up.
    Drilled(Option<DrillReport>),
    /// A copy of the service is to run here from now on, or none; the answer is why it can't.
    Copy {
        is_wanted: bool,
        answer: oneshot::Sender<Result<(), String>>,
    },
    /// What became of it.
    Copied(CopyNote),
    /// For the thread of the VM.
    ForVm(VmCommand),
}

/// A handle on a service's task; clones share it.
#[derive(Clone)]
pub(crate) struct ServiceHandle {
    pub(crate) name: ServiceName,
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) target: watch::Receiver<Target>,
    pub(crate) newest: watch::Receiver<Option<Newest>>,
    pub(crate) copies: Arc<Copies>,
    pub(crate) waiting: WaitingClients,
}

impl ServiceHandle {
    /// The service's name.
    #[must_use]
    pub(crate) fn name(&self) -> &ServiceName {
        &self.name
    }

    /// Hands the task an event that may be dropped when it is overwhelmed, such as a heartbeat.
    pub(crate) fn offer(&self, event: Event) {
        if self.commands.try_send(Command::Event(event)).is_err() {
            tracing::warn!(service = %self.name, "the service's task is overwhelmed or gone; an event is dropped");
        }
    }

    /// Says that the store's snapshots of this service may have changed.
    pub(crate) fn refresh(&self) {
        let _ = self.commands.try_send(Command::Refresh);
    }

    /// Says how many losses a snapshot survives now.
    pub(crate) fn level(&self, snapshot: SnapshotId, level: Option<u32>) {
        let _ = self.commands.try_send(Command::Level { snapshot, level });
    }

    /// This node's ballot for a peer that misses the server; none when the task is gone.
    pub(crate) async fn poll(&self, from: NodeId, lost: Option<Term>) -> Option<Ballot> {
        let (answer, answered) = oneshot::channel();
        self.commands.send(Command::Poll { from, lost, answer }).await.ok()?;
        answered.await.ok()
    }

    /// Tells of a peer's claim; returns the greatest term known here.
    pub(crate) async fn claim(&self, term: Term, origin: Option<TermOrigin>) -> Option<Term> {
        let (answer, answered) = oneshot::channel();
        self.commands.send(Command::Claim { term, origin, answer }).await.ok()?;
        answered.await.ok().flatten()
    }

    /// Tells that the server of a term hands the service over to this node; returns whether it can take it.
    pub(crate) async fn favour(&self, term: Term) -> bool {
        let (answer, answered) = oneshot::channel();
        self.commands.send(Command::Favour { term, answer }).await.is_ok() && answered.await.unwrap_or(false)
    }

    /// Has this node, which is the server, hand the service over to another one. Returns when that begins.
    ///
    /// # Errors
    /// Says why it can't be.
    pub(crate) async fn move_to(&self, to: NodeId) -> Result<(), String> {
        let (answer, answered) = oneshot::channel();
        let _ = self.commands.send(Command::Move { to, answer }).await;
        answered.await.unwrap_or_else(|_| Err("the node is stopping".to_owned()))
    }

    /// Has this node try whether the service would go on from its newest durable snapshot.
    ///
    /// # Errors
    /// Says why that is not tried.
    pub(crate) async fn drill(&self) -> Result<DrillReport, String> {
        let (answer, answered) = oneshot::channel();
        let _ = self.commands.send(Command::Drill { answer }).await;
        answered.await.unwrap_or_else(|_| Err("the node is stopping".to_owned()))
    }

    /// Has this node run a copy of the service besides its server, from now on, or none any more.
    ///
    /// # Errors
    /// Says why it can't.
    pub(crate) async fn copy(&self, is_wanted: bool) -> Result<(), String> {
        let (answer, answered) = oneshot::channel();
        let _ = self.commands.send(Command::Copy { is_wanted, answer }).await;
        answered.await.unwrap_or_else(|_| Err("the node is stopping".to_owned()))
    }

    /// The copies of the service that are known here.
    pub(crate) fn copies(&self) -> &Arc<Copies> {
        &self.copies
    }

    /// Has this node, which is the server, give up the last state of another server.
    ///
    /// # Errors
    /// Says why it does not.
    pub(crate) async fn declare_lost(&self, head: Head, why: String) -> Result<Loss, String> {
        let (answer, answered) = oneshot::channel();
        let _ = self.commands.send(Command::GiveUp { head, why, answer: Some(answer) }).await;
        answered.await.unwrap_or_else(|_| Err("the node is stopping".to_owned()))
    }

    /// The first snapshot of this node, the server, that has all that the service has done until now (P34).
    ///
    /// # Errors
    /// Says why there is none.
    pub(crate) async fn mark(&self) -> Result<Held, String> {
        let (answer, answered) = oneshot::channel();
        let _ = self.commands.send(Command::Mark { answer }).await;
        answered.await.unwrap_or_else(|_| Err("the service does not run here now".to_owned()))
    }

    /// What became of a snapshot, as far as this node knows; none if the node is stopping.
    pub(crate) async fn fate(&self, mark: Held) -> Option<Fate> {
        let (answer, answered) = oneshot::channel();
        self.commands.send(Command::Fate { mark, answer }).await.ok()?;
        answered.await.ok()
    }

    /// What is known here of where the service's lines parted; none if the node is stopping.
    pub(crate) async fn forks(&self) -> Option<Forks> {
        let (answer, answered) = oneshot::channel();
        self.commands.send(Command::TellForks { answer }).await.ok()?;
        answered.await.ok()
    }

    /// Has the node stand in no election from now on and, if it is the server, hand the service over. Returns when that
    /// is done or can't be.
    pub(crate) async fn leave(&self) {
        let (done, is_done) = oneshot::channel();
        if self.commands.send(Command::Leave { done }).await.is_ok() {
            let _ = is_done.await;
        }
    }

    /// The service's status; none when the task is gone.
    pub(crate) async fn status(&self) -> Option<ServiceStatus> {
        Some(self.report().await?.0)
    }

    /// Answers a call about this service.
    pub(crate) async fn call(&self, call: Call) -> Reply {
        let (answer, answered) = oneshot::channel();
        let _ = self.commands.send(Command::Call(call, answer)).await;
        answered.await.unwrap_or_else(|_| Reply::Refused("the node is stopping".to_owned()))
    }

    pub(crate) fn waiting(&self) -> WaitingClients {
        self.waiting.clone()
    }

    /// The service's status and health at one instant; none when the task is gone.
    pub(crate) async fn report(&self) -> Option<(ServiceStatus, ServiceHealth)> {
        let (answer, answered) = oneshot::channel();
        self.commands.send(Command::Status { answer }).await.ok()?;
        answered.await.ok()
    }

    /// Where clients are sent now, and every change of it.
    #[must_use]
    pub(crate) fn target(&self) -> watch::Receiver<Target> {
        self.target.clone()
    }

    /// The node that serves now, as far as this one knows.
    #[must_use]
    pub(crate) fn primary(&self) -> Option<NodeId> {
        self.target.borrow().followed().map(|followed| followed.term.node)
    }

    /// The newest snapshot that the server is known to have taken.
    #[must_use]
    pub(crate) fn newest(&self) -> watch::Receiver<Option<Newest>> {
        self.newest.clone()
    }
}
