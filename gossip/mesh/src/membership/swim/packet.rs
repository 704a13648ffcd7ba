//! Logic: parses SWIM packets, so that anything about non-members can be filtered out.
//!
//! A packet is a header, followed for most messages by a two-byte big-endian count and that many member updates.

use foca::{Header, Member, Message};
use sustain_proto::NodeId;

use super::config::PACKET_BYTES_MAX;
use super::incarnation::Incarnation;

/// A defect of a packet that does not depend on the receiver's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The packet is malformed or too large.
    Malformed,
    /// The packet's source is not its sender, or its destination is not its receiver.
    Impostor,
}

/// Checks a packet that `from` sent to `me`.
pub(crate) fn fault(me: NodeId, from: NodeId, bytes: &[u8]) -> Option<Fault> {
    match Packet::decode(bytes).filter(|_| bytes.len() <= PACKET_BYTES_MAX) {
        None => Some(Fault::Malformed),
        Some(Packet { header, .. }) if header.src.node != from || header.dst.node != me => {
            Some(Fault::Impostor)
        }
        Some(_) => None,
    }
}

/// A decoded packet.
#[derive(Debug, Clone)]
pub struct Packet {
    pub header: Header<Incarnation>,
    pub updates: Option<Vec<Member<Incarnation>>>,
}

impl Packet {
    /// Decodes a packet. Returns `None` if it is malformed or has trailing bytes.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (header, rest) = postcard::take_from_bytes::<Header<Incarnation>>(bytes).ok()?;
        let Some((count, mut rest)) = rest.split_first_chunk::<2>() else {
            return rest.is_empty().then_some(Self { header, updates: None });
        };
        let mut updates = Vec::new();
        for _ in 0..u16::from_be_bytes(*count) {
            let (update, left) = postcard::take_from_bytes::<Member<Incarnation>>(rest).ok()?;
            updates.push(update);
            rest = left;
        }
        rest.is_empty().then_some(Self { header, updates: Some(updates) })
    }

    /// Encodes the packet.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let mut bytes = postcard::to_vec(&self.header).ok()?;
        if let Some(updates) = &self.updates {
            bytes.extend_from_slice(&u16::try_from(updates.len()).ok()?.to_be_bytes());
            for update in updates {
                postcard::to_extend(update, &mut bytes).ok()?;
            }
        }
        Some(bytes)
    }

    /// The third node that an indirect probe involves.
    pub(crate) fn third(&self) -> Option<NodeId> {
        match &self.header.message {
            Message::PingReq { target, .. } | Message::IndirectAck { target, .. } => Some(target.node),
            Message::IndirectPing { origin, .. } | Message::ForwardedAck { origin, .. } => Some(origin.node),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use foca::State;

    use super::*;

    fn incarnation(node: u8) -> Incarnation {
        Incarnation { node: NodeId::from_bytes([node; 32]), number: 300 }
    }

    #[test]
    fn packets_round_trip_and_trailing_bytes_are_rejected() {
        let header = Header {
            src: incarnation(1),
            src_incarnation: 7,
            dst: incarnation(2),
            message: Message::Ping(9),
        };
        for updates in [None, Some(vec![]), Some(vec![Member::new(incarnation(3), 4, State::Suspect)])] {
            let packet = Packet { header: header.clone(), updates };
            let mut bytes = packet.encode().unwrap();
            let read = Packet::decode(&bytes).unwrap();
            assert_eq!((&read.header, &read.updates), (&packet.header, &packet.updates));
            bytes.push(0);
            assert!(Packet::decode(&bytes).is_none());
            for end in 0..bytes.len() - 1 {
                // Truncation within the count or an update is an error, but a bare header is a valid packet.
                assert!(Packet::decode(&bytes[..end]).is_none_or(|read| read.updates.is_none()));
            }
        }
    }
}
