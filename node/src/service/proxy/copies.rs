//! Where a service runs besides its server, and to which of them a client goes (P22).

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use sustain_proto::NodeId;

use crate::limits;
use crate::logic::Role;
use crate::service::types::{Ports, Target, Upstream};

/// The copies of a service that this node knows of.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// Whether there may be any: what others say of a service whose data change is not heard.
    may_be: AtomicBool,
    known: Mutex<Known>,
    turn: AtomicUsize,
}

#[derive(Debug, Default)]
struct Known {
    here: Option<Ports>,
    /// When each of the others last said that it has one.
    remote: BTreeMap<NodeId, Instant>,
}

impl Copies {
    /// The service's data never change.
    pub(crate) fn allow(&self) {
        self.may_be.store(true, Ordering::Relaxed);
    }

    /// That of this node has begun, or has ended.
    pub(crate) fn set_local(&self, ports: Option<Ports>) {
        self.known.lock().here = ports;
    }

    /// Another node has one.
    pub(crate) fn heard(&self, node: NodeId, now: Instant) {
        if self.may_be.load(Ordering::Relaxed) {
            self.known.lock().remote.insert(node, now);
        }
    }

    /// Another node has none, or cannot be reached.
    pub(crate) fn lost(&self, node: &NodeId) {
        self.known.lock().remote.remove(node);
    }

    /// The other nodes that have one.
    pub(crate) fn remote(&self, now: Instant) -> Vec<NodeId> {
        let mut known = self.known.lock();
        known.remote.retain(|_, heard| now.saturating_duration_since(*heard) < limits::COPY_HEARD);
        known.remote.keys().copied().collect()
    }

    /// Where this node's clients go instead of to the server: to the copy here, or to another one while there is no
    /// server.
    pub(crate) fn target(&self, me: NodeId, has_server: bool, now: Instant) -> Option<Target> {
        let here = self.known.lock().here.clone();
        if let Some(ports) = here {
            return Some(Target::Local(Upstream::copy(me), ports));
        }
        let other = self.remote(now).first().copied().filter(|_| !has_server)?;
        Some(Target::Remote(Upstream::copy(other)))
    }

    /// Whether clients are to be led anew: they are sent nowhere, or to a copy that is not there any more. A server
    /// that hands over has sent them away itself.
    pub(crate) fn needs_rerouting(&self, role: Role, target: &Target, now: Instant) -> bool {
        let is_astray = match target {
            Target::Hold => true,
            Target::Remote(upstream) if upstream.is_copy() => !self.remote(now).contains(&upstream.term.node),
            _ => false,
        };
        role != Role::Server && is_astray
    }

    /// To whom a client goes that is led to this server, and to whom if that one does not take it: each is the first in
    /// turn.
    fn in_turn(&self, server: NodeId, now: Instant) -> Vec<NodeId> {
        let others = self.remote(now).into_iter().filter(|node| *node != server);
        let mut all: Vec<NodeId> = std::iter::once(server).chain(others).collect();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % all.len();
        all.rotate_left(turn);
        all
    }

    /// Connects a client that is led to this server, with it or a copy. Who has just died may not be missed yet: the
    /// next one is asked at once when one cannot be reached, and soon when it is silent.
    ///
    /// # Errors
    /// As the last one that was asked.
    pub(crate) async fn reach<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        server: NodeId,
        connect: impl Fn(NodeId) -> F,
    ) -> Result<T, E> {
        let mut waiting = self.in_turn(server, Instant::now()).into_iter();
        let mut node = waiting.next().unwrap_or(server);
        loop {
            let Some(next) = waiting.next() else {
                return connect(node).await.inspect_err(|_| self.lost(&node));
            };
            match tokio::time::timeout(limits::COPY_PATIENCE, connect(node)).await {
                Ok(Ok(connected)) => return Ok(connected),
                Ok(Err(_)) => self.lost(&node),
                Err(_) => {}
            }
            node = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_go_to_the_server_and_to_its_copies_in_turn() {
        let (node, now) = (|number| NodeId::from_bytes([number; 32]), Instant::now());
        let copies = Copies::default();
        copies.heard(node(2), now);
        assert_eq!(copies.remote(now), [], "nobody may have one");
        copies.allow();
        assert_eq!([copies.in_turn(node(1), now), copies.in_turn(node(1), now)], [[node(1)], [node(1)]]);
        copies.heard(node(2), now);
        copies.heard(node(3), now);
        let mut asked: Vec<NodeId> = (0..6).map(|_| copies.in_turn(node(1), now)[0]).collect();
        asked.sort_unstable();
        assert_eq!(asked, [1, 1, 2, 2, 3, 3].map(node));
        // Where there is no server one of them answers; where there is one it may be any.
        assert_eq!(copies.target(node(4), false, now), Some(Target::Remote(Upstream::copy(node(2)))));
        assert_eq!(copies.target(node(4), true, now), None);
        copies.lost(&node(2));
        assert_eq!(copies.remote(now), [node(3)]);
        assert_eq!(copies.remote(now + limits::COPY_HEARD), []);
        copies.set_local(Some(Ports::new(&[])));
        assert_eq!(
            copies.target(node(4), true, now),
            Some(Target::Local(Upstream::copy(node(4)), Ports::new(&[])))
        );
    }

    /// It led them back to itself a moment after it had sent them away.
    #[test]
    fn a_server_that_hands_over_does_not_lead_clients_back_to_itself() {
        let (node, now) = (NodeId::from_bytes([2; 32]), Instant::now());
        let copies = Copies::default();
        copies.allow();
        assert!(!copies.needs_rerouting(Role::Server, &Target::Hold, now));
        assert!(copies.needs_rerouting(Role::Candidate, &Target::Hold, now));
        assert!(!copies.needs_rerouting(Role::Candidate, &Target::Refuse, now));
        let copy = Target::Remote(Upstream::copy(node));
        assert!(copies.needs_rerouting(Role::Candidate, &copy, now), "it is gone");
        copies.heard(node, now);
        assert!(!copies.needs_rerouting(Role::Candidate, &copy, now));
    }

    /// While there was no server, clients were led to a copy whose node had just died, until that was missed.
    #[tokio::test]
    async fn a_client_goes_to_the_next_copy_when_one_can_not_be_reached_or_is_silent() {
        let node = |number| NodeId::from_bytes([number; 32]);
        let copies = Copies::default();
        copies.allow();
        (2..5).for_each(|number| copies.heard(node(number), Instant::now()));
        let connect = |to: NodeId| async move {
            match to.as_bytes()[0] {
                2 => Err("unreachable"),
                3 => std::future::pending().await,
                _ => Ok(to),
            }
        };
        for _ in 0..3 {
            assert_eq!(copies.reach(node(2), connect).await, Ok(node(4)));
        }
        let nobody = |_| async { Err::<(), _>("unreachable") };
        assert_eq!(copies.reach(node(2), nobody).await, Err("unreachable"));
        assert_eq!(copies.remote(Instant::now()), []);
    }
}
