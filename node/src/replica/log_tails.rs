//! The tails of a replica's log that later primaries have replaced. A replica cannot know whether such a primary has
//! recovered them, so it keeps each in a file until the service's records tell.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::de::DeserializeOwned;
use sustain_base::replace_file;
use sustain_log::{UnsavedTail, decode, encode};
use sustain_proto::ServiceName;
use sustain_store::Store;

use crate::limits;
use crate::ops::logs;

/// The directory with the tails of one service.
pub(crate) struct TailFiles(PathBuf);

/// Removes the first message from `bytes`.
fn take<T: DeserializeOwned>(bytes: &mut &[u8]) -> io::Result<T> {
    let (length, rest) = bytes.split_first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
    let (body, rest) =
        rest.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or(io::ErrorKind::UnexpectedEof)?;
    *bytes = rest;
    decode(body).map_err(io::Error::other)
}

impl TailFiles {
    pub(crate) fn of(store: &Store, service: &ServiceName) -> Self {
        Self(logs::path(store, service).with_extension("tails"))
    }

    /// Lists the files, oldest first.
    pub(crate) fn list(&self) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        // A file has an extension while it is being written.
        paths.retain(|path| path.extension().is_none());
        paths.sort();
        Ok(paths)
    }

    /// Stores a tail, and returns when it is on the disk.
    pub(super) fn add(&self, tail: &UnsavedTail) -> io::Result<()> {
        let Some(last) = tail.entries.last().map(sustain_log::Entry::position) else { return Ok(()) };
        let mut bytes = encode(&tail.snapshot).map_err(io::Error::other)?;
        for entry in &tail.entries {
            bytes.extend(encode(entry).map_err(io::Error::other)?);
        }
        if !self.0.exists() {
            fs::create_dir(&self.0)?;
            fs::File::open(self.0.join(".."))?.sync_all()?;
        }
        replace_file(&self.0.join(format!("{:020}-{}", last.term.counter, last.index)), &bytes)?;
        for surplus in self.list()?.iter().rev().skip(limits::LOG_TAILS_MAX) {
            tracing::warn!(file = %surplus.display(), "deleting the oldest of too many replaced tails of a log");
            fs::remove_file(surplus)?;
        }
        Ok(())
    }

    /// Reads one of the listed files. A replay verifies its checkpoints.
    pub(crate) fn read(path: &Path) -> io::Result<UnsavedTail> {
        let bytes = fs::read(path)?;
        let mut rest = bytes.as_slice();
        let mut tail = UnsavedTail { snapshot: take(&mut rest)?, entries: Vec::new() };
        while !rest.is_empty() {
            tail.entries.push(take(&mut rest)?);
        }
        Ok(tail)
    }

    /// Deletes the tails of a purged service.
    pub(super) fn remove_all(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

#[cfg(test)]
mod tests {
    use sustain_log::{Position, Voter};
    use sustain_proto::{Held, NodeId, Term};

    use super::*;

    #[test]
    fn the_file_is_frozen() {
        let term = Term { counter: 3, node: NodeId::from_bytes([0x11; 32]), nonce: 300 };
        // Only the log can create an entry, so this one is decoded from its fields.
        let fields = (Position { term, index: 5 }, [7_u8; 32], Vec::<Voter>::new(), None::<Held>, "payload");
        let entry = take(&mut encode(&fields).unwrap().as_slice()).unwrap();
        let tail = UnsavedTail { snapshot: Held { term, seq: 42 }, entries: vec![entry] };
        let directory = tempfile::tempdir().unwrap();
        TailFiles(directory.path().to_owned()).add(&tail).unwrap();
        let path = directory.path().join("00000000000000000003-5");
        crate::frozen::assert_bytes("log-tail", &[fs::read(&path).unwrap()]);
        assert_eq!(TailFiles::read(&path).unwrap(), tail);
    }
}
