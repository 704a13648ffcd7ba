//! An entry node's end of the tunnel: keeps it attached to whichever VM serves the clients.

use std::future::{pending, poll_fn};
use std::io;
use std::sync::Arc;

use sustain_gateway::Entry;
use sustain_gossip::{Cluster, RequestError};
use sustain_proto::ServiceName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::entry::{SharedEntry, Way};
use super::tunnel::{self, NO_GATEWAY};
use super::{Stream, WaitingClients, changed};
use crate::limits::{CLIENT_PATIENCE, CLIENT_RETRY, GATEWAY_RECHECK, TUNNEL_BATCH_BYTES};
use crate::service::commit::{Target, Upstream};

pub(crate) struct Uplink {
    pub(crate) service: ServiceName,
    pub(crate) cluster: Cluster,
    pub(crate) entry: Arc<SharedEntry>,
    pub(crate) target: watch::Receiver<Target>,
    pub(crate) waiting: WaitingClients,
    pub(crate) tasks: TaskTracker,
    pub(crate) cancel: CancellationToken,
}

/// A tunnel, and the target that it leads to.
type Link = (Box<dyn Stream>, Upstream, Target);

impl Uplink {
    /// Runs until cancelled.
    pub(crate) async fn run(self) {
        tokio::select! {
            () = self.cancel.cancelled() => {}
            () = self.follow(rand::random()) => {}
            () = self.watch_outages() => {}
        }
    }

    async fn follow(&self, id: u64) {
        let (mut link, mut previous) = (self.establish(id).await, None);
        loop {
            let (stream, upstream, chosen) = link;
            self.entry.attach(previous.replace(upstream) == Some(upstream) && !upstream.is_copy());
            // A former primary is still read, for its goodbye.
            let next = async {
                let _ = changed(&mut self.target.clone(), &chosen).await;
                self.fence();
                self.establish(id).await
            };
            let ended = tokio::select! {
                biased;
                error = self.exchange(stream, upstream) => Err(error),
                next = next => Ok(next),
            };
            link = match ended {
                Ok(next) => next,
                Err(error) => {
                    tracing::debug!(service = %self.service, %error, "the tunnel ended");
                    self.fence();
                    self.rest(&chosen).await;
                    self.establish(id).await
                }
            };
        }
    }

    fn fence(&self) {
        self.entry.with(Entry::fence);
        self.entry.way.send_replace(None);
    }

    /// Waits before another attempt, unless the target changes.
    async fn rest(&self, chosen: &Target) {
        let _ = timeout(CLIENT_RETRY, changed(&mut self.target.clone(), chosen)).await;
    }

    /// Returns a tunnel to the current target, as soon as there is one.
    async fn establish(&self, id: u64) -> Link {
        let mut target = self.target.clone();
        loop {
            let chosen = target.borrow_and_update().clone();
            tokio::select! {
                biased;
                result = changed(&mut target, &chosen) => if result.is_err() { pending().await },
                (stream, upstream) = self.reach(&chosen, id) => return (stream, upstream, chosen),
            }
            self.entry.way.send_replace(None);
        }
    }

    /// Does not return while the target takes no tunnel.
    async fn reach(&self, chosen: &Target, id: u64) -> (Box<dyn Stream>, Upstream) {
        loop {
            let attempt = match chosen {
                Target::Hold => pending().await,
                Target::Refuse => {
                    self.entry.fail();
                    pending().await
                }
                Target::Local(upstream, _) => (self.reach_here(chosen, id), *upstream),
                Target::Remote(upstream) if upstream.is_copy() => pending().await,
                Target::Remote(upstream) => (self.reach_peer(upstream, id).await, *upstream),
            };
            match attempt {
                (Ok(Some(stream)), upstream) => return (stream, upstream),
                (Ok(None), upstream) => {
                    self.entry.fail();
                    self.entry.way.send_replace(Some(Way::Plain(upstream)));
                    // A restart may give the VM a gateway, which other nodes do not see in the target.
                    sleep(GATEWAY_RECHECK).await;
                }
                (Err(error), _) => tracing::debug!(service = %self.service, %error, "cannot open the tunnel"),
            }
            sleep(CLIENT_RETRY).await;
        }
    }

    /// Returns none if the VM has no gateway.
    fn reach_here(&self, chosen: &Target, id: u64) -> io::Result<Option<Box<dyn Stream>>> {
        let Target::Local(_, ports) = chosen else { return Ok(None) };
        let Some(gateway) = ports.gateway() else { return Ok(None) };
        let attached =
            gateway.attach(*self.cluster.node_id().as_bytes(), id).ok_or(io::ErrorKind::NotConnected)?;
        let (ours, theirs) = tokio::io::duplex(TUNNEL_BATCH_BYTES);
        let (gate, target, chosen) = (ports.gate().cloned(), self.target.clone(), chosen.clone());
        // It ends when this end is dropped.
        self.tasks.spawn(async move {
            tunnel::serve(theirs, attached, gate.as_ref(), target, &chosen, || None).await
        });
        Ok(Some(Box::new(ours)))
    }

    async fn reach_peer(&self, upstream: &Upstream, id: u64) -> io::Result<Option<Box<dyn Stream>>> {
        // The sender is in `self`.
        drop(self.entry.is_used.subscribe().wait_for(|is_used| *is_used).await);
        match self.cluster.open_tunnel(upstream.term.node, self.service.clone(), id).await {
            Ok(stream) => Ok(Some(Box::new(stream))),
            Err(RequestError::Refused { reason, .. }) if reason == NO_GATEWAY => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Passes messages both ways until the tunnel ends.
    async fn exchange(&self, stream: Box<dyn Stream>, upstream: Upstream) -> io::Error {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let receive = async {
            let (mut buffer, mut was_attached) = (vec![0; TUNNEL_BATCH_BYTES], false);
            loop {
                let count = match reader.read(&mut buffer).await {
                    Ok(0) => return io::ErrorKind::UnexpectedEof.into(),
                    Ok(count) => count,
                    Err(error) => return error,
                };
                match self.entry.receive(&buffer[..count]) {
                    Ok(true) if !std::mem::replace(&mut was_attached, true) => {
                        self.entry.way.send_replace(Some(Way::Tunnel(upstream)));
                    }
                    Ok(_) => {}
                    Err(error) => return io::Error::other(error),
                }
            }
        };
        // After an error the reading side still gets what has arrived.
        let send = async {
            let mut out = Vec::new();
            while writer.write_all(&out).await.is_ok() {
                out = Vec::new();
                poll_fn(|context| self.entry.poll_take(context, &mut out)).await;
            }
            pending().await
        };
        tokio::select! {
            error = receive => error,
            error = send => error,
        }
    }

    /// Resets the connections when there has been no tunnel for too long.
    async fn watch_outages(&self) {
        let (mut way, is_up) =
            (self.entry.way.subscribe(), |way: &Option<Way>| matches!(way, Some(Way::Tunnel(_))));
        while way.wait_for(|way| !is_up(way)).await.is_ok() {
            let has_expired = timeout(CLIENT_PATIENCE, way.wait_for(is_up)).await.is_err();
            if has_expired && self.waiting.extension(CLIENT_PATIENCE).is_none() {
                self.entry.fail();
            }
        }
    }
}
