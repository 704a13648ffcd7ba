//! The checkpoint log that a released `snapctl` wrote for the counter guest must open whole, and its tail must replay.
//!
//! Each record is an archive with a voter's log, a store, and the facts that the recorder observed. The store has the
//! service's key and those pages of the last snapshot that the tail changes, because the whole snapshot is too large.
//! Each checkpoint has the release's digest of its pages, so a replay that yields other bytes fails.
//!
//! A witness has no snapshot, so its record has only its log and the facts. The record of disk mode has a whole
//! snapshot, and the disk's contents at the end of the log.

#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sustain_log::limits::PAGE_BYTES;
use sustain_log::{Base, CheckpointKey, Entry, LogFile, Overlay, ReplayError, Reply, Request};
use sustain_node::definitions::RecoveryFile;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Held, KeyId, Region, RegionName, Term, chunk_bytes_at};
use sustain_store::disk::RealDisk;
use sustain_store::{KeySource, Secrets, SnapshotReader, Store, StoreOptions};
use sustain_testkit::releases::{Release, unpack};
use sustain_vmdriver::REGION_DISK;

const LOG_RECORD: &str = "log.tar.gz";

#[derive(Serialize, Deserialize)]
struct Facts {
    /// The identity of the log's directory.
    place: u64,
    /// The term and the number of the snapshot that the tail continues.
    term: Term,
    seq: u64,
    /// The index of that snapshot in the log.
    #[serde(default)]
    snapshot_index: u64,
    /// An index that the primary had committed before the last write.
    #[serde(default)]
    earlier_index: u64,
    /// An index that the primary had committed after the last write.
    committed_index: u64,
    /// The beginning of the guest's reply to the last write.
    #[serde(default)]
    reply: String,
}

impl Facts {
    fn read(directory: &Path) -> Self {
        serde_json::from_slice(&fs::read(directory.join("facts.json")).unwrap()).unwrap()
    }

    /// The log's entries after an index.
    fn entries(&self, directory: &Path, mut after: u64) -> Vec<Entry> {
        let mut log =
            LogFile::open(Arc::new(RealDisk), &directory.join("counter.log"), self.place, 1).unwrap();
        assert_eq!(log.reset(), None);
        let mut entries = Vec::new();
        loop {
            let reply = log.handle(&Request::Fetch { term: self.term, after }, &[]);
            let Reply::Entries(batch) = reply else { panic!("{reply:?}") };
            let Some(last) = batch.last() else { return entries };
            after = last.position().index;
            entries.extend(batch);
        }
    }

    /// The index of a snapshot in the log, and the entries after it. A log does not reveal its restore points, but only
    /// those entries replay on the snapshot.
    fn tail_of(&self, directory: &Path, snapshot: &mut Snapshot) -> (u64, Vec<Entry>) {
        (0..self.committed_index)
            .map(|index| (index, self.entries(directory, index)))
            .find(|(_, tail)| !tail.is_empty() && snapshot.replay(self, tail).is_ok())
            .unwrap()
    }

    fn is_in(&self, chunk: &[u8]) -> bool {
        chunk.windows(self.reply.len()).any(|window| window == self.reply.as_bytes())
    }
}

/// The newest snapshot of a store.
struct Snapshot {
    store: Store,
    reader: SnapshotReader,
    key: Option<CheckpointKey>,
}

impl Snapshot {
    fn open(directory: &Path) -> Self {
        Self::open_with(directory, KeySource::Own)
    }

    fn open_with(directory: &Path, key: KeySource) -> Self {
        let store = Store::open(directory, StoreOptions { key, ..StoreOptions::default() }).unwrap();
        let reader = store.open_snapshot(store.resolve("counter@latest").unwrap()).unwrap();
        Self { store, reader, key: None }
    }

    fn chunk(&mut self, region: &RegionName, position: u64) -> Vec<u8> {
        let mut chunk = vec![0; CHUNK_BYTES];
        self.read_chunk(region, position, &mut chunk).unwrap();
        chunk
    }

    /// The chunks that these entries change, with their contents afterwards.
    fn replay(&mut self, facts: &Facts, entries: &[Entry]) -> Result<Chunks, ReplayError> {
        let mut overlay = Overlay::new(Held { term: facts.term, seq: facts.seq }, self.reader.regions());
        entries.iter().try_for_each(|entry| overlay.replay(entry, self))?;
        let mut chunks = Chunks::new();
        for (name, region) in overlay.changes().regions {
            for position in region.positions() {
                chunks.insert((name.clone(), position), region.chunk(position).unwrap().to_vec());
            }
        }
        Ok(chunks)
    }
}

type Chunks = BTreeMap<(RegionName, u64), Vec<u8>>;

impl Base for Snapshot {
    fn read_chunk(&mut self, region: &RegionName, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        let bytes = self.reader.regions().iter().find(|found| found.name == *region).unwrap().bytes;
        let buffer = &mut buffer[..chunk_bytes_at(bytes, position)];
        self.reader.read_chunk(region, position, buffer).map(drop).map_err(io::Error::other)
    }

    fn key(&mut self, id: KeyId) -> Option<&CheckpointKey> {
        let key = CheckpointKey::new(id, &self.store.log_secret(id)?);
        self.key = Some(key.with_pack_key(self.store.service_key(id)?));
        self.key.as_ref()
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

fn assert_replays(directory: &Path) {
    let facts = Facts::read(directory);
    let tail = facts.entries(directory, facts.snapshot_index);
    assert!(tail.last().unwrap().position().index >= facts.committed_index, "committed entries are missing");
    let mut snapshot = Snapshot::open(&directory.join("store"));
    let changed = snapshot.replay(&facts, &tail).unwrap();
    assert!(changed.values().any(|chunk| facts.is_in(chunk)), "the last write is missing");
    for (region, position) in changed.keys() {
        assert!(!facts.is_in(&snapshot.chunk(region, *position)), "the last write precedes the tail");
    }

    // The digests are checked, so a tail without its first checkpoint is refused.
    let first = tail.iter().position(|entry| !entry.payload().is_empty()).unwrap();
    let refusal = snapshot.replay(&facts, &tail[first + 1..]).err();
    assert!(matches!(refusal, Some(ReplayError::Invalid(_))), "{refusal:?}");
}

#[test]
fn the_tails_of_released_logs_replay() {
    for release in Release::matching(|it| it.log >= 1) {
        let directory = tempfile::tempdir().unwrap();
        unpack(&release.record(LOG_RECORD), directory.path());
        assert_replays(directory.path());
    }
}

/// Returns the cluster's keys from the recovery file, together with the service's exported key.
fn keys_of_a_voter(directory: &Path) -> KeySource {
    let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap();
    let mut keys = RecoveryFile::parse(&read("recovery")).unwrap().keys().clone();
    let secrets = Secrets::parse(&read("store/keys/counter")).unwrap();
    keys.services.insert("counter".parse().unwrap(), Some(secrets));
    KeySource::Cluster(keys)
}

#[test]
fn the_tails_of_released_logs_of_disk_mode_yield_the_flushed_disk() {
    for release in Release::matching(|it| it.cuts >= 1) {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        unpack(&release.record("disk-mode.tar.gz"), directory);
        let facts = Facts::read(directory);
        let mut snapshot = Snapshot::open_with(&directory.join("store"), keys_of_a_voter(directory));
        let (_, tail) = facts.tail_of(directory, &mut snapshot);
        assert!(
            tail.last().unwrap().position().index >= facts.committed_index,
            "committed entries are missing"
        );

        let mut disk = fs::read(directory.join("snapshot.raw")).unwrap();
        let expected = fs::read(directory.join("tail.raw")).unwrap();
        assert!(disk != expected, "the writes precede the tail");
        for ((region, position), chunk) in snapshot.replay(&facts, &tail).unwrap() {
            if region.as_str() == REGION_DISK {
                disk[position as usize * CHUNK_BYTES..][..CHUNK_BYTES].copy_from_slice(&chunk);
            }
        }
        assert!(disk == expected, "{release:?}");
    }
}

#[test]
fn released_witnesses_keep_the_writes_after_their_bookmarks() {
    for release in Release::matching(|it| it.log >= 2) {
        let directory = tempfile::tempdir().unwrap();
        unpack(&release.record("witness.tar.gz"), directory.path());
        let facts = Facts::read(directory.path());
        let carried = facts.entries(directory.path(), facts.earlier_index);
        assert_eq!(carried[0].position().index, facts.earlier_index + 1);
        assert!(carried.last().unwrap().position().index >= facts.committed_index);
        assert!(carried.iter().any(|entry| !entry.payload().is_empty()), "the checkpoints are missing");
    }
}

/// Makes the released `snapctl` push the files in `regions` to a new store that has the service's key.
fn push(directory: &Path, regions: &str, store: &str) {
    let keys = directory.join(store).join("keys");
    fs::create_dir_all(&keys).unwrap();
    fs::copy(directory.join("secret"), keys.join("counter")).unwrap();
    let mut push = Command::new(std::env::var_os("SUSTAIN_OLD_SNAPCTL").unwrap());
    push.current_dir(directory).args(["--store", store, "push", "counter"]);
    for file in fs::read_dir(directory.join(regions)).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        push.arg(format!("--region={name}={regions}/{name}"));
    }
    run(&mut push);
}

/// Writes each region of the snapshot to a file, with zeros in the pages that no entry changes.
fn write_excerpt(snapshot: &mut Snapshot, facts: &Facts, tail: &[Entry], to: &Path) {
    fs::create_dir(to).unwrap();
    let create = |region: &Region| {
        let file = File::create(to.join(region.name.as_str())).unwrap();
        file.set_len(region.bytes).unwrap();
        (region.name.clone(), (file, region.bytes))
    };
    let files: BTreeMap<_, _> = snapshot.reader.regions().iter().map(create).collect();
    for count in 1..=tail.len() {
        for ((region, position), after) in snapshot.replay(facts, &tail[..count]).unwrap() {
            let (file, bytes) = &files[&region];
            let before = snapshot.chunk(&region, position);
            let before = &before[..chunk_bytes_at(*bytes, position)];
            let offsets = (position * CHUNK_BYTES as u64..).step_by(PAGE_BYTES);
            for ((old, new), offset) in before.chunks(PAGE_BYTES).zip(after.chunks(PAGE_BYTES)).zip(offsets) {
                if old != new {
                    file.write_all_at(old, offset).unwrap();
                }
            }
        }
    }
}

/// Continues from what `compat::files::record_a_log` in the tests of `snapctl` has left.
#[test]
#[ignore = "writes to testdata/compat; make record-compat runs it"]
fn record_the_log() {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("released-log");
    let mut facts = Facts::read(&directory);
    let written = fs::read(directory.join("counter.log")).unwrap();
    push(&directory, "snapshot", "whole");
    let mut whole = Snapshot::open(&directory.join("whole"));
    let (index, tail) = facts.tail_of(&directory, &mut whole);
    facts.snapshot_index = index;
    fs::write(directory.join("facts.json"), serde_json::to_vec_pretty(&facts).unwrap()).unwrap();
    write_excerpt(&mut whole, &facts, &tail, &directory.join("excerpt"));
    push(&directory, "excerpt", "store");

    // The archive has only what the release wrote, although opening a log may change its file.
    fs::write(directory.join("counter.log"), written).unwrap();
    Release::selected().pack(LOG_RECORD, &directory, &["facts.json", "counter.log", "store"]);
    assert_replays(&directory);
}
