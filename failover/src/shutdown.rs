//! Orderly shutdowns of several nodes, as when a UPS runs down.
//!
//! A node that shuts down tells its peers, which then know whether a majority will remain. An asynchronous primary
//! needs no majority, and keeps serving after the others have gone. Each of them therefore remembers that it has
//! *missed* the end of that term, and when they return first, they wait for the primary.

use std::collections::BTreeMap;

use sustain_proto::wire::Ballot;
use sustain_proto::{Held, NodeId, Term};

use super::Machine;

/// How long a peer counts as leaving after it has said so. It repeats that until it stops its tasks, which may take
/// 10 s. Usually it becomes unreachable long before.
const LEAVING_MS: u64 = 12_000;

/// What a node has seen of the last primary.
#[derive(Debug, Clone, Copy)]
pub struct Presence {
    /// The term that went on after its shutdown.
    pub missed: Option<Term>,
    /// The last term that it has followed since its start.
    pub followed: Option<Term>,
}

#[derive(Debug, Default)]
pub(crate) struct Shutdowns {
    /// The peers that are shutting down, and until when that is assumed.
    leaving: BTreeMap<NodeId, u64>,
    /// The term that went on after this node's shutdown. It is forgotten when this node hears a primary again.
    missed: Option<Term>,
    /// What each peer that has the service has seen.
    of_peers: BTreeMap<NodeId, Presence>,
}

impl Shutdowns {
    /// Forgets what a peer has said, because it has gone or has started anew.
    pub(crate) fn forget(&mut self, node: &NodeId) {
        self.leaving.remove(node);
        self.of_peers.remove(node);
    }
}

impl Machine {
    /// Records that a peer is shutting down.
    pub fn note_leaving(&mut self, now_ms: u64, node: NodeId) {
        if self.config.peers.contains(&node) {
            self.shutdowns.leaving.insert(node, now_ms + LEAVING_MS);
        }
    }

    pub fn is_peer_leaving(&self, now_ms: u64, node: &NodeId) -> bool {
        self.shutdowns.leaving.get(node).is_some_and(|until_ms| now_ms < *until_ms)
    }

    /// Whether this node reaches a majority only as long as the peers that are shutting down have not gone.
    pub fn is_majority_leaving(&self, now_ms: u64) -> bool {
        let staying = self.reachable.iter().filter(|peer| !self.is_peer_leaving(now_ms, peer)).count();
        self.is_majority(self.reachable.len()) && !self.is_majority(staying)
    }

    /// What this node has seen of the last primary. A node must remember the missed term across its restarts.
    pub fn presence(&self) -> Presence {
        let followed = if self.leaving { None } else { self.heard.map(|heard| heard.term) };
        Presence { missed: self.shutdowns.missed, followed }
    }

    /// Records the term that this node has missed before its start.
    pub const fn recall_missed_term(&mut self, term: Option<Term>) {
        self.shutdowns.missed = term;
    }

    /// Records what a peer has seen of the last primary.
    pub fn note_presence(&mut self, node: NodeId, presence: Presence) {
        if self.config.peers.contains(&node) {
            self.shutdowns.of_peers.insert(node, presence);
        }
    }

    /// Updates the missed term. A service with a log needs none, because each majority has its acknowledged writes.
    pub(crate) fn track_missed_term(&mut self, now_ms: u64) {
        if self.has_log() || !self.config.changes || self.state.reign().is_some() {
            self.shutdowns.missed = None;
        } else if let Some(heard) = self.heard {
            let is_missed =
                self.leaving && (self.live_primary(now_ms).is_some() || self.lacks_end_of(heard.term));
            self.shutdowns.missed = is_missed.then_some(heard.term);
        }
    }

    /// Whether the primary of `term` has stepped down with a snapshot that this node has not received.
    fn lacks_end_of(&self, term: Term) -> bool {
        let Some(mark) = self.watermark.as_ref().filter(|mark| mark.term == term) else { return false };
        self.stopped_term == Some(term) && !self.has_stored(Held { term, seq: mark.running_seq })
    }

    /// The primary that has outlived the shutdowns of these voters, and may have the only copy of the newest state.
    pub(crate) fn missing_primary(&self, now_ms: u64, ballots: &BTreeMap<NodeId, Ballot>) -> Option<NodeId> {
        let settings = self.branches.settings?;
        // A service that allows two primaries accepts a branch rather than a long wait.
        let may_branch = !settings.minority_needs_operator && (settings.has_helper || !self.config.quorum);
        let has_waited = now_ms.saturating_sub(self.started_ms) >= self.config.timing.lonely_ms;
        if may_branch && has_waited {
            return None;
        }
        let theirs = ballots.keys().filter_map(|node| self.shutdowns.of_peers.get(node).copied());
        let voters: Vec<Presence> = theirs.chain([self.presence()]).collect();
        let missed = voters.iter().filter_map(|voter| voter.missed).max()?;
        let mut snapshots = self.known.iter().chain(ballots.values().flat_map(|ballot| &ballot.snapshots));
        // A voter that has started since cannot tell when the primary has stopped, with or without a record.
        let is_ended = voters.iter().any(|voter| voter.followed >= Some(missed))
            || snapshots.any(|snapshot| snapshot.term > missed);
        let is_absent = self.config.peers.contains(&missed.node) && !ballots.contains_key(&missed.node);
        (is_absent && !is_ended).then_some(missed.node)
    }
}
