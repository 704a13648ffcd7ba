//! The disk server's end of the socket: records the guest's writes, and asks the node for credit and for flushes.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use parking_lot::{FairMutex, Mutex};
use sustain_proto::DiskChange;

use super::wire::{HEAD_BYTES, Head, Kind, REPLY_BYTES, SOCKET, add_data, add_zeros};
use crate::limits::{DISCARDS_PER_GRANT_MAX, DISK_BLOCK_BYTES, NBD_REQUEST_BYTES_MAX, STREAM_BYTES_MAX};
use crate::sys::unix_socket;

/// The error of a write that the node has postponed until after a pause of the guest.
pub(crate) const POSTPONED: io::ErrorKind = io::ErrorKind::ResourceBusy;

/// Consecutive records of a layer's stream.
#[derive(Debug)]
pub(crate) struct Batch {
    layer: u64,
    /// The position of the first record. `None` if the layer is not streamed, or no longer.
    position: Option<u64>,
    /// Room for the head of a request, followed by the records.
    request: Vec<u8>,
}

impl Batch {
    fn new(layer: u64, position: Option<u64>) -> Self {
        Self { layer, position, request: vec![0; HEAD_BYTES] }
    }

    fn records_bytes(&self) -> usize {
        self.request.len() - HEAD_BYTES
    }

    fn end(&self) -> Option<u64> {
        self.position.map(|position| position + self.records_bytes() as u64)
    }
}

/// The blocks that the node has admitted and the guest has not changed yet.
#[derive(Debug, Default)]
struct Credit {
    blocks: u64,
    /// What even the smallest request uses up.
    price_min: u64,
}

#[derive(Debug)]
pub(crate) struct HoldClient {
    /// A disk without a hold has no socket, and delays nothing.
    socket: Option<PathBuf>,
    idle: Mutex<Vec<UnixStream>>,
    /// The records that the next request carries. Credit keeps them far below their limit.
    unsent: Mutex<Batch>,
    /// The locks are fair, so that a small request does not wait for all of a large one.
    data_credit: FairMutex<Credit>,
    zero_credit: FairMutex<Credit>,
}

impl HoldClient {
    /// The client of a disk without a hold, whose active layer has this number.
    pub(crate) fn absent(layer: u64) -> Self {
        Self {
            socket: None,
            idle: Mutex::default(),
            unsent: Mutex::new(Batch::new(layer, None)),
            data_credit: FairMutex::default(),
            zero_credit: FairMutex::default(),
        }
    }

    /// Uses the hold in a disk's directory, if the node serves one there. The active layer may have writes of an
    /// earlier server, so it is not streamed.
    pub(crate) fn find(dir: &Path, layer: u64) -> io::Result<Self> {
        let socket = dir.join(SOCKET);
        Ok(Self { socket: socket.try_exists()?.then_some(socket), ..Self::absent(layer) })
    }

    pub(crate) fn is_streaming(&self) -> bool {
        self.unsent.lock().position.is_some()
    }

    fn record(&self, add: impl FnOnce(&mut Vec<u8>)) {
        let mut unsent = self.unsent.lock();
        if unsent.position.is_some() {
            add(&mut unsent.request);
        }
        if unsent.records_bytes() > STREAM_BYTES_MAX {
            *unsent = Batch::new(unsent.layer, None);
        }
    }

    /// Records the new contents of whole blocks. The caller must exclude freezes, and other changes to these blocks.
    pub(crate) fn record_data(&self, first_block: u64, bytes: &[u8]) {
        self.record(|records| add_data(records, first_block, bytes));
    }

    /// Records zeroed blocks, under the same conditions as [`HoldClient::record_data`].
    pub(crate) fn record_zeros(&self, blocks: Range<u64>) {
        self.record(|records| add_zeros(records, blocks.start, (blocks.end - blocks.start) as u32));
    }

    /// Gives up the stream of a layer, which the next request tells the node.
    pub(crate) fn abandon(&self, layer: u64) {
        let mut unsent = self.unsent.lock();
        if unsent.layer == layer {
            *unsent = Batch::new(layer, None);
        }
    }

    /// Turns to a layer that has just become active, and returns the last batch of the one before. No write may be in
    /// progress.
    pub(crate) fn begin_layer(&self, layer: u64, streams: bool) -> Batch {
        let position = if streams && self.socket.is_some() { Some(0) } else { None };
        std::mem::replace(&mut self.unsent.lock(), Batch::new(layer, position))
    }

    /// Sends the last batch of a layer. Returns the position at which its stream ends, if the node has all of it.
    pub(crate) fn deliver(&self, batch: Batch) -> Option<u64> {
        let end = batch.end()?;
        self.send(Kind::Deliver, batch).ok().map(|_| end)
    }

    fn exchange(&self, socket: &Path, request: &[u8]) -> io::Result<[u8; REPLY_BYTES]> {
        let idle = self.idle.lock().pop();
        let mut stream = match idle {
            Some(stream) => stream,
            None => unix_socket::connect(socket)?,
        };
        let mut reply = [0; REPLY_BYTES];
        stream.write_all(request)?;
        stream.read_exact(&mut reply)?;
        self.idle.lock().push(stream);
        Ok(reply)
    }

    fn send(&self, kind: Kind, mut batch: Batch) -> io::Result<u64> {
        let Some(socket) = &self.socket else { return Ok(u64::MAX) };
        let Batch { layer, position, .. } = batch;
        let head = Head { kind, layer, position, records_bytes: batch.records_bytes() };
        batch.request[..HEAD_BYTES].copy_from_slice(&head.encode());
        let reply = self.exchange(socket, &batch.request);
        if !matches!(reply, Ok([.., 1])) {
            self.abandon(layer);
        }
        let [value @ .., _] = reply?;
        Ok(u64::from_le_bytes(value))
    }

    /// Sends a request with the records so far.
    fn ask(&self, kind: Kind) -> io::Result<u64> {
        let mut unsent = self.unsent.lock();
        let next = Batch::new(unsent.layer, unsent.end());
        let batch = std::mem::replace(&mut *unsent, next);
        drop(unsent);
        self.send(kind, batch)
    }

    /// Returns when a flush may complete. The flush must fail if the node cannot be told of it.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.ask(Kind::Flush).map(drop)
    }

    /// Waits until some of `wanted_bytes` may change, and returns how many: all of them, or whole blocks.
    ///
    /// # Errors
    /// [`POSTPONED`], or if the node does not answer.
    pub(crate) fn admit(&self, change: DiskChange, wanted_bytes: u64) -> io::Result<u64> {
        let (mut credit, kind) = match change {
            DiskChange::Data => (self.data_credit.lock(), Kind::AdmitData),
            DiskChange::Zeros => (self.zero_credit.lock(), Kind::AdmitZeros),
        };
        if credit.blocks == 0 {
            let granted_bytes = self.ask(kind)?;
            if granted_bytes == 0 {
                return Err(POSTPONED.into());
            }
            let blocks = (granted_bytes / DISK_BLOCK_BYTES).max(1);
            let price_min = if change == DiskChange::Zeros { blocks / DISCARDS_PER_GRANT_MAX } else { 0 };
            *credit = Credit { blocks, price_min };
        }
        let blocks = wanted_bytes.div_ceil(DISK_BLOCK_BYTES).min(credit.blocks);
        credit.blocks = credit.blocks.saturating_sub(blocks.max(credit.price_min));
        Ok(wanted_bytes.min(blocks * DISK_BLOCK_BYTES))
    }

    /// Takes the credit for a write of this many blocks, if that needs no wait.
    pub(crate) fn try_admit(&self, blocks: u64) -> bool {
        let Some(mut credit) = self.data_credit.try_lock().filter(|credit| credit.blocks >= blocks) else {
            return false;
        };
        credit.blocks -= blocks;
        true
    }

    /// The largest request that a new client is asked to send.
    pub(crate) fn request_bytes_max(&self) -> io::Result<u32> {
        Ok(self.ask(Kind::RequestBytesMax)?.min(NBD_REQUEST_BYTES_MAX.into()) as u32)
    }
}
