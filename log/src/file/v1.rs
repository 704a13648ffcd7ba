//! The file of log formats 1 and 2: checksummed frames, each synced before the next is written. All entries stay in
//! memory, and the file is rewritten when half of it is obsolete.
//!
//! ```text
//! frame:  magic (8) · length (4) · postcard body · BLAKE3 of all before (16)
//! file:   identity frame · record frames
//! ```

use std::io;
use std::ops::Range;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sustain_store::disk::DiskFile;

use super::bad_blocks::{bad_block, read_around};
use super::frame::{COPIED, DAMAGED, seal, unseal};
use crate::chain::Chain;
use crate::limits::{MESSAGE_BYTES_MAX, REPLICA_BYTES_MAX};
use crate::protocol::messages::{decode, encode};
use crate::protocol::replica::{Record, Replica};

pub(super) const MAGIC: &[u8; 8] = b"sustlog1";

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

fn frame(body: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok(checksummed(&encode(body).map_err(io::Error::other)?))
}

/// The frame of a length and a body.
pub(crate) fn checksummed(message: &[u8]) -> Vec<u8> {
    seal([MAGIC, message].concat())
}

fn take<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (body, rest) = unseal(bytes, MAGIC)?;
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
    let mut rest = bytes;
    let mut frames = 0;
    let identity: Identity = take(&mut rest).ok_or(DAMAGED)?;
    let mut last = 0..bytes.len() - rest.len();
    while let Some(record) = take(&mut rest) {
        (frames, last) = (frames + 1, last.end..bytes.len() - rest.len());
        replica.apply(record).then_some(()).ok_or(DAMAGED)?;
    }
    if frames < identity.frames || !is_torn_frame(rest) {
        return Err(DAMAGED);
    }
    if identity.place != place {
        return Err(COPIED);
    }
    replica.incarnation = identity.incarnation;
    Ok(last)
}

/// An open file whose frames yield the replica.
#[derive(Debug)]
pub(super) struct Frames {
    file: Box<dyn DiskFile>,
    length: u64,
    /// The last frame of a file that has just been read.
    last: Vec<u8>,
}

impl Frames {
    /// Applies a file to an empty replica. The inner error says why the replica cannot keep its incarnation.
    pub(super) fn read(
        file: Box<dyn DiskFile>,
        replica: &mut Replica,
        place: u64,
    ) -> io::Result<Result<Self, &'static str>> {
        let mut bytes = vec![0; file.bytes()?.min(FILE_BYTES_MAX) as usize];
        if let Some(first_bad) = read_around(&*file, 0, &mut bytes)? {
            // What precedes a bad block looks like a whole file, but must not get its incarnation.
            let incarnation = replica.incarnation;
            let _ = load(replica, place, &bytes[..first_bad]);
            replica.incarnation = incarnation;
            return Err(bad_block());
        }
        let last = load(replica, place, &bytes);
        Ok(last.map(|last| Self { file, length: last.end as u64, last: bytes[last].to_vec() }))
    }

    /// Makes what was read durable. A killed process may not have synced the last frame. After a failed sync, only
    /// writing the frame again brings it from the cache to the disk.
    pub(super) fn settle(&mut self) -> io::Result<()> {
        let last = std::mem::take(&mut self.last);
        self.file.write_at(self.length - last.len() as u64, &last)?;
        self.file.set_bytes(self.length)?;
        self.file.sync()
    }

    /// Fills an empty file with a replica's present contents, and syncs it.
    pub(super) fn create(file: Box<dyn DiskFile>, replica: &Replica, place: u64) -> io::Result<Self> {
        let start = replica.chain.as_ref().map(|chain| chain.start().clone());
        let mut records = vec![Record { promised: replica.promised, start, entries: Vec::new() }];
        let batches = replica.chain.iter().flat_map(Chain::batches);
        records.extend(batches.map(|entries| Record { entries, ..Record::default() }));
        let identity = Identity { incarnation: replica.incarnation, place, frames: records.len() as u64 };
        let mut length = 0;
        for bytes in std::iter::once(frame(&identity)).chain(records.iter().map(frame)) {
            let bytes = bytes?;
            file.write_at(length, &bytes)?;
            length += bytes.len() as u64;
        }
        file.sync()?;
        Ok(Self { file, length, last: Vec::new() })
    }

    /// Whether so much of the file is obsolete that it should be rewritten.
    pub(super) fn is_cluttered(&self, replica: &Replica, slack_bytes: u64) -> bool {
        self.length > 2 * replica.chain.as_ref().map_or(0, Chain::bytes) as u64 + slack_bytes
    }

    /// Appends a record and syncs it. After an error, the file must be rewritten.
    pub(super) fn append(&mut self, record: &Record) -> io::Result<()> {
        let bytes = frame(record)?;
        if let Err(error) = self.file.write_at(self.length, &bytes).and_then(|()| self.file.sync()) {
            // After a failed sync, the cache may show bytes that never reach the disk.
            let _ = self.file.set_bytes(self.length);
            return Err(error);
        }
        self.length += bytes.len() as u64;
        Ok(())
    }
}
