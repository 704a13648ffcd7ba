//! Logic: which UDP ports the guest serves only over IPv4.
//!
//! A closed port and a ban cause the same ICMPv6 error. A port therefore counts as closed only if the guest also
//! refuses a canary, and only for a short time, because its server may merely be restarting.

use std::collections::BTreeMap;

use crate::flows::Flow;
use crate::limits::{CANARY_MS, CANARY_QUEUE_BYTES_MAX};

/// What a held datagram costs besides its data.
const OVERHEAD_BYTES: usize = 128;

type Datagrams = Vec<(Flow, Vec<u8>)>;

/// The state of a port over IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortState {
    Open,
    Closed,
    /// The port was closed, but may have been opened since.
    Stale,
}

/// A canary's datagram that the guest has not refused yet.
#[derive(Debug)]
struct Check {
    due_ms: u64,
    held: Datagrams,
}

#[derive(Debug, Default)]
pub(crate) struct UdpPorts {
    /// When the guest last refused a canary, for each port that is not open.
    refused_ms: BTreeMap<u16, u64>,
    checks: BTreeMap<u16, Check>,
    held_bytes: usize,
}

impl UdpPorts {
    pub(crate) fn state(&self, port: u16, now_ms: u64) -> PortState {
        match self.refused_ms.get(&port) {
            None => PortState::Open,
            Some(refused_ms) if now_ms < refused_ms + CANARY_MS => PortState::Closed,
            Some(_) => PortState::Stale,
        }
    }

    /// Holds a datagram until the flow's port has been checked. Returns whether that begins a check, for which the
    /// caller must send a canary.
    pub(crate) fn hold(&mut self, flow: Flow, data: Option<&[u8]>, now_ms: u64) -> bool {
        let port = flow.peer.guest_port;
        let is_new = !self.checks.contains_key(&port);
        let check = self.checks.entry(port).or_insert(Check { due_ms: now_ms + CANARY_MS, held: Vec::new() });
        if let Some(data) = data
            && self.held_bytes < CANARY_QUEUE_BYTES_MAX
        {
            self.held_bytes += OVERHEAD_BYTES + data.len();
            check.held.push((flow, data.to_vec()));
        }
        is_new
    }

    /// Records that the guest has refused a canary. Returns the datagrams to send over IPv4.
    pub(crate) fn close(&mut self, port: u16, now_ms: u64) -> Datagrams {
        self.refused_ms.insert(port, now_ms);
        self.end_check(port)
    }

    /// Opens the ports whose canaries were not refused in time. Returns the datagrams to send over IPv6.
    pub(crate) fn expire(&mut self, now_ms: u64) -> Datagrams {
        let mut unsent = Vec::new();
        while let Some((&port, _)) = self.checks.iter().find(|(_, check)| check.due_ms <= now_ms) {
            let held = self.end_check(port);
            // A port that was open all along holds only datagrams that the guest has rejected.
            if self.refused_ms.remove(&port).is_some() {
                unsent.extend(held);
            }
        }
        unsent
    }

    fn end_check(&mut self, port: u16) -> Datagrams {
        let held = self.checks.remove(&port).map_or_else(Vec::new, |check| check.held);
        self.held_bytes -= held.iter().map(|(_, data)| OVERHEAD_BYTES + data.len()).sum::<usize>();
        held
    }

    pub(crate) fn due_ms(&self) -> Option<u64> {
        self.checks.values().map(|check| check.due_ms).min()
    }
}
