//! Logic: one connection at its entry node.

use std::net::SocketAddr;

use crate::limits::{TURN_BYTES, WINDOW_BYTES_MAX, WINDOW_BYTES_MIN};
use crate::message::{Ending, OFFSET_MAX, Open, ToRouter, TunnelError, put};
use crate::queue::{Buffer, checksum};
use crate::window::{Budget, Window};

/// The input that is kept after the guest has taken it, until output follows. An asynchronous service may be restored
/// to a state without it.
const REPLAY_BYTES: u64 = WINDOW_BYTES_MIN;

#[derive(Debug)]
pub(super) struct Client {
    address: SocketAddr,
    guest_port: u16,
    pub(super) input: Buffer,
    pub(super) has_input_end: bool,
    /// The input that the guest has, and up to where the router accepts more.
    released: u64,
    credit: u64,
    /// The input that any router was sent, and that of it which must not be processed by another. The end
    /// counts as one byte.
    exposed: u64,
    required: u64,
    /// Output that the client has not read.
    pub(super) output: Buffer,
    checksum: u32,
    pub(super) has_output_end: bool,
    pub(super) window: Window,
    pub(super) ending: Option<Ending>,
    /// The client has gone after an orderly close, but the guest may still lack some of its input.
    pub(super) is_lingering: bool,
    /// The client has sent something since the last output, or has had none.
    pub(super) is_waiting: bool,
    told: Told,
}

/// What the current tunnel has been sent.
#[derive(Debug, Default)]
struct Told {
    input: u64,
    has_end: bool,
    received: u64,
    credit: u64,
}

impl Client {
    pub(super) fn new(address: SocketAddr, guest_port: u16) -> Self {
        Self {
            address,
            guest_port,
            input: Buffer::default(),
            has_input_end: false,
            released: 0,
            credit: WINDOW_BYTES_MIN,
            exposed: 0,
            required: 0,
            output: Buffer::default(),
            checksum: 0,
            has_output_end: false,
            window: Window::at(0),
            ending: None,
            is_lingering: false,
            is_waiting: true,
            told: Told::default(),
        }
    }

    /// The input that it can take now.
    pub(super) fn room(&self) -> usize {
        self.credit.saturating_sub(self.input.end()) as usize
    }

    /// What was sent so far may take effect in a branch that is merged later.
    pub(super) const fn forbid_replay(&mut self) {
        self.required = self.exposed;
    }

    /// Starts over on a new tunnel.
    pub(super) fn open(&mut self, number: u64, out: &mut Vec<u8>) {
        let (start, received, credit) = (self.input.start(), self.output.end(), self.window.credit());
        (self.released, self.credit) = (start, start + WINDOW_BYTES_MIN);
        self.told = Told { input: start, has_end: false, received, credit };
        let Self { address: client, guest_port, checksum, has_output_end: has_end, .. } = *self;
        let required = self.required.max(start);
        let open = Open { number, client, guest_port, received, checksum, has_end, credit, required };
        put(out, &ToRouter::Open(open), &[]);
    }

    /// Appends one turn's messages for the router. Returns whether more may follow.
    pub(super) fn tell(&mut self, number: u64, out: &mut Vec<u8>) -> bool {
        let (received, credit, told) = (self.output.end(), self.window.credit(), &mut self.told);
        if received > told.received || credit >= told.credit + WINDOW_BYTES_MIN / 4 {
            (told.received, told.credit) = (received, credit);
            put(out, &ToRouter::Confirm { number, received, credit }, &[]);
        }
        told.input = told.input.max(self.released);
        let piece =
            self.input.piece(told.input, TURN_BYTES.min(self.credit.saturating_sub(told.input) as usize));
        if !piece.is_empty() {
            put(out, &ToRouter::Data { number, offset: told.input }, piece);
            told.input += piece.len() as u64;
            self.exposed = self.exposed.max(told.input);
        }
        if self.has_input_end && !told.has_end && told.input == self.input.end() {
            told.has_end = true;
            self.exposed = told.input + 1;
            put(out, &ToRouter::End { number, offset: told.input }, &[]);
        }
        !piece.is_empty()
    }

    pub(super) fn progress(&mut self, released: u64, credit: u64) -> Result<(), TunnelError> {
        if released > self.input.end() || credit > OFFSET_MAX {
            return Err(TunnelError::Violation);
        }
        self.released = self.released.max(released);
        self.credit = credit.min(self.released + WINDOW_BYTES_MAX);
        self.input.discard(self.released.saturating_sub(REPLAY_BYTES));
        Ok(())
    }

    pub(super) fn receive(&mut self, bytes: &[u8]) -> Result<(), TunnelError> {
        if self.has_output_end || self.output.end() + bytes.len() as u64 > self.window.credit() {
            return Err(TunnelError::Violation);
        }
        self.output.append(bytes);
        self.is_waiting = false;
        self.checksum = checksum(self.checksum, bytes);
        self.input.discard(self.released);
        Ok(())
    }

    /// Moves output into the buffer. Returns its length, and whether the router should hear of the room.
    pub(super) fn read(&mut self, buffer: &mut [u8], budget: &mut Budget) -> (usize, bool) {
        let piece = self.output.piece(self.output.start(), buffer.len());
        let count = piece.len();
        buffer[..count].copy_from_slice(piece);
        self.output.discard(self.output.start() + count as u64);
        self.window.advance(self.output.start(), budget);
        (count, self.window.credit() >= self.told.credit + WINDOW_BYTES_MIN / 4)
    }
}
