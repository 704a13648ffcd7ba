//! Passes the entries of logs on along their routes, and keeps those for this node until their primary names them.
//!
//! Nothing here uses the disk, so a voter whose disk hangs still passes entries on. Entries that find a queue full are
//! dropped, and their primary then sends them directly.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sustain_gossip::Cluster;
use sustain_log::{Inbox, NamedAppend, Pass, Request, ToReplica};
use sustain_proto::{NodeId, ServiceName};
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::clock::Monotonic;
use crate::limits;

type Hop = (NodeId, ServiceName);

pub(crate) struct Carrier {
    clock: Monotonic,
    inbox: Mutex<Inbox>,
    arrivals: watch::Sender<()>,
    /// The queue of [`Carrier::run`], once that has started.
    outbox: Mutex<Option<mpsc::Sender<(Hop, Pass)>>>,
}

impl Carrier {
    pub(crate) fn new() -> Self {
        Self {
            clock: Monotonic::start(),
            inbox: Mutex::default(),
            arrivals: watch::Sender::default(),
            outbox: Mutex::default(),
        }
    }

    /// Sends entries to the next voter of their route, if there is one.
    pub(crate) fn send(&self, service: &ServiceName, mut pass: Pass) {
        if let (Some(node), Some(outbox)) = (pass.next_hop(), &*self.outbox.lock()) {
            let _ = outbox.try_send(((node, service.clone()), pass));
        }
    }

    /// Keeps entries that a peer has passed to this node, and passes them on.
    pub(super) fn receive(&self, service: &ServiceName, pass: Pass) {
        self.inbox.lock().put(self.clock.now_ms(), &pass);
        self.arrivals.send_replace(());
        self.send(service, pass);
    }

    /// Waits for the entries that a primary has named. Returns none if they are late.
    pub(super) async fn resolve(&self, named: &NamedAppend) -> Option<Request> {
        let deadline = Instant::now() + Duration::from_millis(named.wait_ms.into());
        let mut arrivals = self.arrivals.subscribe();
        loop {
            if let Some(request) = self.inbox.lock().take(named) {
                return Some(request);
            }
            timeout_at(deadline, arrivals.changed()).await.ok()?.ok()?;
        }
    }

    /// Keeps a stream for each hop that is in use. It runs until it is dropped.
    pub(crate) async fn run(self: Arc<Self>, cluster: Cluster) {
        let (outbox, mut outgoing) = mpsc::channel(limits::PASSES_QUEUED_MAX);
        *self.outbox.lock() = Some(outbox);
        let mut queues: BTreeMap<Hop, mpsc::Sender<Pass>> = BTreeMap::new();
        let mut streams = JoinSet::new();
        while let Some((hop, pass)) = outgoing.recv().await {
            while let Some(ended) = streams.try_join_next() {
                tracing::debug!(?ended, "a stream of passed entries has ended");
            }
            queues.retain(|_, queue| !queue.is_closed());
            if !queues.contains_key(&hop) && queues.len() < limits::LOGS_MAX {
                let (queue, passes) = mpsc::channel(limits::PASSES_QUEUED_MAX);
                streams.spawn(carry(cluster.clone(), hop.clone(), passes));
                queues.insert(hop.clone(), queue);
            }
            if let Some(queue) = queues.get(&hop) {
                let _ = queue.try_send(pass);
            }
        }
    }
}

/// Writes the entries for one hop to a stream, until that fails, stalls or has been idle for long.
async fn carry(cluster: Cluster, (node, service): Hop, mut passes: mpsc::Receiver<Pass>) -> io::Result<()> {
    let mut stream = cluster.open_log(node, service).await.map_err(io::Error::other)?;
    loop {
        let pass = tokio::select! {
            pass = timeout(limits::PASS_STREAM_IDLE, passes.recv()) => pass?,
            () = stream.aborted() => None,
        };
        let Some(pass) = pass else { return Ok(()) };
        let frame = ToReplica::Pass(pass).encode().map_err(io::Error::other)?;
        timeout(limits::PASS_STREAM_IDLE, stream.write_all(&frame)).await??;
    }
}
