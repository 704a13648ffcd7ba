//! Logic: chooses this node's fragment index, and decides when to move to another.
//!
//! ```text
//!  joins ── chooses ─▶ holds i ── a neighbourhood is short, and this node should move ─▶ random delay
//!                        ▲                                                                   │ still short
//!                        │ all of j is synced                                                ▼
//!                        └────────────────────────────────────────────────────── holds i, downloads j
//! ```
//!
//! The delay is random, so that only one of two nodes that see the same shortage moves. The old fragments are kept
//! until the primaries no longer rely on them.

use std::collections::BTreeSet;

use rand::{Rng, RngExt};
use sustain_mesh::placement::code::Code;
use sustain_mesh::placement::holdings::{Fragment, Move, View};

use super::Replicator;
use super::part::Part;

/// How long a joining node listens for claims before it chooses.
const JOIN_MS: u64 = 1_500;
/// The delay for batching changes before a placement check.
const BATCH_MS: u64 = 300;
/// The maximum delay before a move.
const MOVE_MS: u64 = 3_000;
/// The interval between checks while a neighbourhood is short.
const RECHECK_MS: u64 = 5_000;
/// The minimum delay before a move that another node should have made, or that only enables a useful one.
const FALLBACK_MS: u64 = 4_000;
/// Fragment indices per neighbour to choose from while no pack is encoded, so that the choice suits later encoding.
const TOTAL_PER_DEGREE: usize = 3;

/// The timers of placement decisions.
#[derive(Debug, Clone)]
pub(super) struct PlacementTimers {
    /// Whether an input has changed since the next check was scheduled.
    is_stale: bool,
    check_ms: u64,
    /// The end of the delay before the first choice of a fragment.
    join_ms: Option<u64>,
    /// The end of the delay before a move.
    move_ms: Option<u64>,
    /// The end of the delay before a fallback move.
    fallback_ms: Option<u64>,
}

impl PlacementTimers {
    pub(super) fn new() -> Self {
        Self { is_stale: true, check_ms: u64::MAX, join_ms: None, move_ms: None, fallback_ms: None }
    }

    /// Requests a check because claims, catalogs or the overlay have changed.
    pub(super) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// The time of the next check.
    pub(super) fn due_ms(&self, now_ms: u64) -> u64 {
        if self.is_stale { self.check_ms.min(now_ms + BATCH_MS) } else { self.check_ms }
    }
}

impl Replicator {
    /// The erasure code for new packs of a service that must survive `tolerance` losses (f).
    #[must_use]
    pub fn code(&self, tolerance: usize) -> Code {
        let nodes = self.membership.counting().len().max(1);
        Code::for_cluster(nodes, self.config.degree, tolerance)
    }

    /// The code and tolerance of the service that demands the most of a neighbourhood.
    fn strictest_code(&self) -> (Code, usize) {
        let all = self.branches.all().filter_map(|(branch, catalog)| {
            Some((self.listing.code(branch)?, usize::from(catalog.tolerance)))
        });
        let strictest = all.max_by_key(|(code, tolerance)| (code.needed + tolerance, code.needed));
        let tolerance = self.branches.catalogs().map(|catalog| usize::from(catalog.tolerance)).max();
        let tolerance = tolerance.unwrap_or(self.config.tolerance);
        strictest.unwrap_or_else(|| (self.code(tolerance), tolerance))
    }

    /// The code and tolerance by which fragment indices are chosen.
    fn placement_code(&self) -> (Code, usize) {
        let (code, tolerance) = self.strictest_code();
        if !code.is_whole() {
            return (code, tolerance);
        }
        let nodes = self.membership.counting().len().min(self.config.degree + 1);
        let total = (TOTAL_PER_DEGREE * self.config.degree).clamp(2, Fragment::MAX.into());
        (Code { needed: nodes.saturating_sub(tolerance).clamp(2, total), total }, tolerance)
    }

    fn view(&self) -> View<'_> {
        let (code, tolerance) = self.placement_code();
        View { overlay: &self.overlay, holdings: self.claims.holdings(), code, tolerance }
    }

    /// The number of distinct fragments beyond k + f that this node and its neighbours hold now, or of copies if
    /// packs are not encoded. Negative if they are short.
    ///
    /// Only the claims of live nodes count, although a dead node stays in the overlay during the hold-off. A moving
    /// node counts with its old fragment. This node counts only if its storage limit excludes nothing; for other
    /// nodes, only the primaries know that.
    #[must_use]
    pub fn margin(&self) -> i64 {
        let (code, tolerance) = self.strictest_code();
        let closed = self.overlay.closed(self.me);
        let is_whole = self.short_bytes() == 0;
        let alive =
            closed.filter(|node| if *node == self.me { is_whole } else { self.membership.is_alive(node) });
        let held: Vec<Fragment> =
            alive.filter_map(|node| self.claims.of(&node).and_then(|claim| claim.index)).collect();
        let distinct: BTreeSet<Fragment> = held.iter().copied().collect();
        let count = if code.is_whole() { held.len() } else { distinct.len() };
        count as i64 - (code.needed + tolerance) as i64
    }

    /// Chooses a fragment index or considers a move, if a check is due.
    pub(super) fn update_placement(&mut self, random: &mut dyn Rng) {
        if self.placement.is_stale {
            self.placement.is_stale = false;
            self.placement.check_ms = self.placement.check_ms.min(self.now_ms + BATCH_MS);
        }
        if self.now_ms < self.placement.check_ms {
            return;
        }
        self.placement.check_ms = u64::MAX;
        if self.claim.index.is_none() {
            let join_ms = *self
                .placement
                .join_ms
                .get_or_insert_with(|| self.now_ms + random.random_range(JOIN_MS / 2..JOIN_MS));
            if self.now_ms < join_ms {
                self.placement.check_ms = join_ms;
                return;
            }
            self.claim.index = Some(self.view().choose(self.me).to);
            self.are_wants_stale = true;
            return self.announce_claim();
        }
        if self.claim.moving.is_none() {
            self.consider_move(random);
        }
    }

    fn consider_move(&mut self, random: &mut dyn Rng) {
        let view = self.view();
        let short = self.overlay.closed(self.me).filter(|centre| view.margin(*centre) < 0);
        let (mut is_short, mut mine) = (false, None);
        for centre in short {
            is_short = true;
            mine = mine.or_else(|| view.mend(centre).filter(|to| to.node == self.me));
        }
        if !is_short {
            (self.placement.move_ms, self.placement.fallback_ms) = (None, None);
            return;
        }
        // Check again later: claims may change, and other nodes may fail to move.
        self.placement.check_ms = self.now_ms + RECHECK_MS;
        let Some(to) = mine.or_else(|| self.fallback_move(random)) else {
            self.placement.move_ms = None;
            return;
        };
        let wait_ms = random.random_range(0..MOVE_MS);
        let at_ms = *self.placement.move_ms.get_or_insert(self.now_ms + wait_ms);
        if self.now_ms < at_ms {
            self.placement.check_ms = at_ms.min(self.placement.check_ms);
            return;
        }
        (self.placement.move_ms, self.placement.fallback_ms) = (None, None);
        self.claim.moving = Some(to.to);
        self.are_wants_stale = true;
        self.announce_claim();
    }

    /// If a neighbourhood stays short, because the responsible node does not know or no single move helps, moves this
    /// node to a fragment that helps or does no harm. The long random delay keeps such moves rare.
    fn fallback_move(&mut self, random: &mut dyn Rng) -> Option<Move> {
        let wait_ms = random.random_range(FALLBACK_MS..4 * FALLBACK_MS);
        let due_ms = *self.placement.fallback_ms.get_or_insert(self.now_ms + wait_ms);
        if self.now_ms < due_ms {
            self.placement.check_ms = self.placement.check_ms.min(due_ms);
            return None;
        }
        let view = self.view();
        view.improve(self.me).or_else(|| view.sidestep(self.me, random.next_u64()))
    }

    /// Completes a move once all new parts are synced, except those that are unavailable or over the storage limit.
    pub(super) fn complete_move(&mut self) {
        let Some(index) = self.claim.moving else { return };
        let is_awaited = |part: &Part| {
            let listed = self.listing.get(&part.pack);
            listed.is_some_and(|listed| listed.role.share && listed.pack.share(index) == *part)
                && !self.is_unavailable(part)
        };
        if !self.awaits_list() && !self.missing.iter().any(is_awaited) {
            self.claim.index = Some(index);
            self.claim.moving = None;
            self.are_wants_stale = true;
            self.placement.invalidate();
            self.announce_claim();
        }
    }
}
