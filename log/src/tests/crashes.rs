//! Faults at every disk call of a log file, and damage to it.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{PackId, Term};

use super::simulated_disk::{Fault, Random, Simulated};
use super::{PATH, empty_disk, node, open, snapshot, summary, term, write_earlier_layout};
use crate::chain::Chain;
use crate::entry::{Hash, Voter};
use crate::file::LogFile;
use crate::piece::PackPiece;
use crate::protocol::leader::Leader;
use crate::protocol::messages::{Reply, Request};

const EIO: i32 = 5;
pub(super) const INCARNATION: u64 = 7;

pub(super) fn held() -> Vec<SnapshotSummary> {
    (1..=9).map(|seq| summary(snapshot(seq))).collect()
}

/// Two terms with promises, entries of several sectors, snapshots, a restart and a replaced entry.
pub(super) fn requests() -> Vec<Request> {
    requests_of(|_, step, bytes| vec![step; bytes])
}

/// The same, where each entry carries a piece of a pack that every third one completes.
fn requests_with_pieces() -> Vec<Request> {
    requests_of(|counter, step, bytes| {
        let number = u32::from(step + if counter == 1 { 1 } else { 0 });
        let piece = PackPiece {
            name: u128::from(counter) << 32 | u128::from(number / 3),
            offset: number % 3 * bytes as u32,
            bytes: bytes as u32,
            id: (number % 3 == 2).then_some(PackId::from_bytes([step + 1; 32])),
        };
        [piece.encode(), vec![step; bytes], vec![!step; 700]].concat()
    })
}

/// `payload` gets the counter of the term, the number of the entry in it, and a size.
fn requests_of(payload: fn(u64, u8, usize) -> Vec<u8>) -> Vec<Request> {
    let (mut log, mut requests) =
        (open(&empty_disk(), INCARNATION), vec![Request::Promise { term: term(1) }]);
    let mut exchange = |leader: &mut Leader, log: &mut LogFile| {
        while let Some(request) = leader.request_for(node(0)) {
            leader.replied(node(0), log.handle(&request, &held()));
            requests.push(request);
        }
    };
    let voters = vec![Voter { node: node(0), incarnation: INCARNATION }];
    let mut leader = Leader::new(0, term(1), voters.clone(), 0);
    leader.restart_at(snapshot(1));
    let mut earlier = None;
    for step in 1..=12_u8 {
        earlier.clone_from(&log.replica.chain);
        leader.append(payload(1, step, 1_300), (step % 3 == 1).then_some(snapshot(2 + u64::from(step / 3))));
        exchange(&mut leader, &mut log);
    }
    let mut leader = Leader::continuing(0, term(2), voters, earlier.unwrap());
    for step in 0..4 {
        if step == 2 {
            leader.restart_at(snapshot(9));
        }
        leader.append(payload(2, step, 5_000), None);
        exchange(&mut leader, &mut log);
    }
    assert_eq!(leader.committed(), leader.last_index());
    requests
}

/// The promise, and the hash of all entries.
type Contents = (Option<Term>, Option<Hash>);

fn contents(log: &LogFile) -> Contents {
    (log.replica.promised, log.replica.chain.as_ref().map(Chain::last_hash))
}

/// The contents after each number of requests.
fn expected(requests: &[Request]) -> Vec<Contents> {
    let mut log = open(&empty_disk(), INCARNATION);
    let after = |request| {
        log.handle(request, &held());
        contents(&log)
    };
    std::iter::once((None, None)).chain(requests.iter().map(after)).collect()
}

/// Handles requests until one fails, and returns the number of the others.
pub(super) fn handle(log: &mut LogFile, requests: &[Request]) -> usize {
    requests.iter().take_while(|request| !matches!(log.handle(request, &held()), Reply::Failed(_))).count()
}

/// Returns false if the run has fewer calls. After the fault, the process continues or is restarted, perhaps meets a
/// second fault, and loses power.
/// The requests before the number `upgrade` are in a file of log format 2.
fn survives(
    requests: &[Request],
    expected: &[Contents],
    upgrade: usize,
    call: u64,
    fault: Fault,
    seed: u64,
) -> bool {
    let disk = if upgrade == 0 { empty_disk() } else { written(&requests[..upgrade]) };
    let mut random = Random::new(seed * 1_000 + call);
    let handle = |log: &mut LogFile, numbers: Range<usize>| {
        let succeeds = |number: &usize| handle(log, &requests[*number..=*number]) == 1;
        numbers.take_while(succeeds).count()
    };
    let mut log = open(&disk, INCARNATION);
    disk.arm(call, fault, random.below(1 << 40));
    let mut done = upgrade + handle(&mut log, upgrade..requests.len());
    if !disk.struck() {
        return false;
    }
    let case = format!("{fault:?} at call {call}, seed {seed}, upgrade at {upgrade}");
    let check = |log: &LogFile, done: usize| {
        let allowed = &expected[done..expected.len().min(done + 2)];
        assert!(allowed.contains(&contents(log)), "{case}: an acknowledged request is lost");
        assert!(done == 0 || log.replica.incarnation == INCARNATION, "{case}: {:?}", log.reset());
        let mut entries = log.replica.chain.iter().flat_map(Chain::entries);
        assert!(entries.all(|entry| entry.loaded().is_ok()), "{case}: a payload is lost");
    };
    if disk.is_off() {
        disk.restart(random.below(1 << 40));
    }
    if matches!(fault, Fault::PowerCut | Fault::Kill) || random.below(2) == 0 {
        match random.below(3) {
            0 => disk.arm(1 + random.below(4), Fault::Fail(EIO), seed),
            1 => disk.disarm(),
            _ => {}
        }
        log = open(&disk.process(1), INCARNATION + done as u64);
        check(&log, done);
    }
    if random.below(4) > 0 {
        disk.disarm();
        let more = done..requests.len().min(done + 1 + random.below(3) as usize);
        assert_eq!(handle(&mut log, more.clone()), more.len(), "{case}: it does not recover");
        done += more.len();
    }
    disk.restart(random.below(1 << 40));
    check(&open(&disk, 0), done);
    true
}

fn fail_every_call(requests: &[Request], seeds: u64) {
    let expected = expected(requests);
    for fault in [Fault::PowerCut, Fault::Kill, Fault::Fail(EIO), Fault::Dead(EIO), Fault::Full] {
        for seed in 0..seeds {
            for upgrade in [0, requests.len() / 2] {
                let survives = |call: &u64| survives(requests, &expected, upgrade, *call, fault, seed);
                let calls = (1..).take_while(survives).count();
                assert!(
                    calls > 2 * (requests.len() - upgrade) + 20,
                    "{calls} calls include too few rewrites or tables"
                );
            }
        }
    }
}

#[test]
fn acknowledged_requests_survive_a_fault_at_every_call() {
    fail_every_call(&requests(), 8);
}

#[test]
fn acknowledged_pieces_survive_a_fault_at_every_call() {
    fail_every_call(&requests_with_pieces(), 4);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_acknowledged_requests_survive_a_fault_at_every_call() {
    fail_every_call(&requests(), 500);
    fail_every_call(&requests_with_pieces(), 200);
}

/// A disk with a file of log format 2 that has the effects of these requests.
pub(super) fn written(requests: &[Request]) -> Simulated {
    let mut log = open(&empty_disk(), INCARNATION);
    assert_eq!(handle(&mut log, requests), requests.len());
    let disk = empty_disk();
    write_earlier_layout(&disk, &log.replica);
    disk
}

#[test]
fn damage_before_the_last_frame_changes_the_incarnation() {
    let disk = written(&requests()[..4]);
    let bytes = std::cell::RefCell::new(Vec::new());
    disk.damage(Path::new(PATH), |file| bytes.borrow_mut().clone_from(file));
    let last = bytes.borrow().windows(8).rposition(|window| window == b"sustlog1").unwrap();
    assert!(last > 1_300);
    for at in 0..last {
        disk.damage(Path::new(PATH), |file| file[at] ^= 0x10);
        let log = open(&disk, 8);
        assert_eq!((log.replica.incarnation, log.reset()), (8, Some("its file is damaged")), "byte {at}");
        disk.damage(Path::new(PATH), |file| file[at] ^= 0x10);
    }
    assert_eq!(open(&disk, 8).replica.incarnation, INCARNATION);
}

#[test]
fn a_file_without_all_frames_of_its_rewrite_changes_the_incarnation() {
    for length in [0, 20, 40] {
        let disk = written(&requests()[..4]);
        disk.damage(Path::new(PATH), |file| file.truncate(length));
        assert_eq!(open(&disk, 8).replica.incarnation, 8, "{length} bytes");
    }
}

#[test]
fn a_copied_directory_keeps_its_entries_under_a_new_incarnation() {
    let disk = written(&requests()[..4]);
    let at_place =
        |incarnation| LogFile::open(Arc::new(disk.clone()), Path::new(PATH), 2, incarnation).unwrap();
    let mut copy = at_place(8);
    assert_eq!(copy.reset(), Some("its directory was copied or restored"));
    let reply = copy.handle(&Request::Promise { term: term(1) }, &[]);
    assert!(matches!(reply, Reply::Standing(standing) if standing.incarnation == 8));
    disk.restart(0);
    let copy = at_place(9);
    assert_eq!((copy.replica.incarnation, copy.reset()), (8, None));
    assert_eq!(contents(&copy), expected(&requests())[4]);
}

#[test]
fn a_read_error_is_not_taken_for_damage() {
    for (call, fault) in [(1, Fault::FailToRead(EIO)), (2, Fault::FailToRead(EIO)), (2, Fault::ShortRead)] {
        let disk = written(&requests()[..4]);
        disk.arm(call, fault, 0);
        let opened = LogFile::open(Arc::new(disk.clone()), Path::new(PATH), 1, 8);
        assert!(opened.is_err() || opened.unwrap().replica.incarnation == INCARNATION, "call {call}");
        assert_eq!(open(&disk, 8).replica.incarnation, INCARNATION);
    }
}
