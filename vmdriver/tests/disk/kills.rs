//! Kills the disk server at random moments under load. No acknowledged write may be lost.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sustain_vmdriver::disk::DiskError;

use crate::client::Client;
use crate::support::{Fixture, MIB, kill_server, wait_for};

/// Number of kills, unless `SUSTAIN_DISK_KILLS` overrides it.
const KILLS: u64 = 12;
const WRITERS: u64 = 3;
const SLOTS: u64 = 600;
/// Slightly more than half a block, so that slots share blocks and chunks.
const SLOT_BYTES: u64 = 2_560;

/// The last acknowledged number in each of a writer's slots.
struct Record {
    done: Vec<AtomicU64>,
    /// The slot being written, and its number.
    doing: [AtomicU64; 2],
}

fn slot(writer: u64, slot: u64) -> u64 {
    (slot * WRITERS + writer) * SLOT_BYTES
}

fn filled(number: u64) -> Vec<u8> {
    // Some writes are zeroing requests.
    if number.is_multiple_of(7) {
        vec![0; SLOT_BYTES as usize]
    } else {
        number.to_le_bytes().repeat(SLOT_BYTES as usize / 8)
    }
}

/// Writes until stopped. After a kill it reconnects and repeats the unacknowledged request.
fn write(socket: &std::path::Path, writer: u64, record: &Record, stop: &AtomicBool, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed * 31 + writer + 1);
    let mut number = 0;
    let mut client = None;
    while !stop.load(Ordering::SeqCst) {
        number += 1;
        let at = random.random_range(0..SLOTS);
        record.doing[0].store(at, Ordering::SeqCst);
        record.doing[1].store(number, Ordering::SeqCst);
        loop {
            let open = match &mut client {
                Some(open) => open,
                None => {
                    client = Client::connect(socket).ok();
                    continue;
                }
            };
            let done = if number % 7 == 0 {
                open.zero(slot(writer, at), SLOT_BYTES as u32)
            } else {
                open.write(slot(writer, at), &filled(number))
            };
            match done {
                Ok(error) => {
                    assert_eq!(error, 0);
                    break;
                }
                Err(_) => client = None,
            }
        }
        record.done[at as usize].store(number, Ordering::SeqCst);
        if number % 16 == 0 && client.as_mut().is_some_and(|open| open.flush().is_err()) {
            client = None;
        }
    }
}

#[test]
fn acknowledged_writes_survive_kills_freezes_and_folds() {
    let kills = std::env::var("SUSTAIN_DISK_KILLS").ok().and_then(|text| text.parse().ok()).unwrap_or(KILLS);
    let seed = std::env::var("SUSTAIN_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let mut fixture = Fixture::new(16 * MIB);
    let socket = fixture.socket().to_owned();
    let stop = AtomicBool::new(false);
    let records: Vec<Record> = (0..WRITERS)
        .map(|_| Record { done: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(), doing: Default::default() })
        .collect();
    let mut random = StdRng::seed_from_u64(seed);
    std::thread::scope(|scope| {
        for (writer, record) in (0..).zip(&records) {
            let (socket, stop) = (&socket, &stop);
            scope.spawn(move || write(socket, writer, record, stop, seed));
        }
        let disk = fixture.disk();
        for _ in 0..kills {
            for _ in 0..random.random_range(0..3) {
                std::thread::sleep(Duration::from_millis(random.random_range(0..20)));
                match disk.freeze() {
                    Ok(layer) => disk.taken(layer),
                    Err(DiskError::Busy) => {}
                    Err(error) => panic!("{}", sustain_base::error_chain(&error)),
                }
            }
            // Kill both during and after freezes and folds.
            std::thread::sleep(Duration::from_micros(random.random_range(0..5_000)));
            kill_server(disk);
        }
        stop.store(true, Ordering::SeqCst);
    });
    let written: u64 = records.iter().map(|record| record.doing[1].load(Ordering::SeqCst)).sum();
    println!("{written} writes, {kills} kills");
    assert!(written > kills * 20, "too few writes between the kills");
    let mut client = Client::connect(&socket).unwrap();
    let original = std::fs::read(&fixture.image).unwrap();
    for (writer, record) in (0..).zip(&records) {
        for at in 0..SLOTS {
            let number = record.done[at as usize].load(Ordering::SeqCst);
            let found = client.read(slot(writer, at), SLOT_BYTES as usize).unwrap().unwrap();
            let start = slot(writer, at) as usize;
            let expected = if number == 0 {
                original[start..start + SLOT_BYTES as usize].to_vec()
            } else {
                filled(number)
            };
            assert!(found == expected, "writer {writer}, slot {at}: write {number} is lost");
        }
    }
    let disk = fixture.disk();
    wait_for("end of folding", || disk.status().unwrap().frozen.is_empty());
}

#[test]
fn a_freeze_waits_for_a_restarting_server() {
    let mut fixture = Fixture::new(MIB);
    let (pid, _) = fixture.disk().process();
    assert!(
        std::process::Command::new("kill")
            .args(["-KILL", &pid.unwrap().to_string()])
            .status()
            .unwrap()
            .success()
    );
    assert_eq!(fixture.disk().freeze().unwrap(), 1);
    assert_eq!(fixture.disk().status().unwrap().active, 2);
}

#[test]
fn dropping_the_disk_stops_its_server() {
    let mut fixture = Fixture::new(MIB);
    let dir = format!("/proc/{}", fixture.disk().process().0.unwrap());
    assert!(std::path::Path::new(&dir).exists());
    fixture.disk = None;
    assert!(!std::path::Path::new(&dir).exists());
}
