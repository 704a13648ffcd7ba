//! Parallel work. A shared counter hands out ranges, and the first error stops all workers.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use crate::limits;

/// The CPU priority of an operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Pace {
    /// Use all cores, because a caller is waiting.
    #[default]
    Full,
    /// Leave one core free and run at low priority, so that foreground work is not affected.
    Behind,
}

/// Splits `0..items` into ranges of at most `batch`, and processes them in ascending order on as many cores as the
/// pace allows. `make` creates each worker's state, and the states are returned.
pub(crate) fn for_each_batch<S: Send, E: Send>(
    pace: Pace,
    items: u64,
    batch: u64,
    make: impl Fn() -> Result<S, E> + Sync,
    work: impl Fn(&mut S, Range<u64>) -> Result<(), E> + Sync,
) -> Result<Vec<S>, E> {
    for_each_batch_then((pace, cores()), items, batch, make, work, |_| Ok(()))
}

/// Like [`for_each_batch`], but as if there were this many cores, and each worker calls `end` on its state when no
/// ranges are left.
pub(crate) fn for_each_batch_then<S: Send, E: Send>(
    (pace, cores): (Pace, usize),
    items: u64,
    batch: u64,
    make: impl Fn() -> Result<S, E> + Sync,
    work: impl Fn(&mut S, Range<u64>) -> Result<(), E> + Sync,
    end: impl Fn(&mut S) -> Result<(), E> + Sync,
) -> Result<Vec<S>, E> {
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let run = || {
        let mut state = make()?;
        while !stop.load(Ordering::Relaxed) {
            let start = next.fetch_add(batch, Ordering::Relaxed);
            if start >= items {
                break;
            }
            work(&mut state, start..items.min(start + batch))?;
        }
        end(&mut state)?;
        Ok(state)
    };
    let run = || {
        let outcome = run();
        if outcome.is_err() {
            stop.store(true, Ordering::Relaxed);
        }
        outcome
    };
    let workers = worker_count(pace, cores, items.div_ceil(batch));
    // Foreground work also runs on the caller's thread, so a small job spawns none. Background work never does.
    let spawned = match pace {
        Pace::Full => workers.saturating_sub(1),
        Pace::Behind => workers,
    };
    thread::scope(|scope| {
        let worker = || {
            if pace == Pace::Behind {
                lower_priority();
            }
            run()
        };
        let handles: Vec<_> = (0..spawned).map(|_| scope.spawn(worker)).collect();
        let mut outcomes = Vec::with_capacity(handles.len() + 1);
        if pace == Pace::Full {
            outcomes.push(run());
        }
        for handle in handles {
            // A worker's panic is a bug, so propagate it.
            outcomes.push(handle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        outcomes.into_iter().collect()
    })
}

/// Runs `work` concurrently for each of a few items, and returns the first error.
pub(crate) fn concurrently<T: Sync, E: Send>(
    things: &[T],
    work: impl Fn(&T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    for things in things.chunks(limits::AT_ONCE_MAX) {
        let Some((first, others)) = things.split_first() else { continue };
        let work = &work;
        thread::scope(|scope| {
            let spawn = |thing| thread::Builder::new().spawn_scoped(scope, move || work(thing));
            let others: Vec<_> = others.iter().map(|thing| (thing, spawn(thing))).collect();
            let mut outcome = work(first);
            for (thing, thread) in others {
                let other = match thread {
                    // A panic is a bug, so propagate it.
                    Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                    // No thread could be spawned.
                    Err(_) => work(thing),
                };
                outcome = outcome.and(other);
            }
            outcome
        })?;
    }
    Ok(())
}

/// Runs unbatched work at low priority on its own thread.
pub fn behind<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let outcome = thread::scope(|scope| {
        let work = || {
            lower_priority();
            work()
        };
        scope.spawn(work).join()
    });
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The maximum number of workers on this machine.
pub(crate) fn workers_max() -> u64 {
    worker_count(Pace::Full, cores(), u64::MAX)
}

/// The cores that this thread may use. Finding out reads several files.
pub(crate) fn cores() -> usize {
    thread::available_parallelism().map_or(1, NonZeroUsize::get)
}

fn worker_count(pace: Pace, cores: usize, batches: u64) -> u64 {
    let cores = match pace {
        Pace::Full => cores,
        Pace::Behind => cores.saturating_sub(limits::CORES_LEFT_BEHIND).max(1),
    };
    batches.min(cores.min(limits::WORKERS_MAX) as u64)
}

/// Lowers this thread's priority. Only root could raise it again, so the thread must end with its work.
fn lower_priority() {
    // Without a process id, this applies to the calling thread. If it is refused, the work still runs.
    let rank = rustix::process::getpriority_process(None).unwrap_or_default();
    let _ = rustix::process::setpriority_process(None, rank + limits::NICE_BEHIND);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_item_once() {
        for (pace, items) in [(Pace::Full, 1_000), (Pace::Behind, 1_000), (Pace::Full, 0), (Pace::Behind, 0)]
        {
            let states = for_each_batch(
                pace,
                items,
                7,
                || Ok::<_, ()>(Vec::new()),
                |seen: &mut Vec<u64>, range| {
                    seen.extend(range);
                    Ok(())
                },
            );
            let mut all: Vec<u64> = states.unwrap().into_iter().flatten().collect();
            all.sort_unstable();
            assert_eq!(all, (0..items).collect::<Vec<_>>());
        }
    }

    #[test]
    fn concurrent_work_completes_and_returns_the_first_error() {
        let things: Vec<usize> = (0..2 * limits::AT_ONCE_MAX + 1).collect();
        let seen = parking_lot::Mutex::new(Vec::new());
        let work = |thing: &usize| {
            seen.lock().push(*thing);
            if *thing < 3 { Ok(()) } else { Err(*thing) }
        };
        assert_eq!(concurrently(&things[..3], work), Ok(()));
        assert_eq!(concurrently(&[], work), Ok(()));
        assert_eq!(concurrently(&things, work), Err(3));
        let seen = seen.into_inner();
        assert!(things[..limits::AT_ONCE_MAX].iter().all(|thing| seen.contains(thing)));
    }

    #[test]
    fn the_first_error_is_returned() {
        for pace in [Pace::Full, Pace::Behind] {
            let work =
                |(): &mut (), range: Range<u64>| if range.contains(&50) { Err("fifty") } else { Ok(()) };
            assert_eq!(for_each_batch(pace, 100, 1, || Ok(()), work), Err("fifty"));
        }
    }

    #[test]
    fn background_work_leaves_a_core_free_and_keeps_the_callers_priority() {
        let rank = || rustix::process::getpriority_process(None).unwrap();
        let (before, caller) = (rank(), thread::current().id());
        let work = |seen: &mut Vec<_>, _: Range<u64>| {
            seen.push((rank(), thread::current().id()));
            Ok::<_, ()>(())
        };
        let seen: Vec<_> = for_each_batch(Pace::Behind, 100, 1, || Ok(Vec::new()), work).unwrap().concat();
        assert!(
            seen.iter()
                .all(|(rank, thread)| *rank == (before + limits::NICE_BEHIND).min(19) && *thread != caller)
        );
        assert_eq!((seen.len(), rank()), (100, before));
        let workers = [1, 2, 4, 64].map(|cores| worker_count(Pace::Behind, cores, 1_000));
        assert_eq!(workers, [1, 1, 3, limits::WORKERS_MAX as u64]);
        assert_eq!(worker_count(Pace::Full, 4, 1_000), 4);
    }
}
