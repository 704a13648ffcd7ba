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

/// An import reuses the chunk index of the previous one.
#[test]
fn the_packs_of_earlier_imports_do_not_excuse_a_delta_that_omits_one() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (primary, standby) = (open(a.path()), open(b.path()));
    let (mut old, _) = generate(&primary, 8, None);
    // The last delta needs one pack for a shared page, one for a chunk and one for a part of its index.
    let edits: [fn(&mut Image); 4] = [
        |image| _ = image.write(0, 1, 100),
        |image| _ = image.write(16, 2, 100),
        |image| image.generated = 2,
        |image| _ = image.write(1, 3, 100),
    ];
    let mut ids = Vec::new();
    for edit in edits {
        let mut new = old.clone();
        edit(&mut new);
        ids.push(push_step(&primary, &old, &new).snapshot);
        old = new;
    }
    let honest = send(&primary, &standby, ids[3]);
    assert_eq!(manifest(&primary, ids[3]).packs.len(), 4);
    for omitted in 0..4 {
        // A refused import forgets the index, so each round imports a snapshot that lists all packs first.
        let [mut sound, mut forged] = [(); 2].map(|()| manifest(&primary, ids[3]));
        sound.common.time_ms = 1 + omitted as u64;
        standby.import(&[honest[0].clone(), sound.encode().unwrap().1]).unwrap();
        forged.common.packs.remove(omitted);
        let refused = standby.import(&[forged.encode().unwrap().1]);
        assert!(
            matches!(refused, Err(sustain_store::ImportError::Contradiction { .. })),
            "{omitted}: {refused:?}"
        );
    }
    standby.import(&honest).unwrap();
    old.check_at(&standby.open_snapshot(ids[3]).unwrap(), "disk", 0..8);
}
