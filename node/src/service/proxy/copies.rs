//! Tracks the copies of a service, and balances clients over them and the primary.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use sustain_failover::Role;
use sustain_proto::NodeId;

use crate::limits;
use crate::service::commit::{Ports, Target, Upstream};

/// The copies of a service that this node knows of.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// Whether the service may have copies. Announcements for a service whose data changes are ignored.
    is_allowed: AtomicBool,
    known: Mutex<Known>,
    turn: AtomicUsize,
}

#[derive(Debug, Default)]
struct Known {
    here: Option<Ports>,
    /// When each peer last announced its copy.
    remote: BTreeMap<NodeId, Instant>,
}

impl Copies {
    /// Enables copies, for a service whose data never changes.
    pub(crate) fn allow(&self) {
        self.is_allowed.store(true, Ordering::Relaxed);
    }

    /// This node's copy has started or ended.
    pub(crate) fn set_local(&self, ports: Option<Ports>) {
        self.known.lock().here = ports;
    }

    /// A peer has announced its copy.
    pub(crate) fn heard(&self, node: NodeId, now: Instant) {
        if self.is_allowed.load(Ordering::Relaxed) {
            self.known.lock().remote.insert(node, now);
        }
    }

    /// A peer has no copy, or is unreachable.
    pub(crate) fn lost(&self, node: &NodeId) {
        self.known.lock().remote.remove(node);
    }

    /// The peers that run a copy.
    pub(crate) fn remote(&self, now: Instant) -> Vec<NodeId> {
        let mut known = self.known.lock();
        known.remote.retain(|_, heard| now.saturating_duration_since(*heard) < limits::COPY_HEARD);
        known.remote.keys().copied().collect()
    }

    /// The copy that takes this node's clients instead of the primary: the local one, or a remote one while there is
    /// no primary.
    pub(crate) fn target(&self, me: NodeId, has_primary: bool, now: Instant) -> Option<Target> {
        let here = self.known.lock().here.clone();
        if let Some(ports) = here {
            return Some(Target::Local(Upstream::copy(me), ports));
        }
        let other = self.remote(now).first().copied().filter(|_| !has_primary)?;
        Some(Target::Remote(Upstream::copy(other)))
    }

    /// Whether clients must be routed again, because they are held or are sent to a copy that is gone. A primary
    /// holds them on purpose during a handover.
    pub(crate) fn needs_rerouting(&self, role: Role, target: &Target, now: Instant) -> bool {
        let is_stale = match target {
            Target::Hold => true,
            Target::Remote(upstream) if upstream.is_copy() => !self.remote(now).contains(&upstream.term.node),
            _ => false,
        };
        role != Role::Server && is_stale
    }

    /// The order in which a client tries the primary and the copies. The first place rotates.
    fn rotation(&self, primary: NodeId, now: Instant) -> Vec<NodeId> {
        let others = self.remote(now).into_iter().filter(|node| *node != primary);
        let mut all: Vec<NodeId> = std::iter::once(primary).chain(others).collect();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % all.len();
        all.rotate_left(turn);
        all
    }

    /// Connects a client to the primary or a copy. A node that has just failed may not be suspected yet, so the next
    /// one is tried at once after an error, and soon after silence.
    ///
    /// # Errors
    /// The error of the last node tried.
    pub(crate) async fn reach<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        primary: NodeId,
        connect: impl Fn(NodeId) -> F,
    ) -> Result<T, E> {
        let mut waiting = self.rotation(primary, Instant::now()).into_iter();
        let mut node = waiting.next().unwrap_or(primary);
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
    fn clients_rotate_over_the_primary_and_its_copies() {
        let (node, now) = (|number| NodeId::from_bytes([number; 32]), Instant::now());
        let copies = Copies::default();
        copies.heard(node(2), now);
        assert_eq!(copies.remote(now), [], "copies are not allowed");
        copies.allow();
        assert_eq!([copies.rotation(node(1), now), copies.rotation(node(1), now)], [[node(1)], [node(1)]]);
        copies.heard(node(2), now);
        copies.heard(node(3), now);
        let mut asked: Vec<NodeId> = (0..6).map(|_| copies.rotation(node(1), now)[0]).collect();
        asked.sort_unstable();
        assert_eq!(asked, [1, 1, 2, 2, 3, 3].map(node));
        // A copy is the target only while there is no primary.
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

    /// A primary once routed clients back to itself just after it had begun to hold them.
    #[test]
    fn a_primary_does_not_route_clients_back_to_itself_during_a_handover() {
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

    /// Without a primary, clients were once sent to a copy on a failed node until the failure was detected.
    #[tokio::test]
    async fn a_client_tries_the_next_copy_when_one_is_unreachable_or_silent() {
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
        let unreachable = |_| async { Err::<(), _>("unreachable") };
        assert_eq!(copies.reach(node(2), unreachable).await, Err("unreachable"));
        assert_eq!(copies.remote(Instant::now()), []);
    }
}
