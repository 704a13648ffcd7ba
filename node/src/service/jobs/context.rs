//! The resources that all jobs of a service share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sustain_failover::Timing;
use sustain_gossip::Cluster;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{NodeId, ServiceName};
use sustain_store::Store;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clock::Monotonic;
use crate::events::{EventLog, Happening};
use crate::names::Names;
use crate::replica::scrub::ScrubWatch;
use crate::service::command::Command;
use crate::service::commit::SharedLog;
use crate::service::types::sites::Sites;
use crate::service::types::{Notes, ProblemKind, Problems, UnreadableLog};

pub(crate) struct Context {
    pub(crate) service: ServiceName,
    pub(crate) timing: Timing,
    /// The time between snapshots.
    pub(crate) interval: Duration,
    /// The node losses, besides the primary, that a durable snapshot must survive.
    pub(crate) tolerance: u32,
    pub(crate) sites: Sites,
    pub(crate) clock: Monotonic,
    pub(crate) cluster: Cluster,
    pub(crate) peers: Vec<NodeId>,
    pub(crate) names: Names,
    pub(crate) store: Store,
    pub(crate) scrub: Arc<ScrubWatch>,
    pub(crate) log: Arc<SharedLog>,
    /// The service's snapshots in the store, as last listed. Those over a base that is partly on peers are not `whole`.
    pub(crate) held: Vec<SnapshotSummary>,
    /// The notes of each peer's last view. A peer of an older release has none.
    pub(crate) notes: BTreeMap<NodeId, Notes>,
    pub(crate) unreadable_logs: BTreeMap<NodeId, UnreadableLog>,
    pub(crate) problems: Problems,
    pub(crate) events: Arc<EventLog>,
    /// The driver's inbox.
    pub(crate) inbox: mpsc::Sender<Command>,
    pub(crate) tasks: TaskTracker,
    pub(crate) cancel: CancellationToken,
}

impl Context {
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// The timeout of a control request to a peer.
    pub(super) const fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.timing.claim_ms)
    }

    /// Runs `work` in a task, and sends its result, if any, to the driver.
    pub(crate) fn spawn(&self, work: impl Future<Output = Option<Command>> + Send + 'static) -> AbortHandle {
        let inbox = self.inbox.clone();
        let task = self.tasks.spawn(async move {
            if let Some(command) = work.await {
                // Fails only if the driver has ended.
                let _ = inbox.send(command).await;
            }
        });
        task.abort_handle()
    }

    /// Logs a problem as an event, without showing it in the status.
    pub(crate) fn warn(&self, what: impl Into<String>) {
        self.events.add(Happening::Problem { service: Some(self.service.clone()), what: what.into() });
    }

    /// Shows a problem in the status, without logging it.
    pub(crate) fn show(&mut self, kind: ProblemKind, what: String) {
        self.problems.set(kind, what, self.clock.now_ms());
    }

    /// Shows a problem in the status and logs it.
    pub(crate) fn raise(&mut self, kind: ProblemKind, what: String) {
        self.show(kind, what.clone());
        self.warn(what);
    }

    /// Sets, updates or clears a problem that is checked repeatedly. Only its onset is logged.
    pub(crate) fn track(&mut self, kind: ProblemKind, what: Option<String>) {
        match what {
            None => self.problems.clear(&[kind]),
            Some(what) if self.problems.has(kind) => self.show(kind, what),
            Some(what) => self.raise(kind, what),
        }
    }
}
