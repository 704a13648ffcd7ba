//! Decides when a running VM takes its next periodic snapshot.
//!
//! The pacer ticks once per interval, and takes a snapshot at each tick unless there is a reason to wait:
//!
//! ```text
//! tick ─▶ no activity since the last snapshot, which is recent? ── yes ─▶ wait for the next tick   (`activity`)
//!           │ no
//!         the guest has not rested since the last snapshot? ────── yes ─▶ wait until it has
//!           │ no
//!         too many snapshots are still on their way to the peers? ─ yes ─▶ wait until one arrives  (`window`)
//!           │ no
//!         snapshot
//! ```
//!
//! An idle service keeps ticking, so its next write is saved as soon as that of a busy one. Snapshots that an operator
//! or the guest requests never wait.

mod activity;
#[cfg(test)]
mod tests;
mod window;

use serde::{Deserialize, Serialize};

use self::activity::Activity;
use self::window::Window;
use crate::limits::{
    IDLE_INTERVAL_MS, LOGGED_IDLE_INTERVAL_MS, PACE_CAUSE_HELD_MS, PACE_RECHECK_MS, PACE_REST_MS_MAX,
};

/// Why a service's snapshots are further apart than its interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PaceCause {
    /// The service has had no traffic, disk write or mark since its last snapshot.
    Idle,
    /// Capturing, hashing and compressing the changes takes more than half of the interval.
    Cpu,
    /// The primary's disk syncs a snapshot too slowly.
    Disk,
    /// The uplink or the other nodes cannot keep up.
    Replication,
}

impl PaceCause {
    pub const ALL: [Self; 4] = [Self::Idle, Self::Cpu, Self::Disk, Self::Replication];

    /// The name in JSON and in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Cpu => "cpu",
            Self::Disk => "disk",
            Self::Replication => "replication",
        }
    }
}

/// The current time between snapshots, and why it exceeds the configured one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stretch {
    pub cause: PaceCause,
    pub interval_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PaceSettings {
    pub interval_ms: u64,
    /// The longest time between the snapshots of an idle service. It has no effect unless it spans two intervals.
    pub idle_interval_ms: u64,
    /// All of the guest's traffic passes through this node, which therefore knows what others have seen.
    pub sees_all_traffic: bool,
}

impl PaceSettings {
    pub const fn may_idle(&self) -> bool {
        self.idle_interval_ms / 2 >= self.interval_ms
    }
}

/// What has happened since the previous observation.
#[derive(Debug, Clone, Copy, Default)]
pub struct Observation {
    /// There was traffic or a mark.
    pub is_active: bool,
    /// The guest has not answered some client's last bytes, so it may not have read them yet.
    pub has_unanswered: bool,
    /// A quorum commits the guest's checkpoints, of which there is at least one in [`IDLE_INTERVAL_MS`].
    pub is_logged: bool,
    /// Peers have come or gone.
    pub is_unsettled: bool,
    /// The guest's counter of bytes written to its disk, if the VM driver has one.
    pub disk_written_bytes: Option<u64>,
    /// The number of the newest durable snapshot, or 0. None while no snapshot can become durable.
    pub durable_seq: Option<u64>,
}

/// The times of a snapshot that was committed.
#[derive(Debug, Clone, Copy)]
pub struct Taken {
    pub seq: u64,
    pub begun_ms: u64,
    /// When it was captured and compressed, and its commit began.
    pub captured_ms: u64,
    pub committed_ms: u64,
}

/// The pauses after the first and after many failures of a snapshot, unless the interval is shorter.
const RETRY_MS_MIN: u64 = 2_000;
const RETRY_MS_MAX: u64 = 10_000;

/// A busy guest with a log rests this many times as long as a snapshot's capture took.
const LOGGED_REST_FACTOR: u64 = 20;

/// The requests for an early snapshot since the last one was committed.
#[derive(Debug, Clone, Copy)]
struct Hastened {
    /// The time of the latest request.
    asked_ms: u64,
    /// The earliest time that was requested.
    due_ms: u64,
}

#[derive(Debug)]
pub struct Pacer {
    settings: PaceSettings,
    due_ms: u64,
    hastened: Option<Hastened>,
    /// When the first of the snapshots began that have failed in a row.
    failing_since_ms: Option<u64>,
    /// The next snapshot does not wait.
    is_forced: bool,
    activity: Activity,
    window: Window,
    /// When the last snapshot began, or else the VM, and the time since the one before.
    begun_ms: u64,
    gap_ms: u64,
    /// How long the last snapshot took until its capture and until its commit.
    costs_ms: (u64, u64),
    rested_ms: u64,
    /// The end of the longer rest of a busy guest with a log.
    spared_ms: u64,
    is_idle: bool,
    /// Checkpoints save what the guest does without a client, so that work needs few snapshots.
    relies_on_log: bool,
    /// The resource that last delayed a snapshot, and until when.
    bottleneck: Option<(PaceCause, u64)>,
}

impl Pacer {
    /// Paces a VM that has just been booted or restored.
    pub fn new(now_ms: u64, settings: PaceSettings) -> Self {
        Self {
            settings,
            due_ms: now_ms.saturating_add(settings.interval_ms),
            hastened: None,
            failing_since_ms: None,
            is_forced: false,
            activity: Activity::new(now_ms, &settings),
            window: Window::default(),
            begun_ms: now_ms,
            gap_ms: 0,
            costs_ms: (0, 0),
            rested_ms: 0,
            spared_ms: 0,
            is_idle: false,
            relies_on_log: false,
            bottleneck: None,
        }
    }

    pub const fn settings(&self) -> PaceSettings {
        self.settings
    }

    /// Applies new settings, which the next snapshot follows within one interval.
    pub fn reconfigure(&mut self, now_ms: u64, settings: PaceSettings) {
        self.settings = settings;
        self.hasten(now_ms, settings.interval_ms);
    }

    /// When [`Pacer::decide`] must be called next.
    pub const fn due_ms(&self) -> u64 {
        self.due_ms
    }

    /// Asks for a snapshot within `wait_ms`, however long the interval and even if the service is idle.
    pub fn hasten(&mut self, now_ms: u64, wait_ms: u64) {
        let mut due_ms = now_ms.saturating_add(wait_ms);
        self.due_ms = self.due_ms.min(due_ms);
        if let Some(earlier) = self.hastened {
            due_ms = due_ms.min(earlier.due_ms);
        }
        self.hastened = Some(Hastened { asked_ms: now_ms, due_ms });
        self.activity.want(now_ms);
    }

    /// Makes a snapshot due at this time, whatever the load.
    pub fn force(&mut self, at_ms: u64) {
        (self.due_ms, self.is_forced) = (at_ms, true);
    }

    /// The VM has booted again.
    pub fn restart(&mut self, now_ms: u64, settings: PaceSettings) {
        self.settings = settings;
        self.activity = Activity::new(now_ms, &self.settings);
        self.force(now_ms);
    }

    /// Call this before each decision, and before each requested snapshot.
    pub fn observe(&mut self, now_ms: u64, mut observation: Observation) {
        let settings = &self.settings;
        self.relies_on_log = observation.is_logged
            && settings.sees_all_traffic
            && settings.idle_interval_ms == IDLE_INTERVAL_MS;
        if self.relies_on_log {
            observation.disk_written_bytes = None;
        }
        self.activity.observe(now_ms, &observation, &self.settings);
        self.window.observe(now_ms, observation.durable_seq);
    }

    /// Makes the decision about the snapshot that is due a moment later. Returns false if that snapshot is forced.
    pub const fn postpone(&mut self, now_ms: u64) -> bool {
        if !self.is_forced {
            self.due_ms = now_ms + PACE_RECHECK_MS;
        }
        !self.is_forced
    }

    /// Whether the last snapshot began at least `gap_ms` ago. If not, replication counts as the cause of the delay, and
    /// the next decision is due later.
    pub fn has_waited(&mut self, now_ms: u64, gap_ms: u64) -> bool {
        let has_waited = now_ms.saturating_sub(self.begun_ms) >= gap_ms || !self.postpone(now_ms);
        if !has_waited {
            self.delayed(PaceCause::Replication, self.due_ms);
        }
        has_waited
    }

    /// Postpones a periodic snapshot of a busy guest that its log protects, and returns whether it has done so. Every
    /// voter compresses that snapshot, in which the same pages would soon change again. On a busy link, its
    /// checkpoint would also lengthen the queue.
    pub fn spares_busy_guest(&mut self, now_ms: u64, is_link_busy: bool) -> bool {
        let is_spared =
            (is_link_busy || now_ms < self.spared_ms) && self.hastened.is_none() && self.postpone(now_ms);
        if is_spared {
            self.delayed(if is_link_busy { PaceCause::Replication } else { PaceCause::Cpu }, self.due_ms);
        }
        is_spared
    }

    const fn idle_interval_ms(&self) -> u64 {
        if self.relies_on_log { LOGGED_IDLE_INTERVAL_MS } else { self.settings.idle_interval_ms }
    }

    /// Whether to take the snapshot that is due. If not, the next decision is due later.
    pub fn decide(&mut self, now_ms: u64) -> bool {
        self.is_idle = !self.is_forced && self.activity.is_idle() && self.settings.may_idle();
        let next_tick_ms = self.next_tick_ms(now_ms, now_ms);
        if self.is_forced {
            return true;
        }
        if self.is_idle && next_tick_ms.saturating_sub(self.begun_ms) <= self.idle_interval_ms() {
            self.due_ms = next_tick_ms;
        } else if now_ms < self.rested_ms {
            self.due_ms = self.rested_ms;
        } else if self.window.is_full(now_ms) {
            self.due_ms = now_ms + PACE_RECHECK_MS;
            self.delayed(PaceCause::Replication, self.due_ms);
        } else {
            return true;
        }
        false
    }

    pub fn taken(&mut self, Taken { seq, begun_ms, captured_ms, committed_ms }: Taken) {
        self.activity.saved(begun_ms, &self.settings);
        self.failing_since_ms = None;
        self.window.sent(committed_ms, seq);
        self.due_ms = self.next_tick_ms(begun_ms, committed_ms);
        // A snapshot that was written in the background may have begun before a request, which then still stands.
        self.hastened.take_if(|request| request.asked_ms <= begun_ms);
        if let Some(request) = self.hastened {
            self.due_ms = self.due_ms.min(request.due_ms.max(committed_ms));
        }
        let gap_ms = if self.is_idle { 0 } else { begun_ms.saturating_sub(self.begun_ms) };
        (self.begun_ms, self.gap_ms, self.is_forced) = (begun_ms, gap_ms, false);

        // One slow snapshot, such as the first, says nothing about the next.
        let costs_ms = (captured_ms.saturating_sub(begun_ms), committed_ms.saturating_sub(begun_ms));
        let before_ms = std::mem::replace(&mut self.costs_ms, costs_ms);
        let (capture_ms, total_ms) = (costs_ms.0.min(before_ms.0), costs_ms.1.min(before_ms.1));
        // The guest has the processors to itself for as long as the capture took. That includes the wait for the disk.
        let rest_ms = capture_ms.min(PACE_REST_MS_MAX);
        self.rested_ms = captured_ms + rest_ms;
        self.spared_ms = captured_ms + (capture_ms * LOGGED_REST_FACTOR).min(PACE_REST_MS_MAX);
        let cause = if total_ms > capture_ms + rest_ms { PaceCause::Disk } else { PaceCause::Cpu };
        self.delayed(cause, begun_ms + total_ms.max(capture_ms + rest_ms));
    }

    /// A snapshot has failed. It is tried again at the next tick, or after a pause that doubles if that is sooner.
    pub fn failed(&mut self, begun_ms: u64, now_ms: u64) {
        self.activity.want(now_ms);
        // One that was requested before the tick must not postpone it.
        if begun_ms >= self.due_ms {
            self.due_ms = self.next_tick_ms(begun_ms, now_ms);
        }
        let failing_ms = now_ms.saturating_sub(*self.failing_since_ms.get_or_insert(begun_ms));
        self.due_ms = self.due_ms.min(now_ms + failing_ms.clamp(RETRY_MS_MIN, RETRY_MS_MAX));
    }

    /// The tick after one that was handled from `begun_ms` until `now_ms`. After an early snapshot the next follows
    /// within one interval, and missed ticks are not made up for.
    fn next_tick_ms(&self, begun_ms: u64, now_ms: u64) -> u64 {
        let interval_ms = self.settings.interval_ms;
        let is_missed = begun_ms >= self.due_ms.saturating_add(interval_ms);
        let tick_ms = if is_missed { begun_ms } else { self.due_ms.min(begun_ms) };
        tick_ms.saturating_add(interval_ms).max(now_ms)
    }

    /// Records that the next snapshot cannot begin before `until_ms`, if that is well after its tick.
    fn delayed(&mut self, cause: PaceCause, until_ms: u64) {
        let interval_ms = self.settings.interval_ms;
        if until_ms.saturating_sub(self.begun_ms) > interval_ms.saturating_add(interval_ms / 4) {
            self.bottleneck = Some((cause, until_ms));
        }
    }

    /// How the pace differs from the configured one, if it does.
    pub fn stretch(&self, now_ms: u64) -> Option<Stretch> {
        if self.is_idle {
            return Some(Stretch { cause: PaceCause::Idle, interval_ms: self.idle_interval_ms() });
        }
        let (cause, until_ms) = self.bottleneck.filter(|(_, at_ms)| now_ms < at_ms + PACE_CAUSE_HELD_MS)?;
        let interval_ms = self.gap_ms.max(until_ms.saturating_sub(self.begun_ms));
        Some(Stretch { cause, interval_ms: interval_ms.max(self.settings.interval_ms) })
    }
}
