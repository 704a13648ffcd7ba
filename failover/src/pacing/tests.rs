//! Simulates a pacer with a guest, a host and an uplink, in virtual time.

use std::collections::VecDeque;
use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::limits::{PACE_HOLD_MS_MAX, UNANSWERED_MS};

const MINUTE_MS: u64 = 60_000;

/// What a snapshot costs. The uplink sends one at a time, and its acknowledgement takes `latency_ms` longer.
#[derive(Debug, Clone, Copy)]
struct Host {
    capture_ms: u64,
    commit_ms: u64,
    transfer_ms: u64,
    latency_ms: u64,
    has_peers: bool,
}

const QUICK: Host = Host { capture_ms: 20, commit_ms: 10, transfer_ms: 20, latency_ms: 30, has_peers: true };

#[derive(Debug, Clone, Copy)]
enum Sign {
    /// A request and its response, or a mark.
    Exchange,
    /// Input that gets no response.
    Input,
    Write(u64),
    PeerLost,
}

struct World {
    pacer: Pacer,
    host: Host,
    now_ms: u64,
    /// What the guest will do, in order of time.
    script: VecDeque<(u64, Sign)>,
    seen: Observation,
    link_free_ms: u64,
    /// When each snapshot began, and when it became durable.
    snapshots: Vec<(u64, u64)>,
}

impl World {
    fn new(interval_ms: u64, idle_interval_ms: u64, script: impl IntoIterator<Item = (u64, Sign)>) -> Self {
        let mut script = Vec::from_iter(script);
        script.sort_by_key(|(at_ms, _)| *at_ms);
        Self {
            pacer: Pacer::new(0, PaceSettings { interval_ms, idle_interval_ms, sees_all_traffic: true }),
            host: QUICK,
            now_ms: 0,
            script: script.into(),
            seen: Observation { disk_written_bytes: Some(0), ..Observation::default() },
            link_free_ms: 0,
            snapshots: Vec::new(),
        }
    }

    /// A service that is never idle.
    fn busy(interval_ms: u64, host: Host) -> Self {
        Self { host, ..Self::new(interval_ms, 0, []) }
    }

    fn observe(&mut self) {
        let due = self.script.partition_point(|(at_ms, _)| *at_ms <= self.now_ms);
        for (_, sign) in self.script.drain(..due) {
            match sign {
                Sign::Exchange => (self.seen.is_active, self.seen.has_unanswered) = (true, false),
                Sign::Input => (self.seen.is_active, self.seen.has_unanswered) = (true, true),
                Sign::Write(bytes) => *self.seen.disk_written_bytes.as_mut().unwrap() += bytes,
                Sign::PeerLost => self.seen.is_unsettled = true,
            }
        }
        let durable = self.snapshots.partition_point(|(_, durable_ms)| *durable_ms <= self.now_ms);
        let durable_seq = self.host.has_peers.then_some(durable as u64);
        self.pacer.observe(self.now_ms, Observation { durable_seq, ..self.seen });
        (self.seen.is_active, self.seen.is_unsettled) = (false, false);
    }

    fn snapshot(&mut self) {
        let (begun_ms, captured_ms) = (self.now_ms, self.now_ms + self.host.capture_ms);
        self.now_ms = captured_ms + self.host.commit_ms;
        self.link_free_ms = self.link_free_ms.max(self.now_ms) + self.host.transfer_ms;
        let earlier_ms = self.snapshots.last().map_or(0, |(_, durable_ms)| *durable_ms);
        self.snapshots.push((begun_ms, earlier_ms.max(self.link_free_ms + self.host.latency_ms)));
        let seq = self.snapshots.len() as u64;
        self.pacer.taken(Taken { seq, begun_ms, captured_ms, committed_ms: self.now_ms });
    }

    /// Runs for some time, and returns that span.
    fn run(&mut self, time_ms: u64) -> Range<u64> {
        let span = self.now_ms..self.now_ms + time_ms;
        while self.pacer.due_ms().max(self.now_ms) < span.end {
            self.now_ms = self.pacer.due_ms().max(self.now_ms);
            self.observe();
            if self.pacer.decide(self.now_ms) {
                self.snapshot();
            } else {
                assert!(self.pacer.due_ms() > self.now_ms, "the pacer spins");
            }
        }
        self.now_ms = self.now_ms.max(span.end);
        span
    }

    fn begun(&self, span: &Range<u64>) -> Vec<u64> {
        self.snapshots.iter().map(|(begun_ms, _)| *begun_ms).filter(|at_ms| span.contains(at_ms)).collect()
    }

    fn count(&mut self, time_ms: u64) -> usize {
        let span = self.run(time_ms);
        self.begun(&span).len()
    }

    /// The greatest age that the newest durable snapshot reaches.
    fn worst_lag_ms(&self, span: &Range<u64>) -> u64 {
        let pairs = self.snapshots.windows(2).filter(|pair| span.contains(&pair[1].1));
        pairs.map(|pair| pair[1].1 - pair[0].0).max().unwrap()
    }

    /// When work that was done at this time is durable.
    fn durable_ms(&self, at_ms: u64) -> u64 {
        self.snapshots.iter().find(|(begun_ms, _)| *begun_ms >= at_ms).unwrap().1
    }

    fn cause(&self) -> Option<PaceCause> {
        self.pacer.stretch(self.now_ms).map(|stretch| stretch.cause)
    }
}

#[test]
fn ten_snapshots_a_second_are_sustained_also_over_a_long_round_trip() {
    for latency_ms in [0, 30, 400] {
        let mut world = World::busy(100, Host { latency_ms, ..QUICK });
        world.run(10_000);
        assert_eq!((world.count(MINUTE_MS), world.cause()), (600, None), "{latency_ms} ms");
    }
}

#[test]
fn each_bottleneck_stretches_the_interval_is_named_and_recovers() {
    for (host, cause, interval_ms) in [
        (Host { capture_ms: 300, ..QUICK }, PaceCause::Cpu, 600),
        (Host { commit_ms: 480, ..QUICK }, PaceCause::Disk, 500),
        (Host { transfer_ms: 400, ..QUICK }, PaceCause::Replication, 400),
        (Host { transfer_ms: 3_000, ..QUICK }, PaceCause::Replication, 3_000),
    ] {
        let mut world = World::busy(100, QUICK);
        world.run(10_000);
        world.host = host;
        world.run(2 * MINUTE_MS);
        let span = world.run(MINUTE_MS);
        let (count, stretch) = (world.begun(&span).len() as u64, world.pacer.stretch(world.now_ms).unwrap());
        assert!(count.abs_diff(MINUTE_MS / interval_ms) <= 2, "{host:?}: {count} snapshots");
        assert_eq!(stretch.cause, cause);
        assert!((interval_ms / 2..interval_ms * 2).contains(&stretch.interval_ms), "{host:?}: {stretch:?}");
        assert!(world.worst_lag_ms(&span) <= 1_000 + 4 * interval_ms, "{host:?}");
        world.host = QUICK;
        world.run(20_000);
        assert_eq!((world.count(10_000), world.cause()), (100, None), "{host:?}");
    }
}

#[test]
fn one_slow_snapshot_delays_no_other() {
    let mut world = World::busy(100, Host { capture_ms: 3_600_000, ..QUICK });
    world.run(101);
    world.host = QUICK;
    assert!(world.count(1_000) >= 10);
    assert_eq!(world.cause(), None);
}

#[test]
fn snapshots_thin_out_but_continue_while_nothing_becomes_durable() {
    let mut world = World::busy(100, Host { latency_ms: 100 * MINUTE_MS, ..QUICK });
    let span = world.run(60 * MINUTE_MS);
    let begun = world.begun(&span);
    assert!((60..75).contains(&begun.len()), "{} snapshots", begun.len());
    assert!(begun.windows(2).all(|pair| pair[1] - pair[0] < PACE_HOLD_MS_MAX + 100));
    assert_eq!(world.cause(), Some(PaceCause::Replication));
    world.host.has_peers = false;
    world.run(10_000);
    assert_eq!((world.count(1_000), world.cause()), (10, None), "no peer is waited for");
}

#[test]
fn an_idle_service_takes_one_snapshot_per_idle_interval() {
    let mut world = World::new(1_000, MINUTE_MS, []);
    assert_eq!((world.count(MINUTE_MS + 1), world.cause()), (60, None), "it may still be booting");
    let span = world.run(60 * MINUTE_MS);
    let begun = world.begun(&span);
    assert_eq!(begun.len(), 60);
    assert!(begun.windows(2).all(|pair| pair[1] - pair[0] == MINUTE_MS));
    assert_eq!(
        world.pacer.stretch(span.end),
        Some(Stretch { cause: PaceCause::Idle, interval_ms: MINUTE_MS })
    );
    assert_eq!(World::new(1_000, 0, []).count(10 * MINUTE_MS + 1), 600, "it is not enabled");
}

#[test]
fn a_client_s_write_is_durable_as_soon_as_without_stretching() {
    for seed in 0..50 {
        let mut random = StdRng::seed_from_u64(seed);
        let interval_ms = [100, 1_000, 7_000][random.random_range(0..3)];
        let signs = [Sign::Exchange, Sign::Input, Sign::Write(8_192)];
        let script: Vec<(u64, Sign)> = (0..40)
            .map(|_| (random.random_range(0..20 * MINUTE_MS), signs[random.random_range(0..3)]))
            .collect();
        let [stretched, plain] = [MINUTE_MS, 0].map(|idle_interval_ms| {
            let mut world = World::new(interval_ms, idle_interval_ms, script.clone());
            world.run(22 * MINUTE_MS);
            world
        });
        assert!(stretched.snapshots.len() < plain.snapshots.len(), "seed {seed}");
        for (at_ms, sign) in script {
            let allowed_ms = if matches!(sign, Sign::Write(_)) { MINUTE_MS } else { 0 };
            assert!(
                stretched.durable_ms(at_ms) <= plain.durable_ms(at_ms) + allowed_ms,
                "seed {seed}: {sign:?}"
            );
        }
    }
}

#[test]
fn input_that_the_guest_may_not_have_read_is_saved_again() {
    let at_ms = 100_000;
    let begun = |script: &[(u64, Sign)]| {
        let mut world = World::new(1_000, MINUTE_MS, script.to_vec());
        world.run(2 * at_ms);
        world.begun(&(at_ms..at_ms + 30_000))
    };
    assert_eq!(begun(&[(at_ms, Sign::Exchange)]), [at_ms]);
    assert_eq!(begun(&[(at_ms, Sign::Input)]).last(), Some(&(at_ms + UNANSWERED_MS)));
    assert_eq!(begun(&[(at_ms, Sign::Input), (at_ms + 1, Sign::Exchange)]), [at_ms, at_ms + 1_000]);
}

/// One connection a minute, and a journal commit every 5 s because the probes are logged.
#[test]
fn housekeeping_has_an_quota_and_work_has_none() {
    let hour_ms = 60 * MINUTE_MS;
    let every = |step_ms, sign| (MINUTE_MS + 500..hour_ms).step_by(step_ms).map(move |at_ms| (at_ms, sign));
    let count = |script: Vec<(u64, Sign)>, sees_all_traffic| {
        let mut world = World::new(1_000, MINUTE_MS, script);
        world.pacer.reconfigure(0, PaceSettings { sees_all_traffic, ..world.pacer.settings() });
        world.run(10 * MINUTE_MS);
        world.count(10 * MINUTE_MS)
    };
    let commits = || every(5_000, Sign::Write(32_768));
    assert!((10..=11).contains(&count(commits().collect(), true)));
    let visited = count(commits().chain(every(50_000, Sign::Exchange)).collect(), true);
    assert!((12..=13).contains(&visited), "a snapshot for a client also saves the housekeeping: {visited}");
    assert_eq!(count(commits().collect(), false), 120, "each may follow outbound traffic");
    assert_eq!(count(every(5_000, Sign::Write(2 << 20)).collect(), true), 120);
    assert_eq!(count(every(1_000, Sign::Write(4_096)).collect(), true), 600);

    let mut world = World::new(1_000, MINUTE_MS, [(90_500, Sign::Write(512)), (95_500, Sign::Write(512))]);
    world.run(100_000);
    assert_eq!(world.begun(&(61_000..100_000)), [91_000, 96_000], "occasional writes are saved at once");
}

#[test]
fn a_lost_peer_or_new_settings_end_the_stretch() {
    let mut world = World::new(1_000, MINUTE_MS, [(100_000, Sign::PeerLost)]);
    world.run(100_000);
    assert_eq!(world.count(30_000), 6);
    world.pacer.reconfigure(world.now_ms, world.pacer.settings());
    assert_eq!(world.count(10_000), 1);
}

#[test]
fn a_failed_snapshot_is_tried_again_although_the_service_is_idle() {
    let mut world = World::new(1_000, MINUTE_MS, []);
    world.run(90_500);
    world.pacer.failed(90_500, 90_600);
    let span = world.run(10_000);
    assert_eq!(world.begun(&span), [91_000]);
}

/// Regression: one failure left the service at risk, and refused its moves, for a whole interval.
#[test]
fn a_failed_snapshot_is_tried_again_soon_although_the_interval_is_long() {
    let mut world = World::busy(60 * MINUTE_MS, QUICK);
    world.pacer.hasten(0, 0);
    for (now_ms, due_ms) in [(0, 2_000), (2_000, 4_000), (4_000, 8_000), (8_000, 16_000), (16_000, 26_000)] {
        world.pacer.failed(now_ms, now_ms);
        assert_eq!(world.pacer.due_ms(), due_ms);
    }
    world.now_ms = 16_000;
    let span = world.run(30 * MINUTE_MS);
    assert_eq!(world.begun(&span), [26_000]);
}

/// Each snapshot that a guest requested once postponed the periodic one by an interval. After 321 requests there was
/// none for five minutes.
#[test]
fn requested_snapshots_postpone_the_periodic_one_by_at_most_an_interval() {
    let mut world = World::busy(1_000, QUICK);
    for _ in 0..321 {
        let begun_ms = world.now_ms;
        world.observe();
        world.snapshot();
        assert!((world.now_ms + 1..=begun_ms + 1_000).contains(&world.pacer.due_ms()));
    }
    // A late snapshot is not made up for, and otherwise the schedule is kept.
    let pacer = Pacer::new(0, world.pacer.settings());
    assert_eq!(pacer.next_tick_ms(6_000, 7_000), 7_000);
    assert_eq!(pacer.next_tick_ms(1_020, 1_020), 2_000);
}

/// Docker's health check writes to the disk in two ticks out of six, which counts as work without a log.
#[test]
fn background_work_that_checkpoints_save_needs_few_snapshots() {
    for (is_logged, expected) in [(true, 6..8), (false, 120..720)] {
        let checks = (0..200).flat_map(|check| [1_000, 6_000].map(|at_ms| 30_000 * check + at_ms));
        let script = checks.map(|at_ms| (at_ms, Sign::Write(20_000)));
        let mut world = World::new(5_000, MINUTE_MS, script.chain([(65 * MINUTE_MS, Sign::Exchange)]));
        world.seen.is_logged = is_logged;
        world.run(2 * MINUTE_MS);
        let count = world.count(60 * MINUTE_MS);
        assert!(expected.contains(&count), "{count}");
        world.run(20 * MINUTE_MS);
        assert!(world.durable_ms(65 * MINUTE_MS) < 65 * MINUTE_MS + 6_000);
    }
}

/// The change to asynchronous mode once waited for a whole interval if a snapshot was being written at that moment.
#[test]
fn a_snapshot_that_began_before_a_request_does_not_satisfy_it() {
    let hour_ms = 60 * MINUTE_MS;
    let settings = PaceSettings { interval_ms: hour_ms, idle_interval_ms: hour_ms, sees_all_traffic: true };
    let mut pacer = Pacer::new(0, settings);
    pacer.hasten(1_100, 0);
    pacer.taken(Taken { seq: 1, begun_ms: 1_000, captured_ms: 1_010, committed_ms: 1_200 });
    assert!(pacer.due_ms() <= 1_200);
    assert!(pacer.decide(1_300));
    pacer.taken(Taken { seq: 2, begun_ms: 1_300, captured_ms: 1_310, committed_ms: 1_400 });
    assert!(pacer.due_ms() >= hour_ms);
}

#[test]
fn a_busy_guest_with_a_log_is_spared_only_costly_snapshots_that_nobody_has_requested() {
    for (capture_ms, is_requested, is_spared) in [(20, false, false), (200, false, true), (200, true, false)]
    {
        let mut world = World::busy(1_000, Host { capture_ms, ..QUICK });
        world.run(5_000);
        if is_requested {
            world.pacer.hasten(5_000, 0);
        }
        assert_eq!(world.pacer.spares_busy_guest(5_000, false), is_spared);
        assert_eq!(world.pacer.spares_busy_guest(5_000, true), !is_requested);
        assert!(!world.pacer.spares_busy_guest(5_000 + PACE_REST_MS_MAX, false));
    }
}
