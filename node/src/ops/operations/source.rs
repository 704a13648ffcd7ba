//! A region's file during a push, with progress reporting and cancellation.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use sustain_store::{FileSource, Progress, RegionSource};

use super::recheck::Recheck;

/// A file whose reads are reported to `progress` and recorded in `check`.
pub(super) struct ProgressSource<'a> {
    file: &'a FileSource,
    check: Option<&'a Recheck>,
    progress: &'a dyn Progress,
    read: AtomicU64,
}

impl<'a> ProgressSource<'a> {
    pub(super) fn new(file: &'a FileSource, check: Option<&'a Recheck>, progress: &'a dyn Progress) -> Self {
        Self { file, check, progress, read: AtomicU64::new(0) }
    }

    /// Reports the file as done, including the parts that were skipped.
    pub(super) fn finish(&self) {
        let read = self.read.load(Ordering::Relaxed);
        self.progress.advance(self.file.bytes().saturating_sub(read));
    }
}

impl RegionSource for ProgressSource<'_> {
    fn bytes(&self) -> u64 {
        self.file.bytes()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        if self.progress.cancelled() {
            return Err(io::Error::other("interrupted"));
        }
        self.file.read_at(offset, buf)?;
        if let Some(check) = self.check {
            check.record(offset, buf);
        }
        let bytes = buf.len() as u64;
        self.read.fetch_add(bytes, Ordering::Relaxed);
        self.progress.advance(bytes);
        Ok(())
    }

    fn data_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        self.file.data_ranges()
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::NodeId;
    use sustain_store::{Store, StoreOptions};

    use super::*;
    use crate::ops::operations::{PushFiles, RegionFile, from_newest, push};

    /// Counts bytes, and cancels after `after` of them.
    struct Stop {
        after: u64,
        done: AtomicU64,
    }

    impl Progress for Stop {
        fn total(&self, _bytes: u64) {}

        fn advance(&self, bytes: u64) {
            self.done.fetch_add(bytes, Ordering::Relaxed);
        }

        fn cancelled(&self) -> bool {
            self.done.load(Ordering::Relaxed) >= self.after
        }
    }

    /// Cancellation and progress were once handled only between regions.
    #[test]
    fn a_push_reports_progress_and_is_cancelled_within_a_region() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ram");
        std::fs::write(&path, vec![7; 16 << 20]).unwrap();
        let options = StoreOptions { create: true, ..StoreOptions::default() };
        let store = Store::open(&directory.path().join("store"), options).unwrap();
        let regions = [RegionFile { name: "ram".parse().unwrap(), path, changed: None }];
        let files = PushFiles { service: &"s".parse().unwrap(), regions: &regions, since: None };
        let lineage = from_newest(NodeId::from_bytes([0; 32]));
        let stop = Stop { after: 1 << 20, done: AtomicU64::new(0) };
        assert_eq!(push(&store, &files, &lineage, &stop).unwrap_err().exit_code, 130);
        assert!(stop.done.into_inner() < 8 << 20, "the push was not cancelled");
        let all = Stop { after: u64::MAX, done: AtomicU64::new(0) };
        push(&store, &files, &lineage, &all).unwrap();
        assert_eq!(all.done.into_inner(), 16 << 20);
    }
}
