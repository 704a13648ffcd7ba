//! Logic: one connection in a router: its TCP, the output that its entry node has not confirmed, and what of that may
//! leave.

use std::collections::VecDeque;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::limits::{TURN_BYTES, WINDOW_BYTES_MAX, WINDOW_BYTES_MIN};
use crate::message::{Ending, Open, ToEntry, TunnelError, put};
use crate::queue::Buffer;
use crate::tcp::{Phase, Tcp, TcpState};
use crate::window::{Backlog, Budget, Window};

/// The checkpoints that one connection awaits separately. The newest stands for further ones.
const MARKS_MAX: usize = 8;

/// A connection's entry node, as an index into the sessions, and its number there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) session: usize,
    pub(crate) number: u64,
}

/// What a snapshot holds of a connection, besides its output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// None once the entry node has forgotten it.
    pub(crate) owner: Option<Owner>,
    client: SocketAddr,
    pub(crate) tcp: TcpState,
    /// The output that the entry node has confirmed, and its checksum.
    pub(crate) confirmed: u64,
    checksum: u32,
    credit: u64,
}

/// All that the entry node can learn of a connection, at one instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Mark {
    taken: u64,
    output: u64,
    has_end: bool,
    ending: Option<Ending>,
}

/// A connection's state on the current tunnel.
#[derive(Debug)]
struct Attachment {
    /// The marks that wait for a commit, with their tickets.
    marks: VecDeque<(u64, Mark)>,
    marked: Mark,
    released: Mark,
    told: Mark,
    window: Window,
    backlog: Backlog,
}

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) owner: Option<Owner>,
    pub(crate) client: SocketAddr,
    pub(crate) tcp: Tcp,
    pub(crate) output: Buffer,
    checksum: u32,
    credit: u64,
    attachment: Option<Attachment>,
    /// Whether its last bytes went to the guest.
    pub(crate) is_unanswered: bool,
    pub(crate) opened_ms: u64,
    /// Whether the handshake uses IPv4 because the guest seems to have lost its IPv6 address.
    pub(crate) is_ipv6_unheard: bool,
    /// Whether the image has this connection in its slot, and not an earlier one.
    pub(crate) is_saved: bool,
}

impl Connection {
    pub(crate) fn new(owner: Owner, client: SocketAddr, tcp: Tcp, opened_ms: u64) -> Self {
        let (owner, output) = (Some(owner), Buffer::at(0));
        Self {
            owner,
            client,
            tcp,
            output,
            checksum: 0,
            credit: 0,
            attachment: None,
            is_unanswered: false,
            opened_ms,
            is_ipv6_unheard: false,
            is_saved: false,
        }
    }

    pub(crate) fn restore(record: Record, output: Buffer) -> Self {
        let Record { owner, client, tcp, checksum, credit, .. } = record;
        let tcp = Tcp::restore(tcp);
        Self {
            owner,
            client,
            tcp,
            output,
            checksum,
            credit,
            attachment: None,
            is_unanswered: false,
            opened_ms: 0,
            is_ipv6_unheard: false,
            is_saved: true,
        }
    }

    pub(crate) const fn record(&self) -> Record {
        let Self { owner, client, checksum, credit, .. } = *self;
        Record { owner, client, tcp: self.tcp.state, confirmed: self.output.start(), checksum, credit }
    }

    pub(crate) const fn is_attached(&self) -> bool {
        self.attachment.is_some()
    }

    /// The output that the entry node has room for.
    pub(crate) fn room(&self) -> u64 {
        self.credit.min(self.output.start() + WINDOW_BYTES_MAX).saturating_sub(self.output.end())
    }

    /// The part of [`Connection::room`] that the guest is offered.
    pub(crate) fn offer(&self) -> u64 {
        let limit =
            self.attachment.as_ref().map_or(WINDOW_BYTES_MIN, |attachment| attachment.backlog.limit());
        self.room().min(limit.saturating_sub(self.output.len() as u64))
    }

    /// Continues on a new tunnel. Returns false unless this state has produced exactly what the entry node has
    /// received, and needs no input that the entry node withholds.
    pub(crate) fn attach(&mut self, open: &Open) -> bool {
        let state = self.tcp.state;
        let is_consistent = (self.output.start()..=self.output.end()).contains(&open.received)
            && self.output.checksum(self.checksum, open.received) == open.checksum
            && (!open.has_end || (state.has_output_end && open.received == state.received))
            && open.required <= state.acknowledged;
        if is_consistent {
            (self.checksum, self.credit) = (open.checksum, open.credit);
            self.output.discard(open.received);
            let told = Mark { output: open.received, has_end: open.has_end, ..Mark::default() };
            let (window, backlog) = (Window::at(state.taken()), Backlog::at(open.received));
            self.attachment = Some(Attachment {
                marks: VecDeque::new(),
                marked: told,
                released: told,
                told,
                window,
                backlog,
            });
        }
        is_consistent
    }

    /// The tunnel has ended. The guest gets no further input until the next one resumes the connection.
    pub(crate) fn detach(&mut self, budget: &mut Budget) {
        self.attachment.take().iter_mut().for_each(|attachment| attachment.window.give_back(budget));
        self.tcp.drop_input();
        self.is_unanswered = false;
    }

    /// The entry node has forgotten the connection, or is gone.
    pub(crate) fn abandon(&mut self, budget: &mut Budget) {
        self.detach(budget);
        self.tcp.abort();
        self.output.discard(self.output.end());
        self.owner = None;
    }

    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), TunnelError> {
        let credit = self.attachment.as_ref().map_or(0, |attachment| attachment.window.credit());
        let is_allowed = offset.checked_add(bytes.len() as u64).is_some_and(|end| end <= credit);
        self.is_unanswered = offset.saturating_add(bytes.len() as u64) > self.tcp.state.taken();
        if is_allowed && self.tcp.write(offset, bytes) { Ok(()) } else { Err(TunnelError::Violation) }
    }

    pub(crate) fn confirm(&mut self, received: u64, credit: u64, now_ms: u64) -> Result<(), TunnelError> {
        let attachment = self.attachment.as_mut().filter(|attachment| received <= attachment.told.output);
        attachment.ok_or(TunnelError::Violation)?.backlog.confirm(received, now_ms);
        (self.checksum, self.credit) = (self.output.checksum(self.checksum, received), credit);
        self.output.discard(received);
        Ok(())
    }

    /// Takes a ticket if there is something to tell. Consumed input alone counts only once it narrows the window, so
    /// that a request causes no checkpoint before its reply does.
    pub(crate) fn mark(&mut self, ticket: &mut dyn FnMut() -> u64) -> Option<u64> {
        let (attachment, state) = (self.attachment.as_mut()?, &self.tcp.state);
        let ending = if let Phase::Closed(ending) = state.phase { Some(ending) } else { None };
        let mark =
            Mark { taken: state.taken(), output: state.received, has_end: state.has_output_end, ending };
        let before = attachment.marked;
        let has_news = Mark { taken: before.taken, ..mark } != before;
        let window =
            attachment.window.credit().saturating_sub(before.taken).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        // After a resumption the entry node has only the least window, from where its input starts.
        let enough = if attachment.told.taken == 0 { WINDOW_BYTES_MIN } else { window } / 4;
        if !has_news && mark.taken - before.taken < enough {
            return None;
        }
        self.is_unanswered &= !has_news;
        let ticket = ticket();
        let is_merged = attachment.marks.back().is_some_and(|(last, _)| *last == ticket);
        if is_merged || attachment.marks.len() == MARKS_MAX {
            attachment.marks.pop_back();
        }
        attachment.marks.push_back((ticket, mark));
        attachment.marked = mark;
        Some(ticket)
    }

    /// Releases the marks with a ticket up to this one. Returns the next ticket that it waits for.
    pub(crate) fn release(&mut self, released: u64) -> Option<u64> {
        let attachment = self.attachment.as_mut()?;
        while let Some(&(ticket, mark)) = attachment.marks.front() {
            if ticket > released {
                return Some(ticket);
            }
            attachment.marks.pop_front();
            attachment.released = mark;
        }
        None
    }

    pub(crate) fn has_released(&self) -> bool {
        self.attachment.as_ref().is_some_and(|attachment| attachment.told != attachment.released)
    }

    /// Appends one turn's messages for the entry node. Returns whether they include output.
    pub(crate) fn tell(&mut self, budget: &mut Budget, out: &mut Vec<u8>) -> bool {
        let (Some(Attachment { released, told, window, .. }), Some(Owner { number, .. })) =
            (&mut self.attachment, self.owner)
        else {
            return false;
        };
        if told.taken < released.taken {
            told.taken = released.taken;
            window.advance(released.taken, budget);
            put(out, &ToEntry::Progress { number, released: released.taken, credit: window.credit() }, &[]);
        }
        let piece = self.output.piece(told.output, TURN_BYTES.min((released.output - told.output) as usize));
        if !piece.is_empty() {
            put(out, &ToEntry::Data { number }, piece);
            told.output += piece.len() as u64;
        }
        if told.output == released.output {
            if released.has_end && !told.has_end {
                put(out, &ToEntry::End { number }, &[]);
            }
            if let Some(ending) = released.ending.filter(|_| told.ending.is_none()) {
                put(out, &ToEntry::Closed { number, ending }, &[]);
            }
            *told = *released;
        }
        !piece.is_empty()
    }
}

#[cfg(test)]
impl Record {
    /// The one with the longest encoding.
    pub(crate) fn largest() -> Self {
        let (owner, tcp) = (Some(Owner { session: usize::MAX, number: u64::MAX }), TcpState::largest());
        Self {
            owner,
            client: tcp.ends.client,
            tcp,
            confirmed: u64::MAX,
            checksum: u32::MAX,
            credit: u64::MAX,
        }
    }
}
