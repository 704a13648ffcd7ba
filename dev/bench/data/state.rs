//! Writes one snapshot to a directory of region files.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{RegionName, is_zero};
use sustain_store::RegionSource;
use sustain_vmdriver::SnapshotSink;

use crate::Outcome;

/// A snapshot sink that fills a directory.
pub(crate) struct Recorder {
    dir: PathBuf,
    /// The directory of the previous state.
    before: Option<PathBuf>,
    /// Written ranges in the order received. They may overlap.
    changed: BTreeMap<RegionName, Vec<Range<u64>>>,
}

impl Recorder {
    pub(crate) fn new(dir: &Path, before: Option<&Path>) -> Outcome<Self> {
        fs::create_dir(dir)?;
        Ok(Self { dir: dir.to_owned(), before: before.map(Path::to_owned), changed: BTreeMap::new() })
    }

    /// Writes the lists of changed ranges.
    pub(crate) fn finish(self) -> Outcome<()> {
        for (name, ranges) in self.changed {
            let mut list = File::create(self.dir.join(format!("{name}.changed")))?;
            for range in merged(ranges) {
                writeln!(list, "{} {}", range.start, range.end - range.start)?;
            }
        }
        Ok(())
    }

    /// Opens a region's file, initially as a copy of the previous state.
    fn file(&self, name: &RegionName, bytes: u64) -> Outcome<File> {
        let path = self.dir.join(name.as_str());
        let is_new = !path.exists();
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
        let old = self.before.as_ref().map(|before| before.join(name.as_str())).filter(|old| old.exists());
        if let Some(old) = old.filter(|_| is_new) {
            let old = File::open(old)?;
            copy(0..old.metadata()?.len().min(bytes), &|at, buffer| old.read_exact_at(buffer, at), &file)?;
        }
        file.set_len(bytes)?;
        Ok(file)
    }
}

impl SnapshotSink for Recorder {
    fn region(
        &mut self,
        name: &RegionName,
        source: &dyn RegionSource,
        changed: Option<&[Range<u64>]>,
    ) -> Outcome<()> {
        let bytes = source.bytes();
        let file = self.file(name, bytes)?;
        let all = 0..bytes;
        let ranges = changed.unwrap_or(std::slice::from_ref(&all));
        for range in ranges {
            // A changed range stands for all the chunks that it overlaps.
            let chunk = CHUNK_BYTES as u64;
            let touched = range.start / chunk * chunk..bytes.min(range.end.next_multiple_of(chunk));
            copy(touched, &|at, buffer| source.read_at(at, buffer), &file)?;
        }
        self.changed.entry(name.clone()).or_default().extend_from_slice(ranges);
        Ok(())
    }
}

/// Copies a range that starts on a chunk boundary. Zeros are written only over non-zero data, to keep holes.
fn copy(range: Range<u64>, read: &dyn Fn(u64, &mut [u8]) -> std::io::Result<()>, file: &File) -> Outcome<()> {
    let (mut buffer, mut old) = (vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]);
    let mut at = range.start;
    while at < range.end {
        let bytes = (range.end - at).min(CHUNK_BYTES as u64) as usize;
        let new = &mut buffer[..bytes];
        read(at, new)?;
        let was_zero = file.read_exact_at(&mut old[..bytes], at).is_err() || is_zero(&old[..bytes]);
        if !(is_zero(new) && was_zero) {
            file.write_all_at(new, at)?;
        }
        at += bytes as u64;
    }
    Ok(())
}

/// Sorts the ranges and merges overlaps.
fn merged(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut merged: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => merged.push(range),
        }
    }
    merged
}
