//! Decides when the volume of a guest's changes starts a checkpoint, and when the guest is slowed down.
//!
//! A reply waits until all earlier changes are on a majority of the voters. The throttle keeps that *backlog* within a
//! window, which is what the quorum commits in 0.25 s:
//!
//! ```text
//! changes since the last checkpoint   half of the window ─▶ checkpoint
//! checkpoints that are not sent yet   half of the window ─▶ further checkpoints wait
//! both together                       the whole window   ─▶ the guest is suspended until they are below it
//! ```
//!
//! A suspension follows at once on the changes that cause it, and lasts as long as the link needs for them. The guest's
//! clocks run on, so its scheduler charges that time to the task that has made the changes, and prefers other tasks
//! afterwards. Long bursts would instead give bulk work a full share of the processor during each request.

mod estimate;
#[cfg(test)]
mod tests;
mod window;
mod writes;

use serde::{Deserialize, Serialize};
use sustain_proto::{PageQuota, ThrottleSetting, Work};

use self::estimate::Estimate;
pub use self::estimate::{Sample, Sampling};
pub use self::window::{Commit, CommitWindow};
pub use self::writes::{WriteLoad, WriteQuota, Writes};
use crate::limits::{
    BACKLOG_BYTES_MAX, BACKLOG_BYTES_MIN, BACKLOG_DELAY_MS, BOOT_AHEAD_MS, CHANGED_2_BYTES_DUE,
    CHANGED_BYTES_DUE, CHANGED_CHUNKS_DUE, CLIENT_RECENT_MS, COPIED_BYTES_CALM, HELD_READS_CHECKPOINT_MS,
    IDLE_INTERVAL_MS, READ_BYTES_DUE, SUSPENSION_MS_MAX, THROTTLE_SHOWN_MS, UNATTENDED_BYTES_MAX,
};

/// The time between two decisions: while the guest changes much, while it has clients, and otherwise.
const BUSY_POLL_MS: u64 = 1;
const ATTENDED_POLL_MS: u64 = 4;
const UNATTENDED_POLL_MS: u64 = 100;

/// The memory that a processor may change between two looks even on the slowest link, with and without clients.
const ATTENDED_QUOTA_BYTES: u64 = 1 << 20;
const UNATTENDED_QUOTA_BYTES: u64 = 2 << 20;

/// While the window is nearly full, each processor may change one of this many parts of it between two looks.
const THROTTLED_RATIONS: u64 = 128;

/// For this long after a burst of changes, a guest is watched as if it had clients.
const BUSY_RECENT_MS: u64 = 2_000;

/// Bulk work often has several phases, with up to this time between them.
const CALM_MS: u64 = 60_000;

/// A checkpoint that follows the previous one after this long is no sign of bulk work.
const ISOLATED_MS: u64 = 10_000;

/// The time between two checkpoints that each take a portion of the guest's queued trims.
const TRIM_INTERVAL_MS: u64 = 50;

/// A throttle setting that lasts for less than this is not reported.
const NOTICEABLE_MS: u64 = 50;

/// Why the guest of a synchronous service is slowed down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ThrottleCause {
    /// The guest changes its state faster than a majority of the voters receives and syncs the checkpoints.
    Replication,
    /// The guest waits for snapshots to be written, or to reach a majority of the voters.
    Snapshots,
}

impl ThrottleCause {
    pub const ALL: [Self; 2] = [Self::Replication, Self::Snapshots];

    /// The name in JSON and in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Replication => "replication",
            Self::Snapshots => "snapshots",
        }
    }

    /// The cause in words that can follow "because".
    #[must_use]
    pub const fn explanation(self) -> &'static str {
        match self {
            Self::Replication => {
                "it changes its memory or disk faster than the uplink and the voters can follow"
            }
            Self::Snapshots => "its snapshots have yet to be written and to reach a majority of the voters",
        }
    }
}

/// What a log with a connected quorum has not committed.
#[derive(Debug, Clone, Copy, Default)]
pub struct Backlog {
    pub checkpoint_bytes: u64,
    /// See [`CommitWindow::sent_bytes`].
    pub sent_bytes: u64,
    /// The new bytes of the snapshots at which the log has begun anew.
    pub snapshot_bytes: u64,
    /// See [`CommitWindow::bytes`].
    pub window_bytes: u64,
    /// See [`CommitWindow::ahead_bytes`].
    pub ahead_bytes: u64,
    /// The pages that the quorum has as copies in its logs, and in no snapshot.
    pub copied_bytes: u64,
    /// The size of the log that the quorum keeps.
    pub tail_bytes: u64,
}

impl Backlog {
    /// The bytes that may await their commit. Behind a snapshot that takes minutes to arrive, a quiet guest must not
    /// be suspended for all that time.
    fn allowed_bytes(&self) -> u64 {
        self.window_bytes.max(self.snapshot_bytes / 4).min(BACKLOG_BYTES_MAX)
    }

    const fn unsent_bytes(&self) -> u64 {
        self.checkpoint_bytes.saturating_sub(self.sent_bytes)
    }

    /// The further changes at which the guest is suspended.
    fn room_bytes(&self) -> u64 {
        self.allowed_bytes().saturating_sub(self.unsent_bytes().max(self.ahead_bytes))
    }
}

/// The inputs of a decision.
#[derive(Debug, Clone, Copy, Default)]
pub struct Load {
    pub backlog: Backlog,
    pub work: Work,
    /// Further changes would not fit into memory before the snapshot that is being written is stored.
    pub awaits_saving: bool,
    /// The next checkpoint may encode pages as copies.
    pub has_copies: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Decision {
    pub setting: ThrottleSetting,
    /// The volume of the changes calls for a checkpoint.
    pub is_checkpoint_due: bool,
    /// Waiting output starts no checkpoint yet.
    pub(crate) is_link_busy: bool,
}

#[derive(Debug, Default)]
pub struct Throttle {
    /// The guest has just booted and has no client yet, so it runs freely until this time.
    free_until_ms: u64,
    output_ms: Option<u64>,
    busy_ms: Option<u64>,
    estimate: Estimate,
    /// The time of the last checkpoint, and the time between the last two.
    checkpoint_ms: u64,
    checkpoint_gap_ms: u64,
    /// The room that the window had at the last decision, beyond its last quarter.
    spare_bytes: u64,
    /// The last decision, and its time.
    decision: Decision,
    decided_ms: u64,
    /// Since when the backlog has slowed the guest down, and since when the guest has been suspended.
    throttled_ms: Option<u64>,
    suspended_ms: Option<u64>,
    /// The last cause, and when it applied.
    shown: Option<(ThrottleCause, u64)>,
    /// The time for which the guest was slowed down since [`Throttle::take_throttled_ms`].
    unreported_ms: u64,
}

impl Throttle {
    /// Lets a guest that has just booted run ahead. Snapshots carry its changes in fewer bytes than the log would.
    pub const fn booted(&mut self, now_ms: u64) {
        self.free_until_ms = now_ms + BOOT_AHEAD_MS;
    }

    /// Whether the guest still runs ahead after its boot.
    pub const fn is_booting(&self, now_ms: u64) -> bool {
        now_ms < self.free_until_ms
    }

    /// The guest has produced output, so a client waits for the backlog.
    pub const fn note_output(&mut self, now_ms: u64) {
        self.free_until_ms = 0;
        self.output_ms = Some(now_ms);
    }

    /// The throttle setting for the time of a checkpoint, in which no decision is made. A guest that has nearly filled
    /// the window must not run unwatched.
    pub fn setting_for_checkpoint(&self, now_ms: u64) -> Option<ThrottleSetting> {
        let is_busy = self.busy_ms.is_some_and(|at_ms| now_ms < at_ms + BACKLOG_DELAY_MS);
        (is_busy && self.decision.setting.is_tight).then_some(ThrottleSetting {
            read_bytes: Some(0),
            is_suspended: self.decision.setting.is_suspended || self.spare_bytes == 0,
            ..self.decision.setting
        })
    }

    /// The changes that make a checkpoint due. They must not pile up until the measurement of a fast link has expired.
    fn due_bytes(&self, now_ms: u64, backlog: &Backlog) -> u64 {
        if self.runs_ahead(now_ms, backlog) {
            UNATTENDED_BYTES_MAX
        } else if self.has_recent_checkpoint(now_ms) {
            backlog.allowed_bytes() / 2
        } else {
            BACKLOG_BYTES_MIN / 2
        }
    }

    /// The changes at which the guest is suspended.
    fn room_bytes(&self, now_ms: u64, backlog: &Backlog) -> u64 {
        if self.runs_ahead(now_ms, backlog) {
            UNATTENDED_BYTES_MAX.saturating_sub(backlog.unsent_bytes())
        } else {
            backlog.room_bytes()
        }
    }

    const fn has_recent_checkpoint(&self, now_ms: u64) -> bool {
        now_ms < self.checkpoint_ms + 4 * BACKLOG_DELAY_MS
    }

    /// Whether the guest has had no client for a while.
    pub fn is_unattended(&self, now_ms: u64) -> bool {
        now_ms >= self.output_ms.unwrap_or(0) + CLIENT_RECENT_MS
    }

    /// Whether the guest is quiet and has had no client for a while. Its background work rewrites the same pages, which
    /// one late checkpoint sends once.
    fn runs_ahead(&self, now_ms: u64, backlog: &Backlog) -> bool {
        let has_settled = !self.has_recent_checkpoint(now_ms) && backlog.checkpoint_bytes == 0;
        let is_quiet = has_settled || self.checkpoint_gap_ms >= ISOLATED_MS;
        self.is_unattended(now_ms) && is_quiet && backlog.snapshot_bytes + backlog.ahead_bytes == 0
    }

    /// The sample of the changed memory that the next decision needs, if any.
    pub fn sampling(&self, now_ms: u64, load: &Load) -> Option<Sampling> {
        if self.is_booting(now_ms) {
            return None;
        }
        let room_bytes = self.room_bytes(now_ms, &load.backlog).min(self.due_bytes(now_ms, &load.backlog));
        self.estimate.sampling(now_ms, &load.work, room_bytes, self.decision.setting)
    }

    /// Records a sample of the changed memory of this load.
    pub fn sampled(&mut self, now_ms: u64, sampling: Sampling, load: &Load, sample: Sample) {
        self.estimate.sampled(now_ms, sampling, &load.work, sample);
    }

    /// The guest's changes count from here on, because it was paused for a checkpoint or a snapshot.
    pub fn checkpoint_taken(&mut self, now_ms: u64) {
        self.checkpoint_gap_ms = now_ms.saturating_sub(self.checkpoint_ms);
        self.checkpoint_ms = now_ms;
        self.estimate = Estimate::default();
    }

    /// Decides for a guest with this load. Without a load there is no log, or no quorum, that throttling could help.
    pub fn decide(&mut self, now_ms: u64, load: Option<Load>) -> Decision {
        self.count_throttled_time(now_ms);
        self.decision = match load {
            Some(load) if !self.is_booting(now_ms) => self.regulate(now_ms, load),
            _ => {
                self.throttled_ms = None;
                self.suspended_ms = None;
                Decision::default()
            }
        };
        self.decision
    }

    /// Accounts for the time since the previous decision.
    const fn count_throttled_time(&mut self, now_ms: u64) {
        if self.throttled_ms.is_some() {
            self.unreported_ms += now_ms.saturating_sub(self.decided_ms);
        }
        self.decided_ms = now_ms;
    }

    fn regulate(&mut self, now_ms: u64, Load { backlog, work, awaits_saving, has_copies }: Load) -> Decision {
        let portion_bytes = backlog.allowed_bytes() / 2;
        let copied_bytes = if has_copies { work.read_bytes } else { 0 };
        let unlogged_bytes = work.disk_bytes + self.estimate.encoded_bytes().saturating_sub(copied_bytes);
        let quota_bytes = if has_copies { portion_bytes.max(READ_BYTES_DUE) } else { portion_bytes };
        // While the link has work, a later checkpoint arrives just as soon, and replaces several.
        let has_queue = backlog.unsent_bytes() >= portion_bytes;
        let holds_reads = if has_copies { backlog.copied_bytes >= COPIED_BYTES_CALM } else { has_queue };
        let reads_await_snapshots = has_copies && holds_reads && work.wants_reads;
        let large_bytes = if has_copies { CHANGED_2_BYTES_DUE } else { CHANGED_BYTES_DUE };
        let is_scattered =
            self.estimate.chunks(&work) >= CHANGED_CHUNKS_DUE && !self.runs_ahead(now_ms, &backlog);
        let is_large = is_scattered || work.disk_bytes + work.memory_bytes >= large_bytes;
        let has_volume =
            is_large || unlogged_bytes >= self.due_bytes(now_ms, &backlog) || copied_bytes >= quota_bytes;
        let is_early = now_ms < self.checkpoint_ms + HELD_READS_CHECKPOINT_MS;
        let is_link_busy = has_queue || (reads_await_snapshots && is_early);
        let interval_ms = if work.has_trims && !holds_reads { TRIM_INTERVAL_MS } else { IDLE_INTERVAL_MS };
        let is_old = now_ms >= self.checkpoint_ms + interval_ms;
        let is_checkpoint_due = !is_link_busy && (has_volume || is_old || reads_await_snapshots);
        let free_bytes = self.room_bytes(now_ms, &backlog).saturating_sub(unlogged_bytes);
        self.spare_bytes = free_bytes.saturating_sub(backlog.allowed_bytes() / 4);
        let must_wait = free_bytes == 0 || awaits_saving;
        let is_throttled = must_wait || is_link_busy;
        let is_suspended = must_wait || is_large || (is_checkpoint_due && self.spare_bytes == 0);
        let wants_pages =
            self.decision.setting.pages.is_some_and(|quota| work.recent_bytes >= quota.burst_bytes);
        if is_throttled || has_volume || work.wants_reads || wants_pages {
            self.busy_ms = Some(now_ms);
        }
        self.throttled_ms = is_throttled.then(|| self.throttled_ms.unwrap_or(now_ms));
        self.suspended_ms = is_suspended.then(|| self.suspended_ms.unwrap_or(now_ms));
        if self.throttled_ms.is_some_and(|since_ms| now_ms >= since_ms + NOTICEABLE_MS) {
            let awaits_snapshots = backlog.ahead_bytes > 0
                || reads_await_snapshots
                || awaits_saving
                || backlog.snapshot_bytes > 0;
            let cause = if awaits_snapshots { ThrottleCause::Snapshots } else { ThrottleCause::Replication };
            self.shown = Some((cause, now_ms));
        }
        // Replication has stopped, and a guest that never runs would not even answer its operator.
        if self.suspended_ms.is_some_and(|since_ms| now_ms >= since_ms + SUSPENSION_MS_MAX) {
            return Decision::default();
        }
        let read_bytes = Some(if holds_reads || is_suspended { 0 } else { quota_bytes });
        let input_bytes = Some(backlog.allowed_bytes() * 3 / 4);
        let is_tight = self.cause(now_ms).is_some();
        let pages = Some(self.page_quota(now_ms, backlog.allowed_bytes(), is_tight || must_wait));
        Decision {
            setting: ThrottleSetting { read_bytes, input_bytes, pages, is_tight, is_suspended },
            is_checkpoint_due,
            is_link_busy,
        }
    }

    /// Limits how far the guest gets ahead of the decisions. Under KVM it would change a megabyte in each millisecond.
    fn page_quota(&self, now_ms: u64, window_bytes: u64, is_throttled: bool) -> PageQuota {
        let is_attended = is_throttled || !self.is_unattended(now_ms);
        let least_bytes = if is_attended { ATTENDED_QUOTA_BYTES } else { UNATTENDED_QUOTA_BYTES };
        let burst_bytes = window_bytes.max(least_bytes);
        // Most faults change a few bytes of a page, so the least quota alone would leave the link idle.
        let throttled_bytes = self.spare_bytes.max(window_bytes / THROTTLED_RATIONS);
        let bytes = if is_throttled { throttled_bytes } else { burst_bytes };
        PageQuota { bytes, burst_bytes, is_attended }
    }

    /// See [`Decision::is_link_busy`].
    pub const fn is_link_busy(&self) -> bool {
        self.decision.is_link_busy
    }

    /// The longest time until the next decision.
    pub fn poll_ms(&self, now_ms: u64) -> u64 {
        let is_within = |at_ms: Option<u64>, span_ms| at_ms.is_some_and(|at_ms| now_ms < at_ms + span_ms);
        if is_within(self.busy_ms, UNATTENDED_POLL_MS) {
            BUSY_POLL_MS
        } else if is_within(self.output_ms, CLIENT_RECENT_MS) || is_within(self.busy_ms, BUSY_RECENT_MS) {
            ATTENDED_POLL_MS
        } else {
            UNATTENDED_POLL_MS
        }
    }

    /// Why the guest is slowed down, or was a moment ago.
    pub fn cause(&self, now_ms: u64) -> Option<ThrottleCause> {
        let (cause, at_ms) = self.shown?;
        (now_ms < at_ms + THROTTLE_SHOWN_MS).then_some(cause)
    }

    /// Whether the guest has not been slowed down for so long that its bulk work is probably over.
    pub fn is_calm(&self, now_ms: u64) -> bool {
        self.shown.is_none_or(|(_, at_ms)| now_ms >= at_ms + CALM_MS)
    }

    /// Whether the guest has had a burst of changes a moment ago.
    pub fn is_busy(&self, now_ms: u64) -> bool {
        self.busy_ms.is_some_and(|at_ms| now_ms < at_ms + BUSY_RECENT_MS)
    }

    /// Returns the time for which the guest was slowed down since the last call.
    pub fn take_throttled_ms(&mut self) -> u64 {
        std::mem::take(&mut self.unreported_ms)
    }
}
