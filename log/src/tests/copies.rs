//! Checkpoints of log format 2, against a guest that moves pages between its memory and its disk.

use std::collections::BTreeMap;
use std::ops::Range;

use super::checkpoints::{Bytes, Regions, Stored, apply, entry, key, name, overlay, replay};
use super::simulated_disk::{Fault, Random};
use super::{empty_disk, node, open, snapshot, summary, term};
use crate::checkpoint::capture::Capture;
use crate::checkpoint::overlay::Overlay;
use crate::checkpoint::replay::{ReplayError, decrypt};
use crate::entry::{Entry, Voter};
use crate::limits::{CHECKPOINT_BYTES_MAX, PAGE_BYTES, SMALL_REGION_BYTES_MAX};
use crate::protocol::leader::Leader;
use crate::protocol::messages::Reply;

const REGIONS: &[&str] = &["disk", "ram"];
const WITH_NETWORK: &[&str] = &["disk", "network", "ram"];
const LARGE_BYTES: usize = SMALL_REGION_BYTES_MAX as usize + PAGE_BYTES;

/// The pages of each region that the guest uses. The disk has data in all of them.
const USED_PAGES: usize = 40;

type Page = (&'static str, usize);

struct Guest {
    names: &'static [&'static str],
    random: Random,
    regions: Regions,
    written: BTreeMap<&'static str, Vec<Range<u64>>>,
    read: Vec<Range<u64>>,
    overlay: Overlay,
    /// The last snapshot with its number, and the entries after it.
    base: Regions,
    seq: u64,
    entries: Vec<Entry>,
}

fn bytes_of(page: usize) -> Range<u64> {
    (page * PAGE_BYTES) as u64..((page + 1) * PAGE_BYTES) as u64
}

impl Guest {
    fn new(seed: u64, region_bytes: usize) -> Self {
        Self::with(REGIONS, seed, region_bytes)
    }

    fn with(names: &'static [&'static str], seed: u64, region_bytes: usize) -> Self {
        let mut regions: Regions = names.iter().map(|region| (name(region), vec![0; region_bytes])).collect();
        let data = &mut regions.get_mut(&name("disk")).unwrap()[..USED_PAGES * PAGE_BYTES];
        blake3::Hasher::new().finalize_xof().fill(data);
        let mut overlay = overlay(0, &regions);
        overlay.allow_copies(true);
        Self {
            names,
            random: Random::new(seed),
            base: regions.clone(),
            regions,
            written: BTreeMap::new(),
            read: Vec::new(),
            overlay,
            seq: 0,
            entries: Vec::new(),
        }
    }

    fn write(&mut self, (region, page): Page, bytes: &[u8]) {
        self.regions.get_mut(&name(region)).unwrap()[page * PAGE_BYTES..][..bytes.len()]
            .copy_from_slice(bytes);
        self.written.entry(region).or_default().push(bytes_of(page));
    }

    fn write_noise(&mut self, page: Page, bytes: usize) {
        let noise: Vec<u8> = (0..bytes).map(|_| self.random.below(256) as u8).collect();
        self.write(page, &noise);
    }

    fn copy(&mut self, (region, page): Page, to: Page) {
        if region == "disk" {
            self.read.push(bytes_of(page));
        }
        let contents = self.regions[&name(region)][page * PAGE_BYTES..][..PAGE_BYTES].to_vec();
        self.write(to, &contents);
    }

    /// Copies pages to any offset of a region. In the network's blocks, they are interrupted by headers.
    fn send(&mut self, (region, page): Page, pages: usize, target: &'static str, offset: usize) {
        if region == "disk" {
            self.read.extend((page..page + pages).map(bytes_of));
        }
        let contents = self.regions[&name(region)][page * PAGE_BYTES..][..pages * PAGE_BYTES].to_vec();
        let bytes = self.regions.get_mut(&name(target)).unwrap();
        let mut end = offset;
        for (at, byte) in (offset..).filter(|at| target != "network" || at % 512 >= 4).zip(contents) {
            bytes[at] = byte;
            end = at + 1;
        }
        self.written.entry(target).or_default().push(offset as u64..end as u64);
    }

    /// Sends pages of the disk to the gateway, and leaves them in the memory as frames of this size behind headers.
    fn transmit(&mut self, page: usize, pages: usize, frame_bytes: usize) {
        self.send(("disk", page), pages, "network", 777);
        let contents = self.regions[&name("disk")][page * PAGE_BYTES..][..pages * PAGE_BYTES].to_vec();
        let ram = self.regions.get_mut(&name("ram")).unwrap();
        for (number, frame) in contents.chunks(frame_bytes).rev().enumerate() {
            let start = number * (frame_bytes + 70).next_power_of_two() + 70;
            ram[start..][..frame.len()].copy_from_slice(frame);
            self.written.entry("ram").or_default().push(start as u64..(start + frame.len()) as u64);
        }
    }

    fn any_page(&mut self) -> Page {
        (
            self.names[self.random.below(self.names.len() as u64) as usize],
            self.random.below(USED_PAGES as u64) as usize,
        )
    }

    /// Takes a checkpoint, and returns its size.
    fn checkpoint(&mut self) -> usize {
        let mut capture = Capture::default();
        for region in self.names {
            let changed = self.written.remove(region).unwrap_or_default();
            capture
                .add(&self.overlay, &name(region), &Bytes(&self.regions[&name(region)]), Some(&changed))
                .unwrap();
        }
        capture.add_reads(
            &name("disk"),
            &Bytes(&self.regions[&name("disk")]),
            &std::mem::take(&mut self.read),
        );
        let payload = self.overlay.commit(capture, &key(1, 1)).unwrap();
        let bytes = payload.len();
        self.entries.push(entry(payload, None));
        bytes
    }

    /// Requires that a replay yields the guest's state.
    fn replayed(&self) -> Overlay {
        let replayed = replay(self.seq, &self.base, &self.entries, key(1, 1)).unwrap();
        assert!(apply(&self.base, &replayed.changes()) == self.regions);
        replayed
    }

    /// Stores a snapshot, after which sources must come from that and not from the log.
    fn save(&mut self) {
        self.replayed();
        self.seq += 1;
        self.base = apply(&self.base, &self.overlay.changes());
        self.entries.clear();
        self.overlay.mark(snapshot(self.seq));
        self.overlay.cached_chunks_max = self.random.below(6) as usize;
        self.overlay.saved(self.overlay.changes());
    }
}

#[test]
fn a_replay_is_exact_however_sources_are_overwritten_or_trimmed() {
    for seed in 0..12 {
        let mut guest = Guest::with(WITH_NETWORK, seed, LARGE_BYTES);
        let mut copied_bytes = 0;
        for _ in 0..40 {
            for _ in 0..guest.random.below(40) {
                let from = guest.any_page();
                let to = guest.any_page();
                match guest.random.below(11) {
                    0 => guest.write(to, &[0; PAGE_BYTES]),
                    1 => guest.write_noise(to, 3),
                    2 => guest.write_noise(to, 900),
                    3 => guest.write_noise(to, PAGE_BYTES),
                    4 | 5 => {
                        let offset = guest.random.below((USED_PAGES * PAGE_BYTES) as u64);
                        guest.send(from, 3, to.0, offset as usize);
                    }
                    6 => guest.transmit(from.1, 3, 100 + 200 * to.1),
                    _ => guest.copy(from, to),
                }
            }
            guest.checkpoint();
            copied_bytes += guest.overlay.copied_bytes;
            match guest.random.below(16) {
                0 => guest.overlay = guest.replayed(),
                1 | 2 => guest.save(),
                3 => guest.overlay.shrink_cache(1),
                _ => {}
            }
            guest.overlay.allow_copies(guest.random.below(16) > 0);
        }
        guest.replayed();
        assert!(copied_bytes > 100 * PAGE_BYTES, "seed {seed}: {copied_bytes}");
    }
}

#[test]
fn reading_a_file_and_writing_one_back_cost_almost_nothing_but_only_in_format_2() {
    for has_copies in [false, true] {
        let mut guest = Guest::new(0, LARGE_BYTES);
        guest.overlay.allow_copies(has_copies);
        (0..USED_PAGES).for_each(|page| guest.copy(("disk", page), ("ram", page)));
        let read = guest.checkpoint();
        (0..USED_PAGES).for_each(|page| guest.write_noise(("ram", page), PAGE_BYTES));
        guest.checkpoint();
        guest.save();
        (0..USED_PAGES).for_each(|page| guest.copy(("ram", page), ("disk", page)));
        let written = guest.checkpoint();
        guest.replayed();
        let expected = if has_copies { 0..300 } else { USED_PAGES * PAGE_BYTES..usize::MAX };
        assert!(expected.contains(&read) && expected.contains(&written), "{read} and {written} bytes");
    }
}

#[test]
fn a_checkpoint_takes_more_copies_than_format_1_has_room_for() {
    let mut guest = Guest::new(0, 2 * CHECKPOINT_BYTES_MAX);
    for page in 0..2 * CHECKPOINT_BYTES_MAX / PAGE_BYTES {
        guest.copy(("disk", page % USED_PAGES), ("ram", page));
    }
    assert!(guest.checkpoint() < PAGE_BYTES);
    guest.replayed();
}

/// A guest with one checkpoint, in which two copies surround another page.
fn with_two_copies() -> Guest {
    let mut guest = Guest::new(0, LARGE_BYTES);
    guest.copy(("disk", 20), ("ram", 1));
    guest.write(("ram", 2), b"text");
    guest.copy(("disk", 3), ("ram", 30));
    guest.checkpoint();
    guest
}

#[test]
fn a_wrong_source_or_a_damaged_list_is_an_error() {
    let Guest { mut base, entries, .. } = with_two_copies();
    let mut stored = Stored(&base, key(1, 1));
    let plain = decrypt(entries[0].payload(), &mut stored).unwrap();
    for bit in 0..8 * (plain.len() - PAGE_BYTES) {
        let mut damaged = plain.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(overlay(0, &base).replay_plain(&damaged, &mut stored).is_err(), "bit {bit}");
    }
    base.get_mut(&name("disk")).unwrap()[3 * PAGE_BYTES] ^= 1;
    assert!(matches!(replay(0, &base, &entries, key(1, 1)), Err(ReplayError::Invalid(_))));
}

/// The payload is only replayed, because another version of zstd may compress differently.
#[test]
fn copies_are_frozen() {
    let mut guest = with_two_copies();
    let payload =
        super::frozen::samples("checkpoint-copies", &[guest.entries[0].payload().to_vec()]).remove(0);
    assert!(payload.len() < PAGE_BYTES);
    guest.entries = vec![entry(payload, None)];
    guest.replayed();
}

#[test]
fn sending_a_file_costs_almost_nothing_at_any_offset_but_only_in_format_2() {
    for (has_copies, target) in [(false, "network"), (true, "network"), (true, "ram")] {
        let mut guest = Guest::with(WITH_NETWORK, 0, LARGE_BYTES);
        guest.overlay.allow_copies(has_copies);
        guest.send(("disk", 0), USED_PAGES, target, 777);
        let bytes = guest.checkpoint();
        guest.replayed();
        let expected = if has_copies { 0..1_000 } else { USED_PAGES * PAGE_BYTES..usize::MAX };
        assert!(expected.contains(&bytes), "{bytes} bytes in {target}");
    }
}

#[test]
fn the_frames_of_a_sent_file_cost_little_in_the_memory() {
    for frame_bytes in [1_448, 8_948] {
        let mut guest = Guest::with(WITH_NETWORK, 0, LARGE_BYTES);
        guest.transmit(0, USED_PAGES, frame_bytes);
        let bytes = guest.checkpoint();
        guest.replayed();
        assert!(bytes < USED_PAGES * PAGE_BYTES / 25, "{bytes} bytes with frames of {frame_bytes}");
    }
}

/// A guest with one checkpoint, whose four pages have two whole excerpts and a part of one of them.
fn with_excerpts() -> Guest {
    let mut guest = Guest::with(WITH_NETWORK, 0, LARGE_BYTES);
    guest.send(("disk", 20), 1, "network", 2_000);
    guest.send(("disk", 3), 1, "ram", 7_000);
    let piece = guest.regions[&name("disk")][20 * PAGE_BYTES + 100..][..1_000].to_vec();
    guest.write(("ram", 1), &piece);
    guest.checkpoint();
    guest
}

#[test]
fn a_wrong_source_or_a_damaged_list_of_excerpts_is_an_error() {
    let Guest { mut base, entries, .. } = with_excerpts();
    let mut stored = Stored(&base, key(1, 1));
    let plain = decrypt(entries[0].payload(), &mut stored).unwrap();
    for bit in 0..8 * (plain.len() + 1_000 - 2 * PAGE_BYTES) {
        let mut damaged = plain.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(overlay(0, &base).replay_plain(&damaged, &mut stored).is_err(), "bit {bit}");
    }
    base.get_mut(&name("disk")).unwrap()[21 * PAGE_BYTES - 1] ^= 1;
    assert!(matches!(replay(0, &base, &entries, key(1, 1)), Err(ReplayError::Invalid(_))));
}

#[test]
fn excerpts_are_frozen() {
    let mut guest = with_excerpts();
    let payload =
        super::frozen::samples("checkpoint-excerpts", &[guest.entries[0].payload().to_vec()]).remove(0);
    assert!(payload.len() < PAGE_BYTES);
    guest.entries = vec![entry(payload, None)];
    guest.replayed();
}

#[test]
fn a_power_cut_at_any_call_leaves_references_that_replay_to_an_acknowledged_state() {
    let mut guest = Guest::with(WITH_NETWORK, 0, LARGE_BYTES);
    let mut states = vec![guest.regions.clone()];
    for page in 0..3 {
        guest.copy(("disk", page + 1), ("ram", page));
        guest.send(("disk", page + 1), 2, "network", 4 * page * PAGE_BYTES + 999);
        guest.write_noise(("disk", page), PAGE_BYTES);
        assert!(guest.checkpoint() < 2 * PAGE_BYTES);
        states.push(guest.regions.clone());
    }
    for call in 1.. {
        let disk = empty_disk();
        let mut log = open(&disk, 1);
        let mut leader = Leader::new(0, term(1), vec![Voter { node: node(0), incarnation: 1 }], 0);
        leader.restart_at(snapshot(0));
        disk.arm(call, Fault::PowerCut, call);
        let is_stored = |entry: &&Entry| {
            leader.append(entry.payload().to_vec(), None);
            while let Some(request) = leader.request_for(node(0)) {
                match log.handle(&request, &[summary(snapshot(0))]) {
                    Reply::Failed(_) => return false,
                    reply => leader.replied(node(0), reply),
                }
            }
            true
        };
        let acknowledged = guest.entries.iter().take_while(is_stored).count();
        if !disk.struck() {
            assert!(acknowledged == 3 && call > 6, "{acknowledged} entries in {call} calls");
            return;
        }
        disk.restart(call);
        let chain = open(&disk, 2).replica.chain;
        let entries = Vec::from_iter(chain.iter().flat_map(|chain| chain.entries().cloned()));
        let replayed = replay(0, &guest.base, &entries, key(1, 1)).unwrap();
        assert!(states[acknowledged..].contains(&apply(&guest.base, &replayed.changes())), "call {call}");
    }
}

#[test]
fn received_data_is_stored_once_although_the_guest_has_it_in_two_buffers() {
    let mut guest = Guest::new(0, LARGE_BYTES);
    for page in 0..200 {
        guest.write_noise(("ram", page), PAGE_BYTES);
    }
    guest.send(("ram", 0), 200, "ram", 500 * PAGE_BYTES + 54);
    let bytes = guest.checkpoint();
    guest.replayed();
    assert!(bytes < 210 * PAGE_BYTES, "{bytes} bytes");
}

/// `dd` writes its buffer to the page cache, and fills the buffer again before the next checkpoint.
#[test]
fn an_estimate_counts_copies_that_the_reuse_of_their_source_would_make_costly() {
    const PAGES: usize = 10;
    for (buffer, cache, is_lost) in [(0, 20, true), (20, 0, false)] {
        let mut guest = Guest::new(0, LARGE_BYTES);
        for page in 0..PAGES {
            guest.write_noise(("ram", buffer + page), PAGE_BYTES);
        }
        guest.checkpoint();
        for page in 0..PAGES {
            guest.copy(("ram", buffer + page), ("ram", cache + page));
            guest.write(("ram", buffer + page), &[0; PAGE_BYTES]);
        }
        let ram = &guest.regions[&name("ram")];
        let contents = |page| (bytes_of(page).start, ram[page * PAGE_BYTES..][..PAGE_BYTES].to_vec());
        let estimate = guest.overlay.encoded_bytes("ram", (cache..cache + PAGES).map(contents).collect());
        let actual = guest.checkpoint();
        assert_eq!(actual > PAGES * PAGE_BYTES, is_lost, "{actual} bytes");
        assert!(estimate.abs_diff(actual) < PAGE_BYTES, "an estimate of {estimate} bytes for {actual}");
    }
}
