//! Moving a service to a specific node: the primary hands it over, and that node outranks all others in the election.

use sustain_proto::{NodeId, Term};

use crate::logic::machine::Machine;

/// The election priority of a handover target. Every rule prefers it.
pub(in crate::logic) const PRIORITY_FAVOURED: u32 = u32::MAX;

/// The term whose offer withdraws a node's earlier offers. No primary has it, so earlier releases ignore that offer.
pub(crate) const fn withdrawal(node: NodeId) -> Term {
    Term { counter: 0, node, nonce: 0 }
}

impl Machine {
    /// Accepts the handover from the primary of `term`, if this node can run the service. An earlier failure on this
    /// node no longer counts, because an operator has chosen it, or the guest has lost its LAN link on the primary.
    pub(in crate::logic) fn favour(&mut self, term: Term) {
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

    /// Whether the primary that this node last heard has chosen it as its successor.
    pub(in crate::logic) fn is_chosen(&self) -> bool {
        self.heard.is_some_and(|heard| self.is_favoured(heard.term))
    }

    /// This node's priority in the current election. A handover's preference ends when another node claims the service.
    pub(in crate::logic) fn priority(&self) -> u32 {
        let is_preferred = self.is_chosen() || (self.has_second_try && self.heard.is_none());
        match (is_preferred, self.branches.conditions.is_last_resort) {
            (true, _) => PRIORITY_FAVOURED,
            (false, true) => 0,
            (false, false) => self.config.priority,
        }
    }

    /// Whether the primary of `term` is handing the service over to this node.
    #[must_use]
    pub fn is_favoured(&self, term: Term) -> bool {
        self.favoured == Some(term)
    }
}
