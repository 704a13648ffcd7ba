//! Restricts the process to a subset of the CPU cores.

use std::io;
use std::num::NonZeroUsize;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Restricts this thread, and all threads and processes that it starts later, to the highest-numbered `cores` of its
/// allowed cores. Call it before starting any other thread.
pub(crate) fn restrict_to(cores: NonZeroUsize) -> io::Result<()> {
    let kept = highest(&sched_getaffinity(None)?, cores.get());
    Ok(sched_setaffinity(None, &kept)?)
}

/// The `count` highest-numbered cores in `allowed`, or all of them if there are fewer.
fn highest(allowed: &CpuSet, count: usize) -> CpuSet {
    let mut kept = CpuSet::new();
    let all = (0..CpuSet::MAX_CPU).rev().filter(|core| allowed.is_set(*core));
    all.take(count).for_each(|core| kept.set(core));
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_allowed_cores_are_kept() {
        let mut allowed = CpuSet::new();
        [0, 2, 3, 7].into_iter().for_each(|core| allowed.set(core));
        let kept = |count| {
            let kept = highest(&allowed, count);
            (0..CpuSet::MAX_CPU).filter(|core| kept.is_set(*core)).collect::<Vec<_>>()
        };
        assert_eq!(kept(1), [7]);
        assert_eq!(kept(2), [3, 7]);
        assert_eq!(kept(9), [0, 2, 3, 7]);
    }

    #[test]
    fn child_threads_inherit_the_restriction() {
        let kept = std::thread::spawn(|| {
            restrict_to(NonZeroUsize::MIN).unwrap();
            std::thread::spawn(std::thread::available_parallelism).join().unwrap().unwrap()
        });
        assert_eq!(kept.join().unwrap(), NonZeroUsize::MIN);
    }
}
