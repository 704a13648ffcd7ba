//! Checkpoints from a disk's stream of writes, mixed with those that read the disk, against a model.

use std::collections::BTreeMap;
use std::ops::Range;

use super::checkpoints::{Bytes, KeptOpen, Regions, Stored, apply, entry, key, name, overlay, replay};
use super::simulated_disk::Random;
use super::snapshot;
use crate::checkpoint::capture::{Capture, CaptureError};
use crate::checkpoint::overlay::Overlay;
use crate::limits::{CACHED_PAGES_MAX, PAGE_BYTES, STREAMED_PAGE_WEIGHT, UNSAVED_CHUNKS_MAX};

/// The last page is short.
const DISK_BYTES: usize = 99 * PAGE_BYTES + 512;

type Pages = BTreeMap<u64, Vec<u8>>;

fn cut(overlay: &mut Overlay, pages: &Pages, zeroed: &[Range<u64>]) -> Result<Vec<u8>, CaptureError> {
    let mut capture = Capture::unchanged(overlay);
    capture.add_writes(overlay, &name("disk"), pages, zeroed)?;
    overlay.commit(capture, &key(1, 1))
}

fn noise(random: &mut Random, bytes: usize) -> Vec<u8> {
    (0..bytes).map(|_| random.below(256) as u8).collect()
}

fn bytes_of(pages: Range<u64>) -> Range<usize> {
    pages.start as usize * PAGE_BYTES..DISK_BYTES.min(pages.end as usize * PAGE_BYTES)
}

/// Zeroes some ranges of a disk, and then changes some of its pages a little or entirely.
fn change(disk: &mut [u8], random: &mut Random) -> (Pages, Vec<Range<u64>>) {
    let mut zeroed = Vec::new();
    while random.below(4) == 0 {
        let first = random.below(100);
        zeroed.push(first..(first + 1 + random.below(40)).min(100));
        disk[bytes_of(zeroed[zeroed.len() - 1].clone())].fill(0);
    }
    let mut pages = Pages::new();
    for _ in 0..random.below(12) {
        let page = random.below(100);
        let bytes = &mut disk[bytes_of(page..page + 1)];
        let count = [0, 8, bytes.len()][random.below(3) as usize];
        bytes[..count].copy_from_slice(&noise(random, count));
        // A disk server may send anything beyond the end of the disk.
        pages.insert(page, [bytes, &[0xff; PAGE_BYTES][bytes.len()..]].concat());
    }
    (pages, zeroed)
}

#[test]
fn every_snapshot_and_the_log_after_it_yield_the_disk() {
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let mut regions =
            Regions::from([(name("boot"), vec![1; 100]), (name("disk"), noise(&mut random, DISK_BYTES))]);
        let mut stored = (0, regions.clone());
        let mut primary = overlay(0, &regions);
        primary.allow_copies(seed % 2 == 1);
        let mut entries = Vec::new();
        // The ranges that the disk offers until a snapshot or a checkpoint has read them.
        let mut unread: Vec<Range<u64>> = Vec::new();
        for step in 1..60 {
            let disk = regions.get_mut(&name("disk")).unwrap();
            let (pages, zeroed) = change(disk, &mut random);
            let changed = pages.keys().map(|page| *page..page + 1).chain(zeroed.clone()).map(bytes_of);
            unread.extend(changed.map(|bytes| bytes.start as u64..bytes.end as u64));
            let payload = if random.below(8) == 0 {
                let mut capture = Capture::unchanged(&primary);
                capture
                    .add(&primary, &name("disk"), &Bytes(disk), Some(&std::mem::take(&mut unread)))
                    .unwrap();
                primary.commit(capture, &key(1, 1))
            } else {
                cut(&mut primary, &pages, &zeroed)
            };
            let is_saved = random.below(8) == 0;
            entries.push(entry(payload.unwrap(), is_saved.then_some(step)));
            let replayed = replay(stored.0, &stored.1, &entries, key(1, 1)).unwrap();
            assert!(apply(&stored.1, &replayed.changes()) == regions, "seed {seed}, step {step}");
            if is_saved {
                primary.mark(snapshot(step));
                let mut saved = apply(&stored.1, &primary.changes());
                for range in unread.drain(..).map(|range| range.start as usize..range.end as usize) {
                    saved.get_mut(&name("disk")).unwrap()[range.clone()]
                        .copy_from_slice(&regions[&name("disk")][range]);
                }
                assert!(saved == regions, "seed {seed}, step {step}");
                primary.saved(primary.changes());
                primary.shrink_cache(random.below(4) as usize);
                assert_eq!(primary.unsaved_chunks(), 0);
                stored = (step, saved);
                entries.clear();
            }
        }
    }
}

/// The successor's disk has the replayed pages, but offers only its own changes as dirty.
#[test]
fn a_successor_with_loose_pages_continues_the_log_and_saves_them() {
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let stored = Regions::from([(name("disk"), noise(&mut random, DISK_BYTES))]);
        let mut disk = stored[&name("disk")].clone();
        let mut primary = overlay(0, &stored);
        let mut entries = Vec::new();
        for _ in 0..3 {
            primary.allow_copies(seed % 2 == 1);
            for _ in 0..random.below(6) {
                let (pages, zeroed) = change(&mut disk, &mut random);
                entries.push(entry(cut(&mut primary, &pages, &zeroed).unwrap(), None));
            }
            primary = overlay(0, &stored);
            let mut base = KeptOpen(Stored(&stored, key(1, 1)), 0);
            entries.iter().for_each(|entry| primary.replay(entry, &mut base).unwrap());
            assert!(apply(&stored, &primary.changes())[&name("disk")] == disk, "seed {seed}");
        }
        primary.saved(primary.changes());
        assert_eq!(primary.changes().regions[&name("disk")].ranges(), []);
    }
}

#[test]
fn a_takeover_after_scattered_writes_reads_no_chunk() {
    let mut random = Random::new(0);
    let stored = Regions::from([(name("disk"), noise(&mut random, DISK_BYTES))]);
    let pages = (0..6).map(|chunk| (16 * chunk + 3, noise(&mut random, PAGE_BYTES))).collect();
    let scattered = entry(cut(&mut overlay(0, &stored), &pages, &[]).unwrap(), None);
    let mut base = KeptOpen(Stored(&stored, key(1, 1)), 0);
    overlay(0, &stored).replay(&scattered, &mut base).unwrap();
    assert_eq!(base.1, 0);
}

#[test]
fn scattered_writes_count_by_their_pages_unless_the_voters_hold_their_chunks() {
    let pages = (0..160).map(|chunk| (16 * chunk, vec![1; PAGE_BYTES])).collect();
    for (counts_pages, chunks) in [(false, 160), (true, 10 * STREAMED_PAGE_WEIGHT)] {
        let mut overlay = large_disk();
        overlay.count_pages(counts_pages);
        cut(&mut overlay, &pages, &[]).unwrap();
        assert_eq!(overlay.unsaved_chunks(), chunks);
    }
}

fn large_disk() -> Overlay {
    Overlay::new(snapshot(0), &[sustain_proto::Region { name: name("disk"), bytes: 8 << 30 }])
}

#[test]
fn a_discard_is_a_range_of_any_size() {
    let mut overlay = large_disk();
    let gibibyte = 5..5 + (1 << 18);
    let zeroed = [gibibyte];
    assert!(cut(&mut overlay, &Pages::new(), &zeroed).unwrap().len() < 120);
    assert_eq!(overlay.unsaved_chunks(), 2);
    overlay.allow_copies(true);
    assert!(matches!(cut(&mut overlay, &Pages::new(), &zeroed), Err(CaptureError::NeedsSnapshot)));
}

#[test]
fn scattered_discards_count_with_the_chunks_that_a_replay_loads() {
    let zeroed: Vec<_> =
        (0..=UNSAVED_CHUNKS_MAX as u64).map(|chunk| 16 * chunk + 1..16 * chunk + 2).collect();
    assert!(matches!(cut(&mut large_disk(), &Pages::new(), &zeroed), Err(CaptureError::NeedsSnapshot)));
    assert!(cut(&mut large_disk(), &Pages::new(), &zeroed[1..]).is_ok());
}

#[test]
fn a_takeover_after_a_discard_has_room_for_further_cuts() {
    let regions = Regions::from([(name("disk"), vec![1; 64 * PAGE_BYTES])]);
    let all = 0..64;
    let payload = cut(&mut overlay(0, &regions), &Pages::new(), &[all]).unwrap();
    assert_eq!(replay(0, &regions, &[entry(payload, None)], key(1, 1)).unwrap().unsaved_chunks(), 0);
}

#[test]
fn a_rewritten_page_costs_only_its_change_while_it_is_cached() {
    let mut overlay = large_disk();
    let mut page = noise(&mut Random::new(0), PAGE_BYTES);
    let mut rewrite = |overlay: &mut Overlay| {
        page[0] = page[0].wrapping_add(1);
        cut(overlay, &[(0, page.clone())].into(), &[]).unwrap().len()
    };
    assert!(rewrite(&mut overlay) > PAGE_BYTES);
    assert!(rewrite(&mut overlay) < 200);
    for generation in 1..=2 {
        let pages = (0..CACHED_PAGES_MAX).map(|page| ((generation << 12) + page as u64, vec![1; PAGE_BYTES]));
        cut(&mut overlay, &pages.collect(), &[]).unwrap();
    }
    assert!(rewrite(&mut overlay) > PAGE_BYTES);
}

#[test]
fn writes_outside_of_the_disk_are_refused() {
    let end = (8 << 30) / PAGE_BYTES as u64;
    let faults = [
        ([(end, vec![0; PAGE_BYTES])].into(), 0..1),
        ([(0, vec![0; 1])].into(), 0..1),
        (Pages::new(), end..end + 1),
    ];
    for (pages, zeroed) in faults {
        assert!(matches!(cut(&mut large_disk(), &pages, &[zeroed]), Err(CaptureError::NeedsSnapshot)));
    }
}
