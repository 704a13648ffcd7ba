//! Marks, which identify a snapshot to clients by its term and sequence number.

use std::fmt;
use std::str::FromStr;

use sustain_proto::{Held, NodeId, Term};

/// A mark. Its text form is `NUMBER-COUNTER-NONCE-NODE`, with the nonce and the node in hexadecimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mark(pub(super) Held);

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Held { term: Term { counter, node, nonce }, seq } = &self.0;
        write!(f, "{seq}-{counter}-{nonce:x}-{node}")
    }
}

impl FromStr for Mark {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let read = || {
            let mut parts = text.split('-');
            let (seq, counter, nonce, node) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
            let node: NodeId = node.parse().ok()?;
            let nonce = u64::from_str_radix(nonce, 16).ok()?;
            let term = Term { counter: counter.parse().ok()?, node, nonce };
            Some(Self(Held { term, seq: seq.parse().ok()? })).filter(|_| parts.next().is_none())
        };
        read().ok_or("invalid mark: use the text that `mark` returned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_round_trip_and_invalid_text_is_rejected() {
        let term = Term { counter: 3, node: NodeId::from_bytes([0xab; 32]), nonce: u64::MAX };
        let mark = Mark(Held { term, seq: 17 });
        let text = mark.to_string();
        assert!(text.starts_with("17-3-ffffffffffffffff-abab"), "{text}");
        assert_eq!(text.parse(), Ok(mark));
        for wrong in ["", "17", "17-3-f", "17-3-f-ab", &format!("{text}-1"), &text.replace('f', "g")] {
            assert!(wrong.parse::<Mark>().is_err(), "{wrong}");
        }
    }
}
