//! Simulates a guest that dirties memory faster than its link, one millisecond at a time.

use std::collections::VecDeque;

use super::*;
use crate::limits::{TAIL_BYTES_CALM, TAIL_BYTES_FULL};

/// A guest, and the link to its quorum.
#[derive(Clone, Copy)]
struct Setting {
    guest_bytes_per_ms: u64,
    link_bytes_per_ms: u64,
    latency_ms: u64,
    tail_bytes: u64,
}

const HOME: Setting =
    Setting { guest_bytes_per_ms: 50_000, link_bytes_per_ms: 600, latency_ms: 40, tail_bytes: 0 };

#[derive(Debug, Default)]
struct Outcome {
    /// The longest delay of a commit, and the longest time for which the guest has not run.
    delay_ms: u64,
    suspension_ms: u64,
    /// The share of the link that the log has used.
    used_percent: u64,
    cause: Option<ThrottleCause>,
}

fn simulate(setting: Setting) -> Outcome {
    const END_MS: u64 = 60_000;
    let mut throttle = Throttle::default();
    let mut window = CommitWindow::default();
    let mut pending: VecDeque<(u64, u64, Commit)> = VecDeque::new();
    let mut changed_bytes = 0;
    let mut link_free_ms = 0;
    let mut committed_bytes = 0;
    let mut ran_ms = 0;
    let mut outcome = Outcome::default();
    for now_ms in 0..END_MS {
        while let Some((_, bytes, commit)) = pending.front().copied().filter(|(at_ms, ..)| *at_ms <= now_ms) {
            pending.pop_front();
            window.committed(now_ms, commit);
            committed_bytes += bytes;
        }
        let backlog = Backlog {
            checkpoint_bytes: pending.iter().map(|(_, bytes, _)| bytes).sum(),
            sent_bytes: window.sent_bytes(now_ms, pending.front().map_or(0, |(_, bytes, _)| *bytes)),
            window_bytes: window.bytes(now_ms),
            ahead_bytes: window.ahead_bytes(now_ms, setting.tail_bytes),
            ..Backlog::default()
        };
        let work = Work { memory_bytes: changed_bytes, ..Work::default() };
        let load = Load { backlog, work, ..Load::default() };
        if let Some(sampling) = throttle.sampling(now_ms, &load) {
            throttle.sampled(
                now_ms,
                sampling,
                &load,
                Sample { encoded_bytes: changed_bytes, chunks: changed_bytes >> 16 },
            );
        }
        let decision = throttle.decide(now_ms, Some(load));
        if decision.is_checkpoint_due {
            let bytes = std::mem::take(&mut changed_bytes);
            throttle.checkpoint_taken(now_ms);
            link_free_ms = link_free_ms.max(now_ms) + bytes / setting.link_bytes_per_ms;
            let commit = window.appended(now_ms, bytes, backlog.checkpoint_bytes, setting.tail_bytes);
            outcome.delay_ms = outcome.delay_ms.max(link_free_ms + setting.latency_ms - now_ms);
            pending.push_back((link_free_ms + setting.latency_ms, bytes, commit));
        } else if !decision.setting.is_suspended {
            changed_bytes += setting.guest_bytes_per_ms;
            // The first burst finds the throttle unprepared.
            if now_ms > 2_000 {
                outcome.suspension_ms = outcome.suspension_ms.max(now_ms - ran_ms);
            }
            ran_ms = now_ms;
        }
    }
    let used_percent = 100 * committed_bytes / (END_MS * setting.link_bytes_per_ms);
    Outcome { used_percent, cause: throttle.cause(END_MS), ..outcome }
}

#[test]
fn the_link_stays_full_while_commits_and_suspensions_stay_short() {
    for (link_bytes_per_ms, latency_ms) in [(600, 2), (600, 40), (1_200, 40), (12_000, 5), (12_000, 100)] {
        let outcome = simulate(Setting { link_bytes_per_ms, latency_ms, ..HOME });
        let is_prompt = outcome.delay_ms < 800 && outcome.suspension_ms < 200;
        assert!(is_prompt && outcome.used_percent >= 90, "{link_bytes_per_ms} bytes per ms: {outcome:?}");
        assert_eq!(outcome.cause, Some(ThrottleCause::Replication));
    }
}

#[test]
fn a_guest_that_is_slower_than_its_link_is_not_reported() {
    let outcome = simulate(Setting { guest_bytes_per_ms: 1_000, link_bytes_per_ms: 100_000, ..HOME });
    assert!(outcome.delay_ms < 100 && outcome.cause.is_none(), "{outcome:?}");
}

#[test]
fn a_long_tail_leaves_the_link_to_snapshots() {
    let outcome = simulate(Setting { tail_bytes: (TAIL_BYTES_CALM + TAIL_BYTES_FULL) / 2, ..HOME });
    assert!((35..=60).contains(&outcome.used_percent), "{outcome:?}");
    assert_eq!(outcome.cause, Some(ThrottleCause::Snapshots));
}

#[test]
fn reads_wait_for_snapshots_while_the_guest_runs_and_answers() {
    let backlog =
        Backlog { window_bytes: BACKLOG_BYTES_MIN, copied_bytes: COPIED_BYTES_CALM, ..Backlog::default() };
    let work = Work { wants_reads: true, ..Work::default() };
    let load = Some(Load { backlog, work, has_copies: true, ..Load::default() });
    let mut throttle = Throttle::default();
    let early = throttle.decide(1, load);
    assert!(
        early.setting.read_bytes == Some(0) && early.is_link_busy && !early.setting.is_suspended,
        "{early:?}"
    );
    throttle.decide(100, load);
    assert_eq!(throttle.cause(100), Some(ThrottleCause::Snapshots));
    assert!(throttle.decide(HELD_READS_CHECKPOINT_MS, load).is_checkpoint_due);
}

#[test]
fn a_fast_link_is_forgotten_when_it_is_not_used() {
    let mut window = CommitWindow::default();
    window.committed(10, Commit { backlog_bytes: 1 << 20, backlog_since_ms: 0 });
    assert_eq!(window.bytes(20), BACKLOG_BYTES_MAX);
    assert_eq!(window.bytes(5_000), BACKLOG_BYTES_MIN);
}

#[test]
fn a_guest_runs_freely_until_its_first_output_and_when_replication_has_stopped() {
    let backlog =
        Backlog { checkpoint_bytes: 1 << 30, window_bytes: BACKLOG_BYTES_MIN, ..Backlog::default() };
    let load = Some(Load { backlog, ..Load::default() });
    let mut throttle = Throttle::default();
    throttle.booted(0);
    assert_eq!(throttle.decide(10, load).setting, ThrottleSetting::default());
    throttle.note_output(20);
    assert!(throttle.decide(20, load).setting.is_suspended);
    assert_eq!(throttle.decide(20 + SUSPENSION_MS_MAX, load).setting, ThrottleSetting::default());
    assert_eq!(throttle.take_throttled_ms(), SUSPENSION_MS_MAX);
}

/// A small checkpoint behind a large one that had nearly arrived made a slow link look ten times as fast.
#[test]
fn bytes_that_were_already_on_their_way_do_not_enlarge_the_window() {
    let mut window = CommitWindow::default();
    window.appended(0, 1_000 << 10, 0, 0);
    let small = window.appended(950, 24 << 10, 1_000 << 10, 0);
    window.committed(1_000, small);
    assert_eq!(window.bytes(1_000), (1 << 20) * BACKLOG_DELAY_MS / 1_000);
}

#[test]
fn a_guest_without_clients_runs_ahead_by_a_bounded_volume_and_time() {
    let is_due = |output_ms, after_ms, disk_bytes| {
        let mut throttle = Throttle::default();
        throttle.note_output(output_ms);
        throttle.checkpoint_taken(CLIENT_RECENT_MS);
        let backlog = Backlog { window_bytes: BACKLOG_BYTES_MIN, ..Backlog::default() };
        let load = Load { backlog, work: Work { disk_bytes, ..Work::default() }, ..Load::default() };
        let decision = throttle.decide(CLIENT_RECENT_MS + after_ms, Some(load));
        // A checkpoint that is due only by its age finds the window empty, and so lets the guest run.
        assert_eq!(decision.setting.is_suspended, decision.is_checkpoint_due && disk_bytes > 0);
        decision.is_checkpoint_due
    };
    assert!(!is_due(0, 5_000, UNATTENDED_BYTES_MAX - 1));
    assert!(is_due(0, 5_000, UNATTENDED_BYTES_MAX));
    assert!(is_due(0, IDLE_INTERVAL_MS, 0));
    assert!(is_due(CLIENT_RECENT_MS, 5_000, BACKLOG_BYTES_MIN));
}

/// Each health check of a container touches thousands of pages, and clears most of them again when it ends.
#[test]
fn a_short_job_in_a_guest_without_clients_causes_no_series_of_checkpoints() {
    let decide = |checkpoints_ms: &[u64], checkpoint_bytes, memory_bytes| {
        let mut throttle = Throttle::default();
        checkpoints_ms.iter().for_each(|at_ms| throttle.checkpoint_taken(*at_ms));
        let backlog = Backlog { window_bytes: BACKLOG_BYTES_MIN, checkpoint_bytes, ..Backlog::default() };
        let work = Work { memory_bytes, ..Work::default() };
        let load = Load { backlog, work, has_copies: true, ..Load::default() };
        throttle.sampled(
            100_000,
            Sampling::Scan,
            &load,
            Sample { encoded_bytes: UNATTENDED_BYTES_MAX / 2, chunks: 1 },
        );
        throttle.decide(100_000, Some(load))
    };
    assert!(!decide(&[70_000], 0, 20 << 20).setting.is_suspended);
    assert!(!decide(&[70_000, 99_900], 50 << 10, 4 << 20).setting.is_suspended);
    assert!(decide(&[70_000], 0, 32 << 20).is_checkpoint_due, "the pages must fit into one checkpoint");
    assert!(decide(&[99_000, 99_900], 0, 4 << 20).is_checkpoint_due, "bulk work keeps to the window");
    assert!(decide(&[70_000, 99_900], UNATTENDED_BYTES_MAX / 2, 4 << 20).setting.is_suspended);
}

#[test]
fn bulk_work_counts_as_over_only_a_minute_after_the_last_setting() {
    let backlog =
        Backlog { checkpoint_bytes: 1 << 20, window_bytes: BACKLOG_BYTES_MIN, ..Backlog::default() };
    let load = Some(Load { backlog, ..Load::default() });
    let mut throttle = Throttle::default();
    throttle.decide(0, load);
    assert!(throttle.is_calm(0));
    throttle.decide(1_000, load);
    assert!(throttle.cause(60_000).is_none() && !throttle.is_calm(60_000));
    assert!(throttle.is_calm(61_000));
}

/// A hash table changes a few bytes in each of its pages, and does so again after each checkpoint.
#[test]
fn small_changes_in_many_pages_wait_for_as_long_as_they_fit_into_a_checkpoint() {
    let is_due = |has_copies, memory_bytes, chunks| {
        let mut throttle = Throttle::default();
        let backlog = Backlog { window_bytes: BACKLOG_BYTES_MAX, ..Backlog::default() };
        let load =
            Load { backlog, work: Work { memory_bytes, ..Work::default() }, has_copies, ..Load::default() };
        throttle.sampled(10, Sampling::Scan, &load, Sample { encoded_bytes: 1 << 20, chunks });
        throttle.decide(10, Some(load)).is_checkpoint_due
    };
    assert!(!is_due(true, 25 << 20, 500));
    assert!(is_due(true, 32 << 20, 600));
    assert!(is_due(true, 9 << 20, CHANGED_CHUNKS_DUE));
    assert!(is_due(false, 9 << 20, 500));
}

/// Regression: a throttled guest got less than a page at each look, and slept while the link was idle.
#[test]
fn a_throttled_guest_may_use_the_room_in_its_window() {
    let mut throttle = Throttle::default();
    throttle.note_output(0);
    let mut quota_at = |now_ms, checkpoint_bytes| {
        let backlog = Backlog { checkpoint_bytes, window_bytes: 512 << 10, ..Backlog::default() };
        throttle.decide(now_ms, Some(Load { backlog, ..Load::default() })).setting.pages.unwrap().bytes
    };
    assert_eq!(quota_at(0, 512 << 10), 4 << 10);
    assert_eq!(quota_at(100, 400 << 10), 4 << 10);
    assert_eq!(quota_at(200, 0), 384 << 10);
}
