//! Loads a journal file.

use std::io;
use std::path::Path;

use sustain_proto::StoreFormat;

use super::JournalFile;
use super::contents::{Changes, Contents};
use crate::error::{DiskContext, Fault, is_no_file};
use crate::format::frames::{self, HEADER_BYTES, Salt};
use crate::limits;
use crate::sys::disk::{Disk, DiskFile};

/// Parses a journal, for fuzzing.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn try_read(bytes: &[u8]) {
    let _ = scan(bytes);
}

/// The format that a journal's header names, if it has one.
pub(crate) fn format_of(disk: &dyn Disk, path: &Path) -> Option<StoreFormat> {
    let mut header = [0; HEADER_BYTES];
    disk.open(path, false).ok()?.read_at(0, &mut header).ok()?;
    frames::read_header(&header).ok().map(|(format, _)| format)
}

/// The result of loading.
pub(super) enum Loaded {
    Missing,
    Damaged(String),
    Intact(JournalFile, Box<Contents>),
}

/// Opens a journal and reads all of it. An I/O error is not treated as damage, because rebuilding the journal would
/// lose the durable marks.
pub(super) fn load(disk: &dyn Disk, path: &Path) -> Result<Loaded, Fault> {
    let file = match disk.open(path, false) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Loaded::Missing),
        Err(error) if is_no_file(&error) => return Err(Fault::reading(path, error)),
        Err(error) => return Err(error).during("open", path),
    };
    let bytes = file.bytes().during("stat", path)?;
    if bytes > limits::DATABASE_BYTES_MAX {
        return Ok(Loaded::Damaged(format!("{bytes} bytes is not a valid size for a journal")));
    }
    let all = match read(file.as_ref(), path, 0..bytes) {
        Err(Fault::Disk { source, .. }) if source.kind() == io::ErrorKind::UnexpectedEof => {
            return Ok(Loaded::Damaged("it is truncated".to_owned()));
        }
        Err(Fault::Disk { source, .. }) if source.kind() == io::ErrorKind::IsADirectory => {
            return Err(Fault::damaged(path, "it is a directory"));
        }
        other => other?,
    };
    Ok(match scan(&all) {
        Ok(Scanned { header, contents, ends }) => {
            Loaded::Intact(JournalFile::new(file, path, header, ends)?, Box::new(contents))
        }
        Err(reason) => Loaded::Damaged(reason),
    })
}

struct Scanned {
    header: (StoreFormat, Salt),
    contents: Contents,
    /// The offsets at which the first and the last frame end.
    ends: (u64, u64),
}

fn scan(bytes: &[u8]) -> Result<Scanned, String> {
    let header = frames::read_header(bytes)?;
    let (mut contents, mut at, mut first) = (Contents::default(), HEADER_BYTES, None);
    while let Some((changes, length)) = Changes::read(header, at as u64, &bytes[at..]) {
        contents.change(&changes);
        at += length;
        first.get_or_insert(at as u64);
    }
    let first = first.ok_or("its first frame is damaged")?;
    if Changes::follows(header, at as u64, &bytes[at..]) {
        return Err("its checksums do not match".to_owned());
    }
    Ok(Scanned { header, contents, ends: (first, at as u64) })
}

pub(super) fn read(file: &dyn DiskFile, path: &Path, range: std::ops::Range<u64>) -> Result<Vec<u8>, Fault> {
    let bytes = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
    if bytes as u64 > limits::DATABASE_BYTES_MAX {
        return Err(Fault::damaged(path, "it is too large"));
    }
    let mut all = vec![0; bytes];
    if bytes > 0 {
        file.read_at(range.start, &mut all).during("read", path)?;
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::sample::Index;
    use proptest::test_runner::RngSeed;
    use sustain_proto::{PackId, SnapshotId};

    use super::super::contents::Paging;
    use super::*;

    /// The ids are so few that removals often find their entries.
    fn contents() -> impl Strategy<Value = Contents> {
        let pack = || (0..4_u8).prop_map(|byte| PackId::from_bytes([byte; 32]));
        let snapshot = || (0..4_u8).prop_map(|byte| SnapshotId::from_bytes([byte; 32]));
        let sizes = || btree_map(pack(), any::<u64>(), 0..3);
        let paging = (
            sizes(),
            btree_map(pack(), Just(()), 0..3),
            btree_map((pack(), pack()), any::<u64>(), 0..3),
            btree_map((pack(), pack()), Just(()), 0..3),
            btree_map(snapshot(), Just(()), 0..3),
        );
        let paging = paging.prop_map(|(open, shared, absent, links, remote)| Paging {
            open,
            shared,
            absent,
            links,
            remote,
        });
        let levels = btree_map(snapshot(), any::<Option<u32>>(), 0..3);
        (levels, sizes(), sizes(), paging).prop_map(|(snapshots, packs, received, paging)| Contents {
            snapshots,
            packs,
            received,
            paging,
            ..Contents::default()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(29), ..ProptestConfig::default() })]

        #[test]
        fn a_journal_is_read_back_and_damage_costs_at_most_its_end_unnoticed(
            commits in vec((contents(), contents()), 1..5),
            is_format_2: bool,
            at: Index,
            flipped in 1..=u8::MAX,
        ) {
            let header = (if is_format_2 { StoreFormat::V2 } else { StoreFormat::V1 }, Salt([7; 16]));
            let (mut bytes, mut now) = (frames::header(header.0, header.1), Contents::default());
            // The contents after each commit, with the end of its frame.
            let mut history = Vec::new();
            for (mut remove, mut add) in commits {
                if !is_format_2 {
                    (remove.paging, add.paging) = Default::default();
                }
                let changes = Changes { remove, add };
                bytes.extend(changes.frame(header, bytes.len() as u64).unwrap());
                now.change(&changes);
                history.push((bytes.len(), now.clone()));
            }
            let read = |bytes: &[u8]| scan(bytes).ok().map(|scanned| scanned.contents);
            prop_assert_eq!(read(&bytes), Some(now));
            let at = at.index(bytes.len());
            let complete = history.iter().rfind(|(end, _)| *end <= at).map(|(_, contents)| contents.clone());
            prop_assert_eq!(read(&bytes[..at]), complete);
            bytes[at] ^= flipped;
            let is_recent = |found| history.iter().rev().take(2).any(|(_, contents)| *contents == found);
            prop_assert!(read(&bytes).is_none_or(is_recent));
        }
    }
}
