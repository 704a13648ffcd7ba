//! Coordinates a node's shutdown with its peers, so that it stays while a primary needs it to save its guest.

use sustain_gossip::Cluster;
use sustain_proto::wire::{Call, Reply};
use sustain_proto::{NodeId, ServiceName};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::limits;
use crate::table::ServiceTable;

/// Answers a peer that is shutting down. Every service learns of that, also after one has objected.
pub(super) async fn answer(services: ServiceTable, from: NodeId) -> Reply {
    let mut reply = Reply::NoService;
    for service in services.handles() {
        if !service.release(from).await {
            reply = Reply::Busy(format!("{} is being saved", service.name()));
        }
    }
    reply
}

/// Tells all peers that this node is shutting down, and returns what one of them needs it for. A peer that does not
/// answer cannot use this node's vote either.
async fn announce(cluster: &Cluster) -> Option<String> {
    let ignored = ServiceName::new("leaving").ok()?;
    let mut calls = JoinSet::new();
    for status in cluster.peers().into_iter().filter(|status| status.reachable) {
        let cluster = cluster.clone();
        let service = ignored.clone();
        calls.spawn(async move {
            match cluster.call(status.peer.id, service, Call::Leaving, limits::LEAVING_CALL_TIMEOUT).await {
                Ok(Reply::Busy(why)) => Some(format!("{why} on {}", status.peer.name)),
                _ => None,
            }
        });
    }
    calls.join_all().await.into_iter().flatten().next()
}

/// Hands over the services that run here, and then waits until no peer needs this node, within its time to stop.
pub(super) async fn leave(cluster: &Cluster, services: &ServiceTable) {
    let deadline = Instant::now() + limits::LEAVING_TIMEOUT;
    let mut handovers = JoinSet::new();
    for service in services.handles() {
        handovers.spawn(async move { service.leave().await });
    }
    let mut has_reported = false;
    loop {
        while handovers.try_join_next().is_some() {}
        // A successor may need this node too, so only answers that follow the handovers count.
        let has_handed_over = handovers.is_empty();
        let Ok(need) = timeout_at(deadline, announce(cluster)).await else { break };
        match need {
            None if has_handed_over => return,
            Some(why) if !has_reported => {
                has_reported = true;
                tracing::info!(why, "the shutdown waits for a peer");
            }
            _ => {}
        }
        if Instant::now() >= deadline {
            break;
        }
        tokio::select! {
            () = sleep(limits::LEAVING_INTERVAL) => {}
            Some(_) = handovers.join_next() => {}
        }
    }
    tracing::warn!("the time to stop is over, although a guest is still being saved");
    handovers.join_all().await;
}
