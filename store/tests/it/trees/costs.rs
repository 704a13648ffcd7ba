//! The cost of an operation, counted in disk calls and bytes, follows the change and not the size or the history.

use sustain_proto::limits::PAGE_BYTES_MAX;
use sustain_store::{RebasePolicy, Retention};

use super::*;
use crate::pack_lists::counting::{Counting, Work};

/// The work for one changed page, each time in a process that has just opened the store: of a push, of its import, of
/// a rebase, of its import, and of reading the page. Also returns the size of the pages of the pack list.
fn one_page(chunks: u64, pack_chunks: usize) -> ([Work; 5], u64) {
    let (a, b, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), Counting::default());
    let [primary, standby] = [&a, &b].map(|dir| || open_on(dir.path(), Arc::new(disk.clone())));
    let (mut image, first) = generate(&primary(), chunks, Some(pack_chunks));
    let pages_bytes = manifest(&primary(), first).pages().iter().map(|page| page.bytes).sum();
    let counted = |store: Store, operation: &mut dyn FnMut(&Store)| {
        disk.take();
        operation(&store);
        disk.take()
    };
    let import = |id| {
        let manifests = send(&primary(), &standby(), id);
        counted(standby(), &mut |store| _ = store.import(&manifests).unwrap())
    };
    let newest = || primary().resolve("mail@latest").unwrap();
    import(first);
    let work = [
        counted(primary(), &mut |store| _ = change(store, &mut image, [chunks / 2], 1)),
        import(newest()),
        counted(primary(), &mut |store| assert!(rebase(store).bytes_rewritten < 128 << 10)),
        import(newest()),
        counted(standby(), &mut |store| {
            let reader = store.open_snapshot(store.resolve("mail@latest").unwrap()).unwrap();
            image.check_at(&reader, "disk", [chunks / 2]);
        }),
    ];
    (work, pages_bytes)
}

/// The tree's height is fixed, so the bytes can grow only because two kinds of files on the path fill up, and both
/// have a greatest size. Reading a node reads the directory of its pack, and a large tree has full packs of nodes in
/// up to three places: at the first leaves, at the changed leaf and at the root. A page of the pack list is read,
/// written and read again. By comparison, the index takes 700 KB per GiB.
fn compare(small: u64, large: u64, pack_chunks: usize) {
    let ((small, _), (large, pages_bytes)) = (one_page(small, pack_chunks), one_page(large, pack_chunks));
    eprintln!("{small:?}\n{large:?}");
    let directory_bytes = 43 * pack_chunks as u64;
    let growth_max = 3 * (directory_bytes + pages_bytes.min(PAGE_BYTES_MAX as u64));
    for (small, large) in small.iter().zip(&large) {
        assert!(
            large.calls <= small.calls * 3 / 2 && large.bytes < small.bytes + growth_max,
            "{small:?}, {large:?}"
        );
    }
}

#[test]
fn one_page_costs_the_same_at_1_and_at_10_gib() {
    compare(1 << 14, 10 << 14, 1_024);
}

/// Both have pages in their pack lists, and fewer packs than a store receives without expecting them.
#[test]
#[ignore = "long; make test-long runs it"]
fn long_one_page_costs_the_same_at_20_and_at_200_gib() {
    compare(20 << 14, 200 << 14, 2_000);
}

/// A store with a base of noise, and a delta that changes every twentieth chunk of it.
fn scattered(dir: &Path, disk: &Counting) -> (Regions, u64) {
    let store = open_on(dir, Arc::new(disk.clone()));
    let mut data = noise(1, 320 * CHUNK as usize);
    push(&store, "mail", &regions(&[("ram", data.clone())]));
    let positions = (0..320).step_by(20).map(|position| position * CHUNK);
    positions.clone().for_each(|at| data[at as usize] ^= 1);
    // So few positions are one batch, and therefore one block.
    let mut push = begin_at(&store, "mail", 1);
    push.ingest_changes(&region("ram"), &Bytes(&data), &positions.map(|at| at..at + 1).collect::<Vec<_>>())
        .unwrap();
    push.commit().unwrap();
    (regions(&[("ram", data)]), store.packs_bytes())
}

/// Regression test: the blocks of the references were read once for the delta's dictionary, and again when the restore
/// reached them. A push read them all to compare one page.
#[test]
fn scattered_changes_do_not_multiply_the_reads_of_the_base() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), Counting::default());
    let (mut content, stored) = scattered(dir.path(), &disk);
    let store = open_on(dir.path(), Arc::new(disk.clone()));
    // With several workers, the order of the reads would vary.
    let restored = std::thread::scope(|scope| {
        let restore = || {
            let mut cores = rustix::thread::CpuSet::new();
            cores.set(rustix::thread::sched_getcpu());
            rustix::thread::sched_setaffinity(None, &cores).unwrap();
            disk.take();
            restore(&store, store.resolve("mail@latest").unwrap())
        };
        scope.spawn(restore).join().unwrap()
    });
    let read = disk.take().bytes;
    assert!(restored == content && read < stored + stored / 20, "{read} of {stored}");
    content.get_mut("ram").unwrap()[PAGE as usize] ^= 1;
    let pushed = push(&store, "mail", &content);
    let work = disk.take();
    assert!(work.bytes < 6 * CHUNK, "{work:?}");
    assert!(restore(&store, pushed.snapshot) == content);
}

/// After a partition, both sides have given the same numbers to different packs.
#[test]
fn importing_the_base_of_another_branch_does_not_read_its_whole_tree() {
    let (a, b, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), Counting::default());
    let (one, other) = (open(a.path()), open_on(b.path(), Arc::new(disk.clone())));
    let (image, first) = generate(&one, 100 * 128, None);
    other.import(&send(&one, &other, first)).unwrap();
    let [base, _] = [(&one, 1), (&other, 2)].map(|(store, seed)| {
        change(store, &mut image.clone(), [seed], seed);
        rebase(store).base
    });
    let manifests = send(&one, &other, base);
    drop(other);
    let other = open_on(b.path(), Arc::new(disk.clone()));
    disk.take();
    other.import(&manifests).unwrap();
    let work = disk.take();
    assert!(work.calls < 100, "{work:?} for 100 leaves");
}

#[test]
fn retained_snapshots_stay_in_their_generations_and_cost_a_rebase_nothing() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), Counting::default());
    let store = open_on(dir.path(), Arc::new(disk.clone()));
    let (mut image, _) = generate(&store, 2_000, None);
    let mut retained = Vec::new();
    let mut work = Vec::new();
    for round in 1..=6 {
        let pushed = change(&store, &mut image, [round], 2 * round).snapshot;
        store.pin(pushed, &sustain_proto::PinName::new(format!("pin-{round}")).unwrap()).unwrap();
        retained.push((pushed, image.clone()));
        change(&store, &mut image, 0..300, 2 * round + 1);
        disk.take();
        let report = rebase(&store);
        work.push(disk.take().bytes);
        assert_eq!(report.kept.len(), 1, "only the promoted snapshot is rewritten");
        assert!(retained.iter().all(|(id, _)| report.held.contains(id)));
        assert_eq!(store.held(&service("mail")).unwrap().iter().filter(|id| **id == pushed).count(), 1);
    }
    assert!(work[5] < work[1] * 3 / 2, "{work:?}");
    for (id, image) in &retained {
        image.check_at(&store.open_snapshot(*id).unwrap(), "disk", [0, 1, 6, 299, 1_999]);
    }
    // A collection rewrites them, which frees their bases.
    change(&store, &mut image, [0], 99);
    let gc = store.prepare_gc(&service("mail"), RebaseOptions::default(), &NoProgress).unwrap();
    assert_eq!(gc.commit(std::time::Duration::ZERO).unwrap().stays.len(), retained.len() + 1);
    for (id, image) in &retained {
        let id = store.resolve(&id.to_string()).unwrap();
        image.check_at(&store.open_snapshot(id).unwrap(), "disk", [0, 1, 6, 299, 1_999]);
    }
    verify_good(&store);
}

#[test]
fn a_chunk_that_moves_within_the_base_is_not_stored_again() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut data = noise(1, 20 * CHUNK as usize);
    push(&store, "mail", &regions(&[("ram", data.clone())]));
    data.rotate_left(CHUNK as usize);
    let content = regions(&[("ram", data)]);
    let pushed = push(&store, "mail", &content);
    assert_eq!((pushed.chunks_changed, pushed.chunks_new), (20, 0));
    assert_eq!(restore(&store, pushed.snapshot), content);
    let report = rebase(&store);
    assert!(pushed.bytes_new + report.bytes_rewritten < CHUNK / 4, "{pushed:?}, {report:?}");
    assert_eq!(restore(&store, report.base), content);
}

#[test]
fn a_deltas_pack_list_stays_short_without_rebases() {
    push_without_rebases(270);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_deltas_pack_list_stays_short_over_several_merges() {
    push_without_rebases(400);
}

fn push_without_rebases(count: u64) {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = open(a.path());
    let (mut image, _) = generate(&store, 400, None);
    // Each push leaves a pack that stays needed, and shares pages with earlier ones.
    let mut push_page = |number: u64| {
        let changed = [image.write(number % 200 * 16 + number / 200, number, 100)];
        let mut push = begin_at(&store, "mail", number);
        push.ingest_changes(&region("disk"), &image, &changed).unwrap();
        push.commit().unwrap()
    };
    let reports: Vec<_> = (0..count).map(&mut push_page).collect();
    assert_eq!(reports.iter().map(|report| report.packs.len()).max(), Some(256));
    let (standby, newest) = (open(b.path()), reports.last().unwrap().snapshot);
    standby.import(&send(&store, &standby, newest)).unwrap();
    image.check_at(&standby.open_snapshot(newest).unwrap(), "disk", 0..200);
    verify_good(&standby);
}

#[test]
fn the_sweep_continues_over_rebases_until_sparse_packs_are_gone() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    // One chunk in each of 600 leaves, all in one pack.
    let mut image = Image::zeros(600 * 128);
    (0..600).for_each(|leaf| _ = image.write(leaf * 128 * 16, leaf, 4_096));
    let mut push = begin_at(&store, "mail", 0);
    push.ingest(&region("disk"), &image).unwrap();
    let pack = push.commit().unwrap().packs[0];
    let policy = RebasePolicy { dead_percent: 0, ..RebasePolicy::default() };
    let mut rebases = 0;
    while store.has_pack(&pack.id) {
        change(&store, &mut image, (0..10).map(|leaf| leaf * 128), rebases + 1);
        let report = rebase_with(&store, RebaseOptions { policy, ..RebaseOptions::default() });
        assert!(report.bytes_rewritten < pack.bytes / 2, "{report:?}");
        rebases += 1;
        assert!(rebases <= 5);
    }
    assert!(rebases >= 3, "{rebases}");
    image.check_at(
        &store.open_snapshot(store.resolve("mail@latest").unwrap()).unwrap(),
        "disk",
        image.written(),
    );
    verify_good(&store);
}

#[test]
fn twenty_services_do_not_displace_each_others_state() {
    let work = |services: u64| {
        let (dir, disk) = (tempfile::tempdir().unwrap(), Counting::default());
        let store = open_on(dir.path(), Arc::new(disk.clone()));
        let mut image = Image::generated(8);
        for round in 0..6 {
            let changed = [image.write(round, round, 100)];
            disk.take();
            for name in (0..services).map(|number| format!("service-{number}")) {
                let mut push = begin_at(&store, &name, round);
                match round {
                    0 => push.ingest(&region("disk"), &image).unwrap(),
                    _ => push.ingest_changes(&region("disk"), &image, &changed).unwrap(),
                }
                push.commit().unwrap();
            }
        }
        disk.take()
    };
    let (one, twenty) = (work(1), work(20));
    assert!(twenty.calls <= 21 * one.calls && twenty.bytes <= 21 * one.bytes, "{one:?}, {twenty:?}");
}

#[test]
fn a_followed_rebase_rewrites_only_the_newest_durable_snapshot_and_those_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let (mut image, _) = generate(&store, 20, None);
    let promote = Some(change(&store, &mut image, [0], 1).snapshot);
    let options = RebaseOptions {
        promote,
        is_followed: true,
        retention: Retention::NOTHING,
        ..RebaseOptions::default()
    };
    let mut prepared = store.prepare_rebase_with(&service("mail"), options, &NoProgress).unwrap();
    let later: Vec<_> = (2..8).map(|seed| change(&store, &mut image, [seed], seed).snapshot).collect();
    later[..4].iter().for_each(|id| store.mark_durable(*id, 1).unwrap());
    assert_eq!((prepared.catch_up(&NoProgress).unwrap(), prepared.catch_up(&NoProgress).unwrap()), (3, 0));
    let staged = prepared.stage(&NoProgress).unwrap();
    let report = prepared.commit(std::time::Duration::ZERO).unwrap();
    assert_eq!(report.bytes_rewritten, staged.iter().map(|pack| pack.bytes).sum::<u64>());
    let left = store.snapshots(None).unwrap();
    let numbers: Vec<_> = left.iter().map(|info| (info.seq, info.durable)).collect();
    assert_eq!(numbers, [(2, false), (6, true), (7, false), (8, false)]);
    image.check_at(&store.open_snapshot(left[3].id).unwrap(), "disk", 0..20);
}
