//! Fetches snapshots from peers: the one that a takeover restores, and the tip of a rival branch.

use std::sync::Arc;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_failover::Input;
use sustain_gossip::{Cluster, ErrorKind, GatherError, RemoteSnapshot, Started};
use sustain_proto::{RegionName, ServiceName, SnapshotId, Term};
use sustain_store::{NoProgress, SnapshotInUse, Store};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::Context;
use crate::events::{EventLog, Happening};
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

/// The task that fetches the snapshot of a takeover.
struct Gather {
    service: ServiceName,
    cluster: Cluster,
    store: Store,
    inbox: mpsc::Sender<Command>,
    events: Arc<EventLog>,
    lazy_regions: Vec<RegionName>,
    /// The pause between a failure and the next election.
    backoff: Duration,
}

impl Gather {
    /// Fetches enough of a snapshot to restore it in `term`, and returns the outcome for the driver.
    async fn run(self, term: Term, snapshot: SnapshotId) -> Command {
        let service = self.service.clone();
        match Box::pin(self.cluster.gather_to_start(snapshot, self.lazy_regions.clone())).await {
            Ok(Started { report, remote: None }) => {
                let bytes_fetched = report.bytes_fetched;
                self.events.add(Happening::Gathered { service, snapshot, bytes_fetched });
                Command::Input(Input::Gathered { term })
            }
            Ok(Started { report, remote: Some(remote) }) => {
                let bytes_fetched = report.bytes_fetched;
                let bytes_left = remote.bytes_left();
                self.events.add(Happening::Startable { service, snapshot, bytes_fetched, bytes_left });
                Command::Startable { term, remote: remote.into() }
            }
            Err(error) => self.failed(term, snapshot, &error).await,
        }
    }

    /// Returns the outcome of a gather that has failed, and reports the error unless a rebase explains it.
    async fn failed(self, term: Term, snapshot: SnapshotId, error: &GatherError) -> Command {
        if let Some(current) = self.new_id(snapshot).await {
            tracing::info!(
                service = %self.service, former = %snapshot.short(), current = %current.short(),
                "a rebase has renamed the snapshot of the takeover"
            );
            return Command::Input(Input::Renamed { term, former: snapshot, current });
        }
        let what = error_chain(error);
        let _ = self.inbox.send(Command::Problem(ProblemKind::Gather, what.clone())).await;
        self.events.add(Happening::Problem { service: Some(self.service), what: what.clone() });
        if is_store_failure(error) {
            return Command::NodeFailed(term, what);
        }
        tokio::time::sleep(self.backoff).await;
        Command::Input(Input::GatherFailed { term, snapshot })
    }

    /// The ID of a snapshot in the local store, if a rebase has changed it.
    async fn new_id(&self, former: SnapshotId) -> Option<SnapshotId> {
        let store = self.store.clone();
        let resolved = tokio::task::spawn_blocking(move || store.resolve(&former.to_string())).await;
        resolved.ok()?.ok().filter(|current| *current != former)
    }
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
        self.in_use = Some(cx.store.use_snapshot(snapshot));
        let gather = Gather {
            service: cx.service.clone(),
            cluster: cx.cluster.clone(),
            store: cx.store.clone(),
            inbox: cx.inbox.clone(),
            events: cx.events.clone(),
            lazy_regions: self.lazy_regions.clone(),
            backoff: Duration::from_millis(cx.timing.poll_ms),
        };
        self.takeover = Some(cx.spawn(async move { Some(gather.run(term, snapshot).await) }));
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

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::num::NonZeroU16;

    use sustain_gossip::{BoxFuture, ClusterConfig, Handler, IncomingForward, NodeKey, Share, Tuning};
    use sustain_proto::wire::{Message, Request, Response};
    use sustain_proto::{Details, NodeId};
    use sustain_store::{FileSource, PushLineage, PushRequest, StoreOptions};

    use super::*;

    /// The handler of a node without peers.
    struct Alone;

    impl Handler for Alone {
        fn message(&self, _: NodeId, _: Message) {}

        fn control(&self, _: NodeId, _: Request) -> BoxFuture<Response> {
            Box::pin(async { Response::Agreed })
        }

        fn connect(
            &self,
            _: NodeId,
            _: ServiceName,
            _: NonZeroU16,
            incoming: IncomingForward,
        ) -> BoxFuture<()> {
            Box::pin(incoming.refuse("there are no services"))
        }

        fn peer_changed(&self, _: NodeId, _: bool) {}

        fn imported(&self, _: Vec<SnapshotId>) {}

        fn level(&self, _: ServiceName, _: SnapshotId, _: Option<u32>) {}
    }

    fn start_cluster(store: &Store) -> Cluster {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let settings = ClusterConfig {
            key: NodeKey::generate().unwrap(),
            cluster: "test".to_owned(),
            listen: address,
            own: Details { name: "node".to_owned(), address, domain: String::new(), priority: 1 },
            peers: Vec::new(),
            roster: None,
            tuning: Tuning::default(),
            share: Share::default(),
        };
        Cluster::start_on(socket, settings, store.clone(), Arc::new(Alone)).unwrap()
    }

    #[tokio::test]
    async fn a_gather_finds_the_new_id_of_a_snapshot_that_a_rebase_has_promoted_or_rewritten() {
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions { create: true, ..StoreOptions::default() };
        let store = Store::open(&directory.path().join("store"), options).unwrap();
        let service = ServiceName::new("mail").unwrap();
        let node = NodeId::from_bytes([1; 32]);
        let [dropped, promoted, rewritten] = [1, 2, 3].map(|byte| {
            let path = directory.path().join("state");
            std::fs::write(&path, [byte; 100]).unwrap();
            let lineage = PushLineage::ContinueNewest { node, nonce: 1 };
            let request = PushRequest { service: service.clone(), lineage, time_ms: 0 };
            let mut push = store.begin_push(request).unwrap();
            push.ingest(&RegionName::new("state").unwrap(), &FileSource::open(&path).unwrap()).unwrap();
            push.commit().unwrap().snapshot
        });
        store.rebase(&service, Some(promoted)).unwrap();

        let cluster = start_cluster(&store);
        let (inbox, mut problems) = mpsc::channel(8);
        let gather = async |snapshot| {
            let gather = Gather {
                service: service.clone(),
                cluster: cluster.clone(),
                store: store.clone(),
                inbox: inbox.clone(),
                events: Arc::default(),
                lazy_regions: Vec::new(),
                backoff: Duration::ZERO,
            };
            match gather.run(Term { counter: 2, node, nonce: 2 }, snapshot).await {
                Command::Input(input) => input,
                _ => panic!("the outcome is no input"),
            }
        };
        for (former, seq) in [(promoted, 2), (rewritten, 3)] {
            let outcome = gather(former).await;
            let Input::Renamed { current, .. } = outcome else { panic!("{outcome:?}") };
            assert_eq!(store.manifest(current).unwrap().0.seq, seq);
            assert!(matches!(gather(current).await, Input::Gathered { .. }));
        }
        assert!(problems.try_recv().is_err());
        assert!(matches!(gather(dropped).await, Input::GatherFailed { .. }));
        assert!(matches!(problems.try_recv(), Ok(Command::Problem(ProblemKind::Gather, _))));
        cluster.shutdown().await;
    }
}
