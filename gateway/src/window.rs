//! Logic: flow control on a tunnel. A window grows with what its connection has consumed, within a shared budget.

use crate::limits::{WINDOW_BYTES_MAX, WINDOW_BYTES_MIN, WINDOWS_SHARED_BYTES};

/// One window takes at most this fraction of what is left of the budget.
const SHARE: u64 = 16;

/// What the windows of one side have beyond their minimum.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    pub(crate) used: u64,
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
        let size = (WINDOW_BYTES_MIN + consumed.min(share)).min(WINDOW_BYTES_MAX);
        self.credit = self.credit.max(consumed + size);
        self.borrowed = self.credit - consumed - WINDOW_BYTES_MIN;
        budget.used += self.borrowed;
    }

    /// Must be called before the window is dropped.
    pub(crate) fn give_back(&mut self, budget: &mut Budget) {
        budget.used -= std::mem::take(&mut self.borrowed);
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
}
