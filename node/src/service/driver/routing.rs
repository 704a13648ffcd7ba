//! Tells a service's proxy where clients go.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use sustain_failover::Machine;
use sustain_proto::{NodeId, Term};
use tokio::sync::watch;

use crate::service::commit::{NewestSnapshot, Ports, Target, Upstream};
use crate::service::proxy::{Copies, WaitingClients};

pub(super) struct Routing {
    pub(super) listen: Option<SocketAddr>,
    pub(super) target: watch::Sender<Target>,
    pub(super) serving_node: watch::Sender<Option<NodeId>>,
    pub(super) leader: watch::Sender<Option<Term>>,
    pub(super) newest: watch::Sender<Option<NewestSnapshot>>,
    pub(super) copies: Arc<Copies>,
    pub(super) waiting: WaitingClients,
    /// What happens to all clients because of the service's power state.
    pub(super) diversion: Option<Target>,
}

/// Sets a watched value, and wakes its receivers only if it has changed.
pub(super) fn update<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let is_new = *current != value;
        *current = value;
        is_new
    });
}

impl Routing {
    /// Chooses the target of this node's clients: the primary of `term`, unless a copy takes precedence. `ports` are
    /// those of the VM on this node.
    pub(super) fn choose(
        &self,
        machine: &Machine,
        own: NodeId,
        term: Option<Term>,
        ports: Option<&Ports>,
    ) -> Target {
        let copy = self.copies.target(own, term.is_some(), Instant::now());
        let Some(term) = term else { return copy.unwrap_or(Target::Hold) };
        // Connections outlive a renewed term, because the VM does.
        let upstream = match self.target.borrow().upstream() {
            Some(before) if before.term.run() == term.run() => before,
            _ => Upstream { term, origin: machine.origin_without_log(&term) },
        };
        if term.node == own {
            ports.map_or(Target::Hold, |ports| Target::Local(upstream, ports.clone()))
        } else {
            copy.unwrap_or(Target::Remote(upstream))
        }
    }

    /// Sends clients to `target`, unless the power state diverts them. If they must wait, `awaited` is the primary that
    /// will serve them.
    pub(super) fn send_to(&self, target: Target, awaited: Option<NodeId>) {
        let target = self.diversion.clone().unwrap_or(target);
        let serving_node = match target.upstream() {
            Some(upstream) if upstream.is_copy() => None,
            Some(upstream) => Some(upstream.term.node),
            None if target == Target::Hold => awaited,
            None => None,
        };
        update(&self.serving_node, serving_node);
        update(&self.target, target);
    }

    /// Publishes the live primary and its newest snapshot.
    pub(super) fn publish(&self, now_ms: u64, machine: &Machine) {
        update(&self.leader, machine.live_primary(now_ms));
        let newest =
            machine.watermark().map(|mark| NewestSnapshot { term: mark.term, seq: mark.running_seq });
        update(&self.newest, newest);
    }
}
