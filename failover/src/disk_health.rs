//! Judges a node's disk by the probes that a thread of its own makes. A hung disk blocks that thread, so the judgement
//! rests on repeated looks at its progress, and never waits for it.
//!
//! Looks are counted instead of timed, so that a suspended host does not blame its disk when it resumes.

/// The looks, half a second apart, after which an unfinished probe makes a disk slow, and hung.
const SLOW_LOOKS: u32 = 2;
const HUNG_LOOKS: u32 = 10;

/// The consecutive probes that must fail. A single bad sector is left to the store's repair.
const FAILURES_MIN: u32 = 3;

/// What the probing thread has done.
#[derive(Debug, Clone, Default)]
pub struct Probes {
    /// The number of the probe that is in progress.
    pub running: Option<u64>,
    /// The number of consecutive probes that have failed, and the last error.
    pub failures: u32,
    pub error: String,
    /// The number of consecutive probes that took long.
    pub slow: u32,
}

/// What is wrong with a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskFault {
    Slow,
    Hung { seconds: u32 },
    Failed(String),
}

impl std::fmt::Display for DiskFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Slow => write!(f, "its disk needs more than a second for a write"),
            Self::Hung { .. } => write!(f, "its disk does not respond"),
            Self::Failed(error) => write!(f, "its disk has failed: {error}"),
        }
    }
}

#[derive(Debug, Default)]
pub struct DiskHealth {
    running: Option<u64>,
    /// The looks that have found that probe still in progress.
    looks: u32,
    is_slow: bool,
}

impl DiskHealth {
    /// Call this twice a second.
    pub fn look(&mut self, probes: &Probes) -> Option<DiskFault> {
        let is_stuck = probes.running.is_some() && probes.running == self.running;
        self.looks = if is_stuck { self.looks.saturating_add(1) } else { 0 };
        self.running = probes.running;
        // A disk must not seem healthy between two slow syncs, because its node could then win an election.
        let has_recovered = probes.running.is_none() && probes.slow == 0;
        self.is_slow = self.looks >= SLOW_LOOKS || probes.slow >= 2 || (self.is_slow && !has_recovered);
        if probes.failures >= FAILURES_MIN {
            Some(DiskFault::Failed(probes.error.clone()))
        } else if self.looks >= HUNG_LOOKS {
            Some(DiskFault::Hung { seconds: self.looks / 2 })
        } else if self.is_slow {
            Some(DiskFault::Slow)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_stays_slow_until_a_probe_is_fast() {
        let mut health = DiskHealth::default();
        let mut look = |running, slow| health.look(&Probes { running, slow, ..Probes::default() });
        assert_eq!([0; 3].map(|number| look(Some(number), 0)), [None, None, Some(DiskFault::Slow)]);
        for (running, slow) in [(Some(1), 0), (None, 1), (Some(2), 1)] {
            assert_eq!(look(running, slow), Some(DiskFault::Slow));
        }
        assert_eq!([look(None, 0), look(Some(4), 0)], [None, None]);
    }

    #[test]
    fn only_a_lasting_fault_counts() {
        let mut health = DiskHealth::default();
        let running = |number| Probes { running: Some(number), ..Probes::default() };
        assert!((0..20).all(|number| health.look(&running(number)).is_none()), "each probe ends in time");
        let faults: Vec<_> = (0..=HUNG_LOOKS).map(|_| health.look(&running(20))).collect();
        assert_eq!(faults[1..3], [None, Some(DiskFault::Slow)]);
        assert_eq!(faults.last(), Some(&Some(DiskFault::Hung { seconds: 5 })));
        let failed = |failures| Probes { failures, error: "EIO".to_owned(), ..Probes::default() };
        assert_eq!(health.look(&failed(1)), None);
        assert_eq!(health.look(&failed(FAILURES_MIN)), Some(DiskFault::Failed("EIO".to_owned())));
    }
}
