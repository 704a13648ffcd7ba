//! Logic: the client's end of a TCP connection with the guest (RFC 9293).
//!
//! The link is local and keeps frames in order. It loses them only at a pause, a restore or an overflow. So there is no
//! congestion control, no reordering, no selective acknowledgment and no TIME-WAIT, and a loss is repaired by sending
//! everything again from there. Positions count from the first byte after the SYN, and a FIN occupies one.

use serde::{Deserialize, Serialize};
use smoltcp::wire::{TcpControl, TcpRepr, TcpSeqNumber};

use crate::address::Ends;
use crate::frame::Frames;
use crate::limits::{ATTEMPTS_MAX, MTU, RETRANSMIT_MS, RETRANSMIT_MS_MAX, SILENT_ATTEMPTS_MAX};
use crate::message::{Ending, OFFSET_MAX};
use crate::queue::{Buffer, checksum};

/// The scale of the window that is offered to the guest (RFC 7323).
pub(crate) const SCALE: u8 = 6;

/// The segment sizes that are used, whatever the guest asks for.
const SEGMENT_BYTES: std::ops::RangeInclusive<u16> = 64..=MTU - 60;

/// The duplicate acknowledgments that signal a loss.
const DUPLICATES: u8 = 3;

/// How far a connection starts beyond the end of an earlier one that the guest still has.
const REUSE_GAP: u32 = 1 << 16;

/// How far in the past a segment starts that must not pass for the answer to a SYN cookie.
const COOKIE_GAP: u64 = 16;

/// How the guest has reacted to an open connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contact {
    /// The guest has sent only what may be a SYN cookie. If its backlog was full, it has no trace of the connection,
    /// and only a segment at position 0 can still establish it.
    Cookie,
    Established,
    /// The guest's firewall has rejected a segment since the guest last sent one.
    Rejected,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    Connecting,
    Open,
    /// The guest has not yet shown that it has forgotten the connection.
    Resetting,
    Closed(Ending),
}

/// What a snapshot holds of a connection's TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TcpState {
    pub(crate) ends: Ends,
    pub(crate) phase: Phase,
    /// The sequence numbers of position 0, of the input and of the output.
    input_base: u32,
    output_base: u32,
    segment_bytes: u16,
    /// The scale of the guest's window. Without one, neither window is scaled.
    scale: Option<u8>,
    guest_window: u32,
    /// The positions that the guest has acknowledged, and that it may have seen.
    pub(crate) acknowledged: u64,
    sent: u64,
    /// The position of the client's FIN.
    input_end: Option<u64>,
    /// The bytes of output, and whether the guest's FIN follows them.
    pub(crate) received: u64,
    pub(crate) has_output_end: bool,
}

impl TcpState {
    /// The bytes of input that the guest has.
    pub(crate) fn taken(&self) -> u64 {
        self.acknowledged.min(self.input_end.unwrap_or(u64::MAX))
    }

    /// Without timestamps, a cookie from Linux has no room for a window scale.
    fn initial_contact(&self) -> Contact {
        let is_unused = self.acknowledged == 0 && self.received == 0 && !self.has_output_end;
        if self.phase == Phase::Open && self.scale.is_none() && is_unused {
            Contact::Cookie
        } else {
            Contact::Established
        }
    }

    pub(crate) fn is_valid(&self) -> bool {
        let is_ordered = self.acknowledged <= self.sent
            && self.sent <= self.input_end.map_or(OFFSET_MAX, |end| end.min(OFFSET_MAX) + 1);
        is_ordered
            && self.received <= OFFSET_MAX
            && SEGMENT_BYTES.contains(&self.segment_bytes)
            && self.scale.is_none_or(|scale| scale <= 14)
    }
}

#[derive(Debug)]
pub(crate) struct Tcp {
    pub(crate) state: TcpState,
    /// Input that the guest has not acknowledged. It is not saved: the entry node sends it again.
    input: Buffer,
    /// Whether the current tunnel has delivered the end of the input. A merged service may withhold it.
    has_input_end: bool,
    /// The position to send next. It is less than `sent` after a loss.
    next: u64,
    /// When to retransmit or probe.
    pub(crate) due_ms: Option<u64>,
    /// The timeouts since the guest last made progress.
    pub(crate) attempts: u8,
    /// The timeouts since the guest last sent any segment.
    silent_attempts: u16,
    contact: Contact,
    /// While this is set, the SYNs come from this canary instead of the client.
    pub(crate) canary: Option<Ends>,
    duplicates: u8,
    /// The end of what was in flight at the last loss. Duplicates up to there are echoes of the retransmission.
    recovered: u64,
    acks_owed: u8,
    /// The end of the window that the guest was last offered.
    offered: u64,
}

fn sequence(base: u32, position: u64) -> TcpSeqNumber {
    TcpSeqNumber(base.wrapping_add(position as u32) as i32)
}

/// How far `number` is ahead of `reference`.
fn distance(number: TcpSeqNumber, reference: TcpSeqNumber) -> i64 {
    number.0.wrapping_sub(reference.0).into()
}

fn segment(ends: Ends, control: TcpControl, seq_number: TcpSeqNumber) -> TcpRepr<'static> {
    TcpRepr {
        src_port: ends.client.port(),
        dst_port: ends.guest.port(),
        control,
        seq_number,
        ack_number: None,
        window_len: 0,
        window_scale: None,
        max_seg_size: None,
        sack_permitted: false,
        sack_ranges: [None; 3],
        timestamp: None,
        payload: &[],
    }
}

/// Answers a segment that belongs to no connection.
pub(crate) fn refuse(ends: Ends, from_guest: &TcpRepr<'_>, frames: &mut Frames) {
    let end = sequence(from_guest.seq_number.0 as u32, from_guest.segment_len() as u64);
    let reset = match from_guest.ack_number {
        _ if from_guest.control == TcpControl::Rst => return,
        Some(number) => segment(ends, TcpControl::Rst, number),
        None => TcpRepr { ack_number: Some(end), ..segment(ends, TcpControl::Rst, TcpSeqNumber(0)) },
    };
    frames.tcp(ends, &reset);
}

impl Tcp {
    pub(crate) fn connect(ends: Ends, input_base: u32) -> Self {
        Self::restore(TcpState {
            ends,
            phase: Phase::Connecting,
            input_base,
            output_base: 0,
            segment_bytes: 536,
            scale: None,
            guest_window: 0,
            acknowledged: 0,
            sent: 0,
            input_end: None,
            received: 0,
            has_output_end: false,
        })
    }

    pub(crate) fn restore(state: TcpState) -> Self {
        let (input, next) = (Buffer::at(state.taken()), state.acknowledged);
        Self {
            state,
            input,
            has_input_end: false,
            next,
            due_ms: None,
            attempts: 0,
            silent_attempts: 0,
            contact: state.initial_contact(),
            canary: None,
            duplicates: 0,
            recovered: 0,
            acks_owed: 0,
            offered: 0,
        }
    }

    /// Starts the handshake over with other ends.
    pub(crate) const fn redirect(&mut self, ends: Ends) {
        (self.state.ends, self.state.phase, self.due_ms, self.attempts) = (ends, Phase::Connecting, None, 0);
        self.canary = None;
    }

    /// Handles an ICMP error that quotes a segment with this sequence number.
    pub(crate) fn reject(&mut self, number: TcpSeqNumber) {
        match self.state.phase {
            Phase::Connecting if number + 1 == sequence(self.state.input_base, 0) => {
                self.close(Ending::Refused)
            }
            // An open connection outlasts the reload of a firewall.
            Phase::Open if self.contact == Contact::Established => self.contact = Contact::Rejected,
            _ => {}
        }
    }

    /// Queues input, of which it may have some. Returns false if that would leave a gap or pass the end.
    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) -> bool {
        let Some(known) = self.input.end().checked_sub(offset) else { return false };
        if self.state.input_end.is_some_and(|end| offset + bytes.len() as u64 > end) {
            return false;
        }
        if matches!(self.state.phase, Phase::Connecting | Phase::Open) {
            self.input.append(bytes.get(known as usize..).unwrap_or(&[]));
        } else {
            self.input.discard(offset + bytes.len() as u64);
        }
        true
    }

    /// Ends the input. Returns false unless all of it has been queued.
    pub(crate) fn shut_down(&mut self, offset: u64) -> bool {
        self.has_input_end = offset == self.input.end()
            && (self.state.input_end.is_some() || self.state.sent <= offset)
            && *self.state.input_end.get_or_insert(offset) == offset;
        self.has_input_end
    }

    /// Forgets the input that the guest has not acknowledged.
    pub(crate) fn drop_input(&mut self) {
        (self.input, self.next) = (Buffer::at(self.state.taken()), self.state.acknowledged);
        self.has_input_end = false;
    }

    /// Makes the guest forget the connection.
    pub(crate) fn abort(&mut self) {
        if matches!(self.state.phase, Phase::Connecting | Phase::Open) {
            (self.state.phase, self.due_ms, self.attempts) = (Phase::Resetting, None, 0);
        }
        self.drop_input();
    }

    pub(crate) const fn close(&mut self, ending: Ending) {
        if !matches!(self.state.phase, Phase::Closed(_)) {
            (self.state.phase, self.due_ms) = (Phase::Closed(ending), None);
        }
    }

    /// Handles a segment from the guest. Returns the new output, at most `room` bytes.
    pub(crate) fn receive<'a>(
        &mut self,
        from_guest: &TcpRepr<'a>,
        room: u64,
        frames: &mut Frames,
    ) -> &'a [u8] {
        let is_reset = from_guest.control == TcpControl::Rst;
        self.silent_attempts = 0;
        match (self.state.phase, from_guest.ack_number) {
            (Phase::Connecting, _) => self.handshake(from_guest, frames),
            (Phase::Open | Phase::Resetting, _) if is_reset => self.close(Ending::Reset),
            (Phase::Open, _) if from_guest.control == TcpControl::Syn => self.acks_owed = 1,
            (Phase::Open, Some(number)) => {
                if self.contact == Contact::Cookie {
                    self.due_ms = None;
                    self.attempts = 0;
                }
                self.contact = Contact::Established;
                let output =
                    if self.acknowledge(from_guest, number) { self.accept(from_guest, room) } else { &[] };
                let state = &self.state;
                if state.has_output_end && state.input_end.is_some_and(|end| state.acknowledged > end) {
                    self.close(Ending::Finished);
                }
                return output;
            }
            (Phase::Open, None) => {}
            (Phase::Closed(Ending::Finished), _) if is_reset || from_guest.segment_len() == 0 => {}
            // The guest repeats output. A reset could destroy input that its application has not read yet.
            (Phase::Closed(Ending::Finished), _) if from_guest.control != TcpControl::Syn => {
                self.acks_owed = 1
            }
            (Phase::Resetting | Phase::Closed(_), _) => refuse(self.state.ends, from_guest, frames),
        }
        &[]
    }

    fn handshake(&mut self, from_guest: &TcpRepr<'_>, frames: &mut Frames) {
        let state = &mut self.state;
        let Some(number) = from_guest.ack_number else { return };
        let is_answer = number == sequence(state.input_base, 0);
        if from_guest.control == TcpControl::Rst {
            if is_answer {
                self.close(Ending::Refused);
            }
        } else if from_guest.control == TcpControl::Syn && is_answer {
            let wanted = from_guest.max_seg_size.unwrap_or(state.segment_bytes);
            state.segment_bytes = wanted.clamp(*SEGMENT_BYTES.start(), *SEGMENT_BYTES.end());
            state.output_base = (from_guest.seq_number.0 as u32).wrapping_add(1);
            (state.scale, state.guest_window) = (from_guest.window_scale, from_guest.window_len.into());
            (state.phase, self.due_ms, self.attempts, self.acks_owed) = (Phase::Open, None, 0, 1);
            self.contact = state.initial_contact();
        } else {
            // The guest has an earlier connection with these ends. The reset removes it, and the SYN follows.
            refuse(state.ends, from_guest, frames);
            self.due_ms = self.due_ms.map(|due_ms| if self.attempts < DUPLICATES { 0 } else { due_ms });
            // TIME-WAIT may ignore resets (RFC 1337), but yields to a SYN with a later number (RFC 1122).
            if from_guest.control != TcpControl::Syn {
                state.input_base = (number.0 as u32).wrapping_add(REUSE_GAP);
            }
        }
    }

    /// Returns false if the segment acknowledges what was never sent.
    fn acknowledge(&mut self, from_guest: &TcpRepr<'_>, number: TcpSeqNumber) -> bool {
        let state = &mut self.state;
        let Ok(count) = u64::try_from(distance(number, sequence(state.input_base, state.acknowledged)))
        else {
            return true;
        };
        if count > state.sent - state.acknowledged {
            return false;
        }
        let window = u32::from(from_guest.window_len) << state.scale.unwrap_or(0);
        let before = std::mem::replace(&mut state.guest_window, window);
        if count > 0 || (before == 0 && window > 0) {
            state.acknowledged += count;
            self.input.discard(state.taken());
            self.next = self.next.max(state.acknowledged);
            (self.due_ms, self.attempts, self.duplicates) = (None, 0, 0);
        } else if from_guest.segment_len() == 0 && window <= before && self.next > state.acknowledged {
            self.duplicates = self.duplicates.saturating_add(1);
            if self.duplicates == DUPLICATES && state.acknowledged >= self.recovered {
                (self.next, self.recovered) = (state.acknowledged, state.sent + 1);
            }
        }
        true
    }

    fn accept<'a>(&mut self, from_guest: &TcpRepr<'a>, room: u64) -> &'a [u8] {
        let state = &mut self.state;
        let expected = sequence(state.output_base, state.received + u64::from(state.has_output_end));
        let ahead = distance(from_guest.seq_number, expected);
        if ahead > 0 {
            self.acks_owed = DUPLICATES.min(self.acks_owed + u8::from(from_guest.segment_len() > 0));
            return &[];
        }
        // An empty segment from the past is a keepalive or a window probe.
        self.acks_owed = self.acks_owed.max(u8::from(ahead < 0 || from_guest.segment_len() > 0));
        let new = from_guest.payload.get(ahead.unsigned_abs() as usize..).filter(|_| !state.has_output_end);
        let Some(new) = new else { return &[] };
        let taken = &new[..new.len().min(room as usize)];
        state.received += taken.len() as u64;
        state.has_output_end = from_guest.control == TcpControl::Fin && taken.len() == new.len();
        taken
    }

    /// Sends what is due. `room` is the window to offer, and `flight` the limit on unacknowledged input. Returns false
    /// if the frames had no room for all of it.
    pub(crate) fn transmit(&mut self, now_ms: u64, room: u64, flight: u64, frames: &mut Frames) -> bool {
        let is_late = self.due_ms.take_if(|due_ms| *due_ms <= now_ms).is_some();
        self.attempts = self.attempts.saturating_add(is_late.into());
        self.silent_attempts = self.silent_attempts.saturating_add(is_late.into());
        let patience =
            if self.contact == Contact::Rejected { ATTEMPTS_MAX.into() } else { SILENT_ATTEMPTS_MAX };
        let (ends, base) = (self.state.ends, self.state.input_base);
        let is_waiting = match self.state.phase {
            Phase::Open if self.silent_attempts >= patience => {
                frames.tcp(ends, &segment(ends, TcpControl::Rst, sequence(base, self.state.sent)));
                self.close(Ending::Lost);
                false
            }
            Phase::Open if self.contact == Contact::Cookie => {
                self.send_input(is_late, room, flight, frames);
                if is_late && self.next == 0 {
                    self.answer_cookie(room, frames);
                }
                true
            }
            Phase::Open => self.send_input(is_late, room, flight, frames),
            Phase::Closed(_) => false,
            _ if self.attempts >= ATTEMPTS_MAX => {
                self.close(Ending::Refused);
                false
            }
            _ if self.due_ms.is_some() => true,
            Phase::Connecting => {
                self.send_syn(self.canary.unwrap_or(ends), room, frames);
                true
            }
            // The guest answers the probe with a reset if the first has worked, and else with the number that it wants.
            Phase::Resetting => {
                frames.tcp(ends, &segment(ends, TcpControl::Rst, sequence(base, self.state.sent)));
                self.probe(0, frames);
                true
            }
        };
        if self.state.phase == Phase::Open && room > 0 {
            // The window has opened by enough to be worth a frame.
            let left = self.offered.saturating_sub(self.state.received);
            let is_wider = room >= 2 * left && room - left >= u64::from(self.state.segment_bytes);
            self.acks_owed = self.acks_owed.max((is_wider && !self.state.has_output_end).into());
        }
        // A guest that has taken back its window ignores an acknowledgment from beyond it.
        let window_end = self.state.acknowledged + u64::from(self.state.guest_window);
        let position = if self.contact == Contact::Cookie { 0 } else { self.state.sent.min(window_end) };
        for _ in 0..std::mem::take(&mut self.acks_owed) {
            self.send(TcpControl::None, position, 0, room, frames);
        }
        self.due_ms = is_waiting.then(|| self.due_ms.unwrap_or_else(|| now_ms + self.wait_ms()));
        frames.has_room()
    }

    /// The time until the next retransmission. Repeated handshakes are spread out, because a burst that has overflowed
    /// the guest's backlog would do so each time.
    fn wait_ms(&self) -> u64 {
        let wait_ms = (RETRANSMIT_MS << self.attempts.min(8)).min(RETRANSMIT_MS_MAX);
        let is_handshake = self.state.phase == Phase::Connecting || self.contact == Contact::Cookie;
        if !is_handshake || self.attempts == 0 {
            return wait_ms;
        }
        let hash = checksum(self.attempts.into(), &self.state.ends.client.port().to_le_bytes());
        wait_ms * 3 / 4 + u64::from(hash) % (wait_ms / 2)
    }

    /// Sends this connection's SYN between the given ends.
    pub(crate) fn send_syn(&self, ends: Ends, room: u64, frames: &mut Frames) {
        let syn = TcpRepr {
            window_len: room.min(u16::MAX.into()) as u16,
            window_scale: Some(SCALE),
            max_seg_size: Some(*SEGMENT_BYTES.end()),
            ..segment(ends, TcpControl::Syn, sequence(self.state.input_base.wrapping_sub(1), 0))
        };
        frames.tcp(ends, &syn);
    }

    /// Repeats the last acknowledgment of the handshake, which the guest does not answer. In the end, a segment from
    /// the past draws out either an acknowledgment or a reset.
    fn answer_cookie(&mut self, room: u64, frames: &mut Frames) {
        let position = if self.attempts < ATTEMPTS_MAX { 0 } else { COOKIE_GAP.wrapping_neg() };
        self.send(TcpControl::None, position, 0, room, frames);
    }

    /// Returns whether it waits for an acknowledgment or for the guest's window.
    fn send_input(&mut self, is_late: bool, room: u64, flight: u64, frames: &mut Frames) -> bool {
        let TcpState { acknowledged, guest_window, input_end, segment_bytes, .. } = self.state;
        let (segment_bytes, input_end) = (u64::from(segment_bytes), input_end.filter(|_| self.has_input_end));
        if is_late {
            (self.next, self.recovered) = (acknowledged, self.state.sent + 1);
            if guest_window == 0 {
                self.probe(room, frames);
            }
        }
        // A guest that is merely slow is not sent everything twice.
        let flight = if self.attempts > 0 { segment_bytes } else { flight.max(2 * segment_bytes) };
        let limit = acknowledged + flight.min(guest_window.into());
        while self.next < limit && frames.has_room() {
            if self.contact == Contact::Cookie && self.next > 0 {
                break;
            }
            let ready = self.input.end().saturating_sub(self.next);
            let count = self.input.piece(self.next, segment_bytes as usize).len() as u64;
            let control = match count {
                0 if input_end == Some(self.next) => TcpControl::Fin,
                0 => break,
                // A sliver of a window is used only when nothing is in flight.
                _ if self.next + count > limit && self.next > acknowledged => break,
                _ if count == ready => TcpControl::Psh,
                _ => TcpControl::None,
            };
            let count = count.min(limit - self.next);
            self.send(control, self.next, count as usize, room, frames);
            self.next += count.max(1);
            self.state.sent = self.state.sent.max(self.next);
            self.acks_owed = if self.acks_owed == DUPLICATES { DUPLICATES } else { 0 };
        }
        self.next > acknowledged || self.input.len() > 0 || input_end == Some(acknowledged)
    }

    /// Sends a segment from the past, which the guest must answer.
    fn probe(&mut self, room: u64, frames: &mut Frames) {
        self.send(TcpControl::None, self.state.acknowledged.wrapping_sub(1), 0, room, frames);
    }

    fn send(&mut self, control: TcpControl, position: u64, count: usize, room: u64, frames: &mut Frames) {
        let state = &self.state;
        let scale = state.scale.map_or(0, |_| SCALE);
        let window_len = (room >> scale).min(u16::MAX.into()) as u16;
        self.offered =
            state.received + if window_len == u16::MAX { room } else { u64::from(window_len) << scale };
        let ack_number = Some(sequence(state.output_base, state.received + u64::from(state.has_output_end)));
        let header = segment(state.ends, control, sequence(state.input_base, position));
        frames.tcp(
            state.ends,
            &TcpRepr { ack_number, window_len, payload: self.input.piece(position, count), ..header },
        );
    }
}

#[cfg(test)]
impl TcpState {
    /// The one with the longest encoding.
    pub(crate) fn largest() -> Self {
        let address = ([u16::MAX; 8], u16::MAX).into();
        Self {
            ends: Ends { client: address, guest: address },
            phase: Phase::Closed(Ending::Lost),
            input_base: u32::MAX,
            output_base: u32::MAX,
            segment_bytes: u16::MAX,
            scale: Some(u8::MAX),
            guest_window: u32::MAX,
            acknowledged: u64::MAX,
            sent: u64::MAX,
            input_end: Some(u64::MAX),
            received: u64::MAX,
            has_output_end: true,
        }
    }
}
