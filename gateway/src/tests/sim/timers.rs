//! Gives smoltcp the retransmissions of Linux. It resends one segment per timeout, and waits far longer for that.

use smoltcp::socket::tcp::{Socket, State};
use smoltcp::wire::{TcpControl, TcpRepr, TcpSeqNumber};

use crate::address::Ends;
use crate::rig::{bare, from_guest, to_guest};

/// The least timeout of Linux.
const STALL_MS: u64 = 200;

#[derive(Debug, Default)]
pub(super) struct Timers {
    /// The last acknowledgment and window from either side.
    router: Option<(TcpSeqNumber, u16)>,
    guest: Option<(TcpSeqNumber, u16)>,
    stalled_ms: u64,
}

impl Timers {
    pub(super) fn received(&mut self, segment: &TcpRepr<'_>) {
        if let Some(number) = segment.ack_number.filter(|_| segment.control != TcpControl::Rst) {
            if self.router.is_none_or(|(before, _)| before != number) {
                self.stalled_ms = 0;
            }
            self.router = Some((number, segment.window_len));
        }
    }

    pub(super) fn sent(&mut self, segment: &TcpRepr<'_>) {
        // The window of a SYN is not scaled.
        let window = if segment.control == TcpControl::Syn { 1 } else { segment.window_len };
        self.guest = segment.ack_number.map(|number| (number, window)).or(self.guest);
    }

    /// After a stall, returns a window probe for the router, and the duplicate acknowledgments that make smoltcp
    /// retransmit.
    pub(super) fn expire(
        &mut self,
        socket: &Socket<'_>,
        ends: Ends,
        elapsed_ms: u64,
    ) -> Option<(Vec<u8>, [Vec<u8>; 5])> {
        let is_closing = matches!(socket.state(), State::FinWait1 | State::Closing | State::LastAck);
        let is_waiting = is_closing || (socket.may_send() && socket.send_queue() > 0);
        self.stalled_ms = if is_waiting { self.stalled_ms + elapsed_ms } else { 0 };
        let ((output, window), (input, guest_window)) =
            self.router.zip(self.guest).filter(|_| self.stalled_ms >= STALL_MS)?;
        self.stalled_ms = 0;
        let probe = TcpRepr { window_len: guest_window, ..bare(TcpControl::None, output - 1, Some(input)) };
        let duplicate = |window_len| {
            to_guest(ends, TcpRepr { window_len, ..bare(TcpControl::None, input, Some(output)) })
        };
        Some((from_guest(ends, probe), [window ^ 1, window, window, window, window].map(duplicate)))
    }
}
