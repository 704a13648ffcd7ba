//! Polls the peers for their views of a service. A reply proves contact in both directions, which a heartbeat does not.

use std::collections::BTreeMap;

use sustain_proto::wire::{Cursor, Lifecycle, Readiness, View};
use sustain_proto::{NodeId, Term, limits};

use crate::{Effect, Machine};

/// Heartbeat intervals between two requests to a peer: one second by default.
const ASK_HEARTBEATS: u64 = 5;

/// A peer's answer to a request for its view.
#[derive(Debug, Clone)]
pub enum PeerAnswer {
    View(Box<View>),
    /// It stores snapshots but does not have the service in its configuration.
    StorageOnly,
}

#[derive(Debug, Default)]
struct Peer {
    answer: Option<PeerAnswer>,
    /// The answer counts as current until then.
    expires_ms: u64,
    ask_ms: u64,
}

/// The last answer of each peer.
#[derive(Debug, Default)]
pub(super) struct Views(BTreeMap<NodeId, Peer>);

impl Views {
    pub(super) fn ask_soon(&mut self, node: NodeId) {
        self.0.entry(node).and_modify(|peer| peer.ask_ms = 0);
    }

    pub(super) fn expire(&mut self) {
        self.0.values_mut().for_each(|peer| (peer.expires_ms, peer.ask_ms) = (0, 0));
    }

    pub(super) fn last(&self, node: &NodeId) -> Option<&PeerAnswer> {
        self.0.get(node)?.answer.as_ref()
    }

    /// The answers that have not expired.
    pub(super) fn current(&self, now_ms: u64) -> impl Iterator<Item = (NodeId, &PeerAnswer)> {
        let current = self.0.iter().filter(move |(_, peer)| now_ms < peer.expires_ms);
        current.filter_map(|(node, peer)| Some((*node, peer.answer.as_ref()?)))
    }
}

pub(super) fn backs(view: &View, term: Term) -> bool {
    view.backs_primary && view.primary.is_some_and(|primary| primary.run() == term.run())
}

impl Machine {
    /// This node's view, for a peer that has the records up to `since`. The machine completes the driver's reports.
    pub fn view(&self, now_ms: u64, since: Cursor, readiness: Readiness, lifecycle: Lifecycle) -> View {
        let ledger = &self.branches.ledger;
        let incarnation = self.branches.settings.map_or(0, |settings| settings.incarnation);
        View {
            cursor: Cursor { incarnation, changes: ledger.changes },
            runs: ledger.since(if since.incarnation == incarnation { since.changes } else { 0 }),
            primary: self.live_primary(now_ms),
            backs_primary: !self.awaits_better_branch(now_ms),
            has_waiting_client: self.branches.conditions.has_waiting_client,
            tips: self.branches.tips.iter().take(limits::TIPS_MAX).copied().collect(),
            readiness: Readiness { priority: self.candidate_priority(now_ms), ..readiness },
            lifecycle: Lifecycle {
                is_primary: self.primary_term().is_some(),
                is_sync: self.sync.needs_replay(),
                ..lifecycle
            },
        }
    }

    /// The last report of the primary, if that is another node.
    pub fn primary_lifecycle(&self, now_ms: u64) -> Option<&Lifecycle> {
        let primary = self.live_primary(now_ms)?;
        let view = self.last_view(&primary.node)?;
        let is_current = view.primary?.run() == primary.run() && view.lifecycle.is_primary;
        is_current.then_some(&view.lifecycle)
    }

    /// Whether any node has completed its takeover and is live.
    pub fn has_primary(&self, now_ms: u64) -> bool {
        self.primary_term().is_some() || self.primary_lifecycle(now_ms).is_some()
    }

    /// The number of reachable peers whose disks are full, slow or broken.
    pub fn sick_peers(&self, now_ms: u64) -> usize {
        self.views(now_ms).filter(|(_, view)| view.readiness.is_full).count()
    }

    /// The number of reachable peers that report no trouble with their disks.
    pub(crate) fn healthy_peers(&self, now_ms: u64) -> usize {
        self.reachable.len().saturating_sub(self.sick_peers(now_ms))
    }

    /// The last view of a peer, however old.
    pub fn last_view(&self, node: &NodeId) -> Option<&View> {
        match self.branches.views.last(node)? {
            PeerAnswer::View(view) => Some(view),
            _ => None,
        }
    }

    /// The cursor for the next request to a peer.
    pub fn cursor(&self, node: &NodeId) -> Cursor {
        self.last_view(node).map(|view| view.cursor).unwrap_or_default()
    }

    /// The current views of the peers.
    pub fn views(&self, now_ms: u64) -> impl Iterator<Item = (NodeId, &View)> {
        self.branches.views.current(now_ms).filter_map(|(node, answer)| match answer {
            PeerAnswer::View(view) => Some((node, &**view)),
            _ => None,
        })
    }

    pub fn is_storage_only(&self, node: &NodeId) -> bool {
        self.is_witness(node) || matches!(self.branches.views.last(node), Some(PeerAnswer::StorageOnly))
    }

    pub(super) fn ask_views(&mut self, now_ms: u64) {
        self.branches.views.0.retain(|node, _| self.config.peers.contains(node));
        for node in &self.config.peers {
            let cursor = self.cursor(node);
            let peer = self.branches.views.0.entry(*node).or_default();
            if !self.reachable.contains(node) {
                peer.expires_ms = 0;
                peer.ask_ms = 0;
            } else if now_ms >= peer.ask_ms {
                peer.ask_ms = now_ms + ASK_HEARTBEATS * self.config.timing.heartbeat_ms;
                self.effects.push(Effect::AskView { peer: *node, cursor });
            }
        }
    }

    pub(crate) fn answered(&mut self, now_ms: u64, from: NodeId, mut answer: PeerAnswer) {
        let timing = self.config.timing;
        let mut ask_ms = u64::MAX;
        if let PeerAnswer::View(view) = &mut answer {
            self.learn_runs(std::mem::take(&mut view.runs));
            if self.live_primary(now_ms).is_none_or(|term| !backs(view, term)) {
                ask_ms = now_ms + timing.heartbeat_ms;
            }
        }
        let peer = self.branches.views.0.entry(from).or_default();
        let expires_ms = now_ms + 2 * ASK_HEARTBEATS * timing.heartbeat_ms + timing.claim_ms;
        *peer = Peer { answer: Some(answer), expires_ms, ask_ms: peer.ask_ms.min(ask_ms) };
    }

    /// Whether more than half of the members back this node's term.
    pub(super) fn has_majority(&self, now_ms: u64, term: Term) -> bool {
        self.is_majority(self.views(now_ms).filter(|(_, view)| backs(view, term)).count())
    }

    /// Whether the primary may report a snapshot as durable that `replicas` peers have stored. Peers store the
    /// snapshots of every branch, so this also takes as many peers that back no other primary.
    pub fn may_report_durable(&self, now_ms: u64, replicas: usize) -> bool {
        self.state.reign().is_some()
            && (!self.arbitrates()
                || (self.releases_output(now_ms) && self.backers(now_ms).count() >= replicas))
    }

    /// Whether a peer is among those that [`Machine::may_report_durable`] counts.
    pub fn is_backed_by(&self, now_ms: u64, node: &NodeId) -> bool {
        !self.arbitrates() || self.backers(now_ms).any(|backer| backer == *node)
    }

    /// The peers that back no other primary than this one.
    fn backers(&self, now_ms: u64) -> impl Iterator<Item = NodeId> {
        let term = self.state.reign().map(|leadership| leadership.term);
        let agrees = move |(node, answer): &(NodeId, &PeerAnswer)| match answer {
            PeerAnswer::View(view) => term.is_some_and(|term| backs(view, term)),
            PeerAnswer::StorageOnly => !self.is_witness(node),
        };
        self.branches.views.current(now_ms).filter(agrees).map(|(node, _)| node)
    }
}
