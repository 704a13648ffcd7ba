//! A pack that a delta lists can hold dead chunks, whose shared pages are in packs that it does not list.

use sustain_store::StoreFormat;

use super::*;

/// Pushes the positions at which two images differ.
fn push_step(store: &Store, old: &Image, new: &Image) -> PushReport {
    let differs = |at: &u64| old.chunk(*at) != new.chunk(*at);
    let changed: Vec<_> =
        (0..new.bytes / CHUNK).filter(differs).map(|at| at * CHUNK..(at + 1) * CHUNK).collect();
    let mut push = begin_at(store, "mail", 0);
    push.ingest_changes(&region("disk"), new, &changed).unwrap();
    push.commit().unwrap()
}

/// Leaves a standby with only the last of four deltas. It lists the pack of the second for a part of its index. The
/// chunk in that pack shares a page with the first, whose pack it does not list. Returns the contents of the deltas.
fn skip_deltas(standby: &Store, format: StoreFormat) -> [Image; 3] {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { key: KeySource::Given([3; 32]), create: true, ..StoreOptions::default() };
    let primary = Store::open_as(dir.path(), options, format).unwrap();
    let (base, _) = generate(&primary, 8, None);
    let mut first = base.clone();
    first.write(0, 1, 100);
    let mut second = first.clone();
    second.write(1, 2, 100);
    // Zeros take entries in the index, but no place in a block.
    second.generated = 1;
    let mut third = second.clone();
    third.write(0, 3, 100);
    third.write(1, 4, 100);
    let unlisted = push_step(&primary, &base, &first).packs[0];
    let listed = *push_step(&primary, &first, &second).packs.last().unwrap();
    let last = push_step(&primary, &second, &third);
    assert!(last.packs.contains(&listed) && !last.packs.contains(&unlisted));
    standby.import(&send(&primary, standby, last.snapshot)).unwrap();
    [first, second, third]
}

/// Pushes earlier contents again on the standby, and checks each snapshot in a third store.
fn revisit(order: &[usize]) {
    for format in [StoreFormat::V1, StoreFormat::V2] {
        let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (standby, other) = (open(a.path()), open(b.path()));
        let images = skip_deltas(&standby, format);
        let mut now = &images[2];
        for next in order.iter().map(|number| &images[*number]) {
            let id = push_step(&standby, now, next).snapshot;
            other.import(&send(&standby, &other, id)).unwrap();
            next.check_at(&other.open_snapshot(id).unwrap(), "disk", 0..8);
            verify_good(&other);
            now = next;
        }
        now.check_at(&standby.open_snapshot(rebase(&standby).base).unwrap(), "disk", 0..8);
    }
}

/// Regression test: the push found the dead chunk by its id, and committed a snapshot that could not be read.
#[test]
fn a_dead_chunk_whose_shared_pages_are_gone_is_stored_again() {
    revisit(&[1, 2, 1]);
    revisit(&[0, 1, 2, 1]);
}
