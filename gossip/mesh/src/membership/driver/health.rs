//! Drives SWIM and the neighbour view: carries their packets, and publishes member health and the neighbour set.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sustain_proto::NodeId;
use sustain_proto::wire::Lane;
use tokio::sync::mpsc;

use crate::membership::driver::Membership;
use crate::membership::neighbour_view::NeighbourView;
use crate::membership::swim::packet::{Fault, fault};
use crate::membership::swim::{Health, Swim, SwimAction};
use crate::membership::witness::is_witness;
use crate::net::peer_score::Violation;
use crate::placement::overlay::Members;

/// An input of the SWIM task.
#[derive(Debug)]
pub enum HealthEvent {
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
pub struct HealthTable {
    views: Mutex<BTreeMap<NodeId, (Health, u64)>>,
    events: mpsc::Sender<HealthEvent>,
}

impl HealthTable {
    pub(crate) fn new(events: mpsc::Sender<HealthEvent>) -> Self {
        Self { views: Mutex::default(), events }
    }

    /// Queues an event. Drops it if the queue is full, which is equivalent to packet loss.
    pub fn tell(&self, event: HealthEvent) {
        // Fails if the queue is full or the node is stopping.
        let _ = self.events.try_send(event);
    }

    /// Queues an event that must not be lost.
    pub(crate) async fn send_reliably(&self, event: HealthEvent) {
        // Fails only if the node is stopping.
        let _ = self.events.send(event).await;
    }

    /// A member's health, and the time of its last change in milliseconds since the node started.
    pub fn view(&self, node: &NodeId) -> Option<(Health, u64)> {
        self.views.lock().get(node).copied()
    }
}

/// The members of the roster, including this node, with their failure domains.
pub fn members_of(membership: &Membership) -> Members {
    membership.registry.members().into_iter().map(|(node, details)| (node, details.domain)).collect()
}

/// The members among which this node places snapshots. A witness is alone there, and in no other node's list.
pub fn storing_members(membership: &Membership) -> Members {
    let own = membership.net.id;
    let mut members = members_of(membership);
    let is_alone = members.get(&own).is_some_and(|domain| is_witness(domain));
    members.retain(|node, domain| *node == own || !(is_alone || is_witness(domain)));
    members
}

/// Runs until the cluster stops.
pub async fn run(
    membership: Arc<Membership>,
    mut events: mpsc::Receiver<HealthEvent>,
    mut swim: Swim,
    mut view: NeighbourView,
) {
    publish_neighbours(&membership, &view);
    loop {
        // SWIM wakes every second or two, which is often enough for the neighbour view.
        let pause = Duration::from_millis(swim.wake_ms().saturating_sub(membership.net.now_ms()));
        let (actions, is_new) = tokio::select! {
            () = tokio::time::sleep(pause) => {
                let is_new = view.tick(membership.net.now_ms(), |node| membership.keeps_place(node));
                (swim.tick(membership.net.now_ms()), is_new)
            }
            event = events.recv() => {
                let Some(event) = event else { return };
                take(&membership, event, &mut swim, &mut view)
            }
        };
        let is_new = act(&membership, actions, &mut view) || is_new;
        if is_new {
            publish_neighbours(&membership, &view);
        }
    }
}

fn take(
    membership: &Membership,
    event: HealthEvent,
    swim: &mut Swim,
    view: &mut NeighbourView,
) -> (Vec<SwimAction>, bool) {
    let now_ms = membership.net.now_ms();
    match event {
        HealthEvent::Datagram { from, datagram } => {
            let what = fault(membership.net.id, from, &datagram).map(|fault| match fault {
                Fault::Malformed => Violation::Datagram,
                Fault::Impostor => Violation::Impostor,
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
            membership.health_table.views.lock().retain(|node, _| members.contains_key(node));
            membership.changed.notify_one();
            (actions, view.set_members(members, now_ms))
        }
    }
}

fn act(membership: &Membership, actions: Vec<SwimAction>, view: &mut NeighbourView) -> bool {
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
                membership.health_table.views.lock().insert(node, (health, now_ms));
                membership.changed.notify_one();
                is_new |= view.changed(node, health, now_ms);
            }
        }
    }
    is_new
}

fn publish_neighbours(membership: &Membership, view: &NeighbourView) {
    let now = view.neighbours();
    let before = std::mem::replace(&mut *membership.near.lock(), now.clone());
    if before != now {
        tracing::debug!(cluster = membership.net.cluster, neighbours = now.len(), "neighbours changed");
    }
}
