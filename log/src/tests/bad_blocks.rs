//! Blocks that fail with `EIO`. A replica must return, and may keep its incarnation only with all of its entries.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_store::disk::{Disk, DiskEntry, DiskFile, DiskLock, DiskStamp};

use super::crashes::INCARNATION;
use super::simulated_disk::{Fault, Simulated};
use super::{PATH, empty_disk, node, snapshot, summary, term};
use crate::entry::Voter;
use crate::file::LogFile;
use crate::file::table::TABLE_BYTES;
use crate::protocol::leader::Leader;
use crate::protocol::messages::{Reply, Request, Standing};

const EIO: i32 = 5;
const BLOCK: u64 = 4_096;
const ENTRY_BYTES: usize = 3_000;

/// The number of a file, and the bytes of it that can be neither read nor written.
type Rot = Arc<Mutex<Option<(u64, Range<u64>)>>>;

#[derive(Debug, Clone)]
struct RottenDisk(Simulated, Rot);

#[derive(Debug)]
struct RottenFile(Box<dyn DiskFile>, Rot);

impl Disk for RottenDisk {
    fn create_folder(&self, path: &Path) -> io::Result<()> {
        self.0.create_folder(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DiskEntry>> {
        self.0.list(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RottenFile(self.0.create(path)?, self.1.clone())))
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RottenFile(self.0.open(path, write)?, self.1.clone())))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        self.0.sync_folder(path)
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        self.0.remove_folder(path)
    }

    fn stamp(&self, path: &Path) -> io::Result<DiskStamp> {
        self.0.stamp(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.0.lock(path)
    }

    fn lock_holder(&self, path: &Path) -> Option<u32> {
        self.0.lock_holder(path)
    }
}

impl RottenFile {
    /// How many of these bytes precede the bad ones.
    fn good_bytes(&self, offset: u64, bytes: usize) -> io::Result<usize> {
        Ok(match self.1.lock().clone() {
            Some((number, bad)) if number == self.number()? && offset < bad.end => {
                bytes.min(bad.start.saturating_sub(offset) as usize)
            }
            _ => bytes,
        })
    }
}

impl DiskFile for RottenFile {
    fn number(&self) -> io::Result<u64> {
        self.0.number()
    }

    fn bytes(&self) -> io::Result<u64> {
        self.0.bytes()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if self.good_bytes(offset, buffer.len())? < buffer.len() {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        self.0.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let good_bytes = self.good_bytes(offset, bytes.len())?;
        self.0.write_at(offset, &bytes[..good_bytes])?;
        if good_bytes < bytes.len() { Err(io::Error::from_raw_os_error(EIO)) } else { Ok(()) }
    }

    fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        self.0.set_bytes(bytes)
    }

    fn punch(&self, offset: u64, bytes: u64) -> io::Result<()> {
        self.0.punch(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
}

/// A primary with one replica, which has committed eight entries.
struct Pair {
    disk: RottenDisk,
    leader: Leader,
    log: LogFile,
}

fn open(disk: &RottenDisk, incarnation: u64) -> io::Result<LogFile> {
    LogFile::open(Arc::new(disk.clone()), Path::new(PATH), 1, incarnation)
}

fn promise(log: &mut LogFile) -> Box<Standing> {
    match log.handle(&Request::Promise { term: term(1) }, &[]) {
        Reply::Standing(standing) => standing,
        other => panic!("{other:?}"),
    }
}

impl Pair {
    fn new(has_segments: bool) -> Self {
        let disk = RottenDisk(empty_disk(), Rot::default());
        let mut leader = Leader::new(0, term(1), vec![Voter { node: node(0), incarnation: INCARNATION }], 0);
        leader.restart_at(snapshot(1));
        let mut log = open(&disk, INCARNATION).unwrap();
        log.segment_bytes = 4 * BLOCK;
        let mut pair = Self { disk, leader, log };
        for _ in 0..8 {
            assert!(pair.append());
        }
        if !has_segments {
            super::write_earlier_layout(&pair.disk.0, &pair.log.replica);
        }
        pair
    }

    /// Returns whether the replica has taken the entry.
    fn append(&mut self) -> bool {
        self.leader.append(vec![1; ENTRY_BYTES], None);
        while let Some(request) = self.leader.request_for(node(0)) {
            match self.log.handle(&request, &[summary(snapshot(1))]) {
                Reply::Failed(_) => return false,
                reply => self.leader.replied(node(0), reply),
            }
        }
        true
    }

    fn file(&self) -> DiskStamp {
        self.disk.stamp(Path::new(PATH)).unwrap()
    }

    fn rot(&self, bytes: Range<u64>) {
        *self.disk.1.lock() = Some((self.file().number, bytes));
    }

    /// The offset that follows the last entry's payload.
    fn entries_end(&self) -> u64 {
        let mut bytes = vec![0; self.file().bytes as usize];
        self.disk.0.open(Path::new(PATH), false).unwrap().read_at(0, &mut bytes).unwrap();
        (bytes.windows(ENTRY_BYTES).rposition(|window| window == [1; ENTRY_BYTES]).unwrap() + ENTRY_BYTES)
            as u64
    }
}

/// Regression: one bad block, even an unused one, kept a voter from opening its log for good.
#[test]
fn a_bad_block_costs_the_incarnation_only_if_it_may_have_had_an_entry() {
    for has_segments in [false, true] {
        let file_bytes = Pair::new(has_segments).file().bytes;
        let mut kept_index = 0;
        for start in (0..file_bytes).step_by(BLOCK as usize) {
            let pair = Pair::new(has_segments);
            let is_used = !has_segments || (2 * TABLE_BYTES..pair.entries_end()).contains(&start);
            pair.rot(start..start + BLOCK);
            let standing = promise(&mut open(&pair.disk, 8).unwrap());
            let index = standing.last.map_or(0, |last| last.index);
            if is_used {
                assert_eq!(standing.incarnation, 8, "offset {start}");
                assert!((kept_index..pair.leader.committed()).contains(&index), "offset {start}");
                kept_index = index;
            } else {
                assert_eq!(
                    (standing.incarnation, index),
                    (INCARNATION, pair.leader.committed()),
                    "offset {start}"
                );
            }
            // The replica is the same after a further restart.
            assert_eq!(promise(&mut open(&pair.disk, 9).unwrap()), standing);
        }
        assert!(kept_index >= 6, "the entries before a bad block are lost");
    }
}

#[test]
fn an_append_that_meets_a_bad_block_keeps_the_incarnation() {
    let mut pair = Pair::new(true);
    let bad = pair.entries_end().next_multiple_of(BLOCK);
    pair.rot(bad..bad + BLOCK);
    assert!(!(pair.append() && pair.append()));
    let standing = promise(&mut pair.log);
    assert_eq!(standing.incarnation, INCARNATION);
    assert_eq!(standing.last.unwrap().index, pair.leader.committed());
}

#[test]
fn a_file_is_not_given_up_while_its_whole_disk_fails() {
    let pair = Pair::new(true);
    pair.rot(0..u64::MAX);
    pair.disk.0.arm(1, Fault::Dead(EIO), 0);
    assert!(open(&pair.disk, 8).is_err());
    pair.disk.0.restart(0);
    *pair.disk.1.lock() = None;
    assert_eq!(promise(&mut open(&pair.disk, 9).unwrap()).incarnation, INCARNATION);
}
