//! Simulates a guest that dirties memory faster than its link, one millisecond at a time.

use std::collections::VecDeque;

use super::*;
use crate::limits::{BACKLOG_BYTES_MIN, BACKLOG_DELAY_MS, TAIL_BYTES_CALM, TAIL_BYTES_FULL};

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

/// Returns the longest delay of a commit, the share of the link that the log uses in percent, and the last cause.
fn simulate(setting: Setting) -> (u64, u64, Option<ThrottleCause>) {
    const END_MS: u64 = 60_000;
    let mut throttle = Throttle::default();
    let mut window = CommitWindow::default();
    let mut pending: VecDeque<(u64, u64, Commit)> = VecDeque::new();
    let mut changed_bytes = 0;
    let mut link_free_ms = 0;
    let mut committed_bytes = 0;
    let mut delay_ms_max = 0;
    for now_ms in 0..END_MS {
        while let Some((_, bytes, commit)) = pending.front().copied().filter(|(at_ms, ..)| *at_ms <= now_ms) {
            pending.pop_front();
            window.committed(now_ms, commit, setting.tail_bytes);
            committed_bytes += bytes;
            delay_ms_max = delay_ms_max.max(now_ms - commit.appended_ms);
        }
        let backlog = Backlog {
            checkpoint_bytes: pending.iter().map(|(_, bytes, _)| bytes).sum(),
            snapshot_bytes: 0,
            window_bytes: window.bytes(now_ms, setting.tail_bytes),
            is_resting: window.is_resting(now_ms),
        };
        let work = Work { memory_bytes: changed_bytes, ..Work::default() };
        let load = Load { backlog, work, awaits_saving: false };
        if throttle.wants_sample(now_ms, &load) {
            throttle.sampled(&load, changed_bytes);
        }
        let decision = throttle.decide(now_ms, Some(load));
        if decision.is_checkpoint_due {
            let bytes = std::mem::take(&mut changed_bytes);
            throttle.checkpoint_taken();
            link_free_ms = link_free_ms.max(now_ms) + bytes / setting.link_bytes_per_ms;
            let backlog_since_ms = pending.front().map_or(now_ms, |(_, _, oldest)| oldest.appended_ms);
            let commit = Commit {
                appended_ms: now_ms,
                backlog_bytes: backlog.checkpoint_bytes + bytes,
                backlog_since_ms,
            };
            pending.push_back((link_free_ms + setting.latency_ms, bytes, commit));
        } else if !decision.brake.is_suspended {
            changed_bytes += setting.guest_bytes_per_ms;
        }
    }
    (delay_ms_max, 100 * committed_bytes / (END_MS * setting.link_bytes_per_ms), throttle.cause(END_MS))
}

#[test]
fn the_link_stays_full_and_commits_stay_prompt() {
    for (link_bytes_per_ms, latency_ms) in [(600, 2), (600, 40), (1_200, 40), (12_000, 5), (12_000, 100)] {
        let (delay_ms, used, cause) = simulate(Setting { link_bytes_per_ms, latency_ms, ..HOME });
        assert!(delay_ms < 1_700 && used >= 90, "{link_bytes_per_ms} bytes per ms: {delay_ms} ms, {used} %");
        assert_eq!(cause, Some(ThrottleCause::Replication));
    }
}

#[test]
fn a_guest_that_is_slower_than_its_link_is_not_reported() {
    let (delay_ms, _, cause) =
        simulate(Setting { guest_bytes_per_ms: 1_000, link_bytes_per_ms: 100_000, ..HOME });
    assert!(delay_ms < 100 && cause.is_none(), "{delay_ms} ms, {cause:?}");
}

#[test]
fn a_long_tail_leaves_the_link_to_snapshots() {
    let (_, used, cause) = simulate(Setting { tail_bytes: (TAIL_BYTES_CALM + TAIL_BYTES_FULL) / 2, ..HOME });
    assert!((35..=60).contains(&used), "{used} %");
    assert_eq!(cause, Some(ThrottleCause::Snapshots));
}

#[test]
fn a_fast_link_is_forgotten_when_it_is_not_used() {
    let mut window = CommitWindow::default();
    window.committed(10, Commit { appended_ms: 0, backlog_bytes: 1 << 20, backlog_since_ms: 0 }, 0);
    assert_eq!(window.bytes(20, 0), BACKLOG_BYTES_MAX);
    assert_eq!(window.bytes(5_000, 0), BACKLOG_BYTES_MIN);
}

#[test]
fn a_guest_runs_freely_until_its_first_output_and_when_replication_has_stopped() {
    let backlog =
        Backlog { checkpoint_bytes: 1 << 30, window_bytes: BACKLOG_BYTES_MIN, ..Backlog::default() };
    let load = Some(Load { backlog, ..Load::default() });
    let mut throttle = Throttle::default();
    throttle.booted(0);
    assert_eq!(throttle.decide(10, load).brake, Brake::default());
    throttle.note_output(20);
    assert!(throttle.decide(20, load).brake.is_suspended);
    assert_eq!(throttle.decide(20 + SUSPENSION_MS_MAX, load).brake, Brake::default());
    assert_eq!(throttle.take_braked_ms(), SUSPENSION_MS_MAX);
}

/// A small checkpoint behind a large one that had nearly arrived made a slow link look ten times as fast.
#[test]
fn bytes_that_were_already_on_their_way_do_not_enlarge_the_window() {
    let mut window = CommitWindow::default();
    window.committed(1_000, Commit { appended_ms: 950, backlog_bytes: 1 << 20, backlog_since_ms: 0 }, 0);
    assert_eq!(window.bytes(1_000, 0), (1 << 20) * BACKLOG_DELAY_MS / 1_000);
}
