//! Enforces the upload limit.

use std::time::Duration;

use parking_lot::Mutex;
use sustain_base::Bucket;
use tokio::time::Instant;

use crate::config::Share;

/// Maximum bytes that a transfer sends per turn. It is small enough that no transfer appears stalled, even when
/// dozens share the lowest configurable rate.
const TURN_BYTES: usize = 16 << 10;

/// A relayed packet is dropped while the limit is exceeded by more than this. It is longer than a turn at the lowest
/// configurable rate, so that the node's own transfers do not displace relayed ones.
const RELAY_DEBT_MAX: Duration = Duration::from_millis(100);

/// A relayed packet up to this size is probably a heartbeat or an acknowledgement, and is dropped last.
const SMALL_PACKET_BYTES: usize = 400;

/// The rate limit that all outbound bulk transfers and relayed packets share.
pub struct Uplink {
    bucket: Option<Mutex<Bucket>>,
    /// Held while waiting for the bucket, so that transfers take turns in arrival order.
    turn: tokio::sync::Mutex<()>,
    started: Instant,
    /// Total bytes admitted.
    #[cfg(any(test, feature = "testing"))]
    pub passed: std::sync::atomic::AtomicU64,
}

impl Uplink {
    pub(crate) fn new(share: &Share) -> Self {
        let started = Instant::now();
        let bucket =
            share.upload_bytes_per_second.map(|rate| Mutex::new(Bucket::new(rate, started.elapsed())));
        Self {
            bucket,
            turn: tokio::sync::Mutex::default(),
            started,
            #[cfg(any(test, feature = "testing"))]
            passed: Default::default(),
        }
    }

    /// How many of `bytes` may be sent in one turn.
    pub(crate) fn part(&self, bytes: usize) -> usize {
        if self.bucket.is_some() { bytes.min(TURN_BYTES) } else { bytes }
    }

    /// Whether a packet may be relayed now. If so, it is counted.
    pub(crate) fn may_relay(&self, bytes: usize) -> bool {
        let Some(bucket) = &self.bucket else { return true };
        let (mut bucket, now) = (bucket.lock(), self.started.elapsed());
        let may = bucket.take(0, now) <= RELAY_DEBT_MAX * if bytes <= SMALL_PACKET_BYTES { 10 } else { 1 };
        if may {
            bucket.take(bytes as u64, now);
        }
        may
    }

    /// Waits until `bytes` may be sent.
    pub(crate) async fn pass(&self, bytes: usize) {
        #[cfg(any(test, feature = "testing"))]
        self.passed.fetch_add(bytes as u64, std::sync::atomic::Ordering::Relaxed);
        let Some(bucket) = &self.bucket else { return };
        let _turn = self.turn.lock().await;
        let wait = bucket.lock().take(bytes as u64, self.started.elapsed());
        tokio::time::sleep(wait).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn send(uplink: &Uplink, bytes: usize) -> Duration {
        let mut left = bytes;
        while left > 0 {
            let part = uplink.part(left);
            uplink.pass(part).await;
            left -= part;
        }
        uplink.started.elapsed()
    }

    #[tokio::test]
    async fn transfers_share_the_uplink_within_its_rate() {
        let share = Share { upload_bytes_per_second: Some(1 << 20), ..Share::default() };
        let uplink = Uplink::new(&share);
        // The bucket starts with one second's worth; the rest takes a quarter of a second.
        let (large, small) = tokio::join!(send(&uplink, 5 << 18), send(&uplink, 64 << 10));
        assert!(small < large, "the small transfer waited for the large one");
        assert!(large >= Duration::from_millis(250), "{large:?}");
    }

    #[test]
    fn relayed_packets_keep_to_the_rate_and_small_ones_are_dropped_last() {
        let uplink = Uplink::new(&Share { upload_bytes_per_second: Some(1 << 20), ..Share::default() });
        let passed = (0..10_000).filter(|_| uplink.may_relay(1_400)).count() as f64 * 1_400.0;
        assert!(
            passed > 100e3 && passed < (uplink.started.elapsed().as_secs_f64() + 0.11) * 1.05e6,
            "{passed}"
        );
        assert!((0..1_000).all(|_| uplink.may_relay(200)));
    }

    #[tokio::test]
    async fn an_unlimited_uplink_never_waits() {
        let uplink = Uplink::new(&Share::default());
        assert_eq!(uplink.part(1 << 20), 1 << 20);
        uplink.pass(usize::MAX).await;
    }
}
