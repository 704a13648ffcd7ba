//! Drives SWIM and the neighbour view: carries their packets, and publishes member health and the neighbour set.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sustain_proto::NodeId;
use sustain_proto::wire::Lane;
use tokio::sync::mpsc;

use crate::membership::driver::Membership;
use crate::membership::{self, Fault, Health, NeighbourView, Swim, SwimAction};
use crate::net::peer_score::What;
use crate::placement::overlay::Members;

/// An input of the SWIM task.
#[derive(Debug)]
pub(crate) enum HealthEvent {
    /// A packet arrived on a peer's own connection.
    Datagram {
        /// The peer.
        from: NodeId,
        /// The packet.
        datagram: bytes::Bytes,
    },
    /// A connection to a peer was established.
    Connected {
        /// The peer.
        peer: NodeId,
    },
    /// The roster's members changed.
    Members,
    /// This node is shutting down.
    Leaving,
}

/// The published health of all members, and the queue of the SWIM task.
pub(crate) struct Healths {
    views: Mutex<BTreeMap<NodeId, (Health, u64)>>,
    events: mpsc::Sender<HealthEvent>,
}

impl Healths {
    pub(crate) fn new(events: mpsc::Sender<HealthEvent>) -> Self {
        Self { views: Mutex::default(), events }
    }

    /// Queues an event. Drops it if the queue is full, which is equivalent to packet loss.
    pub(crate) fn tell(&self, event: HealthEvent) {
        // Fails if the queue is full or the node is stopping.
        let _ = self.events.try_send(event);
    }

    /// Queues an event that must not be lost.
    pub(crate) async fn insist(&self, event: HealthEvent) {
        // Fails only if the node is stopping.
        let _ = self.events.send(event).await;
    }

    /// A member's health, and the time of its last change in milliseconds since the node started.
    pub(crate) fn view(&self, node: &NodeId) -> Option<(Health, u64)> {
        self.views.lock().get(node).copied()
    }
}

/// The members of the roster, including this node, with their failure domains.
pub(crate) fn members_of(membership: &Membership) -> Members {
    membership.registry.members().into_iter().map(|(node, details)| (node, details.domain)).collect()
}

/// Runs until the cluster stops.
pub(crate) async fn run(
    membership: Arc<Membership>,
    mut events: mpsc::Receiver<HealthEvent>,
    mut swim: Swim,
    mut circle: NeighbourView,
) {
    publish_neighbours(&membership, &circle);
    loop {
        // SWIM wakes every second or two, which is often enough for the neighbour view.
        let pause = Duration::from_millis(swim.wake_ms().saturating_sub(membership.net.now_ms()));
        let (actions, is_new) = tokio::select! {
            () = tokio::time::sleep(pause) => {
                let is_new = circle.tick(membership.net.now_ms(), |node| membership.keeps_place(node));
                (swim.tick(membership.net.now_ms()), is_new)
            }
            event = events.recv() => {
                let Some(event) = event else { return };
                take(&membership, event, &mut swim, &mut circle)
            }
        };
        let is_new = act(&membership, actions, &mut circle) || is_new;
        if is_new {
            publish_neighbours(&membership, &circle);
        }
    }
}

fn take(
    membership: &Membership,
    event: HealthEvent,
    swim: &mut Swim,
    circle: &mut NeighbourView,
) -> (Vec<SwimAction>, bool) {
    let now_ms = membership.net.now_ms();
    match event {
        HealthEvent::Datagram { from, datagram } => {
            let what = membership::fault(membership.net.id, from, &datagram).map(|fault| match fault {
                Fault::Strange => What::Datagram,
                Fault::Impostor => What::Impostor,
            });
            if let Some(what) = what {
                membership.net.misbehaved(from, what);
                return (Vec::new(), false);
            }
            (swim.datagram(from, &datagram, now_ms), false)
        }
        HealthEvent::Connected { peer } => (swim.connected(peer, now_ms), false),
        HealthEvent::Leaving => (swim.leave(now_ms), false),
        HealthEvent::Members => {
            let members = members_of(membership);
            let actions = swim.set_members(&members.keys().copied().collect(), now_ms);
            membership.healths.views.lock().retain(|node, _| members.contains_key(node));
            membership.changed.notify_one();
            (actions, circle.set_members(members, now_ms))
        }
    }
}

fn act(membership: &Membership, actions: Vec<SwimAction>, circle: &mut NeighbourView) -> bool {
    let mut is_new = false;
    for action in actions {
        match action {
            SwimAction::Send { to, datagram } => {
                if let Some(connection) = membership.net.links.live(to, Lane::Control) {
                    // Fails if the connection has just closed. SWIM tolerates the lost packet.
                    let _ = connection.send_datagram(datagram.into());
                }
            }
            SwimAction::Changed { node, health } => {
                let now_ms = membership.net.now_ms();
                let (short, state) = (node.short(), health.as_str());
                tracing::debug!(node = short, state, "member health changed");
                membership.healths.views.lock().insert(node, (health, now_ms));
                membership.changed.notify_one();
                is_new |= circle.changed(node, health, now_ms);
            }
        }
    }
    is_new
}

fn publish_neighbours(membership: &Membership, circle: &NeighbourView) {
    let now = circle.neighbours();
    let before = std::mem::replace(&mut *membership.near.lock(), now.clone());
    if before != now {
        tracing::debug!(cluster = membership.net.cluster, neighbours = now.len(), "neighbours changed");
    }
}
