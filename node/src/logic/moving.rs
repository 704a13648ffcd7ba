//! Moving a service to a specific node: the primary hands it over, and that node outranks all others in the election.

use sustain_proto::Term;

use super::machine::Machine;

/// The election priority of a handover target. Every rule prefers it.
pub(super) const PRIORITY_FAVOURED: u32 = u32::MAX;

/// Whether a handover makes this node outrank the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Preference {
    None,
    /// The primary of this term hands the service over to this node.
    Offered(Term),
    /// This node has made its first claim after a handover. If that takeover fails, the node is preferred once more,
    /// because the cause may have passed. Clients would wait too long for further tries.
    Claimed,
}

impl Machine {
    /// Accepts the handover from the primary of `term`, if this node could take over now.
    pub(super) fn favour(&mut self, now_ms: u64, term: Term) {
        // A term that has ended cannot choose its successor.
        if self.eligible(now_ms) && self.heard.is_some_and(|heard| heard.term == term) {
            self.preference = Preference::Offered(term);
        }
    }

    /// Whether a handover's preference applies. It ends when another node claims the service.
    fn is_preferred(&self) -> bool {
        match self.preference {
            Preference::None => false,
            Preference::Offered(term) => self.heard.is_some_and(|heard| heard.term == term),
            Preference::Claimed => self.heard.is_none(),
        }
    }

    /// Counts the claim that this node is about to make against a handover's preference.
    pub(super) fn use_preference(&mut self) {
        self.preference = match self.preference {
            Preference::Offered(_) if self.is_preferred() => Preference::Claimed,
            _ => Preference::None,
        };
    }

    /// This node's priority in the current election.
    pub(super) fn priority(&self) -> u32 {
        match (self.is_preferred(), self.branches.conditions.is_last_resort) {
            (true, _) => PRIORITY_FAVOURED,
            (false, true) => 0,
            (false, false) => self.config.priority,
        }
    }

    /// Whether the primary of `term` is handing the service over to this node.
    #[must_use]
    pub fn is_favoured(&self, term: Term) -> bool {
        self.preference == Preference::Offered(term)
    }
}
