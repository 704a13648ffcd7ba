//! Whole chunks that travel as pieces of packs. The crashes of their files are in [`super::crashes`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{PackId, Region};
use sustain_store::ServiceKey;
use sustain_store::disk::Disk;

use super::checkpoints::{Regions, Stored, apply, entry, key, name, overlay, replay};
use super::crashes::INCARNATION;
use super::simulated_disk::{Random, Simulated};
use super::{PATH, empty_disk, node, open, snapshot, summary, term};
use crate::chain::Chain;
use crate::checkpoint::capture::Capture;
use crate::checkpoint::codec::CheckpointKey;
use crate::checkpoint::mirror::Mirror;
use crate::checkpoint::overlay::Overlay;
use crate::checkpoint::sealed::Sealer;
use crate::entry::{Entry, Point, Voter};
use crate::file::LogFile;
use crate::file::packs::packs_folder;
use crate::limits::PAGE_BYTES;
use crate::piece::PackPiece;
use crate::protocol::leader::Leader;
use crate::protocol::messages::Request;

const CHUNKS: usize = 40;

fn sealing_key() -> CheckpointKey {
    let service = ServiceKey::derive(&[1; 32]);
    let mut key = CheckpointKey::new(service.id(), &[1; 32]);
    key.packs = Some(service);
    key
}

struct Primary {
    random: Random,
    regions: Regions,
    overlay: Overlay,
    sealer: Sealer,
}

impl Primary {
    fn new(seed: u64) -> Self {
        let regions =
            Regions::from([(name("boot"), vec![1; 9]), (name("disk"), vec![7; CHUNKS * CHUNK_BYTES])]);
        let sealer = Sealer::new(u128::from(seed) << 64);
        Self { random: Random::new(seed), overlay: overlay(0, &regions), regions, sealer }
    }

    fn disk(&mut self) -> &mut [u8] {
        self.regions.get_mut(&name("disk")).unwrap()
    }

    /// Fills pages with random bytes, with text or with zeros.
    fn fill(&mut self, pages: Range<u64>, kind: u64) {
        let words = (0..(pages.end - pages.start) as usize * PAGE_BYTES / 4)
            .flat_map(|_| (self.random.below([1 << 32, 16, 1][kind as usize]) as u32).to_le_bytes());
        let bytes: Vec<u8> = words.collect();
        self.disk()[pages.start as usize * PAGE_BYTES..][..bytes.len()].copy_from_slice(&bytes);
    }

    fn cut(&mut self, pages: Range<u64>, zeroed: &[Range<u64>], ends_pack: bool) -> Vec<u8> {
        let contents = |page| (page, self.disk()[page as usize * PAGE_BYTES..][..PAGE_BYTES].to_vec());
        let pages: BTreeMap<_, _> = pages.map(contents).collect();
        let mut capture = Capture::unchanged(&self.overlay);
        capture.add_writes(&self.overlay, &name("disk"), &pages, zeroed).unwrap();
        self.overlay.commit_sealing(capture, &sealing_key(), Some((&mut self.sealer, ends_pack))).unwrap()
    }

    /// Writes random bytes to these chunks.
    fn write(&mut self, chunks: Range<u64>, ends_pack: bool) -> Vec<u8> {
        let pages = 16 * chunks.start..16 * chunks.end;
        self.fill(pages.clone(), 0);
        self.cut(pages, &[], ends_pack)
    }

    fn change_anything(&mut self, ends_pack: bool) -> Vec<u8> {
        let mut range = |longest| {
            let first = self.random.below(16 * CHUNKS as u64);
            first..(first + 1 + self.random.below(longest)).min(16 * CHUNKS as u64)
        };
        let zeroed = range(40);
        let pages = range(140);
        self.fill(zeroed.clone(), 2);
        let kind = self.random.below(5) % 3;
        self.fill(pages.clone(), kind);
        if self.random.below(4) == 0 && pages.end - pages.start > 48 {
            let start = pages.start.next_multiple_of(16) as usize * PAGE_BYTES;
            self.disk().copy_within(start..start + CHUNK_BYTES, start + CHUNK_BYTES);
        }
        self.cut(pages, &[zeroed], ends_pack)
    }
}

fn piece_of(payload: &[u8]) -> &[u8] {
    PackPiece::of(payload).map_or(&[], |piece| &payload[piece.in_payload()])
}

#[test]
fn a_replay_yields_the_disk_and_a_voter_lacks_only_chunks_that_the_packs_have() {
    let mut sealed_count = 0;
    for seed in 0..30 {
        let mut primary = Primary::new(seed);
        let stored = primary.regions.clone();
        let mut entries = Vec::new();
        for step in 1..=10 {
            entries.push(entry(primary.change_anything(step == 10), (step == 10).then_some(1)));
            sealed_count += primary.sealer.last_count();
            let replayed = replay(0, &stored, &entries, sealing_key()).unwrap();
            assert!(apply(&stored, &replayed.changes()) == primary.regions, "seed {seed}, step {step}");
        }
        let pack: Vec<u8> = entries.iter().flat_map(|entry| piece_of(entry.payload())).copied().collect();
        let ids: Vec<PackId> = primary.sealer.take_packs().iter().map(|pack| pack.id).collect();
        assert!(ids == [PackId::of(&pack)] || (ids.is_empty() && pack.is_empty()), "seed {seed}");

        let region =
            |(name, bytes): (&_, &Vec<u8>)| Region { name: Clone::clone(name), bytes: bytes.len() as u64 };
        let regions: Vec<Region> = stored.iter().map(region).collect();
        let offered = RefCell::new(Vec::new());
        let keep = |chunks| offered.replace(chunks);
        let mirror = Mirror::new(snapshot(0), &regions);
        mirror.advance((snapshot(0), &regions), &entries, &mut Stored(&stored, sealing_key()), keep).unwrap();
        let chunks: Vec<&[u8]> = primary.regions[&name("disk")].chunks(CHUNK_BYTES).collect();
        assert!(offered.take().iter().all(|chunk| chunks.contains(&chunk.as_slice())), "seed {seed}");
    }
    assert!(sealed_count > 200, "only {sealed_count} chunks were sealed");
}

#[test]
fn a_chunk_is_sealed_once_and_costs_only_its_changes_when_it_is_rewritten() {
    let mut primary = Primary::new(0);
    let first = primary.write(0..8, false);
    assert!(piece_of(&first).len() > 8 * CHUNK_BYTES && first.len() < 8 * CHUNK_BYTES + 1_000);
    assert!(piece_of(&primary.cut(0..128, &[], false)).is_empty());
    primary.disk()[5] ^= 1;
    assert!(primary.cut(0..128, &[], false).len() < 200);
}

#[test]
fn a_few_whole_chunks_begin_no_pack() {
    assert!(piece_of(&Primary::new(0).write(0..3, false)).is_empty());
}

#[test]
fn a_damaged_piece_or_a_missing_key_fails_the_replay() {
    let mut primary = Primary::new(0);
    let stored = primary.regions.clone();
    let payload = primary.write(0..4, false);
    for at in [9, 26, 40, 64 + CHUNK_BYTES, payload.len() - 1] {
        let mut damaged = payload.clone();
        damaged[at] ^= 1;
        assert!(replay(0, &stored, &[entry(damaged, None)], sealing_key()).is_err(), "byte {at}");
    }
    assert!(replay(0, &stored, &[entry(payload, None)], key(1, 1)).is_err());
}

/// A leader with one replica.
struct Pair {
    disk: Simulated,
    leader: Leader,
    log: LogFile,
    held: Vec<SnapshotSummary>,
}

fn voters() -> Vec<Voter> {
    vec![Voter { node: node(0), incarnation: INCARNATION }]
}

impl Pair {
    fn new() -> Self {
        let disk = empty_disk();
        let mut leader = Leader::new(0, term(1), voters(), 0);
        leader.restart_at(snapshot(1));
        Self { log: open(&disk, INCARNATION), disk, leader, held: vec![summary(snapshot(1))] }
    }

    fn append(&mut self, payload: Vec<u8>, seq: Option<u64>) {
        self.leader.append(payload, seq.map(snapshot));
        while let Some(request) = self.leader.request_for(node(0)) {
            self.leader.replied(node(0), self.log.handle(&request, &self.held));
        }
        assert_eq!(self.leader.committed(), self.leader.last_index());
    }

    fn bytes(&self, path: &Path) -> Vec<u8> {
        let file = self.disk.open(path, false).unwrap();
        let mut bytes = vec![0; file.bytes().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        bytes
    }

    fn pack_count(&self) -> usize {
        self.disk.list(&packs_folder(Path::new(PATH))).unwrap_or_default().len()
    }

    fn entries(&self) -> Vec<Entry> {
        self.log.replica.chain.iter().flat_map(Chain::entries).map(|entry| entry.loaded().unwrap()).collect()
    }
}

#[test]
fn a_replica_writes_pieces_once_and_keeps_their_pack_until_it_holds_the_snapshot() {
    let mut primary = Primary::new(0);
    let mut pair = Pair::new();
    pair.append(primary.write(0..8, false), None);
    pair.append(primary.write(8..16, true), Some(2));
    let pack = primary.sealer.take_packs()[0];
    let entries = pair.entries();
    pair.disk.restart(0);
    pair.log = open(&pair.disk, 8);
    assert_eq!((pair.log.replica.incarnation, pair.entries()), (INCARNATION, entries));
    assert_eq!(PackId::of(&pair.bytes(&pair.log.complete_pack(pack.id).unwrap())), pack.id);
    assert!(pair.bytes(Path::new(PATH)).len() < CHUNK_BYTES);

    (0..9).for_each(|_| pair.append(Vec::new(), None));
    assert_eq!(pair.pack_count(), 1);
    pair.held.push(summary(snapshot(2)));
    (0..5).for_each(|_| pair.append(Vec::new(), None));
    assert_eq!((pair.pack_count(), open(&pair.disk, 8).reset()), (0, None));
}

#[test]
fn the_pack_of_a_replaced_tail_is_removed_with_that_tail() {
    let mut primary = Primary::new(0);
    let mut pair = Pair::new();
    pair.append(primary.write(0..8, false), None);
    let mut chain = Chain::new(pair.log.replica.chain.as_ref().unwrap().start().clone());
    assert!(chain.put(pair.entries().remove(0)));
    pair.append(primary.write(8..16, false), None);
    pair.leader = Leader::continuing(0, term(2), voters(), chain);
    pair.append(Primary::new(1).write(0..8, true), Some(2));
    let entries = pair.entries();
    pair.log = open(&pair.disk, 8);
    assert_eq!((pair.entries(), pair.pack_count()), (entries, 2));
    pair.held.push(summary(snapshot(2)));
    (0..5).for_each(|_| pair.append(Vec::new(), None));
    assert_eq!(pair.pack_count(), 0);
}

#[test]
fn damage_to_a_pack_file_changes_the_incarnation_and_keeps_the_earlier_entries() {
    let faults: [fn(&mut Vec<u8>); 2] =
        [|file| file[9 * CHUNK_BYTES] ^= 1, |file| file.truncate(9 * CHUNK_BYTES)];
    for fault in faults {
        let mut primary = Primary::new(0);
        let mut pair = Pair::new();
        pair.append(primary.write(0..8, false), None);
        let first = pair.entries();
        pair.append(primary.write(8..16, true), None);
        pair.disk.damage(&pair.log.complete_pack(primary.sealer.take_packs()[0].id).unwrap(), fault);
        pair.log = open(&pair.disk, 8);
        assert_eq!(pair.log.reset(), Some("its file is damaged"));
        pair.log.handle(&Request::Promise { term: term(1) }, &[]);
        pair.log = open(&pair.disk, 9);
        assert_eq!((pair.log.replica.incarnation, pair.entries(), pair.pack_count()), (8, first, 0));
    }
}

#[test]
fn a_witness_keeps_pieces_in_its_log() {
    let mut pair = Pair::new();
    pair.append(Primary::new(0).write(0..8, false), None);
    let Point { position, hash, .. } = *pair.log.replica.chain.as_ref().unwrap().start();
    let entries = pair.entries();
    pair.disk = empty_disk();
    pair.log = open(&pair.disk, INCARNATION);
    let points = vec![Point::bookmark(position, hash, voters())];
    pair.log.handle(&Request::Probe { term: term(1), committed: 0, points, awaits_snapshot: false }, &[]);
    pair.log.handle(&Request::Append { term: term(1), committed: 0, entries: entries.clone() }, &[]);
    pair.log = open(&pair.disk, 8);
    assert_eq!((pair.entries(), pair.pack_count()), (entries, 0));
}

/// Two cuts that complete a pack, and one that only zeroes a range. Returns the payloads that were frozen for them,
/// because another version of zstd may compress differently.
fn frozen_cuts(primary: &mut Primary) -> Vec<Vec<u8>> {
    for (number, chunk) in primary.disk().chunks_mut(CHUNK_BYTES).take(9).enumerate() {
        chunk.fill(10 + number as u8);
    }
    primary.fill(200..210, 2);
    let first = primary.cut(0..66, &[200..204, 204..210], false);
    let second = primary.cut(66..144, &[], true);
    primary.fill(3..20, 2);
    let third = primary.cut(0..0, &[3..10, 10..20], false);
    super::frozen::samples("checkpoint-3", &[first, second, third])
}

#[test]
fn pieces_and_zeroed_ranges_are_frozen() {
    let mut primary = Primary::new(1);
    let stored = primary.regions.clone();
    let payloads = frozen_cuts(&mut primary);
    let pack = [piece_of(&payloads[0]), piece_of(&payloads[1])].concat();
    assert_eq!(PackPiece::of(&payloads[0]).unwrap().id, None);
    assert_eq!(PackPiece::of(&payloads[1]).unwrap().id, Some(PackId::of(&pack)));
    let entries: Vec<Entry> = payloads.into_iter().map(|payload| entry(payload, None)).collect();
    let replayed = replay(0, &stored, &entries, sealing_key()).unwrap();
    assert!(apply(&stored, &replayed.changes()) == primary.regions);
}

/// The sample of the log's file is compressed, because most of that file is zeros. Its frames span several segments.
#[test]
fn the_files_of_format_3_are_frozen() {
    let payloads = frozen_cuts(&mut Primary::new(1));
    let id = PackPiece::of(&payloads[1]).unwrap().id.unwrap();
    let pack = [piece_of(&payloads[0]), piece_of(&payloads[1])].concat();
    let mut pair = Pair::new();
    for payload in payloads {
        pair.append(payload, None);
    }
    pair.append(vec![5; 3_000], Some(2));
    pair.log.handle(&Request::Promise { term: term(4) }, &pair.held);

    let written = pair.bytes(Path::new(PATH));
    let sample = super::frozen::samples("log-file-3", &[zstd::encode_all(&written[..], 19).unwrap()]);
    assert!(zstd::decode_all(&sample[0][..]).unwrap() == written, "a released encoding has changed");
    let path = pair.log.complete_pack(id).unwrap();
    assert_eq!(path, Path::new("/logs/db.packs/00000000000000010000000000000001"));
    assert_eq!(pair.bytes(&path), pack);

    let entries = pair.entries();
    pair.log = open(&pair.disk, 8);
    assert_eq!(pair.log.replica.incarnation, INCARNATION);
    assert_eq!(pair.log.replica.promised, Some(term(4)));
    assert_eq!(pair.entries(), entries);
}
