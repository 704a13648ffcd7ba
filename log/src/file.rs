//! A replica on disk: one file of checksummed frames, each synced before the next is written.
//!
//! ```text
//! frame:  magic (8) · length (4) · postcard body · BLAKE3 of all before (16)
//! file:   identity frame · record frames
//! ```

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sustain_proto::wire::SnapshotSummary;
use sustain_store::disk::{Disk, DiskFile};

use crate::chain::Chain;
use crate::limits::{FILE_SLACK_BYTES, MESSAGE_BYTES_MAX, REPLICA_BYTES_MAX};
use crate::protocol::messages::{Reply, Request, decode, encode};
use crate::protocol::replica::{Record, Replica};

const MAGIC: &[u8; 8] = b"sustlog1";
const CHECKSUM_BYTES: usize = 16;

/// No intact file is longer, because it is rewritten when half of it is obsolete.
const FILE_BYTES_MAX: u64 = 4 * (REPLICA_BYTES_MAX + MESSAGE_BYTES_MAX) as u64;

/// The first frame.
#[derive(Debug, Serialize, Deserialize)]
struct Identity {
    incarnation: u64,
    place: u64,
    /// The frames that were synced before the file got its name.
    frames: u64,
}

/// One service's replica on this node.
#[derive(Debug)]
pub struct LogFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    place: u64,
    /// The file and its length. None while the disk may differ from `replica`, so that it must be rewritten.
    file: Option<(Box<dyn DiskFile>, u64)>,
    pub(crate) replica: Replica,
    pub(crate) slack_bytes: u64,
    reset: Option<&'static str>,
}

fn frame(body: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok(checksummed(&encode(body).map_err(io::Error::other)?))
}

/// The frame of a length and a body.
pub(crate) fn checksummed(message: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(MAGIC.len() + message.len() + CHECKSUM_BYTES);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(message);
    let checksum = blake3::hash(&bytes);
    bytes.extend_from_slice(&checksum.as_bytes()[..CHECKSUM_BYTES]);
    bytes
}

/// Returns the body of an intact frame at the start, and the bytes after the frame.
fn split_frame(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<4>()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let (checksum, after) = rest.split_first_chunk::<CHECKSUM_BYTES>()?;
    let covered = &bytes[..bytes.len() - rest.len()];
    (blake3::hash(covered).as_bytes()[..CHECKSUM_BYTES] == *checksum).then_some((body, after))
}

fn take<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (body, rest) = split_frame(bytes)?;
    let value = decode(body).ok()?;
    *bytes = rest;
    Some(value)
}

/// Whether these bytes can be what a crash leaves of one frame: no other frame begins in them.
fn is_torn_frame(rest: &[u8]) -> bool {
    rest.len() <= MESSAGE_BYTES_MAX + 64 && !rest.windows(MAGIC.len()).skip(1).any(|window| window == MAGIC)
}

/// Applies the intact frames, and returns where the last one is, or why the replica cannot keep its incarnation.
pub(crate) fn load(replica: &mut Replica, place: u64, bytes: &[u8]) -> Result<Range<usize>, &'static str> {
    let (mut rest, mut frames, damaged) = (bytes, 0, "its file is damaged");
    let identity: Identity = take(&mut rest).ok_or(damaged)?;
    let mut last = 0..bytes.len() - rest.len();
    while let Some(record) = take(&mut rest) {
        (frames, last) = (frames + 1, last.end..bytes.len() - rest.len());
        replica.apply(record).then_some(()).ok_or(damaged)?;
    }
    if frames < identity.frames || !is_torn_frame(rest) {
        return Err(damaged);
    }
    if identity.place != place {
        return Err("its directory was copied or restored");
    }
    replica.incarnation = identity.incarnation;
    Ok(last)
}

impl LogFile {
    /// Opens a replica, whose file is created by its first change.
    ///
    /// `place` identifies the directory, and must differ for a copy of it. A file that is absent, damaged or copied
    /// may lack what the replica has acknowledged, so the replica then takes the new `incarnation`.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn open(disk: Arc<dyn Disk>, path: &Path, place: u64, incarnation: u64) -> io::Result<Self> {
        let (path, replica) = (path.to_owned(), Replica::new(incarnation));
        let mut log =
            Self { disk, path, place, file: None, replica, slack_bytes: FILE_SLACK_BYTES, reset: None };
        let file = match log.disk.open(&log.path, true) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(log),
            file => file?,
        };
        let mut bytes = vec![0; file.bytes()?.min(FILE_BYTES_MAX) as usize];
        file.read_at(0, &mut bytes)?;
        match load(&mut log.replica, place, &bytes) {
            Ok(last) => {
                // A killed process may not have synced the last frame or the file's name. After a failed sync, only
                // writing the frame again brings it from the cache to the disk.
                let settled = file
                    .write_at(last.start as u64, &bytes[last.clone()])
                    .and_then(|()| file.set_bytes(last.end as u64))
                    .and_then(|()| file.sync())
                    .and_then(|()| log.disk.sync_folder(log.folder()));
                log.file = settled.is_ok().then_some((file, last.end as u64));
            }
            Err(why) => log.reset = Some(why),
        }
        Ok(log)
    }

    /// Why an existing replica took a new incarnation when it was opened.
    #[must_use]
    pub const fn reset(&self) -> Option<&'static str> {
        self.reset
    }

    fn folder(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("."))
    }

    /// Whether a request would change the replica.
    #[must_use]
    pub fn is_changed_by(&self, request: &Request, held: &[SnapshotSummary]) -> bool {
        self.replica.decide(request, held).is_some()
    }

    /// Handles a request, and returns when its effect is on the disk. `held` lists the service's snapshots in this
    /// node's store.
    pub fn handle(&mut self, request: &Request, held: &[SnapshotSummary]) -> Reply {
        match self.change(self.replica.decide(request, held)) {
            Ok(()) => self.replica.answer(request, held),
            Err(error) => Reply::Failed(format!("it cannot write its log: {error}")),
        }
    }

    fn change(&mut self, record: Option<Record>) -> io::Result<()> {
        let live = self.replica.chain.as_ref().map_or(0, Chain::bytes) as u64;
        let is_lean = |(_, length): &(_, u64)| record.is_none() || *length <= 2 * live + self.slack_bytes;
        let (file, mut length) = match self.file.take().filter(is_lean) {
            Some(file) => file,
            None => self.rewrite()?,
        };
        if let Some(record) = record {
            let bytes = frame(&record)?;
            if let Err(error) = file.write_at(length, &bytes).and_then(|()| file.sync()) {
                // After a failed sync, the cache may show bytes that never reach the disk.
                let _ = file.set_bytes(length);
                return Err(error);
            }
            length += bytes.len() as u64;
            self.replica.apply(record);
        }
        self.file = Some((file, length));
        Ok(())
    }

    /// Replaces the file with one that has only the replica's present contents.
    fn rewrite(&self) -> io::Result<(Box<dyn DiskFile>, u64)> {
        let Replica { incarnation, promised, chain, .. } = &self.replica;
        let start = chain.as_ref().map(|chain| chain.start().clone());
        let mut records = vec![Record { promised: *promised, start, entries: Vec::new() }];
        if let Some(chain) = chain {
            let mut index = chain.start().position.index;
            while index < chain.last().index {
                let entries = chain.batch_after(index);
                index += entries.len() as u64;
                records.push(Record { entries, ..Record::default() });
            }
        }
        let temporary = self.path.with_extension("new");
        match self.disk.remove(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let identity =
            Identity { incarnation: *incarnation, place: self.place, frames: records.len() as u64 };
        let write = || {
            let (file, mut length) = (self.disk.create(&temporary)?, 0);
            for bytes in std::iter::once(frame(&identity)).chain(records.iter().map(frame)) {
                let bytes = bytes?;
                file.write_at(length, &bytes)?;
                length += bytes.len() as u64;
            }
            file.sync()?;
            self.disk.rename(&temporary, &self.path)?;
            self.disk.sync_folder(self.folder())?;
            Ok((file, length))
        };
        write().inspect_err(|_| drop(self.disk.remove(&temporary)))
    }
}
