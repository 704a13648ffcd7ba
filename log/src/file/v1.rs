//! Reads the file of log formats 1 and 2: checksummed frames, each of which was synced before the next was written.
//!
//! ```text
//! frame:  magic (8) · length (4) · postcard body · BLAKE3 of all before (16)
//! file:   identity frame · record frames
//! ```

use std::io;
use std::ops::Range;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use sustain_store::disk::DiskFile;

use super::bad_blocks::{bad_block, read_around};
use super::frame::{COPIED, DAMAGED, unseal};
use crate::limits::{MESSAGE_BYTES_MAX, REPLICA_BYTES_MAX};
use crate::protocol::messages::decode;
use crate::protocol::replica::Replica;

pub(super) const MAGIC: &[u8; 8] = b"sustlog1";

/// No intact file is longer, because it was rewritten when half of it is obsolete.
const FILE_BYTES_MAX: u64 = 4 * (REPLICA_BYTES_MAX + MESSAGE_BYTES_MAX) as u64;

/// The first frame.
#[derive(Debug, Deserialize)]
struct Identity {
    incarnation: u64,
    place: u64,
    /// The frames that were synced before the file got its name.
    frames: u64,
}

/// The frame of a length and a body.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn checksummed(message: &[u8]) -> Vec<u8> {
    super::frame::seal([MAGIC, message].concat())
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

/// An open file, which is replaced before the replica changes.
#[derive(Debug)]
pub(super) struct Frames {
    file: Box<dyn DiskFile>,
    /// The last frame, and its offset.
    last: Vec<u8>,
    offset: u64,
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
        Ok(last.map(|last| Self { file, offset: last.start as u64, last: bytes[last].to_vec() }))
    }

    /// Makes what was read durable. A killed process may not have synced the last frame. After a failed sync, only
    /// writing the frame again brings it from the cache to the disk.
    pub(super) fn settle(&self) -> io::Result<()> {
        self.file.write_at(self.offset, &self.last)?;
        self.file.sync()
    }
}
