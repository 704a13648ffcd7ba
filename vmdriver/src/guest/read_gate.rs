//! Keeps the node from reading the guest's ports while a snapshot captures the paused VM.
//!
//! When a port's socket is full, QEMU waits for room and then completes the guest's queued output, even in a paused VM.
//! That changes both memory and the device state, which a snapshot captures at slightly different times.

use std::io;
use std::os::unix::net::UnixStream;

use parking_lot::{FairMutex, FairMutexGuard};
use rustix::net::{RecvFlags, recv};
use serde_json::json;

use crate::error::QmpError;
use crate::limits::QMP_COMMAND_TIMEOUT;
use crate::qmp::Client;

/// The turns of QEMU's main loop until a read has had its effect: the current turn ends, the next one notices the room
/// in the socket, and the third one writes. Each command needs a turn of its own.
const SETTLING_TURNS: usize = 3;

/// The gate of one VM's ports.
#[derive(Debug, Default)]
pub(crate) struct ReadGate {
    /// Whether a port has been read since the gate last settled. The gate is closed while this is locked.
    has_read: FairMutex<bool>,
}

impl ReadGate {
    /// Reads from a port, of which the caller is the only reader. Waits while the gate is closed.
    pub(crate) fn read(&self, socket: &UnixStream, buffer: &mut [u8]) -> io::Result<usize> {
        // Peeking waits for data as a read would, but makes no room in the socket and so needs no lock.
        recv(socket, &mut [0_u8; 1], RecvFlags::PEEK)?;
        let mut has_read = self.has_read.lock();
        *has_read = true;
        let (bytes, _) = recv(socket, buffer, RecvFlags::DONTWAIT)?;
        Ok(bytes)
    }

    /// Blocks reads until the guard is dropped.
    pub(crate) fn close(&self) -> ClosedGate<'_> {
        ClosedGate { has_read: self.has_read.lock() }
    }
}

/// A guard that keeps the ports unread.
pub(crate) struct ClosedGate<'a> {
    has_read: FairMutexGuard<'a, bool>,
}

impl ClosedGate<'_> {
    /// Whether QEMU has filled the room that earlier reads have made.
    pub(crate) fn is_settled(&self) -> bool {
        !*self.has_read
    }

    /// Lets QEMU fill the room that earlier reads have made.
    pub(crate) fn settle(&mut self, qmp: &mut Client) -> Result<(), QmpError> {
        if *self.has_read {
            for _ in 0..SETTLING_TURNS {
                qmp.execute("query-status", json!({}), QMP_COMMAND_TIMEOUT)?;
            }
            *self.has_read = false;
        }
        Ok(())
    }
}
