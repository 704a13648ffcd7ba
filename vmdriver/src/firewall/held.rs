//! Logic: which of the guest's frames wait for a checkpoint, and the queue in which they wait.

use std::collections::VecDeque;

use super::packet::{Kind, classify};
use super::stream::Stream;
use crate::limits::{FIREWALL_HELD_BYTES_MAX, FIREWALL_QUEUE_BYTES_MAX};

/// What a frame costs besides its bytes, so that the limit also bounds the number of short frames.
const OVERHEAD_BYTES: usize = 64;

/// A set of TCP ports.
#[derive(Debug)]
struct Ports([u64; 1_024]);

impl Default for Ports {
    fn default() -> Self {
        Self([0; 1_024])
    }
}

impl Ports {
    fn insert(&mut self, port: u16) {
        self.0[usize::from(port / 64)] |= 1 << (port % 64);
    }

    fn contains(&self, port: u16) -> bool {
        self.0[usize::from(port / 64)] & 1 << (port % 64) != 0
    }
}

/// The frames that wait, oldest first.
///
/// A connection that the guest opens to the router can look like a forwarded one after its SYN: its own port may be
/// forwarded, now or later. The ports of every such SYN are therefore remembered for as long as QEMU runs, which no
/// connection outlasts. A forwarded connection that matches both by chance merely waits twice.
#[derive(Debug, Default)]
pub(super) struct Held {
    frames: VecDeque<(u64, Vec<u8>)>,
    bytes: usize,
    opened_from: Ports,
    opened_to: Ports,
    /// Whether the guest may have opened a connection to the router with unknown ports.
    has_opened_unknown: bool,
}

impl Held {
    /// Returns whether the frame may leave at once. Otherwise it is queued with a ticket, or dropped if there is no
    /// room. `forwarded` lists the guest's forwarded ports.
    pub(super) fn admit(&mut self, frame: &[u8], forwarded: &[u16], ticket: impl FnOnce() -> u64) -> bool {
        let is_exempt = self.observe(frame, forwarded);
        if !is_exempt && self.bytes + frame.len() + OVERHEAD_BYTES <= FIREWALL_HELD_BYTES_MAX {
            self.bytes += frame.len() + OVERHEAD_BYTES;
            self.frames.push_back((ticket(), frame.to_vec()));
        }
        is_exempt
    }

    /// Remembers a connection that the frame opens, and returns whether the frame needs no ticket.
    pub(super) fn observe(&mut self, frame: &[u8], forwarded: &[u16]) -> bool {
        match classify(frame) {
            Kind::Local => return true,
            Kind::Segment { from, to } => {
                let is_opened = self.opened_from.contains(from) && self.opened_to.contains(to);
                if forwarded.contains(&from) && !is_opened && !self.has_opened_unknown {
                    return true;
                }
            }
            Kind::Opening { from, to } => {
                self.opened_from.insert(from);
                self.opened_to.insert(to);
            }
            Kind::UnknownSegment => self.has_opened_unknown = true,
            Kind::Other => {}
        }
        false
    }

    /// Whether the oldest frame may leave.
    pub(super) fn is_due(&self, released: u64) -> bool {
        self.frames.front().is_some_and(|(ticket, _)| *ticket <= released)
    }

    /// Moves released frames to the stream's output. About half of that stays free for frames that do not wait.
    pub(super) fn release(&mut self, released: u64, stream: &mut Stream) {
        while self.is_due(released) && stream.output.len() < FIREWALL_QUEUE_BYTES_MAX / 2 {
            if let Some((_, frame)) = self.frames.pop_front() {
                self.bytes -= frame.len() + OVERHEAD_BYTES;
                stream.append(&frame);
            }
        }
    }
}
