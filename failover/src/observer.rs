//! What a member knows of the primary of a service that it does not run, such as a witness or a storage-only node.
//!
//! Such a member completes majorities. It must therefore veto an election while it hears the primary, like a standby.

use sustain_proto::{NodeId, Term};

use super::machine::Heard;

/// A heartbeat of a lesser term is ignored for this long after one of a greater term, which usually replaces it.
const PREFERRED_MS: u64 = 600;

#[derive(Debug, Clone, Copy, Default)]
pub struct Observer {
    heard: Option<Heard>,
    /// The last term whose primary has announced its own stop. Its heartbeats may still be on their way.
    stopped: Option<Term>,
    greatest: Option<Term>,
}

impl Observer {
    /// Records a heartbeat or a claim.
    pub fn hear(&mut self, now_ms: u64, term: Term) {
        self.greatest = self.greatest.max(Some(term));
        if self.stopped != Some(term) && self.primary(now_ms, PREFERRED_MS) <= Some(term) {
            self.heard = Some(Heard { term, at_ms: now_ms });
        }
    }

    /// Records a poll. A primary that polls about its own term has stopped.
    pub fn polled(&mut self, from: NodeId, lost: Option<Term>) {
        if lost.is_some_and(|lost| lost.node == from) {
            self.stopped = lost;
            self.heard.take_if(|heard| Some(heard.term) == lost);
        }
    }

    /// The term of the primary, if that was heard within `fresh_ms`.
    pub fn primary(&self, now_ms: u64, fresh_ms: u64) -> Option<Term> {
        let heard = self.heard?;
        if now_ms.saturating_sub(heard.at_ms) <= fresh_ms { Some(heard.term) } else { None }
    }

    /// The greatest term of any heartbeat or claim.
    pub const fn greatest(&self) -> Option<Term> {
        self.greatest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn term(counter: u8) -> Term {
        Term { counter: counter.into(), node: NodeId::from_bytes([counter; 32]), nonce: 0 }
    }

    #[test]
    fn it_hears_the_greatest_live_term_until_that_falls_silent_or_stops() {
        let mut observer = Observer::default();
        observer.hear(0, term(2));
        observer.hear(100, term(1));
        assert_eq!([observer.primary(700, 700), observer.primary(701, 700)], [Some(term(2)), None]);
        observer.hear(800, term(1));
        observer.polled(term(2).node, Some(term(1)));
        assert_eq!(observer.primary(800, 700), Some(term(1)));
        observer.polled(term(1).node, Some(term(1)));
        observer.hear(900, term(1));
        assert_eq!((observer.primary(900, 700), observer.greatest()), (None, Some(term(2))));
    }
}
