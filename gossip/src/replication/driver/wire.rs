//! Translates between the replicator's `Ask`, `Grant` and `Refuse` messages and their wire form.
//!
//! The replicator treats these like any other message. On the wire, each `Ask` is a bulk request on a stream of its
//! own, answered with `Granted` and the bytes, or with `Denied`.

use sustain_proto::NodeId;
use sustain_proto::wire::{Ask, Denial};

use crate::replication::logic::{Event, Message, Part, Ranges, Refusal, Request, Which};

/// The wire form of a local `Ask`.
pub(super) fn ask(part: Part, missing: &Ranges, is_stuck: bool, wants_list: bool) -> Ask {
    let fragment = match part.which {
        Which::Whole => None,
        Which::Fragment(index) => Some(index),
    };
    Ask { pack: part.pack, fragment, missing: missing.iter().collect(), is_stuck, wants_list }
}

/// The wire form of a local `Refuse`.
pub(super) fn denial(refusal: Refusal) -> Denial {
    match refusal {
        Refusal::Lack { have, is_coming } => Denial::Lack { have: have.iter().collect(), is_coming },
        Refusal::Busy => Denial::Busy,
        Refusal::Elsewhere { nodes } => Denial::Elsewhere { nodes },
    }
}

/// The event for a peer's `Ask`, under the local number `request`.
pub(super) fn asked(from: NodeId, request: Request, ask: &Ask) -> Event {
    let part = Part { pack: ask.pack, which: ask.fragment.map_or(Which::Whole, Which::Fragment) };
    let message = Message::Ask { request, part, missing: ranges(&ask.missing), is_stuck: ask.is_stuck };
    Event::Message { from, message }
}

/// The event for a peer's `Granted`.
pub(super) fn granted(from: NodeId, request: Request, range: (u64, u64)) -> Event {
    Event::Message { from, message: Message::Grant { request, range } }
}

/// The event for a peer's `Denied`.
pub(super) fn denied(from: NodeId, request: Request, denial: Denial) -> Event {
    let why = match denial {
        Denial::Lack { have, is_coming } => Refusal::Lack { have: ranges(&have), is_coming },
        Denial::Busy => Refusal::Busy,
        Denial::Elsewhere { nodes } => Refusal::Elsewhere { nodes },
    };
    Event::Message { from, message: Message::Refuse { request, why } }
}

fn ranges(pairs: &[(u64, u64)]) -> Ranges {
    let mut ranges = Ranges::default();
    pairs.iter().for_each(|(start, end)| ranges.insert(*start, *end));
    ranges
}
