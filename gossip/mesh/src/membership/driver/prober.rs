//! Drives the probe table: sends probes, receives replies, and reports changes in reachability.

use std::sync::Arc;
use std::time::Duration;

use sustain_proto::NodeId;
use sustain_proto::wire::Message;
use tokio::sync::mpsc;

use crate::membership::driver::Membership;
use crate::membership::probe::{PeerState, ProbeAction, ProbeTable};

/// An input of the prober, from a control connection.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ProbeEvent {
    /// A peer answered a probe.
    Answered { peer: NodeId, nonce: u64, at_ms: u64 },
    /// A peer announced that it is shutting down.
    Left { peer: NodeId },
}

/// Probes until the cluster stops.
pub(crate) async fn run(
    membership: Arc<Membership>,
    mut events: mpsc::Receiver<ProbeEvent>,
    mut table: ProbeTable,
) {
    loop {
        let pause_ms = table.wake_ms().saturating_sub(membership.net.now_ms());
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(pause_ms)) => {
                for action in table.tick(membership.net.now_ms()) {
                    act(&membership, &table, action);
                }
                // A reply that waits in the queue shows that its path works.
                for _ in 0..events.len() {
                    events.try_recv().into_iter().for_each(|event| take(&membership, &mut table, event));
                }
                membership.net.tick_paths();
            }
            event = events.recv() => {
                let Some(event) = event else { return };
                take(&membership, &mut table, event);
            }
            () = membership.net.peers.changed.notified() => {
                for peer in table.set_peers(&membership.net.peers.ids(), membership.net.now_ms()) {
                    tell(&membership, peer, false);
                }
            }
        }
    }
}

fn act(membership: &Membership, table: &ProbeTable, action: ProbeAction) {
    match action {
        ProbeAction::Probe { peer, nonce } => {
            // A probe to an unconnected peer is dropped and counts as unanswered.
            membership.net.send(peer, Message::Probe { nonce });
        }
        ProbeAction::Unreachable { peer } => changed(membership, table, peer),
    }
}

fn take(membership: &Membership, table: &mut ProbeTable, event: ProbeEvent) {
    match event {
        ProbeEvent::Answered { peer, nonce, at_ms } => {
            membership.net.paths.confirm(peer);
            if table.answered(peer, nonce, at_ms) {
                membership.net.links.answered(peer);
                // The first greeting can time out while the peer checks for a duplicate of this node.
                membership.net.send(peer, membership.registry.greeting());
                changed(membership, table, peer);
            } else {
                publish(membership, table, peer);
            }
        }
        ProbeEvent::Left { peer } => {
            if table.left(peer, membership.net.now_ms()) {
                changed(membership, table, peer);
            }
        }
    }
}

fn changed(membership: &Membership, table: &ProbeTable, peer: NodeId) {
    publish(membership, table, peer);
    tell(membership, peer, membership.net.reachability.reachable(&peer));
}

fn tell(membership: &Membership, peer: NodeId, reachable: bool) {
    // The observer knows the peer's name and logs the change for users.
    tracing::debug!(cluster = membership.net.cluster, peer = %peer.short(), reachable, "a peer has changed");
    membership.observer.peer_changed(peer, reachable);
    membership.changed.notify_one();
}

fn publish(membership: &Membership, table: &ProbeTable, peer: NodeId) {
    if let Some(state) = table.peer(&peer) {
        let &PeerState { reachable, since_ms, rtt_ms, .. } = state;
        membership.net.reachability.publish(&peer, reachable, since_ms, rtt_ms);
    }
}
