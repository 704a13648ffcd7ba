//! Limits the large reads of a throttled guest, whose page cache would otherwise change faster than it is replicated.
//!
//! The node renews the quota every few milliseconds. A node that is late therefore delays the guest, and does not let
//! it run ahead. A quota expires, so that the guest can still read while the node's thread is busy for long.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use crate::limits::{HELD_READ_BYTES_MIN, READ_QUOTA_LIFETIME};

#[derive(Debug, Clone, Copy)]
struct Quota {
    left_bytes: u64,
    expires: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct ReadHold {
    quota: Mutex<Option<Quota>>,
    renewed: Condvar,
    /// The number of waiting reads. It changes only while the quota is locked.
    waiting: AtomicUsize,
    /// The size into which the client divides larger reads.
    part_bytes: AtomicU32,
}

impl ReadHold {
    /// Admits large reads until they add up to this size, or without one all. Returns whether a read was waiting.
    pub(crate) fn renew(&self, bytes: Option<u64>) -> bool {
        let quota =
            bytes.map(|left_bytes| Quota { left_bytes, expires: Instant::now() + READ_QUOTA_LIFETIME });
        let mut current = self.quota.lock();
        *current = quota;
        if bytes != Some(0) {
            self.renewed.notify_all();
        }
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Makes reads of exactly this size count as large, because the client divides larger ones into them.
    pub(crate) fn expect_parts_of(&self, bytes: u32) {
        self.part_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Waits until a read of this size may proceed.
    pub(crate) fn admit(&self, bytes: u32) {
        if bytes < HELD_READ_BYTES_MIN && bytes != self.part_bytes.load(Ordering::Relaxed) {
            return;
        }
        let mut quota = self.quota.lock();
        while let Some(current) = quota.as_mut().filter(|quota| quota.expires > Instant::now()) {
            if current.left_bytes > 0 {
                current.left_bytes = current.left_bytes.saturating_sub(bytes.into());
                return;
            }
            let expires = current.expires;
            self.waiting.fetch_add(1, Ordering::Relaxed);
            self.renewed.wait_until(&mut quota, expires);
            self.waiting.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_reads_beyond_the_quota_wait_and_only_until_it_expires() {
        let hold = ReadHold::default();
        let began = Instant::now();
        assert!(!hold.renew(Some(1)));
        hold.admit(HELD_READ_BYTES_MIN);
        hold.admit(HELD_READ_BYTES_MIN - 1);
        assert!(began.elapsed() < READ_QUOTA_LIFETIME);
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| hold.admit(HELD_READ_BYTES_MIN));
            while !hold.renew(Some(0)) {
                assert!(!reader.is_finished());
                std::thread::yield_now();
            }
        });
        assert!(began.elapsed() >= READ_QUOTA_LIFETIME);
    }
}
