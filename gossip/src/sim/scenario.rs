//! Logic: derives a scenario from a seed.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::faults::{Kinds, Mix};
use super::net::Link;
use super::service::Habits;

/// The size of a simulated cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// 4 to 20 nodes and a short run, for the regular tests.
    Tiny,
    /// 4 to 50 nodes.
    Small,
    /// 200 nodes.
    Middle,
    /// 1,000 nodes.
    Large,
}

/// The parameters of one simulation.
#[derive(Debug, Clone, PartialEq)]
pub struct Scenario {
    /// The random seed.
    pub seed: u64,
    /// The initial number of nodes.
    pub nodes: usize,
    /// Neighbours per node (d).
    pub degree: usize,
    /// Losses to survive (f).
    pub tolerance: usize,
    /// The number of failure domains; with 0, each node is its own.
    pub domains: usize,
    /// The number of other services, each with its own primary and tolerance.
    pub others: usize,
    /// Nodes whose storage limit is below their share.
    pub capped: usize,
    /// The number of warm standbys.
    pub warm: usize,
    /// Nodes that acknowledge data that they do not hold, and send wrong bytes.
    pub liars: usize,
    /// Nodes that stay down after the faults end.
    pub gone: usize,
    /// Whether fragments are assigned and known from the start, instead of being chosen by each node.
    pub is_settled: bool,
    /// Whether nodes detect failures with SWIM. Otherwise the simulator notifies them after a delay.
    pub has_swim: bool,
    /// How long a dead node stays in the overlay.
    pub hold_off_ms: u64,
    /// The minimum and maximum time to detect a dead node.
    pub detection_ms: (u64, u64),
    /// The duration of the fault phase.
    pub faults_ms: u64,
    /// The time allowed for convergence after the faults end.
    pub heal_ms: u64,
    /// The faults.
    pub mix: Mix,
    /// The network.
    pub link: Link,
    /// The service's workload.
    pub habits: Habits,
}

impl Scenario {
    /// The minimum virtual time of a run of this size.
    #[must_use]
    pub const fn least_ms(size: Size) -> u64 {
        match size {
            Size::Tiny => 60_000,
            Size::Small => 120_000,
            Size::Middle => 100_000,
            Size::Large => 80_000,
        }
    }

    /// The minimum number of faults in a run of this size, unless it has none.
    #[must_use]
    pub const fn least_faults(size: Size) -> usize {
        match size {
            Size::Tiny => 2,
            Size::Small => 6,
            Size::Middle => 10,
            Size::Large => 20,
        }
    }

    /// Whether the services write store format 2, with pack lists and staged rebases.
    pub(super) const fn is_format_2(&self) -> bool {
        self.seed % 7 >= 4
    }

    /// The storage limit of a capped node.
    pub(super) const fn cap_bytes(&self) -> u64 {
        self.habits.pack_bytes_max
    }

    /// The scenario of a seed.
    #[must_use]
    pub fn of_seed(seed: u64, size: Size) -> Self {
        let mut random = StdRng::seed_from_u64(seed ^ 0x5ce_a410);
        let nodes = match size {
            Size::Tiny => random.random_range(4..=20),
            Size::Small => random.random_range(4..=50),
            Size::Middle => 200,
            Size::Large => 1_000,
        };
        // One seed in four has only lossy links and no faults, which allows stricter checks.
        let is_calm = seed.is_multiple_of(4);
        let is_rough = random.random_bool(0.4);
        let faults_ms = Self::least_ms(size) * 2 / 3;
        let count = if is_calm { 0 } else { Self::least_faults(size) + random.random_range(0..=4) };
        let tolerance = if nodes < 6 { 1 } else { random.random_range(1..=2) };
        Self {
            seed,
            nodes,
            degree: if random.random_bool(0.7) { 8 } else { 12 },
            tolerance,
            domains: if random.random_bool(0.3) { random.random_range(3..=5) } else { 0 },
            others: if seed % 3 == 2 { 1 + (seed % 2) as usize } else { 0 },
            capped: if seed % 5 == 4 { 1 + nodes / 10 } else { 0 },
            warm: random.random_range(0..=2),
            liars: if !is_calm && nodes >= 12 && random.random_bool(0.2) { 1 } else { 0 },
            gone: if !is_calm && seed % 2 == 1 { nodes / 3 } else { 0 },
            is_settled: matches!(size, Size::Middle | Size::Large) || random.random_bool(0.5),
            has_swim: nodes <= 30 && random.random_bool(0.4),
            hold_off_ms: 10_000,
            detection_ms: (1_500, 4_000),
            faults_ms,
            heal_ms: 60_000,
            mix: Mix {
                kinds: if seed % 4 == 3 { Kinds::All } else { Kinds::Usual },
                ..Mix::new(count, nodes)
            },
            link: Link {
                delay_ms: random.random_range(1..=30),
                jitter_ms: random.random_range(1..=40),
                loss: if is_rough { random.random_range(0.0..0.05) } else { 0.0 },
                duplicated: if is_rough { 0.02 } else { 0.0 },
                broken: if is_rough { 0.02 } else { 0.0 },
                bytes_per_s: random.random_range(10_000_000..100_000_000),
            },
            habits: Habits {
                snapshot_ms: random.random_range(4_000..=12_000),
                deltas_max: random.random_range(3..=8),
                retained: random.random_range(2..=6),
                pack_bytes_max: 1 << random.random_range(18..=22),
            },
        }
    }
}
