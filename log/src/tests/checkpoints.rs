//! Checkpoints against a model that keeps whole regions, and their pace.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{KeyId, Region, RegionName};
use sustain_store::RegionSource;

use super::simulated_disk::Random;
use super::{snapshot, term};
use crate::checkpoint::capture::{Capture, CaptureError};
use crate::checkpoint::codec::CheckpointKey;
use crate::checkpoint::loose::SharedRegion;
use crate::checkpoint::mirror::Mirror;
use crate::checkpoint::overlay::{Changes, Overlay};
use crate::checkpoint::pace::CheckpointPace;
use crate::checkpoint::replay::{Base, ReplayError};
use crate::entry::{Entry, Header, Position};
use crate::limits::{CHECKPOINT_BYTES_MAX, PAGE_BYTES, SMALL_REGION_BYTES_MAX};

pub(super) type Regions = BTreeMap<RegionName, Vec<u8>>;

pub(super) fn name(text: &str) -> RegionName {
    RegionName::new(text).unwrap()
}

pub(super) fn key(id: u8, secret: u8) -> CheckpointKey {
    CheckpointKey::new(KeyId::from_bytes([id; 8]), &[secret; 32])
}

pub(super) struct Bytes<'a>(pub(super) &'a [u8]);

impl RegionSource for Bytes<'_> {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
        Ok(())
    }
}

pub(super) struct Stored<'a>(pub(super) &'a Regions, pub(super) CheckpointKey);

impl Base for Stored<'_> {
    fn read_chunk(&mut self, region: &RegionName, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        let chunk = self.0[region].chunks(CHUNK_BYTES).nth(position as usize).unwrap();
        buffer[..chunk.len()].copy_from_slice(chunk);
        Ok(())
    }

    fn key(&mut self, id: KeyId) -> Option<&CheckpointKey> {
        (id == self.1.id()).then_some(&self.1)
    }
}

struct Owned(Vec<u8>);

impl RegionSource for Owned {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        Bytes(&self.0).read_at(offset, buffer)
    }
}

/// A snapshot that stays open, as a disk's does after a takeover. It counts the chunks that are read.
pub(super) struct KeptOpen<'a>(pub(super) Stored<'a>, pub(super) usize);

impl Base for KeptOpen<'_> {
    fn read_chunk(&mut self, region: &RegionName, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.1 += 1;
        self.0.read_chunk(region, position, buffer)
    }

    fn share(&mut self, region: &RegionName) -> io::Result<Option<SharedRegion>> {
        Ok(Some(Arc::new(Owned(self.0.0[region].clone()))))
    }

    fn key(&mut self, id: KeyId) -> Option<&CheckpointKey> {
        self.0.key(id)
    }
}

pub(super) fn overlay(seq: u64, regions: &Regions) -> Overlay {
    let region =
        |(name, bytes): (&RegionName, &Vec<u8>)| Region { name: name.clone(), bytes: bytes.len() as u64 };
    Overlay::new(snapshot(seq), &regions.iter().map(region).collect::<Vec<_>>())
}

/// What a store makes of a parent snapshot and changes.
pub(super) fn apply(parent: &Regions, changes: &Changes) -> Regions {
    let mut regions = parent.clone();
    for (name, changed) in &changes.regions {
        let bytes = regions.get_mut(name).unwrap();
        if changed.is_resized() {
            *bytes = vec![0xee; changed.bytes() as usize];
        }
        for range in changed.ranges() {
            changed.read_at(range.start, &mut bytes[range.start as usize..range.end as usize]).unwrap();
        }
    }
    regions
}

pub(super) fn entry(payload: Vec<u8>, seq: Option<u64>) -> Entry {
    let (position, snapshot) = (Position { term: term(1), index: 1 }, seq.map(snapshot));
    Entry::new(Header { position, previous: [0; 32], voters: Vec::new(), snapshot }, payload)
}

pub(super) fn replay(
    seq: u64,
    base: &Regions,
    entries: &[Entry],
    key: CheckpointKey,
) -> Result<Overlay, ReplayError> {
    let mut whole = overlay(seq, base);
    let mut stored = Stored(base, key);
    entries.iter().try_for_each(|entry| whole.replay(entry, &mut stored))?;
    // Every test of a replay also shows that one with loose pages has the same result.
    let mut loose = overlay(seq, base);
    let mut kept_open = KeptOpen(stored, 0);
    entries.iter().for_each(|entry| loose.replay(entry, &mut kept_open).unwrap());
    assert!(apply(base, &loose.changes()) == apply(base, &whole.changes()));
    Ok(whole)
}

/// A primary whose regions are in memory. A snapshot's number is that of the entries before it.
struct Primary {
    random: Random,
    regions: Regions,
    /// The changes of `ram` since the last checkpoint.
    dirty: Vec<Range<u64>>,
    overlay: Overlay,
    entries: Vec<Entry>,
    stored: BTreeMap<usize, Regions>,
    /// The last snapshot that the overlay knows to be stored.
    parent: usize,
    writing: Option<(usize, Changes, Regions)>,
}

impl Primary {
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let ram =
            (0..6 * CHUNK_BYTES - random.below(2) as usize * 5_000).map(|at| (at % 251) as u8).collect();
        let regions = Regions::from([(name("ram"), ram), (name("state"), vec![3; 70_000])]);
        let mut overlay = overlay(0, &regions);
        overlay.cached_chunks_max = random.below(9) as usize;
        let (stored, dirty, entries) = (BTreeMap::from([(0, regions.clone())]), Vec::new(), Vec::new());
        Self { random, regions, dirty, overlay, entries, stored, parent: 0, writing: None }
    }

    fn run_guest(&mut self) {
        let random = &mut self.random;
        for (name, bytes) in &mut self.regions {
            if name.as_str() == "state" && random.below(4) == 0 {
                let length = random.below(3) * CHUNK_BYTES as u64 + random.below(2) * random.below(9_000);
                bytes.resize(length as usize, random.below(2) as u8);
            }
            for _ in 0..random.below(3) {
                let start = random.below(bytes.len() as u64 + 1);
                let length = [1, 40, 9_000][random.below(3) as usize];
                let (end, is_noise) = ((start + length).min(bytes.len() as u64), random.below(3) > 0);
                bytes[start as usize..end as usize]
                    .fill_with(|| if is_noise { random.below(256) as u8 } else { 0 });
                self.dirty.extend((name.as_str() == "ram").then_some(start..end));
            }
        }
    }

    /// Offers the regions to a capture, in several passes between which the guest runs.
    fn capture(&mut self) -> Capture {
        let (mut capture, mut offered) = (Capture::default(), 0);
        for _ in 0..=self.random.below(2) {
            self.run_guest();
            for (name, bytes) in &self.regions {
                let changed = (name.as_str() == "ram").then_some(&self.dirty[offered..]);
                capture.add(&self.overlay, name, &Bytes(bytes), changed).unwrap();
            }
            offered = self.dirty.len();
        }
        capture
    }

    fn commit(&mut self, capture: Capture, is_marked: bool) {
        let (payload, seq) = (self.overlay.commit(capture, &key(1, 1)).unwrap(), self.entries.len() + 1);
        self.entries.push(entry(payload, is_marked.then_some(seq as u64)));
        self.dirty.clear();
        if is_marked {
            self.overlay.mark(snapshot(seq as u64));
            self.writing = Some((seq, self.overlay.changes(), self.regions.clone()));
        }
    }

    fn finish_snapshot(&mut self) {
        let Some((seq, changes, regions)) = self.writing.take() else { return };
        assert!(apply(&self.stored[&self.parent], &changes) == regions, "snapshot {seq} differs");
        self.overlay.saved(changes);
        self.stored.insert(seq, regions);
        self.parent = seq;
    }

    /// Continues as another node would, from any restore point.
    fn take_over(&mut self) {
        let at = self.random.below(self.stored.len() as u64) as usize;
        let (seq, base) = self.stored.iter().nth(at).unwrap();
        let mut overlay = replay(*seq as u64, base, &self.entries[*seq..], key(1, 1)).unwrap();
        assert!(apply(base, &overlay.changes()) == self.regions, "the replay from {seq} differs");
        overlay.cached_chunks_max = self.overlay.cached_chunks_max;
        (self.overlay, self.parent, self.writing) = (overlay, *seq, None);
    }
}

fn follow_the_model(seeds: Range<u64>) {
    for seed in seeds {
        let mut primary = Primary::new(seed);
        for _ in 0..30 {
            let capture = primary.capture();
            match primary.random.below(8) {
                // The capture fails.
                0 => continue,
                // The snapshot fails.
                1 => primary.writing = None,
                2..=4 => primary.finish_snapshot(),
                _ => {}
            }
            let is_marked = primary.writing.is_none() && primary.random.below(2) == 0;
            primary.commit(capture, is_marked);
            if primary.random.below(8) == 0 {
                primary.take_over();
            }
        }
    }
}

#[test]
fn snapshots_and_replays_equal_the_guests_regions() {
    follow_the_model(0..20);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_snapshots_and_replays_equal_the_guests_regions() {
    follow_the_model(20..1_500);
}

/// A primary with three checkpoints, each of which writes this text.
fn with_text(text: &[u8]) -> Primary {
    let mut primary = Primary::new(0);
    for at in [0, 100, 70_000] {
        primary.regions.get_mut(&name("ram")).unwrap()[at..][..text.len()].copy_from_slice(text);
        primary.dirty.push(at as u64..(at + text.len()) as u64);
        let capture = primary.capture();
        primary.commit(capture, false);
    }
    primary
}

#[test]
fn a_chunk_that_is_evicted_during_a_capture_keeps_its_changes() {
    let (ram, mut regions) = (name("ram"), Regions::from([(name("ram"), vec![0; CHUNK_BYTES])]));
    let mut overlay = overlay(0, &regions);
    overlay.cached_chunks_max = 0;
    for byte in [1, 2] {
        let mut capture = Capture::default();
        capture.add(&overlay, &ram, &Bytes(&[byte; CHUNK_BYTES]), None).unwrap();
        overlay.saved(overlay.changes());
        overlay.commit(capture, &key(1, 1)).unwrap();
        regions = apply(&regions, &overlay.changes());
        assert_eq!(regions[&ram][0], byte);
    }
}

#[test]
fn a_region_may_shrink_between_two_offers() {
    let (state, regions) = (name("state"), Regions::from([(name("state"), vec![0; 10])]));
    let (mut overlay, mut capture) = (overlay(0, &regions), Capture::default());
    for length in [2 * CHUNK_BYTES, 20] {
        capture.add(&overlay, &state, &Bytes(&vec![1; length]), None).unwrap();
    }
    let entry = entry(overlay.commit(capture, &key(1, 1)).unwrap(), None);
    let replayed = replay(0, &regions, &[entry], key(1, 1)).unwrap();
    assert_eq!(apply(&regions, &replayed.changes())[&state], [1; 20]);
}

#[test]
fn a_replay_rejects_anything_but_its_checkpoints_in_order() {
    let Primary { stored, entries, .. } = with_text(b"text");
    let is_invalid = |seq, base, entries: &[Entry], key| {
        matches!(replay(seq, base, entries, key), Err(ReplayError::Invalid(_)))
    };
    let base = &stored[&0];
    assert!(replay(0, base, &entries, key(1, 1)).is_ok());
    assert!(matches!(replay(0, base, &entries, key(2, 1)), Err(ReplayError::Key(_))));
    assert!(is_invalid(0, base, &entries, key(1, 2)), "another secret");
    assert!(is_invalid(1, base, &entries, key(1, 1)), "another snapshot");
    for order in [[1, 2], [0, 2], [1, 0], [0, 0]] {
        assert!(is_invalid(0, base, &order.map(|at| entries[at].clone()), key(1, 1)), "{order:?}");
    }
    let payload = entries[0].payload();
    for at in (0..payload.len()).filter(|at| *at < 64 || at % 97 == 0 || at + 20 > payload.len()) {
        let mut changed = payload.to_vec();
        changed[at] ^= 1;
        assert!(replay(0, base, &[entry(changed, None)], key(1, 1)).is_err(), "byte {at}");
        assert!(replay(0, base, &[entry(payload[..at.max(1)].to_vec(), None)], key(1, 1)).is_err());
    }
}

#[test]
fn a_payload_reveals_no_contents_or_names() {
    // Noise, which compression would leave as it is.
    let mut random = Random::new(1);
    let text: Vec<u8> = (0..2 * PAGE_BYTES).map(|_| random.below(256) as u8).collect();
    for entry in with_text(&text).entries {
        assert!(entry.payload().len() > PAGE_BYTES);
        for needle in [&text[5_000..5_008], b"state"] {
            assert!(!entry.payload().windows(needle.len()).any(|window| window == needle));
        }
    }
}

#[test]
fn a_small_change_of_a_known_page_is_small() {
    let mut random = Random::new(1);
    let mut regions =
        Regions::from([(name("ram"), (0..CHUNK_BYTES).map(|_| random.below(256) as u8).collect())]);
    let mut overlay = overlay(0, &regions);
    let sizes = [0, 1].map(|at| {
        regions.get_mut(&name("ram")).unwrap()[at] ^= 1;
        let mut capture = Capture::default();
        let changed = std::slice::from_ref(&(0..2));
        capture.add(&overlay, &name("ram"), &Bytes(&regions[&name("ram")]), Some(changed)).unwrap();
        overlay.commit(capture, &key(1, 1)).unwrap().len()
    });
    assert!(sizes[0] > PAGE_BYTES && sizes[1] < 200, "{sizes:?}");
}

#[test]
fn large_changes_and_other_regions_need_a_snapshot() {
    let regions = Regions::from([(name("ram"), vec![0; CHECKPOINT_BYTES_MAX + PAGE_BYTES])]);
    let (mut overlay, ram) = (overlay(0, &regions), &regions[&name("ram")][..]);
    let needs_snapshot = |region, bytes, changed: Option<Range<u64>>| {
        let changed = changed.as_ref().map(std::slice::from_ref);
        let added = Capture::default().add(&overlay, &name(region), &Bytes(bytes), changed);
        matches!(added, Err(CaptureError::NeedsSnapshot))
    };
    assert!(!needs_snapshot("ram", ram, Some(0..CHECKPOINT_BYTES_MAX as u64)));
    assert!(needs_snapshot("ram", ram, Some(0..u64::MAX)));
    assert!(needs_snapshot("ram", ram, None));
    assert!(needs_snapshot("ram", &ram[..SMALL_REGION_BYTES_MAX as usize], Some(0..1)));
    assert!(needs_snapshot("disk", ram, Some(0..1)));
    assert!(matches!(overlay.commit(Capture::default(), &key(1, 1)), Err(CaptureError::NeedsSnapshot)));
}

#[test]
fn a_busy_guest_rests_in_proportion_to_the_usual_checkpoint() {
    let (mut pace, ms) = (CheckpointPace::default(), Duration::from_millis);
    assert_eq!(pace.due(true), ms(0));
    pace.taken(ms(0), ms(5));
    pace.taken(ms(10), ms(15));
    assert_eq!((pace.due(false), pace.due(true)), (ms(15), ms(25)));
    pace.taken(ms(100), ms(400));
    assert_eq!(pace.due(true), ms(410), "one slow checkpoint does not count");
    pace.taken(ms(500), ms(800));
    assert_eq!(pace.due(true), ms(1_200), "the rest is limited");
    pace.failed(ms(2_000));
    assert_eq!((pace.due(false), pace.due(true)), (ms(2_000), ms(2_000)));
}

/// Payloads are only replayed, because another version of zstd may compress differently.
#[test]
fn payloads_are_frozen() {
    let first = Regions::from([(name("ram"), vec![7; 2 * CHUNK_BYTES]), (name("state"), vec![8; 10])]);
    let changes: [fn(&mut Regions); 3] = [
        |it| it.get_mut(&name("ram")).unwrap()[CHUNK_BYTES - PAGE_BYTES..][..2 * PAGE_BYTES].fill(1),
        |it| it.get_mut(&name("ram")).unwrap()[CHUNK_BYTES + 5] = 2,
        |it| it.get_mut(&name("state")).unwrap().extend([3; 5]),
    ];
    let (mut writer, mut state) = (overlay(41, &first), first.clone());
    let (written, states): (Vec<_>, Vec<_>) = changes
        .iter()
        .map(|change| {
            change(&mut state);
            let (mut capture, changed) = (Capture::default(), 61_440..69_632);
            let changed = Some(std::slice::from_ref(&changed));
            capture.add(&writer, &name("ram"), &Bytes(&state[&name("ram")]), changed).unwrap();
            capture.add(&writer, &name("state"), &Bytes(&state[&name("state")]), None).unwrap();
            (writer.commit(capture, &key(1, 2)).unwrap(), state.clone())
        })
        .unzip();
    let payloads = super::frozen::samples("checkpoint", &written);
    let (mut reader, mut base) = (overlay(41, &first), Stored(&first, key(1, 2)));
    let plain = crate::checkpoint::replay::decrypt(&payloads[1], &mut base).unwrap();
    assert_eq!(plain.last(), Some(&0), "the second sample must have a page that is XORed");
    for (payload, state) in payloads.into_iter().zip(states) {
        let position = Position { term: term(1), index: 1 };
        let header = Header { position, previous: [0; 32], voters: Vec::new(), snapshot: None };
        reader.replay(&Entry::new(header, payload), &mut base).unwrap();
        assert!(apply(&first, &reader.changes()) == state);
    }
}

/// The voter's store lags behind its replay, or overtakes it by a download.
#[test]
fn a_mirror_yields_every_changed_chunk_of_a_snapshot() {
    for seed in 0..10 {
        let mut primary = Primary::new(seed);
        let mut mirror = None;
        let mut stored = 0;
        let mut previous = 0;
        for _ in 0..30 {
            for is_marked in [false, true] {
                let capture = primary.capture();
                primary.commit(capture, is_marked);
            }
            primary.finish_snapshot();
            if primary.random.below(4) > 0 {
                let base = &primary.stored[&stored];
                let regions = Vec::from_iter(
                    base.iter().map(|(name, bytes)| Region { name: name.clone(), bytes: bytes.len() as u64 }),
                );
                let start = snapshot(stored as u64);
                let last = std::cell::Cell::new(Vec::new());
                let earlier = mirror.unwrap_or_else(|| Mirror::new(start, &regions));
                let entries = &primary.entries[stored..];
                let advanced =
                    earlier.advance((start, &regions), entries, &mut Stored(base, key(1, 1)), |chunks| {
                        last.set(chunks)
                    });
                mirror = Some(advanced.unwrap());
                let yielded = last.take();
                for (name, bytes) in &primary.regions {
                    let mut before = primary.stored[&previous][name].chunks(CHUNK_BYTES);
                    for chunk in bytes.chunks(CHUNK_BYTES).filter(|chunk| before.next() != Some(chunk)) {
                        assert!(yielded.iter().any(|one| **one == chunk), "seed {seed}: {name}");
                    }
                }
            }
            stored = [stored, previous, primary.parent][primary.random.below(3) as usize];
            previous = primary.parent;
        }
    }
}
