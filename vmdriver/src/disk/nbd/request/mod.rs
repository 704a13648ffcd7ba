//! Logic: parsing and validation of NBD requests.

use super::handshake::{Session, Violation};
use super::wire::{Errno, MAGIC_REQUEST, command, flag};
use crate::limits::NBD_REQUEST_BYTES_MAX;

/// Length of a request header.
pub(crate) const REQUEST_BYTES: usize = 28;

/// A request header. A write's data follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Request {
    flags: u16,
    command: u16,
    /// The client's request id, echoed in the reply.
    pub(crate) cookie: u64,
    /// Start of the range.
    pub(crate) offset: u64,
    /// Length of the range.
    pub(crate) bytes: u32,
}

/// A validated operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Read { in_one_chunk: bool },
    Write { durable: bool },
    Zero { durable: bool, allocate: bool },
    Trim { durable: bool },
    Flush,
    Cache,
    BlockStatus { one: bool },
    Disconnect,
}

impl Request {
    /// Parses a header.
    ///
    /// # Errors
    /// If the magic number is wrong or a write is too large. The stream cannot be parsed any further.
    pub(crate) fn parse(head: &[u8; REQUEST_BYTES]) -> Result<Self, Violation> {
        let [m0, m1, m2, m3, f0, f1, c0, c1, rest @ ..] = *head;
        if u32::from_be_bytes([m0, m1, m2, m3]) != MAGIC_REQUEST {
            return Err(Violation("a request without its magic number"));
        }
        let [k0, k1, k2, k3, k4, k5, k6, k7, rest @ ..] = rest;
        let [o0, o1, o2, o3, o4, o5, o6, o7, b0, b1, b2, b3] = rest;
        let request = Self {
            flags: u16::from_be_bytes([f0, f1]),
            command: u16::from_be_bytes([c0, c1]),
            cookie: u64::from_be_bytes([k0, k1, k2, k3, k4, k5, k6, k7]),
            offset: u64::from_be_bytes([o0, o1, o2, o3, o4, o5, o6, o7]),
            bytes: u32::from_be_bytes([b0, b1, b2, b3]),
        };
        if request.payload_bytes() > NBD_REQUEST_BYTES_MAX {
            return Err(Violation("a write exceeds the advertised maximum size"));
        }
        Ok(request)
    }

    /// The number of data bytes after the header.
    pub(crate) fn payload_bytes(&self) -> u32 {
        if self.command == command::WRITE { self.bytes } else { 0 }
    }

    /// The memory needed to execute the request.
    pub(crate) fn memory_bytes(&self) -> u32 {
        match self.command {
            command::READ | command::WRITE => self.bytes.min(NBD_REQUEST_BYTES_MAX),
            _ => 0,
        }
    }

    /// Validates the request and returns its operation.
    ///
    /// # Errors
    /// The error to send to the client.
    pub(crate) fn action(&self, session: Session, disk_bytes: u64) -> Result<Action, Errno> {
        let (action, allowed) = self.kind()?;
        if self.flags & !allowed != 0 {
            return Err(Errno::Invalid);
        }
        if matches!(action, Action::Disconnect | Action::Flush) {
            return Ok(action);
        }
        let end = self.offset.checked_add(u64::from(self.bytes)).ok_or(Errno::Invalid)?;
        if end > disk_bytes {
            let grows = matches!(action, Action::Write { .. } | Action::Zero { .. });
            return Err(if grows { Errno::NoSpace } else { Errno::Invalid });
        }
        match action {
            Action::Read { .. } if self.bytes > NBD_REQUEST_BYTES_MAX => Err(Errno::Overflow),
            Action::Read { in_one_chunk: true } if !session.structured => Err(Errno::Invalid),
            Action::BlockStatus { .. } if !session.block_status || self.bytes == 0 => Err(Errno::Invalid),
            // Allocated zeros have to be written out, which is not fast.
            Action::Zero { allocate: true, .. } if self.has(flag::FAST_ZERO) => Err(Errno::NotSupported),
            _ => Ok(action),
        }
    }

    fn kind(&self) -> Result<(Action, u16), Errno> {
        let durable = self.has(flag::FUA);
        Ok(match self.command {
            // A client may set FUA on any command, even where it has no effect.
            command::READ => {
                let in_one_chunk = self.has(flag::DONT_FRAGMENT);
                (Action::Read { in_one_chunk }, flag::DONT_FRAGMENT | flag::FUA)
            }
            command::WRITE => (Action::Write { durable }, flag::FUA),
            command::DISCONNECT => (Action::Disconnect, u16::MAX),
            command::FLUSH => (Action::Flush, flag::FUA),
            command::TRIM => (Action::Trim { durable }, flag::FUA),
            command::CACHE => (Action::Cache, flag::FUA),
            command::WRITE_ZEROES => {
                let allocate = self.has(flag::NO_HOLE);
                (Action::Zero { durable, allocate }, flag::FUA | flag::NO_HOLE | flag::FAST_ZERO)
            }
            command::BLOCK_STATUS => {
                let one = self.has(flag::REQUEST_ONE);
                (Action::BlockStatus { one }, flag::REQUEST_ONE | flag::FUA)
            }
            _ => return Err(Errno::Invalid),
        })
    }

    fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }
}

#[cfg(test)]
mod tests;
