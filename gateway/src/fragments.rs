//! Logic: reassembles the guest's UDP datagrams. Its link keeps their fragments in order.

use std::collections::VecDeque;

use crate::address::Ends;
use crate::frame::{Fragment, Packet};

/// The datagrams that may be incomplete at once. A guest with several CPUs interleaves them.
const PARTIAL_MAX: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct Fragments(VecDeque<(u32, Ends, Vec<u8>)>);

impl Fragments {
    /// Expects the fragments of a datagram, beginning with the first.
    pub(crate) fn expect(&mut self, id: u32, ends: Ends) {
        self.0.truncate(PARTIAL_MAX - 1);
        self.0.push_front((id, ends, Vec::new()));
    }

    /// Returns none unless the fragment is expected, and otherwise the datagram if it is now complete.
    pub(crate) fn add(&mut self, packet: &Packet<'_>, fragment: Fragment) -> Option<Option<(Ends, Vec<u8>)>> {
        let is_its =
            |(id, ends, _): &(u32, Ends, Vec<u8>)| *id == fragment.id && ends.client.ip() == packet.to;
        let (id, ends, mut bytes) = self.0.remove(self.0.iter().position(is_its)?)?;
        if fragment.offset != bytes.len() || bytes.len() + packet.payload.len() > usize::from(u16::MAX) {
            return Some(None);
        }
        bytes.extend_from_slice(packet.payload);
        if fragment.is_last {
            return Some(Some((ends, bytes)));
        }
        self.0.push_front((id, ends, bytes));
        Some(None)
    }
}
