//! Logic: flow control on a tunnel. A window grows with what its connection has consumed, within a shared budget.

use crate::limits::{BACKLOG_MS, WINDOW_BYTES_MAX, WINDOW_BYTES_MIN, WINDOWS_SHARED_BYTES};

/// One window takes at most this fraction of what is left of the budget.
const SHARE: u64 = 16;

/// What the windows of one side have beyond their minimum.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    pub(crate) used: u64,
    /// The size beyond which no window grows, if that is less than [`WINDOW_BYTES_MAX`].
    pub(crate) window_bytes_max: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Window {
    /// The offset up to which the other side may send.
    credit: u64,
    borrowed: u64,
}

impl Window {
    pub(crate) const fn at(consumed: u64) -> Self {
        Self { credit: consumed + WINDOW_BYTES_MIN, borrowed: 0 }
    }

    pub(crate) const fn credit(&self) -> u64 {
        self.credit
    }

    /// The stream has been consumed up to this offset, which never decreases.
    pub(crate) fn advance(&mut self, consumed: u64, budget: &mut Budget) {
        self.give_back(budget);
        let share = WINDOWS_SHARED_BYTES.saturating_sub(budget.used) / SHARE;
        let size_max = budget.window_bytes_max.unwrap_or(u64::MAX).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        let size = (WINDOW_BYTES_MIN + consumed.min(share)).min(size_max);
        self.credit = self.credit.max(consumed + size);
        self.borrowed = self.credit - consumed - WINDOW_BYTES_MIN;
        budget.used += self.borrowed;
    }

    /// Must be called before the window is dropped.
    pub(crate) fn give_back(&mut self, budget: &mut Budget) {
        budget.used -= std::mem::take(&mut self.borrowed);
    }
}

/// Limits a connection's unconfirmed output to what the tunnel delivers in a short time. More would delay other
/// connections, and would be replicated with the snapshots as well as the checkpoints.
#[derive(Debug)]
pub(crate) struct Backlog {
    limit: u64,
    /// Where and when the current round began. A round ends when `limit` bytes have been confirmed.
    round: (u64, u64),
    /// The shortest round, which stands for the delay of a commit and a round trip. It is measured anew at the least
    /// limit, because that delay can grow.
    shortest_ms: u64,
}

impl Backlog {
    pub(crate) const fn at(confirmed: u64) -> Self {
        Self { limit: WINDOW_BYTES_MIN, round: (confirmed, 0), shortest_ms: u64::MAX }
    }

    pub(crate) const fn limit(&self) -> u64 {
        self.limit
    }

    pub(crate) fn confirm(&mut self, confirmed: u64, now_ms: u64) {
        let (bytes, took_ms) =
            (confirmed.saturating_sub(self.round.0), now_ms.saturating_sub(self.round.1).max(1));
        if bytes < self.limit {
            return;
        }
        self.shortest_ms =
            if self.limit == WINDOW_BYTES_MIN { took_ms } else { self.shortest_ms.min(took_ms) };
        let wanted = bytes.saturating_mul(BACKLOG_MS.max(self.shortest_ms.saturating_mul(2))) / took_ms;
        self.limit = wanted.min(2 * self.limit).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        self.round = (confirmed, now_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_grow_with_use_and_stay_within_the_budget() {
        let mut budget = Budget::default();
        let mut windows: Vec<Window> = (0..10_000).map(|_| Window::at(0)).collect();
        windows[0].advance(100, &mut budget);
        assert_eq!(windows[0].credit(), 200 + WINDOW_BYTES_MIN);
        windows.iter_mut().for_each(|window| window.advance(1 << 30, &mut budget));
        let sizes: Vec<u64> = windows.iter().map(|window| window.credit() - (1 << 30)).collect();
        assert_eq!((sizes[0], sizes[9_999]), (WINDOW_BYTES_MAX, WINDOW_BYTES_MIN));
        assert!(sizes.iter().sum::<u64>() <= 10_000 * WINDOW_BYTES_MIN + WINDOWS_SHARED_BYTES);
        windows.iter_mut().for_each(|window| window.give_back(&mut budget));
        assert_eq!(budget.used, 0);
    }

    #[test]
    fn a_limited_window_shrinks_without_taking_back_credit() {
        let mut budget = Budget::default();
        let mut window = Window::at(0);
        window.advance(10 << 20, &mut budget);
        budget.window_bytes_max = Some(0);
        window.advance(11 << 20, &mut budget);
        assert_eq!(window.credit(), (10 << 20) + WINDOW_BYTES_MAX);
        window.advance(12 << 20, &mut budget);
        assert_eq!(window.credit(), (12 << 20) + WINDOW_BYTES_MIN);
    }
}
