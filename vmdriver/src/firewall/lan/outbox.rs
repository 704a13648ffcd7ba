//! Logic: which of a guest's frames may enter the LAN, and when.
//!
//! Every frame tells the switches where the guest is. A commit proves that this node was the primary after the frame's
//! ticket was taken, but that proof ages: the node may have been frozen or cut off since. A frame with an old ticket
//! therefore needs a further commit, which a deposed primary never gets.

use std::collections::VecDeque;

use crate::limits::FIREWALL_HELD_BYTES_MAX;
use crate::spec::{MacAddress, OutputHold};

/// The age up to which a ticket proves leadership. A failover with the default timing takes longer.
const FRESH_MS: u64 = 1_000;

/// What a frame costs besides its bytes, so that the limit also bounds the number of short frames.
const OVERHEAD_BYTES: usize = 64;

/// The types of IPv4, ARP, IPv6, Wake-on-LAN and RARP. Other protocols, such as spanning tree, flow control and 802.1X,
/// could make the switch close the host's port, and a VLAN tag would lead to a network without consent.
const ETHER_TYPES: [u16; 5] = [0x0800, 0x0806, 0x86dd, 0x0842, 0x8035];

struct Waiting {
    frame: Vec<u8>,
    ticket: u64,
    ticket_ms: u64,
}

pub(super) struct Outbox {
    mac: MacAddress,
    waiting: VecDeque<Waiting>,
    bytes: usize,
    /// The age that is accepted now. It grows while all commits are slow, because no frame would leave otherwise.
    age_ms_max: u64,
}

impl Outbox {
    pub(super) const fn new(mac: MacAddress) -> Self {
        Self { mac, waiting: VecDeque::new(), bytes: 0, age_ms_max: FRESH_MS }
    }

    /// Whether the guest may ever send this frame.
    pub(super) fn allows(&self, frame: &[u8]) -> bool {
        let Some(header) = frame.first_chunk::<14>() else { return false };
        header[6..12] == self.mac.0 && ETHER_TYPES.contains(&u16::from_be_bytes([header[12], header[13]]))
    }

    /// Queues a frame, unless the guest must not send it or there is no room.
    pub(super) fn push(&mut self, now_ms: u64, frame: &[u8], ticket: impl FnOnce() -> u64) {
        let has_room = self.bytes + frame.len() + OVERHEAD_BYTES <= FIREWALL_HELD_BYTES_MAX;
        if self.allows(frame) && has_room {
            self.bytes += frame.len() + OVERHEAD_BYTES;
            self.waiting.push_back(Waiting { frame: frame.to_vec(), ticket: ticket(), ticket_ms: now_ms });
        }
    }

    /// Queues a broadcast from which the switches learn the guest's place: a RARP request, which needs no IP address.
    pub(super) fn announce(&mut self, now_ms: u64, ticket: u64) {
        let mac = &self.mac.0[..];
        let mut frame = [&[0xff; 6], mac, &[0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3], mac, &[0; 4], mac].concat();
        frame.resize(60, 0);
        self.push(now_ms, &frame, || ticket);
    }

    /// Returns the oldest frame if it may leave now.
    pub(super) fn due(&mut self, now_ms: u64, hold: &dyn OutputHold) -> Option<&[u8]> {
        let oldest = self.waiting.front().filter(|oldest| oldest.ticket <= hold.released())?;
        let age_ms = now_ms.saturating_sub(oldest.ticket_ms);
        if age_ms <= FRESH_MS {
            self.age_ms_max = FRESH_MS;
        } else if age_ms > self.age_ms_max {
            self.age_ms_max = self.age_ms_max.saturating_mul(2);
            let ticket = hold.ticket();
            for waiting in &mut self.waiting {
                waiting.ticket = ticket;
                waiting.ticket_ms = now_ms;
            }
            // In disk mode a lease may prove leadership, and no further release would then wake the caller.
            if ticket > hold.released() {
                return None;
            }
        }
        self.waiting.front().map(|oldest| &oldest.frame[..])
    }

    /// Removes the oldest frame.
    pub(super) fn pop(&mut self) {
        if let Some(oldest) = self.waiting.pop_front() {
            self.bytes -= oldest.frame.len() + OVERHEAD_BYTES;
        }
    }
}
