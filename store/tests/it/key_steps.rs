//! A key change in steps, on disks that have no room for a second copy.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{CapabilitySet, KeyId, SnapshotId, needed_keys};
use sustain_store::{NoProgress, RESERVE_BYTES_MIN, RebaseOptions, RebaseReport, Secret, Store};

use crate::common::*;
use crate::replication::{open, replicate};
use crate::small_disk::Small;

const MIB: u64 = 1 << 20;
const PARTS: usize = 12;
const PART_BYTES: usize = 32 * CHUNK_BYTES;

/// A primary with 24 MiB of data in twelve packs and a pinned snapshot, and a replica that follows it.
struct Pair {
    disk: Arc<Small>,
    primary: Store,
    replica: Store,
    data: Vec<u8>,
    pinned: Vec<u8>,
    seed: u64,
    _directories: [tempfile::TempDir; 2],
}

fn secret(number: u8) -> Secret {
    Secret::from_bytes([number; 32])
}

impl Pair {
    fn new(capabilities: CapabilitySet) -> Self {
        let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (disk, primary) = Small::with_store(directories[0].path(), 40 * MIB);
        primary.enable_capabilities(capabilities).unwrap();
        let replica = open(&directories[1]);
        let data = vec![0; PARTS * PART_BYTES];
        let mut pair =
            Self { disk, primary, replica, data, pinned: Vec::new(), seed: 100, _directories: directories };
        pair.use_keys(1..=1);
        // The order of the packs is not that of their positions.
        for part in (0..PARTS).map(|number| number * 5 % PARTS) {
            pair.data[part * PART_BYTES..][..PART_BYTES].copy_from_slice(&noise(part as u64, PART_BYTES));
            pair.push();
        }
        pair.rebase(None);
        let pinned = pair.change();
        pair.primary.pin(pinned, &"kept".parse().unwrap()).unwrap();
        pair.pinned = pair.data.clone();
        pair
    }

    fn use_keys(&self, numbers: std::ops::RangeInclusive<u8>) {
        let secrets: Vec<_> = numbers.clone().map(secret).collect();
        for store in [&self.primary, &self.replica] {
            store.share_keys(&service("mail"), &secrets, Some(secret(*numbers.end()).id()));
        }
    }

    fn push(&self) -> SnapshotId {
        push(&self.primary, "mail", &regions(&[("disk", self.data.clone())])).snapshot
    }

    /// Changes a page and a whole chunk, copies another chunk, and takes a snapshot.
    fn change(&mut self) -> SnapshotId {
        self.seed += 1;
        let chunk = |step: u64| (self.seed * step) as usize % (PARTS * 32) * CHUNK_BYTES;
        self.data[chunk(37)..][..4_096].copy_from_slice(&noise(self.seed, 4_096));
        self.data[chunk(101)..][..CHUNK_BYTES].copy_from_slice(&noise(self.seed << 8, CHUNK_BYTES));
        self.data.copy_within(chunk(53)..chunk(53) + CHUNK_BYTES, chunk(71));
        self.push()
    }

    fn newest(&self) -> SnapshotId {
        self.primary.snapshots(None).unwrap().iter().max_by_key(|info| info.seq).unwrap().id
    }

    /// Rebases, and checks that the files fit on the disk at their peak.
    fn rebase(&self, promote: Option<SnapshotId>) -> RebaseReport {
        let options = RebaseOptions { promote, is_followed: true, ..RebaseOptions::default() };
        let prepared = self.primary.prepare_rebase_with(&service("mail"), options, &NoProgress).unwrap();
        assert!(self.disk.used_bytes() < self.disk.bytes.load(SeqCst), "{}", self.disk.used_bytes());
        prepared.commit(Duration::ZERO).unwrap()
    }

    fn is_due(&self) -> bool {
        self.primary.rebase_estimate(&service("mail")).unwrap().is_required
    }

    /// Takes a step while snapshots continue, and checks both stores.
    fn step(&mut self) {
        let promoted = self.change();
        self.change();
        let base = self.rebase(Some(promoted)).base;
        let pinned = self.primary.pins().unwrap()[0].snapshot.unwrap();
        replicate(&self.primary, &self.replica, pinned);
        replicate(&self.primary, &self.replica, self.newest());
        self.replica.retire_superseded(base).unwrap();
        for store in [&self.primary, &self.replica] {
            assert!(restore(store, self.newest()) == regions(&[("disk", self.data.clone())]));
            assert!(restore(store, pinned) == regions(&[("disk", self.pinned.clone())]));
        }
    }

    fn used_keys(store: &Store) -> Vec<KeyId> {
        store.keys(&service("mail")).keys.iter().filter(|key| key.snapshots > 0).map(|key| key.id).collect()
    }
}

#[test]
fn a_key_changes_twice_in_steps_and_the_old_keys_count_as_used_until_the_last() {
    let mut pair = Pair::new(CapabilitySet::all());
    pair.use_keys(1..=2);
    pair.step();
    pair.step();
    assert_eq!(Pair::used_keys(&pair.replica), [1, 2].map(|number| secret(number).id()));
    pair.use_keys(1..=3);
    pair.step();
    assert_eq!(
        needed_keys(&manifest(&pair.primary, pair.newest())),
        [1, 2, 3].map(|number| secret(number).id())
    );
    verify_good(&pair.primary);
    for _ in 0..PARTS {
        if pair.is_due() {
            assert!(Pair::used_keys(&pair.primary).len() > 1);
            pair.step();
        }
    }
    assert!(!pair.is_due());
    pair.use_keys(3..=3);
    pair.step();
    for store in [&pair.primary, &pair.replica] {
        assert_eq!(Pair::used_keys(store), [secret(3).id()]);
        verify_good(store);
    }
}

#[test]
fn a_key_change_pauses_while_space_is_short_and_rebases_continue() {
    let mut pair = Pair::new(CapabilitySet::all());
    pair.disk.bytes.store(28 * MIB, SeqCst);
    pair.use_keys(1..=2);
    assert!(pair.is_due());
    pair.step();
    assert!(!pair.is_due());
    pair.step();
    assert_eq!(Pair::used_keys(&pair.primary).len(), 2);
    pair.disk.bytes.store(u64::MAX, SeqCst);
    assert!(pair.is_due());
    pair.step();
    assert_eq!(Pair::used_keys(&pair.primary), [secret(2).id()]);
}

#[test]
fn a_standalone_store_gets_no_base_under_two_keys() {
    let pair = Pair::new(CapabilitySet::default());
    pair.use_keys(1..=2);
    pair.primary.rebase(&service("mail"), None).unwrap();
    assert_eq!(Pair::used_keys(&pair.primary), [secret(2).id()]);
}

#[test]
fn a_key_change_waits_while_a_copy_of_the_retained_data_would_not_fit() {
    let mut pair = Pair::new(CapabilitySet::all());
    pair.data[..9 * PART_BYTES].fill(0);
    pair.rebase(Some(pair.push()));
    pair.use_keys(1..=2);
    pair.change();
    pair.rebase(None);
    assert!(!pair.is_due());
    let pinned = pair.primary.pins().unwrap()[0].snapshot.unwrap();
    assert!(restore(&pair.primary, pinned) == regions(&[("disk", pair.pinned.clone())]));
    pair.primary.unpin(&"kept".parse().unwrap()).unwrap();
    for _ in 0..PARTS {
        pair.change();
        pair.rebase(None);
    }
    assert_eq!(Pair::used_keys(&pair.primary), [secret(2).id()]);
}

/// Regression test: the collection re-encrypted the deleted data for the pin, and failed for lack of space.
#[test]
fn a_collection_after_a_deletion_fits_while_a_key_changes() {
    for (free_mib, is_in_base) in [(2, true), (8, true), (16, true), (8, false)] {
        let mut pair = Pair::new(CapabilitySet::all());
        if !is_in_base {
            pair.disk.bytes.store(200 * MIB, SeqCst);
            pair.primary.unpin(&"kept".parse().unwrap()).unwrap();
            pair.data[PART_BYTES..].fill(0);
            pair.rebase(Some(pair.push()));
            pair.data[PART_BYTES..].copy_from_slice(&noise(99, (PARTS - 1) * PART_BYTES));
            pair.primary.pin(pair.push(), &"kept".parse().unwrap()).unwrap();
            pair.pinned = pair.data.clone();
        }
        pair.use_keys(1..=2);
        pair.change();
        pair.data[PART_BYTES..].fill(0);
        pair.push();
        pair.disk.bytes.store(pair.disk.used_bytes() + free_mib * MIB, SeqCst);
        for _ in 0..3 {
            pair.change();
            let options = RebaseOptions { is_followed: true, ..RebaseOptions::default() };
            let prepared = pair.primary.prepare_thorough_rebase(&service("mail"), options, &NoProgress);
            assert!(pair.disk.used_bytes() < pair.disk.bytes.load(SeqCst), "{free_mib} MiB do not suffice");
            prepared.unwrap().commit(Duration::ZERO).unwrap();
        }
        pair.disk.bytes.store(200 * MIB, SeqCst);
        pair.step();
        assert_eq!(Pair::used_keys(&pair.primary), [secret(2).id()]);
    }
}

/// Regression test: the standbys could not fetch the copy, and therefore never dropped their obsolete snapshots.
#[test]
fn a_retained_snapshot_keeps_its_key_while_a_replica_has_no_room_for_its_copy() {
    let mut pair = Pair::new(CapabilitySet::all());
    pair.disk.bytes.store(400 * MIB, SeqCst);
    pair.use_keys(1..=2);
    pair.data[PART_BYTES..].fill(0);
    let written_bytes = |replica_free_bytes| {
        let options = RebaseOptions { replica_free_bytes, ..RebaseOptions::default() };
        let mut prepared = pair.primary.prepare_rebase_with(&service("mail"), options, &NoProgress).unwrap();
        prepared.stage(&NoProgress).unwrap().iter().map(|file| file.bytes).sum::<u64>()
    };
    pair.push();
    let copy_bytes = (PARTS * PART_BYTES) as u64;
    assert!(written_bytes(None) > copy_bytes / 2);
    assert!(written_bytes(Some(RESERVE_BYTES_MIN + copy_bytes / 2)) < copy_bytes / 2);
}
