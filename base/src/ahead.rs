//! Prepares the next items of a sequence on other threads, while the caller uses the present one.

use std::collections::VecDeque;
use std::thread;

/// Passes what `prepare` makes of each item to `consume`, in order. Up to `ahead` further items are prepared meanwhile.
/// Each gets a thread of its own, so it should be worth a millisecond.
///
/// # Errors
/// The first error in that order, once the items in progress have ended.
pub fn for_each_ahead<I: Clone + Send, T: Send, E: Send>(
    items: impl IntoIterator<Item = I>,
    ahead: usize,
    prepare: impl Fn(I) -> Result<T, E> + Sync,
    mut consume: impl FnMut(T) -> Result<(), E>,
) -> Result<(), E> {
    let prepare = &prepare;
    thread::scope(|scope| {
        let mut started = items.into_iter().map(|item| {
            let copy = item.clone();
            (item, thread::Builder::new().spawn_scoped(scope, move || prepare(copy)))
        });
        let mut running: VecDeque<_> = started.by_ref().take(ahead.max(1)).collect();
        while let Some((item, thread)) = running.pop_front() {
            let prepared = match thread {
                // A panic is a bug, so propagate it.
                Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                // No thread could be spawned.
                Err(_) => prepare(item),
            }?;
            running.extend(started.next());
            consume(prepared)?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn items_arrive_in_order_and_an_error_stops_their_preparation() {
        let prepared = AtomicUsize::new(0);
        let mut seen = Vec::new();
        let prepare = |item: usize| {
            prepared.fetch_add(1, Ordering::Relaxed);
            Ok(item * 2)
        };
        let outcome = for_each_ahead(0..100, 3, prepare, |item| {
            seen.push(item);
            if item < 8 { Ok(()) } else { Err(item) }
        });
        assert_eq!((outcome, seen, prepared.into_inner()), (Err(8), vec![0, 2, 4, 6, 8], 8));
    }
}
