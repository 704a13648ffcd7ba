//! Moving a service to a specific node: the primary hands it over, and that node outranks all others in the election.

use sustain_proto::{NodeId, Term};

use crate::limits::MOVE_BALLOT_PATIENCE_MS;
use crate::machine::Machine;

/// The election priority of a handover target. Every rule prefers it.
pub(crate) const PRIORITY_FAVOURED: u32 = u32::MAX;

/// The election priority of a primary that has stepped down for a target. Only that node knows which ballot to wait
/// for, so nodes that do not hear the target must leave the decision to it.
const PRIORITY_AWAITING: u32 = PRIORITY_FAVOURED - 1;

/// The target for which this node has ended its term.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Successor {
    node: NodeId,
    ended: Term,
    /// The end of the wait for its ballot.
    until_ms: u64,
}

/// The term whose offer withdraws a node's earlier offers. No primary has it, so earlier releases ignore that offer.
pub const fn withdrawal(node: NodeId) -> Term {
    Term { counter: 0, node, nonce: 0 }
}

impl Machine {
    /// Accepts the handover from the primary of `term`, if this node can run the service. An earlier failure on this
    /// node no longer counts, because an operator has chosen it, or the guest has lost its LAN link on the primary.
    pub(crate) fn favour(&mut self, term: Term) {
        if term == withdrawal(term.node) {
            self.favoured.take_if(|offered| offered.node == term.node);
            return;
        }
        // A term that has ended cannot choose its successor.
        if self.able() && self.heard.is_some_and(|heard| heard.term == term) {
            self.penalty_until_ms = 0;
            self.favoured = Some(term);
        }
    }

    /// Records that this node is about to end its term so that `node` takes over.
    pub const fn expect_successor(&mut self, now_ms: u64, ended: Term, node: NodeId) {
        let until_ms = now_ms + self.answer_timeout_ms(MOVE_BALLOT_PATIENCE_MS);
        self.successor = Some(Successor { node, ended, until_ms });
    }

    /// The target of this node's handover, until any node has claimed the service.
    fn pending_successor(&self) -> Option<Successor> {
        self.successor.filter(|successor| self.greatest == Some(successor.ended))
    }

    /// The target of this node's handover, while an election must not be decided without its ballot.
    pub(crate) fn awaited_successor(&self, now_ms: u64) -> Option<NodeId> {
        let Successor { node, until_ms, .. } = self.pending_successor()?;
        if now_ms < until_ms && self.reaches(&node) { Some(node) } else { None }
    }

    /// Whether the primary that this node last heard has chosen it as its successor.
    pub(crate) fn is_chosen(&self) -> bool {
        self.heard.is_some_and(|heard| self.is_favoured(heard.term))
    }

    /// This node's priority in the current election. A handover's preference ends when another node claims the service.
    pub(crate) fn priority(&self) -> u32 {
        let is_preferred = self.is_chosen() || (self.has_second_try && self.heard.is_none());
        match (is_preferred, self.branches.conditions.is_last_resort) {
            (true, _) => PRIORITY_FAVOURED,
            (false, true) => 0,
            (false, false) if self.pending_successor().is_some() => PRIORITY_AWAITING,
            (false, false) => self.config.priority,
        }
    }

    /// Whether the primary of `term` is handing the service over to this node.
    #[must_use]
    pub fn is_favoured(&self, term: Term) -> bool {
        self.favoured == Some(term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_term_of_a_withdrawal_is_frozen() {
        let node = NodeId::from_bytes([0x11; 32]);
        assert_eq!(withdrawal(node), Term { counter: 0, node, nonce: 0 });
    }
}
