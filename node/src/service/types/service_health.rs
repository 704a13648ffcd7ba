//! Logic: what a node observes of a service for monitoring, and the meter that times snapshots and takeovers.

use std::collections::VecDeque;

use prometheus_client::metrics::histogram::Histogram;
use sustain_failover::Obstacle;
use sustain_failover::pacing::Stretch;
use sustain_proto::wire::{PowerState, RunRecord};
use sustain_proto::{Held, NodeId, ServiceName, Term, TermOrigin};

use super::application::Docker;
use super::{ConditionBits, Flag, Life, Problems};
use crate::service::status::{Conflict, SiteStatus};

/// Snapshots whose times are kept until they are durable. Later ones count as old as the last of these.
const PENDING_MAX: usize = 1_024;

/// Runs that are remembered, so that returning to one after a partition does not count as a takeover.
const RUNS_KEPT: usize = 16;

/// How long a level stands while newer snapshots are still spreading. Each reaches the nodes one after another, so
/// the level of the newest durable snapshot rises and falls all the time.
const LEVEL_HELD_MS: u64 = 5_000;

/// The upper bounds of the histograms' buckets, in seconds. Each spans the measured values and the worst tolerable.
const PAUSE_BUCKETS: [f64; 11] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];
const SNAPSHOT_BUCKETS: [f64; 12] = [0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 120.0];
const FAILOVER_BUCKETS: [f64; 11] = [0.5, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0, 60.0, 120.0, 600.0];

/// Whether a standby could take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StandbyHealth {
    Ready,
    /// Nothing is known against it, but it has not loaded the service yet.
    Unproven,
    Unreachable,
    /// It is unreachable after it was drained.
    SwitchedOff,
    Unfit,
}

/// The primary that a node is or hears.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Primary {
    pub(crate) term: Term,
    pub(crate) name: String,
    /// Whether it has finished its boot or restore.
    pub(crate) is_established: bool,
    pub(crate) power: PowerState,
    /// As it last reported them; empty if it runs an older version.
    pub(crate) conditions: ConditionBits,
    /// Whether it leads a log of which a majority has the first restore point.
    pub(crate) is_committed: bool,
    pub(crate) life: Life,
    /// Whether its guest's writes are limited for lack of space.
    pub(crate) lacks_space: bool,
}

/// A change of the primary's run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Takeover {
    pub(crate) from: NodeId,
    pub(crate) to: Term,
    /// Whether the old primary stepped down on purpose.
    pub(crate) is_planned: bool,
    /// From the last sign of the old primary until this node knew that the new one serves.
    pub(crate) outage_ms: u64,
}

/// How far replication has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Replication {
    pub(crate) running_seq: u64,
    /// The number of the newest durable snapshot, and the losses besides the primary that recent ones survive.
    pub(crate) durable: Option<(u64, u32)>,
    /// The age of that snapshot, not counting time in which the service was idle or off since: the work that a
    /// failover would lose now.
    pub(crate) lag_ms: Option<u64>,
    /// The lag just before that snapshot became durable.
    pub(crate) peak_lag_ms: Option<u64>,
    /// How long the oldest snapshot that is not durable has waited.
    pub(crate) waiting_ms: u64,
}

/// A service as one node sees it at one instant.
#[derive(Debug, Clone)]
pub(crate) struct ServiceHealth {
    pub(crate) service: ServiceName,
    /// Whether it was created by command, and not defined in the configuration file.
    pub(crate) is_created: bool,
    pub(crate) tolerance: u32,
    pub(crate) interval_ms: u64,
    pub(crate) stretch: Option<Stretch>,
    /// Whether the service's type serves only with a majority.
    pub(crate) needs_majority: bool,
    /// Whether fewer than half of the members take over only on an operator's command.
    pub(crate) minority_needs_operator: bool,
    /// The members, and those that this node reaches. Both include this node.
    pub(crate) members: usize,
    pub(crate) reachable: usize,
    /// The peers that store snapshots, which a witness does not, and those of them that this node reaches.
    pub(crate) stores: usize,
    pub(crate) reachable_stores: usize,
    /// Those of the reachable members whose disks are full, slow or broken.
    pub(crate) sick: usize,
    pub(crate) primary: Option<Primary>,
    /// The term and the name of the last established primary.
    pub(crate) established: Option<Term>,
    pub(crate) last_primary: Option<String>,
    /// The time since the last sign of an established primary, or else since this node started the service.
    pub(crate) unserved_ms: u64,
    pub(crate) obstacle: Option<Obstacle>,
    /// Whether only an operator's command can give the service a primary.
    pub(crate) awaits_operator: bool,
    /// The problems on this node. Their descriptions must not be shown without authentication.
    pub(crate) local: Problems,
    /// The settings that this node cannot apply. These descriptions must not be shown either.
    pub(crate) unapplied: Vec<String>,
    /// None unless the service is a Compose application.
    pub(crate) docker: Option<Docker>,
    /// Whether that application's disk is nearly full.
    pub(crate) is_nearly_full: bool,
    /// Whether the appliance's answers wait for a sync of its files.
    pub(crate) is_unsynced: bool,
    /// That application's volumes whose file servers do not answer.
    pub(crate) absent_shares: Vec<String>,
    pub(crate) replication: Replication,
    pub(crate) site: Option<SiteStatus>,
    /// The guest's pause for the newest snapshot.
    pub(crate) pause_us: Option<u32>,
    /// The standbys, sorted by name.
    pub(crate) standbys: Vec<(NodeId, String, StandbyHealth)>,
    /// How many nodes can be lost at once before the others lack the memory for all services.
    pub(crate) losses_max: u32,
    pub(crate) conflicts: Vec<Conflict>,
    pub(crate) takeover: Option<Takeover>,
    /// The known runs, each with the name of its node and its last known snapshot.
    pub(crate) runs: Vec<(RunRecord, String, u64)>,
    pub(crate) latencies: Latencies,
}

/// What this node has measured as the primary, in seconds. Clones share the counts.
#[derive(Debug, Clone)]
pub(crate) struct Latencies {
    pub(crate) pause: Histogram,
    pub(crate) snapshot: Histogram,
    pub(crate) durability: Histogram,
    pub(crate) failover: Histogram,
}

impl Default for Latencies {
    fn default() -> Self {
        Self {
            pause: Histogram::new(PAUSE_BUCKETS),
            snapshot: Histogram::new(SNAPSHOT_BUCKETS),
            durability: Histogram::new(SNAPSHOT_BUCKETS),
            failover: Histogram::new(FAILOVER_BUCKETS),
        }
    }
}

/// A sign of life from a primary: a heartbeat, or a step of this node as the primary.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sign {
    pub(crate) term: Term,
    pub(crate) origin: Option<TermOrigin>,
    pub(crate) is_own: bool,
    pub(crate) conditions: ConditionBits,
    pub(crate) running_seq: u64,
    pub(crate) durable_seq: Option<u64>,
    pub(crate) level: u32,
    pub(crate) is_off: bool,
    /// How long the newest snapshot took.
    pub(crate) snapshot_ms: u32,
}

impl Sign {
    /// A node sends heartbeats from the start of its takeover. Those of an older version have no conditions.
    fn is_established(&self) -> bool {
        let has_snapshot = self.running_seq > self.origin.map_or(0, |origin| origin.seq);
        self.conditions.has(Flag::Established) || has_snapshot
    }
}

/// The newest run that was seen established.
#[derive(Debug)]
struct Run {
    term: Term,
    seen_ms: u64,
    is_handed_over: bool,
    running_seq: u64,
    durable_seq: Option<u64>,
    /// The level of that snapshot, and the highest recent level with the last time that it was reported.
    level: u32,
    best_level: (u32, u64),
    /// The snapshots that are not durable yet: number, when it was first seen, and how long it had taken by then. That
    /// is unknown for a snapshot from before this node first heard of the run.
    pending: VecDeque<(u64, u64, Option<u32>)>,
    /// The age of the newest durable snapshot at some time, and that time.
    lag: Option<(u64, u64)>,
    peak_lag_ms: Option<u64>,
    /// The VM is off or idle and its last snapshot is durable, so there is no work that could be lost.
    is_idle: bool,
}

impl Run {
    fn lag_ms(&self, now_ms: u64) -> Option<u64> {
        self.lag.map(|(lag_ms, at_ms)| if self.is_idle { 0 } else { lag_ms + now_ms.saturating_sub(at_ms) })
    }
}

/// Times a service's snapshots and takeovers with this node's clock alone, on a primary and on a standby.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    run: Option<Run>,
    earlier: VecDeque<Term>,
    pub(crate) takeover: Option<Takeover>,
    /// The pause in microseconds and the duration in milliseconds of the newest snapshot taken here.
    pub(crate) last_snapshot: Option<(u32, u32)>,
    pub(crate) latencies: Latencies,
}

impl Meter {
    /// This node has committed a snapshot.
    pub(crate) fn snapshot_taken(&mut self, pause_ms: f64, seconds: f64) {
        self.latencies.pause.observe(pause_ms / 1e3);
        self.latencies.snapshot.observe(seconds);
        self.last_snapshot = Some(((pause_ms * 1e3) as u32, (seconds * 1e3) as u32));
    }

    /// The newest established term.
    pub(crate) fn established(&self) -> Option<Term> {
        self.run.as_ref().map(|run| run.term)
    }

    /// Records whether the primary of that term has stepped down on purpose.
    pub(crate) fn set_handed_over(&mut self, is_handed_over: bool) {
        self.run.iter_mut().for_each(|run| run.is_handed_over = is_handed_over);
    }

    pub(crate) fn observe(&mut self, now_ms: u64, sign: Sign) {
        if self.established().is_none_or(|term| term.run() != sign.term.run()) {
            if !sign.is_established() {
                return;
            }
            self.begin_run(now_ms, &sign);
        }
        let Some(run) = &mut self.run else { return };
        (run.term, run.seen_ms) = (sign.term, now_ms);
        if sign.running_seq > run.running_seq && run.pending.len() < PENDING_MAX {
            run.pending.push_back((sign.running_seq, now_ms, Some(sign.snapshot_ms)));
        }
        run.running_seq = run.running_seq.max(sign.running_seq);
        let has_fallen = sign.durable_seq == run.durable_seq && sign.level < run.level;
        if has_fallen || sign.level >= run.best_level.0 || now_ms > run.best_level.1 + LEVEL_HELD_MS {
            run.best_level = (sign.level, now_ms);
        }
        run.level = sign.level;
        if sign.durable_seq > run.durable_seq {
            (run.durable_seq, run.peak_lag_ms) = (sign.durable_seq, run.lag_ms(now_ms));
        }
        while let Some(&(_, seen_ms, took_ms)) =
            run.pending.front().filter(|one| Some(one.0) <= run.durable_seq)
        {
            run.pending.pop_front();
            run.lag = took_ms.map(|took_ms| (took_ms.into(), seen_ms));
            if let Some(lag_ms) = run.lag_ms(now_ms).filter(|_| sign.is_own) {
                self.latencies.durability.observe(lag_ms as f64 / 1e3);
            }
        }
        let is_at_rest = sign.is_off || sign.conditions.has(Flag::Idle);
        run.is_idle = is_at_rest && run.durable_seq >= Some(run.running_seq);
        if run.is_idle {
            (run.lag, run.peak_lag_ms) = (Some((0, now_ms)), None);
        }
    }

    fn begin_run(&mut self, now_ms: u64, sign: &Sign) {
        let is_new = !self.earlier.iter().any(|term| term.run() == sign.term.run());
        let mut run = Run {
            term: sign.term,
            seen_ms: now_ms,
            is_handed_over: false,
            running_seq: sign.origin.map_or(0, |origin| origin.seq),
            durable_seq: None,
            level: 0,
            best_level: (0, now_ms),
            pending: VecDeque::new(),
            // A restored service did no work between its snapshot and now.
            lag: (sign.origin.is_some() && (sign.is_own || is_new && self.run.is_some()))
                .then_some((0, now_ms)),
            peak_lag_ms: None,
            is_idle: false,
        };
        if !sign.is_own && run.lag.is_none() && sign.running_seq > run.running_seq {
            run.running_seq = sign.running_seq;
            run.pending.push_back((sign.running_seq, now_ms, None));
        }
        let Some(before) = self.run.replace(run) else { return };
        self.earlier.truncate(RUNS_KEPT - 1);
        self.earlier.push_front(before.term);
        if is_new {
            let (is_planned, outage_ms) = (before.is_handed_over, now_ms.saturating_sub(before.seen_ms));
            self.takeover = Some(Takeover { from: before.term.node, to: sign.term, is_planned, outage_ms });
            if sign.is_own && !is_planned {
                self.latencies.failover.observe(outage_ms as f64 / 1e3);
            }
        }
    }

    /// The time since the last sign of an established primary, or else since time 0.
    pub(crate) fn unserved_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.run.as_ref().map_or(0, |run| run.seen_ms))
    }

    /// The progress of the newest established run.
    pub(crate) fn replication(&self, now_ms: u64) -> Replication {
        self.run.as_ref().map_or_else(Replication::default, |run| Replication {
            running_seq: run.running_seq,
            durable: run.durable_seq.map(|seq| (seq, run.best_level.0)),
            lag_ms: run.durable_seq.and(run.lag_ms(now_ms)),
            peak_lag_ms: run.peak_lag_ms,
            waiting_ms: run.pending.front().map_or(0, |(_, seen_ms, _)| now_ms.saturating_sub(*seen_ms)),
        })
    }

    /// The newest snapshot of that run.
    pub(crate) fn tip(&self) -> Option<Held> {
        self.run.as_ref().map(|run| Held { term: run.term, seq: run.running_seq })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn term(node: u8) -> Term {
        Term { counter: node.into(), node: NodeId::from_bytes([node; 32]), nonce: 0 }
    }

    /// A heartbeat of a primary that takes 100 ms for a snapshot.
    fn sign(node: u8, running_seq: u64, durable_seq: Option<u64>) -> Sign {
        let conditions = ConditionBits::default();
        let term = term(node);
        Sign {
            term,
            origin: None,
            is_own: false,
            conditions,
            running_seq,
            durable_seq,
            level: 1,
            is_off: false,
            snapshot_ms: 100,
        }
    }

    #[test]
    fn the_lag_is_the_age_of_the_newest_durable_snapshot() {
        let mut meter = Meter::default();
        meter.observe(0, sign(1, 5, Some(5)));
        assert_eq!(meter.replication(500).lag_ms, None, "snapshot 5 may be of any age");
        meter.observe(1_000, sign(1, 6, Some(5)));
        meter.observe(1_200, sign(1, 6, Some(6)));
        assert_eq!(meter.replication(1_500).lag_ms, Some(600));
        meter.observe(2_000, sign(1, 7, Some(6)));
        meter.observe(3_000, sign(1, 8, Some(6)));
        let stuck = meter.replication(9_000);
        assert_eq!((stuck.lag_ms, stuck.waiting_ms), (Some(8_100), 7_000));
        meter.observe(9_000, sign(1, 8, Some(8)));
        let now = meter.replication(9_000);
        assert_eq!((now.lag_ms, now.peak_lag_ms, now.waiting_ms), (Some(6_100), Some(8_100), 0));
    }

    #[test]
    fn time_spent_powered_off_is_not_lag() {
        let mut meter = Meter::default();
        meter.observe(90_000, Sign { is_off: true, ..sign(1, 5, Some(5)) });
        assert_eq!(meter.replication(90_150).lag_ms, Some(0));
        meter.observe(90_200, sign(1, 5, Some(5)));
        assert_eq!(meter.replication(90_500).lag_ms, Some(500), "it runs again");
    }

    #[test]
    fn idle_time_is_lag_only_while_a_snapshot_is_not_durable() {
        let (mut meter, conditions) = (Meter::default(), ConditionBits::default().with(Flag::Idle));
        meter.observe(50_000, Sign { conditions, ..sign(1, 5, Some(5)) });
        assert_eq!(meter.replication(50_100).lag_ms, Some(0));
        meter.observe(50_200, Sign { conditions, ..sign(1, 6, Some(5)) });
        meter.observe(70_000, Sign { conditions, ..sign(1, 6, Some(5)) });
        let stuck = meter.replication(70_000);
        assert_eq!((stuck.lag_ms, stuck.waiting_ms), (Some(20_000), 19_800));
    }

    #[test]
    fn the_level_ignores_snapshots_that_are_still_spreading_but_not_a_lost_replica() {
        let mut meter = Meter::default();
        let heartbeats = [(0, 1, 2), (1, 2, 1), (2, 2, 2), (3, 3, 1), (8, 4, 1), (9, 4, 2), (10, 4, 0)];
        let levels = heartbeats.map(|(seconds, seq, level)| {
            meter.observe(seconds * 1_000, Sign { level, ..sign(1, seq, Some(seq)) });
            meter.replication(seconds * 1_000).durable.unwrap().1
        });
        assert_eq!(levels, [2, 2, 2, 2, 1, 2, 0]);
    }

    #[test]
    fn snapshots_that_never_become_durable_take_bounded_memory() {
        let mut meter = Meter::default();
        (1..5_000).for_each(|seq| meter.observe(seq, sign(1, seq, None)));
        assert_eq!(meter.run.as_ref().unwrap().pending.len(), PENDING_MAX);
        assert_eq!(meter.replication(5_000).waiting_ms, 4_999);
    }

    #[test]
    fn an_outage_lasts_until_a_successor_has_restored_the_service() {
        let mut meter = Meter::default();
        meter.observe(1_000, sign(1, 5, Some(5)));
        assert_eq!(meter.takeover, None, "the first primary replaces none");
        let origin = Some(TermOrigin { parent: term(1), seq: 5 });
        meter.observe(2_500, Sign { origin, ..sign(2, 5, None) });
        assert_eq!((meter.takeover, meter.unserved_ms(2_500)), (None, 1_500), "it is still restoring");
        meter.observe(4_000, Sign { origin, ..sign(3, 6, None) });
        let takeover = Takeover { from: term(1).node, to: term(3), is_planned: false, outage_ms: 3_000 };
        assert_eq!(meter.takeover, Some(takeover));
        meter.observe(4_100, Sign { origin, ..sign(3, 6, Some(5)) });
        assert_eq!(meter.replication(4_100).lag_ms, Some(100), "the outage is not lost work");
        meter.observe(5_000, sign(1, 9, None));
        assert_eq!(meter.takeover, Some(takeover), "the first primary won after a partition");
    }
}
