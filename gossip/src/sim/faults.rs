//! Logic: plans and injects faults.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use super::NodeNumber;
use super::world::{Scheduled, World};

/// A family of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kinds {
    /// Node and network failures. Clocks are correct, and disks keep synced data unless their node is lost.
    Usual,
    /// Only members that leave and join.
    Churn,
    /// Only crashes and restarts.
    Restarts,
    /// Only partitions that isolate the primary and cause a takeover.
    Splits,
    /// Wiped disks, silent corruption and clock jumps.
    Decay,
    /// Both `Usual` and `Decay`.
    All,
}

/// The number, size and kinds of the faults in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mix {
    /// The total number of faults.
    pub count: usize,
    /// The maximum number of nodes in a mass crash.
    pub many: usize,
    /// The kinds of fault.
    pub kinds: Kinds,
}

impl Mix {
    /// `count` usual faults in a cluster of `nodes`.
    #[must_use]
    pub const fn new(count: usize, nodes: usize) -> Self {
        let many = if nodes > 300 { nodes / 20 } else { nodes / 4 };
        Self { count, many, kinds: Kinds::Usual }
    }
}

/// One fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// A node crashes and restarts.
    Restart { down_ms: u64 },
    /// A node and its disk are permanently lost.
    Loss,
    /// A node joins.
    Join,
    /// A node pauses.
    Stall { for_ms: u64 },
    /// Some nodes are partitioned from the rest.
    Partition { for_ms: u64 },
    /// The primary is partitioned and keeps running, while a standby on the other side takes over.
    Split { for_ms: u64 },
    /// A link fails in one direction.
    OneWay { for_ms: u64 },
    /// Several nodes crash at once and restart.
    MassCrash { down_ms: u64 },
    /// A node becomes or ceases to be a warm standby.
    Warm,
    /// The primary crashes; it restarts or a warm standby takes over.
    Primary { down_ms: u64 },
    /// A node crashes and restarts with an empty disk.
    Wipe { down_ms: u64 },
    /// The primary crashes and restarts with an empty disk, and a standby takes over.
    WipePrimary { down_ms: u64 },
    /// A synced part is damaged.
    Corruption,
    /// A node's clock jumps ahead.
    Jump { by_ms: u64 },
}

impl Fault {
    fn draw(random: &mut StdRng, mix: Mix) -> Self {
        let long_ms = random.random_range(500..25_000);
        let kinds = match mix.kinds {
            Kinds::Splits => return Self::Split { for_ms: random.random_range(20_000..30_000) },
            Kinds::Churn => 0..2,
            Kinds::Restarts => 3..5,
            Kinds::Usual => 0..9,
            Kinds::Decay => 9..15,
            Kinds::All => 0..15,
        };
        match random.random_range(kinds) {
            0 => Self::Loss,
            1 | 2 => Self::Join,
            3 | 4 => Self::Restart { down_ms: long_ms },
            5 => Self::Stall { for_ms: long_ms },
            6 if random.random_bool(0.5) => Self::Partition { for_ms: long_ms },
            6 => Self::Split { for_ms: long_ms + 12_000 },
            7 if random.random_bool(0.3) => Self::Warm,
            7 if random.random_bool(0.5) => Self::OneWay { for_ms: long_ms },
            7 => Self::MassCrash { down_ms: long_ms },
            8 => Self::Primary { down_ms: long_ms },
            9 | 10 => Self::Wipe { down_ms: long_ms / 4 },
            11 => Self::WipePrimary { down_ms: long_ms },
            12 | 13 => Self::Corruption,
            _ => Self::Jump { by_ms: long_ms * 20 },
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Restart { .. } => "crashes and will restart",
            Self::Loss => "is lost with its disk",
            Self::Join => "joins",
            Self::Stall { .. } => "pauses",
            Self::Partition { .. } => "starts a partition",
            Self::Split { .. } => "starts a partition that isolates the primary",
            Self::OneWay { .. } => "loses a link in one direction",
            Self::MassCrash { .. } => "crashes with others",
            Self::Warm => "changes its warm standby role",
            Self::Primary { .. } => "crashes as the primary",
            Self::Wipe { .. } => "restarts with an empty disk",
            Self::WipePrimary { .. } => "loses its disk as the primary",
            Self::Corruption => "starts a disk corruption",
            Self::Jump { .. } => "has a clock that jumps ahead",
        }
    }
}

/// The end of a lasting fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Partition,
    OneWay(NodeNumber, NodeNumber),
}

impl World {
    /// The faults of this run and their times.
    pub(super) fn plan_faults(&mut self) -> Vec<(u64, Fault)> {
        let (mix, faults_ms) = (self.scenario.mix, self.scenario.faults_ms);
        let random = &mut self.random;
        (0..mix.count)
            .map(|_| (random.random_range(faults_ms / 10..faults_ms), Fault::draw(random, mix)))
            .collect()
    }

    /// A random running node other than the primary.
    pub(super) fn victim(&mut self) -> Option<NodeNumber> {
        let primary = self.main.primary;
        let running =
            self.nodes.iter().filter(|(number, node)| **number != primary && node.replicator.is_some());
        running.map(|(number, _)| *number).choose(&mut self.random)
    }

    pub(super) fn inject(&mut self, fault: Fault) {
        self.faults += 1;
        let Some(victim) = self.victim() else { return };
        let victim = if matches!(fault, Fault::Primary { .. } | Fault::WipePrimary { .. }) {
            self.main.primary
        } else {
            victim
        };
        let may_lose = self.may_lose() && !self.serves_other(victim);
        self.note_fault(victim, fault.name());
        match fault {
            Fault::Restart { down_ms } => {
                self.crash(victim);
                self.restart_after(victim, down_ms);
            }
            // Losses that are not yet repaired must not exceed the tolerance.
            Fault::Loss if may_lose => self.lose(victim),
            Fault::Wipe { down_ms } if may_lose => {
                self.wipe(victim);
                self.restart_after(victim, down_ms);
            }
            Fault::WipePrimary { down_ms } if may_lose && self.can_fail_over() => {
                self.wipe(victim);
                self.restart_after(victim, down_ms);
            }
            Fault::Corruption if self.may_lose() => self.corrupt_part(),
            Fault::Jump { by_ms } => self.jump(victim, by_ms),
            Fault::Loss | Fault::Wipe { .. } | Fault::WipePrimary { .. } | Fault::Corruption => {
                self.crash(victim);
                self.restart_after(victim, 2_000);
            }
            Fault::Join => self.join(),
            Fault::Stall { for_ms } => self.stall(victim, for_ms),
            Fault::Partition { for_ms } => self.partition(for_ms, None),
            Fault::Split { for_ms } => {
                let successor = self.successor_in_partition();
                self.partition(for_ms, successor);
            }
            Fault::OneWay { for_ms } => self.break_one_way(victim, for_ms),
            Fault::MassCrash { down_ms } => {
                for _ in 0..self.scenario.mix.many {
                    if let Some(victim) = self.victim() {
                        self.crash(victim);
                        self.restart_after(victim, down_ms);
                    }
                }
            }
            Fault::Warm => {
                let was_warm = self.warm.len();
                self.warm.retain(|node| *node != victim);
                if self.warm.len() >= 2 {
                    self.warm.remove(0);
                } else if self.warm.len() == was_warm && !self.is_capped(victim) {
                    self.warm.push(victim);
                }
            }
            Fault::Primary { down_ms } => {
                self.crash(victim);
                self.restart_after(victim, down_ms);
            }
        }
    }

    /// Partitions random nodes from the rest. With a `successor`, they include the primary and exclude the successor.
    fn partition(&mut self, for_ms: u64, successor: Option<NodeNumber>) {
        if !self.net.island.is_empty() {
            return;
        }
        let size = self.random.random_range(1..=self.nodes.len() / 2);
        let all: Vec<NodeNumber> = self.nodes.keys().copied().collect();
        self.net.island = all.into_iter().sample(&mut self.random, size).into_iter().collect();
        if let Some(successor) = successor {
            self.net.island.insert(self.main.primary);
            self.net.island.remove(&successor);
            self.after(6_000, Scheduled::TakeoverInPartition);
        }
        self.partition_ms = Some(self.now_ms);
        self.detect_all();
        self.end_after(End::Partition, for_ms);
    }

    fn break_one_way(&mut self, victim: NodeNumber, for_ms: u64) {
        let others = self.nodes.keys().filter(|number| **number != victim).copied();
        let Some(other) = others.choose(&mut self.random) else { return };
        self.net.one_way.insert((victim, other));
        self.end_after(End::OneWay(victim, other), for_ms);
    }

    pub(super) fn end_fault(&mut self, end: End) {
        match end {
            End::Partition => {
                self.net.island.clear();
                self.stop_rival();
                self.partition_ms = Some(self.now_ms);
                self.detect_all();
            }
            End::OneWay(from, to) => {
                self.net.one_way.remove(&(from, to));
            }
        }
        self.note_fault(self.main.primary, "a fault has ended");
    }
}
