//! The file of segments: its size, its recycling, and damage to it. Its crashes are in [`super::crashes`].

use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::wire::SnapshotSummary;
use sustain_store::disk::Disk;

use super::crashes::{INCARNATION, handle, requests, written};
use super::simulated_disk::{Fault, Simulated};
use super::{PATH, empty_disk, node, open, snapshot, summary, term};
use crate::chain::Chain;
use crate::entry::{Entry, Voter};
use crate::file::LogFile;
use crate::file::table::{MAGIC, TABLE_BYTES};
use crate::protocol::leader::Leader;
use crate::protocol::messages::{Reply, Request};

const SLOTS_START: usize = 2 * TABLE_BYTES as usize;

fn contents(disk: &Simulated) -> Vec<u8> {
    let bytes = RefCell::new(Vec::new());
    disk.damage(Path::new(PATH), |file| bytes.borrow_mut().clone_from(file));
    bytes.into_inner()
}

fn flip(disk: &Simulated, at: usize) {
    disk.damage(Path::new(PATH), |file| file[at] ^= 0x10);
}

fn entries(log: &LogFile) -> Vec<Entry> {
    log.replica.chain.iter().flat_map(Chain::entries).map(|entry| entry.loaded().unwrap()).collect()
}

/// A primary with one replica, which holds the newest snapshot.
struct Pair {
    disk: Simulated,
    leader: Leader,
    log: LogFile,
    held: [SnapshotSummary; 1],
}

impl Pair {
    fn new() -> Self {
        let disk = empty_disk();
        let mut leader = Leader::new(0, term(1), vec![Voter { node: node(0), incarnation: INCARNATION }], 0);
        leader.restart_at(snapshot(1));
        Self { log: open(&disk, INCARNATION), disk, leader, held: [summary(snapshot(1))] }
    }

    /// Appends entries of this size in one frame. The one with the number `named` names a snapshot.
    fn append(&mut self, count: usize, bytes: usize, named: Option<usize>) {
        for number in 0..count {
            let next = (named == Some(number)).then(|| snapshot(self.held[0].seq + 1));
            self.leader.append(vec![self.leader.last_index() as u8; bytes], next);
            self.held = next.map_or(self.held, |next| [summary(next)]);
        }
        while let Some(request) = self.leader.request_for(node(0)) {
            self.leader.replied(node(0), self.log.handle(&request, &self.held));
        }
        assert_eq!(self.leader.committed(), self.leader.last_index());
    }
}

#[test]
fn a_steady_log_recycles_one_file_and_keeps_no_payload_in_memory() {
    let mut pair = Pair::new();
    pair.append(1, 10, None);
    let inode = pair.disk.stamp(Path::new(PATH)).unwrap().number;
    for round in 0..300 {
        pair.append(3, 300 + round, (round % 4 == 0).then_some(round % 3));
        let stamp = pair.disk.stamp(Path::new(PATH)).unwrap();
        assert_eq!(stamp.number, inode, "the file was rewritten");
        assert!(stamp.bytes < (SLOTS_START + 40_000) as u64, "{} bytes", stamp.bytes);
        // The file has stale frames, and the log may begin in the middle of a frame.
        let reopened = open(&pair.disk, 8);
        assert_eq!((reopened.replica.incarnation, reopened.reset()), (INCARNATION, None));
        assert!(entries(&reopened).ends_with(&entries(&pair.log)));
    }
    let kept: Vec<_> = pair.log.replica.chain.iter().flat_map(Chain::entries).collect();
    assert!(!kept.is_empty() && kept.iter().all(|entry| entry.payload().is_empty()));
}

#[test]
fn a_file_shrinks_after_a_long_log() {
    let mut pair = Pair::new();
    pair.append(0, 0, None);
    (0..60).for_each(|_| pair.append(1, 10_000, None));
    assert!(contents(&pair.disk).len() > 600_000);
    (0..200).for_each(|round| pair.append(1, 2_000, (round % 3 == 0).then_some(0)));
    assert!(contents(&pair.disk).len() < 200_000, "{} bytes", contents(&pair.disk).len());
    assert_eq!(open(&pair.disk, 8).reset(), None);
}

#[test]
fn a_file_gives_its_spare_slots_to_a_disk_that_is_nearly_full() {
    let mut pair = Pair::new();
    pair.append(0, 0, None);
    (0..12).for_each(|_| pair.append(1, 10_000, None));
    pair.append(1, 10, Some(0));
    for (free_bytes, shrinks) in [(1 << 30, false), (500, false), (100_000, true)] {
        pair.disk.report_free(free_bytes);
        (0..3).for_each(|_| pair.append(1, 10, None));
        assert_eq!(contents(&pair.disk).len() < 30_000, shrinks, "with {free_bytes} bytes free");
    }
    let reopened = open(&pair.disk, 8);
    assert_eq!(reopened.reset(), None);
    assert_eq!(entries(&reopened), entries(&pair.log));
}

#[test]
fn a_file_that_cannot_shrink_stays_in_use() {
    let mut pair = Pair::new();
    pair.append(0, 0, None);
    (0..12).for_each(|_| pair.append(1, 10_000, None));
    pair.append(1, 10, Some(0));
    pair.append(1, 10, None);
    pair.disk.report_free(100_000);
    // The first calls remove and create the temporary file.
    pair.disk.arm(3, Fault::Fail(28), 0);
    pair.leader.append(vec![1; 10], None);
    let reply = pair.log.handle(&pair.leader.request_for(node(0)).unwrap(), &pair.held);
    assert!(pair.disk.struck() && !matches!(reply, Reply::Failed(_)), "{reply:?}");
    assert!(entries(&open(&pair.disk, 8)).ends_with(&entries(&pair.log)));
}

#[test]
fn a_file_of_the_earlier_layout_is_served_from_a_full_disk() {
    let disk = written(&requests()[..4]);
    let mut log = open(&disk, 8);
    disk.arm(1, Fault::Full, 0);
    let reply = log.handle(&Request::Promise { term: log.replica.promised.unwrap() }, &[]);
    assert!(matches!(&reply, Reply::Standing(standing) if standing.incarnation == INCARNATION), "{reply:?}");
}

#[test]
fn damage_before_the_last_frame_changes_the_incarnation_unless_the_other_table_has_those_bytes() {
    let disk = empty_disk();
    assert_eq!(handle(&mut open(&disk, INCARNATION), &requests()[..4]), 4);
    let bytes = contents(&disk);
    let last = bytes.windows(8).rposition(|window| window == MAGIC).unwrap();
    assert!(last > SLOTS_START + 1_300);
    for at in SLOTS_START..last {
        flip(&disk, at);
        let log = open(&disk, 8);
        assert_eq!((log.replica.incarnation, log.reset()), (8, Some("its file is damaged")), "byte {at}");
        flip(&disk, at);
    }
    for at in (0..100).flat_map(|at| [at, TABLE_BYTES as usize + at]) {
        flip(&disk, at);
        assert_eq!(open(&disk, 8).replica.incarnation, INCARNATION, "byte {at}");
        disk.damage(Path::new(PATH), |file| file.clone_from(&bytes));
    }
    flip(&disk, 20);
    flip(&disk, TABLE_BYTES as usize + 20);
    assert_eq!(open(&disk, 8).reset(), Some("its file is damaged"));
}

#[test]
fn a_truncated_or_copied_file_changes_the_incarnation() {
    let mut pair = Pair::new();
    pair.append(2, 1_000, None);
    let mut copy = LogFile::open(Arc::new(pair.disk.clone()), Path::new(PATH), 2, 8).unwrap();
    assert_eq!(copy.reset(), Some("its directory was copied or restored"));
    copy.handle(&Request::Promise { term: term(1) }, &[]);
    let copy = LogFile::open(Arc::new(pair.disk.clone()), Path::new(PATH), 2, 9).unwrap();
    assert_eq!((copy.replica.incarnation, entries(&copy)), (8, entries(&pair.log)));
    pair.disk.damage(Path::new(PATH), |file| file.truncate(file.len() - 1));
    assert_eq!(open(&pair.disk, 9).reset(), Some("its file is damaged"));
}

#[test]
fn a_payload_that_is_damaged_later_is_never_served() {
    let mut pair = Pair::new();
    pair.append(1, 1_000, None);
    pair.append(1, 1_000, None);
    flip(&pair.disk, contents(&pair.disk).windows(100).position(|window| window == [1; 100]).unwrap());
    let fetch = Request::Fetch { term: term(2), after: 1 };
    assert!(matches!(pair.log.handle(&fetch, &[]), Reply::Failed(_)));
    let reply = pair.log.handle(&Request::Promise { term: term(2) }, &[]);
    assert!(matches!(reply, Reply::Standing(standing) if standing.incarnation != INCARNATION));
}

#[test]
fn later_damage_to_the_last_frame_is_not_taken_for_a_torn_write() {
    let mut pair = Pair::new();
    pair.append(1, 1_000, None);
    flip(&pair.disk, contents(&pair.disk).windows(100).position(|window| window == [1; 100]).unwrap());
    assert!(matches!(pair.log.handle(&Request::Fetch { term: term(1), after: 1 }, &[]), Reply::Failed(_)));
    let reply = pair.log.handle(&Request::Promise { term: term(2) }, &[]);
    assert!(matches!(reply, Reply::Standing(standing) if standing.incarnation != INCARNATION));
}

#[test]
fn a_read_error_is_not_taken_for_damage() {
    let mut pair = Pair::new();
    pair.append(2, 1_000, None);
    for call in 1.. {
        pair.disk.arm(call, Fault::FailToRead(5), 0);
        let opened = LogFile::open(Arc::new(pair.disk.clone()), Path::new(PATH), 1, 8);
        assert!(opened.is_err() || opened.unwrap().replica.incarnation == INCARNATION, "call {call}");
        if !pair.disk.struck() {
            assert!(call > 8);
            break;
        }
    }
}

#[test]
fn a_file_keeps_its_earlier_layout_until_its_next_change() {
    let disk = written(&requests()[..4]);
    let before = entries(&open(&disk, 8));
    assert!(contents(&disk).starts_with(b"sustlog1"));
    let mut log = open(&disk, 8);
    log.handle(&Request::Promise { term: term(5) }, &[]);
    assert!(contents(&disk).starts_with(MAGIC));
    let log = open(&disk, 9);
    assert!(!before.is_empty());
    assert_eq!((log.replica.incarnation, entries(&log)), (INCARNATION, before));
}
