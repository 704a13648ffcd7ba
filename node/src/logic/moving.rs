//! A service that is to run on a certain node (P22): its server hands it over, and that node stands before all others.

use sustain_proto::Term;

use super::machine::Machine;

/// With what a node stands that its predecessor has chosen: no rule prefers another one.
pub(super) const PRIORITY_FAVOURED: u32 = u32::MAX;

impl Machine {
    /// The server of this term is going to hand the service over to this node, if it could take over now.
    pub(super) fn favour(&mut self, now_ms: u64, term: Term) {
        // One that is over is followed by nobody's choice.
        if self.eligible(now_ms) && self.heard.is_some_and(|heard| heard.term == term) {
            self.favoured = Some(term);
        }
    }

    /// With what this node stands in the election of now. It ends with the next term.
    pub(super) fn priority(&self) -> u32 {
        let is_favoured = self.favoured.is_some() && self.favoured == self.heard.map(|heard| heard.term);
        match (is_favoured, self.branches.conditions.is_last_resort) {
            (true, _) => PRIORITY_FAVOURED,
            (false, true) => 0,
            (false, false) => self.config.priority,
        }
    }

    /// Whether the service of this term is to come to this node.
    #[must_use]
    pub fn is_favoured(&self, term: Term) -> bool {
        self.favoured == Some(term)
    }
}
