//! Drives the roster: persists it, synchronises it with other nodes, and keeps the peer set in line with it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, VarInt};
use rand::seq::IteratorRandom;
use sustain_base::error_chain;
use sustain_proto::wire::{Lane, Message, Request, Response};
use sustain_proto::{Details, Fact, NodeId, Record, Signed};

use super::connection;
use crate::config::Peer;
use crate::error::{MembershipError, StartError};
use crate::identity::random;
use crate::limits;
use crate::membership::driver::Membership;
use crate::membership::driver::health::HealthEvent;
use crate::membership::roster::deferred::DeferredFacts;
use crate::membership::roster::facts::Outline;
use crate::membership::roster::file;
use crate::membership::roster::{Merged, RemovedNode, Roster};
use crate::membership::witness::{Ports, Restriction};
use crate::net::peer_score::Violation;
use crate::net::quic;

/// The roster of a running node.
pub struct Registry {
    roster: Mutex<Roster>,
    file: Option<PathBuf>,
    /// Held while the roster is saved and applied, so that the newest state is applied last.
    applying: tokio::sync::Mutex<()>,
    /// Peers with a fact request in progress.
    asked: Mutex<BTreeSet<NodeId>>,
    /// Facts deferred by the rate limit.
    deferred: Mutex<DeferredFacts>,
    /// Removed nodes whose connection attempts have been logged.
    logged_callers: Mutex<BTreeSet<NodeId>>,
}

impl Registry {
    pub(crate) fn new(roster: Roster, file: Option<PathBuf>) -> Self {
        Self {
            roster: Mutex::new(roster),
            file,
            applying: tokio::sync::Mutex::default(),
            asked: Mutex::default(),
            deferred: Mutex::default(),
            logged_callers: Mutex::default(),
        }
    }

    pub fn members(&self) -> BTreeMap<NodeId, Details> {
        self.roster.lock().members().clone()
    }

    pub fn restriction(&self, node: &NodeId) -> Option<Restriction> {
        self.roster.lock().restriction(node).cloned()
    }

    pub fn inviter(&self) -> Option<NodeId> {
        let roster = self.roster.lock();
        let own = roster.facts().admissions().filter(|admission| admission.node == roster.me());
        own.map(|admission| admission.by).find(|by| *by != roster.me() && roster.members().contains_key(by))
    }

    pub fn removed(&self, node: &NodeId) -> Option<RemovedNode> {
        self.roster.lock().removed(node)
    }

    pub fn all_removed(&self) -> Vec<(NodeId, RemovedNode)> {
        self.roster.lock().all_removed().collect()
    }

    /// The facts for a joining node: its own admission first, then as many others as fit one message.
    pub fn facts_for(&self, node: NodeId) -> Vec<Fact> {
        let all: Vec<Fact> = self.roster.lock().facts().iter().collect();
        let is_own = |fact: &&Fact| matches!(fact, Fact::Admission(it) if it.body.node == node);
        let (own, others): (Vec<&Fact>, Vec<&Fact>) = all.iter().partition(is_own);
        own.into_iter().chain(others).take(limits::JOIN_FACTS).cloned().collect()
    }

    /// The roster message for a new connection. It includes this node's signed record.
    pub(crate) fn greeting(&self) -> Message {
        let roster = self.roster.lock();
        let record = roster.facts().signed_record(&roster.me()).cloned().map(Box::new);
        Message::Roster { digest: *roster.digest(), is_reply: false, record }
    }

    /// The roster message with only the digest.
    fn summary(&self, is_reply: bool) -> Message {
        Message::Roster { digest: *self.roster.lock().digest(), is_reply, record: None }
    }

    /// Responds to a roster query with the facts that the peer lacks.
    pub fn answer(&self, nonce: u64, hashes: Vec<[u8; 8]>) -> Response {
        let outline = Outline { nonce, hashes: hashes.into_iter().collect() };
        let facts = self.roster.lock().facts().lacking(&outline, sustain_proto::limits::MESSAGE_FACTS_MAX);
        Response::Facts { facts }
    }

    /// The close code and reason for a caller that is not a member. A removed node receives its signed removal.
    pub fn refusal(&self, node: NodeId) -> (VarInt, Vec<u8>) {
        let roster = self.roster.lock();
        let Some(removal) = roster.facts().signed_removal(&node).cloned().map(Fact::Removal) else {
            return (quic::CLOSE_REFUSED, b"not in this cluster".to_vec());
        };
        // Encoding fails only if memory runs out.
        (quic::CLOSE_REMOVED, postcard::to_vec(&removal).unwrap_or_default())
    }

    /// Logs the first connection attempt of a removed node, which may retry indefinitely.
    pub fn log_removed_caller(&self, node: NodeId) {
        if let Some(removed) = self.removed(&node)
            && self.logged_callers.lock().insert(node)
        {
            let name = removed.name.unwrap_or_default();
            tracing::info!(node = %node.short(), name, "refused a connection from a removed node");
        }
    }

    /// Merges a peer's facts, except those that the rate limit defers. Also returns how many of the peer's own facts
    /// were deferred.
    fn merge(&self, from: NodeId, facts: Vec<Fact>, now_ms: u64) -> (Merged, usize) {
        let mut roster = self.roster.lock();
        let filtered = self.deferred.lock().defer_excess(from, facts, roster.facts(), now_ms);
        (roster.merge(filtered.now), filtered.own_held)
    }

    /// Merges deferred facts that are now due. Returns true if the roster changed.
    fn merge_due(&self, now_ms: u64) -> bool {
        let mut roster = self.roster.lock();
        let due = self.deferred.lock().due(roster.facts(), now_ms);
        roster.merge(due).is_news
    }
}

/// Admits a node, then saves and announces the change.
pub async fn admit(
    membership: &Arc<Membership>,
    node: NodeId,
    details: Details,
) -> Result<(), MembershipError> {
    membership.registry.roster.lock().admit(node, details)?;
    apply(membership).await
}

/// Permanently removes a node, then saves and announces the change.
pub async fn remove(membership: &Arc<Membership>, node: NodeId) -> Result<(), MembershipError> {
    membership.registry.roster.lock().remove(node)?;
    apply(membership).await
}

/// Permanently restricts a member, then saves and announces the change.
pub async fn restrict(
    membership: &Arc<Membership>,
    node: NodeId,
    ports: Ports,
) -> Result<(), MembershipError> {
    membership.registry.roster.lock().restrict(node, ports)?;
    apply(membership).await
}

/// Merges the record in a greeting. Only its subject can have signed it, but any peer may send it.
pub async fn on_record(membership: &Arc<Membership>, from: NodeId, record: Option<Box<Signed<Record>>>) {
    if let Some(record) = record {
        take(membership, from, vec![Fact::Record(*record)]).await;
    }
}

/// Handles a peer's roster digest, and synchronises if it differs.
pub async fn on_digest(membership: &Arc<Membership>, from: NodeId, digest: [u8; 32], is_reply: bool) {
    let differs = || *membership.registry.roster.lock().digest() != digest;
    if !differs() || !membership.registry.asked.lock().insert(from) {
        return;
    }
    pull(membership, from).await;
    membership.registry.asked.lock().remove(&from);
    if differs() && !is_reply {
        membership.net.send(from, membership.registry.summary(true));
    }
}

/// Requests the facts that this node lacks from a peer.
async fn pull(membership: &Arc<Membership>, from: NodeId) {
    for _ in 0..limits::ROSTER_PULLS_MAX {
        let Ok(nonce) = random() else { return };
        let outline = membership.registry.roster.lock().facts().outline(nonce);
        let hashes = outline.hashes.into_iter().take(sustain_proto::limits::OUTLINE_FACTS_MAX).collect();
        let request = Request::Roster { nonce, hashes };
        let facts = match membership.net.request(from, &request, membership.net.request_timeout()).await {
            Ok(Response::Facts { facts }) => facts,
            Ok(_) => return membership.net.misbehaved(from, Violation::Improper),
            Err(error) => {
                tracing::debug!(peer = %from.short(), error = error_chain(&error), "cannot compare rosters");
                return;
            }
        };
        let is_full = facts.len() == sustain_proto::limits::MESSAGE_FACTS_MAX;
        let is_news = take(membership, from, facts).await;
        if !is_full || !is_news {
            return;
        }
    }
}

/// Merges and applies a peer's facts. Returns true if the roster changed.
async fn take(membership: &Arc<Membership>, from: NodeId, facts: Vec<Fact>) -> bool {
    let (merged, own_held) = membership.registry.merge(from, facts, membership.net.now_ms());
    for _ in 0..own_held {
        membership.net.misbehaved(from, Violation::Flood);
    }
    if let Some(why) = &merged.why {
        let (count, why) = (merged.refused, error_chain(why));
        tracing::debug!(peer = %from.short(), count, why, "rejected roster facts");
        if merged.is_forged {
            membership.net.misbehaved(from, Violation::Forgery);
        }
    }
    if merged.is_news {
        apply_or_warn(membership).await;
    }
    merged.is_news
}

async fn apply_or_warn(membership: &Arc<Membership>) {
    if let Err(error) = apply(membership).await {
        // Other nodes have the facts and will send them again.
        tracing::warn!(error = error_chain(&error), "cannot apply the roster update");
    }
}

/// If the peer closed the connection because this node was removed, merges the signed removal from the close reason.
pub(crate) fn check_removal(membership: &Arc<Membership>, peer: NodeId, connection: &Connection) {
    let Some(ConnectionError::ApplicationClosed(close)) = connection.close_reason() else { return };
    if close.error_code != quic::CLOSE_REMOVED {
        return;
    }
    if let Ok(fact) = postcard::from_bytes::<Fact>(&close.reason) {
        // Use a separate task, because the removal may cancel the peer's own tasks.
        let known = membership.clone();
        membership.net.tasks.spawn(async move {
            take(&known, peer, vec![fact]).await;
        });
    }
}

/// Saves the roster, adds and removes peers to match it, and notifies the neighbours.
pub async fn apply(membership: &Arc<Membership>) -> Result<(), MembershipError> {
    let _fitting = membership.registry.applying.lock().await;
    let (mut members, facts): (_, Vec<Fact>) = {
        let roster = membership.registry.roster.lock();
        (roster.members().clone(), roster.facts().iter().collect())
    };
    if let Some(path) = membership.registry.file.clone() {
        let saved = membership.net.tasks.blocking(move || file::save(&path, facts)).await;
        saved.map_err(|_| MembershipError::Stopped)??;
    }
    let is_member = members.remove(&membership.net.id).is_some();
    let before = membership.net.peers.list();
    let gone = before.iter().filter(|peer| !members.contains_key(&peer.id));
    for peer in gone {
        let (code, reason) = membership.registry.refusal(peer.id);
        tracing::info!(node = %peer.id.short(), name = peer.name, "node is no longer a member");
        membership.net.remove_peer(peer.id, code, &reason);
    }
    for (id, details) in &members {
        let peer = Peer::of(*id, details);
        let (node, name, address) = (id.short(), &peer.name, peer.address);
        match before.iter().find(|known| known.id == *id) {
            Some(known) if *known == peer => {}
            Some(known) => {
                if known.address != address {
                    membership.net.set_address(*id, address);
                    tracing::info!(node, name, %address, "node changed its address");
                }
                membership.net.peers.update(peer);
            }
            None => {
                tracing::info!(node, name, %address, "node added to the cluster");
                join(membership, peer)?;
            }
        }
    }
    pin(membership);
    membership.health_table.send_reliably(HealthEvent::Members).await;
    membership.observer.members_changed(membership.net.peers.list());
    for neighbour in membership.neighbours() {
        membership.net.send(neighbour, membership.registry.summary(false));
    }
    if !is_member && let Some(removed) = membership.registry.removed(&membership.net.id) {
        membership.observer.removed(removed);
    }
    Ok(())
}

/// Pins the keys of members, and of removed nodes so that they can be told of their removal.
pub fn pin(membership: &Membership) {
    let removed = membership.registry.all_removed().into_iter().map(|(node, _)| node);
    membership.net.pinned.set(membership.net.peers.ids().into_iter().chain(removed).collect());
}

/// Periodically compares the roster with that of a random reachable peer.
pub async fn compare(membership: Arc<Membership>) {
    loop {
        tokio::time::sleep(limits::ROSTER_INTERVAL).await;
        // Invitations may have expired.
        super::join_server::update_admission(&membership);
        if membership.registry.merge_due(membership.net.now_ms()) {
            apply_or_warn(&membership).await;
        }
        let reachable =
            membership.net.peers.ids().into_iter().filter(|peer| membership.net.reachability.reachable(peer));
        let Some(peer) = reachable.choose(&mut rand::rng()) else { continue };
        if membership.net.inbound.live(peer, Lane::Control).is_some() {
            membership.net.send(peer, membership.registry.summary(false));
        } else {
            // The peer does not call back. It may hold a newer record with the address of a copy of this node.
            // Fetching that record makes this node sign one that supersedes it.
            pull(&membership, peer).await;
            membership.net.send(peer, membership.registry.greeting());
        }
    }
}

/// Adds a peer and starts to dial it.
pub fn join(membership: &Arc<Membership>, peer: Peer) -> Result<(), StartError> {
    let id = peer.id;
    membership.net.add_peer(peer)?;
    membership.net.spawn_for(id, connection::maintain_connection(membership.clone(), id));
    Ok(())
}
