//! The state cached between pushes makes them cheaper and has no other effect.

use std::fs;

use crate::common::*;
use crate::simulated_disk::Simulated;
use crate::world;

const PAGE: usize = 4_096;

fn step(content: &mut Regions, step: usize) {
    let ram = content.get_mut("ram").unwrap();
    for page in [step % 7, 20 + step % 5, 40] {
        ram[page * PAGE..][..100].copy_from_slice(&noise((100 * step + page) as u64, 100));
    }
}

/// A store that stays open and one that is reopened for each push end up with the same packs.
#[test]
pub(crate) fn the_push_cache_does_not_change_the_stored_data() {
    let (a, b) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let open = create(a.path());
    let mut content = regions(&[("ram", memory_like(1, 1 << 20))]);
    for number in 0..12 {
        let kept = push(&open, "mail", &content);
        let reopened = push(&create(b.path()), "mail", &content);
        let lists = [kept.packs.len(), reopened.packs.len()];
        assert_eq!(
            (lists[0], kept.chunks_new, kept.bytes_new),
            (lists[1], reopened.chunks_new, reopened.bytes_new)
        );
        assert_eq!(restore(&create(b.path()), reopened.snapshot), content, "push {number}");
        assert_eq!(restore(&open, kept.snapshot), content, "push {number}");
        step(&mut content, number);
    }
}

/// Regression test: to find the changed pages, a push read the previous push's chunks and all blocks they share pages
/// with. At one snapshot per second, that was three quarters of the work.
#[test]
fn a_push_reads_nothing_of_the_deltas_before_it() {
    let disk = Simulated::default();
    let store = world::open(&disk).unwrap();
    let mut ram = memory_like(1, 1 << 20);
    ram.resize(2 << 20, 0);
    let mut content = regions(&[("ram", ram)]);
    push(&store, "mail", &content);
    let mut reads = |page: usize| {
        let ram = content.get_mut("ram").unwrap();
        ram[page * PAGE..][..PAGE].copy_from_slice(&noise(page as u64, PAGE));
        let before = disk.reads();
        push(&store, "mail", &content);
        disk.reads() - before
    };
    // Compare successive pages of a chunk in the base with pages of entirely new chunks.
    let (changed, new): (Vec<_>, Vec<_>) = (0..12).map(|n| (reads(n), reads(256 + 16 * n))).unzip();
    assert_eq!(changed[4..], new[4..], "{changed:?}, {new:?}");
}

/// A chunk that only a lost pack holds must be stored again, although the previous push cached its location.
#[test]
fn the_push_cache_is_not_used_after_a_pack_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let mut content = regions(&[("ram", memory_like(1, 1 << 20))]);
    push(&store, "mail", &content);
    let before = content.clone();
    step(&mut content, 1);
    let changed = push(&store, "mail", &content);
    push(&store, "mail", &before);
    let pack = *changed.packs.last().unwrap();
    let path = files(&dir.path().join("packs"))
        .into_iter()
        .find(|path| path.to_string_lossy().contains(&pack.id.to_string()));
    fs::remove_file(path.unwrap()).unwrap();
    assert!(store.set_aside_if_damaged(pack.id).unwrap());
    let again = push(&store, "mail", &content);
    assert_eq!((again.chunks_new, again.packs), (changed.chunks_new, changed.packs));
    assert_eq!(restore(&store, again.snapshot), content);
}

/// Index parts that mention positions beyond a shrunken region must not take effect when it grows again.
#[test]
pub(crate) fn a_region_that_shrinks_and_grows_does_not_regain_truncated_data() {
    let dir = tempfile::tempdir().unwrap();
    let store = create(dir.path());
    let full = memory_like(1, 1 << 20);
    let mut changed = full.clone();
    changed[(1 << 20) - 1_000..].copy_from_slice(&noise(5, 1_000));
    let mut grown = full[..300_000].to_vec();
    grown.resize(1 << 20, 0);
    let states = [full.clone(), changed, full[..300_000].to_vec(), grown.clone(), full, grown];
    let pushed: Vec<_> = states.iter().map(|ram| regions(&[("ram", ram.clone())])).collect();
    let ids: Vec<_> = pushed.iter().map(|content| push(&store, "mail", content).snapshot).collect();
    for (id, content) in ids.into_iter().zip(pushed) {
        assert!(restore(&store, id) == content);
    }
}
