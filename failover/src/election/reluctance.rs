//! Keeps a drained or crowded node out of elections for as long as another node may take over.
//!
//! Its ballot says that it is not eligible. A low priority would not do, because some rules prefer the newest snapshot.

use crate::machine::Machine;

/// The elections without a lasting result after which a reluctant node stands.
const DECLINED_MAX: u32 = 3;

/// Why a node that could run a service prefers not to, in rising order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reluctance {
    #[default]
    None,
    /// An operator has drained the node. It stands as soon as nobody else does.
    Drained,
    /// The node needs its memory for other services, so it leaves several elections to drained nodes too.
    Crowded,
    /// The node is crowded, and knows its free memory only when another takeover has ended. It does not stand.
    Occupied,
}

impl Machine {
    /// Whether this node is a contender in an election now.
    pub(crate) fn stands(&self, now_ms: u64) -> bool {
        self.eligible(now_ms) && !self.declines()
    }

    pub(crate) fn declines(&self) -> bool {
        match self.branches.conditions.reluctance {
            Reluctance::None => false,
            _ if self.is_chosen() => false,
            // The service is still here because the other node is not ready for it, and may be far behind.
            Reluctance::Drained if self.prefers_newest() && self.was_last_primary() => false,
            Reluctance::Drained | Reluctance::Crowded => {
                self.declined < DECLINED_MAX && self.claims_since_established() < DECLINED_MAX.into()
            }
            Reluctance::Occupied => true,
        }
    }

    fn was_last_primary(&self) -> bool {
        self.greatest.is_some_and(|term| term.node == self.config.node)
    }

    /// The takeovers that have begun since one was last completed. This node may have called none of their elections.
    fn claims_since_established(&self) -> u64 {
        let Some((greatest, established)) = self.greatest.zip(self.established) else { return 0 };
        greatest.counter.saturating_sub(established.counter)
    }

    /// Records an election that this node has not won.
    pub(super) fn count_declined(&mut self, has_winner: bool) {
        let is_needed = !has_winner && self.branches.conditions.reluctance == Reluctance::Drained;
        self.declined = if is_needed { DECLINED_MAX } else { self.declined.saturating_add(1) };
    }

    /// Records that a primary has completed its takeover, so that a reluctant node declines the next election again.
    pub const fn note_established(&mut self) {
        self.declined = 0;
        self.established = self.greatest;
    }
}
