//! Fetches snapshots from peers: the one that a takeover restores, and the tip of a rival branch.

use std::sync::Arc;
use std::time::Duration;

use sustain_gossip::{ErrorKind, GatherError, RemoteSnapshot, Started};
use sustain_proto::{RegionName, SnapshotId, Term};
use sustain_store::internal::{SnapshotInUse, use_snapshot};
use sustain_store::{NoProgress, error_chain};
use tokio::task::AbortHandle;

use super::Context;
use crate::events::Happening;
use crate::logic::Input;
use crate::service::command::Command;
use crate::service::types::{ProblemKind, VmSettings};

pub(crate) struct Fetcher {
    /// The regions that may be fetched after the VM has resumed.
    lazy_regions: Vec<RegionName>,
    takeover: Option<AbortHandle>,
    /// The snapshot of the takeover, until its VM runs. The lost primary's last rebase may arrive in the meantime, and
    /// would prune it.
    in_use: Option<SnapshotInUse>,
    /// A partly fetched snapshot that can be restored, until the VM is prepared from it.
    startable: Option<(Term, Arc<RemoteSnapshot>)>,
    branch: Option<AbortHandle>,
}

/// Whether a gather failed because this node's store cannot be written.
fn is_store_failure(error: &GatherError) -> bool {
    let is_about_snapshot =
        matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound | ErrorKind::Refused);
    matches!(error, GatherError::Store { .. }) && !is_about_snapshot
}

impl Fetcher {
    pub(crate) fn new(settings: &VmSettings) -> Self {
        Self {
            lazy_regions: settings.lazy_regions(),
            takeover: None,
            in_use: None,
            startable: None,
            branch: None,
        }
    }

    pub(crate) fn reconfigure(&mut self, settings: &VmSettings) {
        self.lazy_regions = settings.lazy_regions();
    }

    /// Fetches enough of a snapshot to restore it in `term`.
    pub(crate) fn start_takeover(&mut self, cx: &Context, term: Term, snapshot: SnapshotId) {
        self.in_use = Some(use_snapshot(&cx.store, snapshot));
        let (cluster, inbox) = (cx.cluster.clone(), cx.inbox.clone());
        let (events, service) = (cx.events.clone(), cx.service.clone());
        let (lazy, backoff) = (self.lazy_regions.clone(), Duration::from_millis(cx.timing.poll_ms));
        self.takeover = Some(cx.spawn(async move {
            Some(match cluster.gather_to_start(snapshot, lazy).await {
                Ok(Started { report, remote: None }) => {
                    let bytes_fetched = report.bytes_fetched;
                    events.add(Happening::Gathered { service, snapshot, bytes_fetched });
                    Command::Input(Input::Gathered { term })
                }
                Ok(Started { report, remote: Some(remote) }) => {
                    let (bytes_fetched, bytes_left) = (report.bytes_fetched, remote.bytes_left());
                    events.add(Happening::Startable { service, snapshot, bytes_fetched, bytes_left });
                    Command::Startable { term, remote: remote.into() }
                }
                Err(error) => {
                    let what = error_chain(&error);
                    let _ = inbox.send(Command::Problem(ProblemKind::Gather, what.clone())).await;
                    events.add(Happening::Problem { service: Some(service), what: what.clone() });
                    if is_store_failure(&error) {
                        Command::NodeFailed(term, what)
                    } else {
                        tokio::time::sleep(backoff).await;
                        Command::Input(Input::GatherFailed { term, snapshot })
                    }
                }
            })
        }));
    }

    pub(crate) fn set_startable(&mut self, term: Term, remote: Arc<RemoteSnapshot>) {
        self.startable = Some((term, remote));
    }

    /// The snapshot for the takeover in `term`, if part of it is still on peers.
    pub(crate) fn take_startable(&mut self, term: Term) -> Option<Arc<RemoteSnapshot>> {
        self.startable.take().filter(|(of, _)| *of == term).map(|(_, remote)| remote)
    }

    /// Lets the store prune the snapshot of a takeover that has ended.
    pub(crate) fn release_snapshot(&mut self) {
        self.in_use = None;
    }

    pub(crate) fn abort_takeover(&mut self) {
        if let Some(task) = self.takeover.take() {
            task.abort();
        }
        self.startable = None;
    }

    /// Fetches the tip of another branch, unless such a fetch is running.
    pub(crate) fn fetch_branch(&mut self, cx: &Context, snapshot: SnapshotId) {
        if self.branch.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let (cluster, cancel) = (cx.cluster.clone(), cx.cancel.clone());
        self.branch = Some(cx.spawn(async move {
            let gathered =
                cancel.run_until_cancelled(Box::pin(cluster.gather(snapshot, Arc::new(NoProgress)))).await?;
            let log = |error: &GatherError| {
                tracing::debug!(error = error_chain(error), "cannot fetch another branch")
            };
            gathered.inspect_err(log).ok().map(|_| Command::Refresh)
        }));
    }
}
