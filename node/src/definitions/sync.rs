//! Exchanges facts with the peers: when one becomes reachable, when something changes, and now and then at random.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::seq::IteratorRandom;
use sustain_base::error_chain;
use sustain_gossip::{Cluster, RequestError};
use sustain_proto::{NodeId, ServiceName};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::error::DefinitionError;
use super::limits;
use super::logic::authority::{Credentials, check};
use super::logic::fact::{Fact, Hash};
use super::logic::message::{self, Cursor, FORMAT, Report, Request, Response};
use super::logic::view::{View, hash_of_ids};
use super::registry::{Definitions, Shared};

/// Why an exchange with a peer failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum SyncError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("the peer's answer is missing or invalid")]
    Answer,
    #[error(transparent)]
    Local(#[from] DefinitionError),
}

impl Definitions {
    /// Starts the background work, which ends with `cancel`.
    pub(crate) fn start(&self, cluster: &Cluster, tasks: &TaskTracker, cancel: &CancellationToken) {
        self.0.known.lock().removed_before_start =
            cluster.removed().into_iter().map(|(node, _)| node).collect();
        *self.0.cluster.lock() = Some(cluster.clone());
        let (definitions, cluster, cancel) = (self.clone(), cluster.clone(), cancel.clone());
        tasks.spawn(async move {
            let work = async {
                tokio::join!(
                    definitions.exchange_forever(&cluster),
                    definitions.settle(&cluster),
                    definitions.keep_up(),
                    definitions.check_files()
                )
            };
            cancel.run_until_cancelled(Box::pin(work)).await;
            *definitions.0.cluster.lock() = None;
        });
    }

    /// Whether [`Self::settled`] would return at once.
    pub(crate) fn is_settled(&self) -> bool {
        *self.0.settled.borrow()
    }

    /// Returns once this node has learnt the definitions of the peers that it can reach.
    pub(crate) async fn settled(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.settled.subscribe().wait_for(|is_settled| *is_settled).await;
    }

    pub(crate) fn peer_changed(&self, peer: NodeId, reachable: bool) {
        if reachable {
            self.0.known.lock().due.insert(peer);
            self.0.wake.notify_one();
        }
    }

    async fn check_files(&self) {
        loop {
            if let Err(error) = self.blocking(Shared::repair_files).await {
                tracing::warn!(error = error_chain(&error), "cannot repair a service definition");
            }
            sleep(limits::FILE_CHECK).await;
        }
    }

    async fn settle(&self, cluster: &Cluster) {
        let began = Instant::now();
        loop {
            let peers = cluster.peers();
            let (mut missing, mut is_awaited) = (0, false);
            for status in &peers {
                if !self.0.known.lock().peers.get(&status.peer.id).is_some_and(|peer| peer.is_heard) {
                    missing += 1;
                    is_awaited |= status.reachable;
                }
            }
            let patience = match (is_awaited, 2 * missing <= peers.len()) {
                (true, _) => limits::SETTLE_MAX,
                (false, true) => limits::SETTLE_MAJORITY,
                (false, false) => limits::SETTLE_ALONE,
            };
            if missing == 0 || began.elapsed() >= patience {
                self.0.settled.send_replace(true);
                return;
            }
            sleep(limits::POLL).await;
        }
    }

    /// Runs at most one exchange per peer at a time, so that a slow peer delays no other.
    async fn exchange_forever(&self, cluster: &Cluster) {
        let (mut running, mut busy) = (JoinSet::new(), BTreeSet::new());
        let mut ticks = tokio::time::interval(limits::ANTI_ENTROPY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.0.known.lock().due.extend(reachable(cluster));
        loop {
            for peer in self.take_due(cluster, &busy) {
                busy.insert(peer);
                let (definitions, cluster) = (self.clone(), cluster.clone());
                running.spawn(async move {
                    definitions.exchange_or_retry(&cluster, peer).await;
                    peer
                });
            }
            tokio::select! {
                () = self.0.wake.notified() => {}
                Some(Ok(peer)) = running.join_next() => drop(busy.remove(&peer)),
                _ = ticks.tick() => {
                    let members: BTreeSet<NodeId> = cluster.peers().iter().map(|status| status.peer.id).collect();
                    let chosen = reachable(cluster).choose(&mut rand::rng());
                    let mut known = self.0.known.lock();
                    known.peers.retain(|peer, _| members.contains(peer));
                    known.due.extend(chosen);
                }
            }
        }
    }

    /// The reachable peers that are due, or that may still hold a purged namesake of a service.
    fn take_due(&self, cluster: &Cluster, busy: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let idle: Vec<NodeId> = reachable(cluster).filter(|peer| !busy.contains(peer)).collect();
        let mut due: Vec<NodeId> =
            idle.iter().copied().filter(|peer| !self.unshared(*peer).is_empty()).collect();
        let mut known = self.0.known.lock();
        due.extend(idle.into_iter().filter(|peer| known.due.remove(peer)));
        due.sort_unstable();
        due.dedup();
        due
    }

    fn unshared(&self, peer: NodeId) -> Vec<ServiceName> {
        let known = self.0.known.lock();
        known.living.iter().filter(|name| !known.shares(peer, name)).cloned().collect()
    }

    async fn exchange_or_retry(&self, cluster: &Cluster, peer: NodeId) {
        match self.exchange(cluster, peer).await {
            Ok(()) if self.unshared(peer).is_empty() => return,
            Ok(()) => {}
            Err(error) => {
                let is_local = matches!(error, SyncError::Local(_));
                let (peer_id, error) = (peer.short(), error_chain(&error));
                self.0.known.lock().due.insert(peer);
                if is_local {
                    tracing::warn!(peer = %peer_id, error, "cannot store service definitions");
                    sleep(limits::UPKEEP).await;
                } else {
                    tracing::debug!(peer = %peer_id, error, "cannot exchange service definitions");
                }
            }
        }
        sleep(limits::RETRY).await;
    }

    /// Pulls from a peer, and has it pull in turn. On success, both have everything that either had.
    pub(super) async fn exchange(&self, cluster: &Cluster, peer: NodeId) -> Result<(), SyncError> {
        let theirs = self.pull(cluster, peer).await?;
        let mut outcome = Ok(());
        if theirs != self.0.known.lock().ledger.digest() {
            outcome = ask(cluster, peer, &Request::Pull).await.map(drop);
        }
        for name in self.unshared(peer) {
            self.report_of(cluster, peer, &name).await?;
        }
        self.0.known.lock().peers.entry(peer).or_default().is_heard = true;
        outcome
    }

    /// Fetches and stores the facts that have arrived at a peer since the last pull. Returns the peer's digest.
    async fn pull(&self, cluster: &Cluster, peer: NodeId) -> Result<Hash, SyncError> {
        for _ in 0..limits::PAGES_MAX {
            let request = {
                let known = self.0.known.lock();
                let cursor = known.peers.get(&peer).map(|peer| peer.cursor).unwrap_or_default();
                Request::Changes { cursor, digest: known.ledger.digest() }
            };
            let Response::Changes(mut changes) = ask(cluster, peer, &request).await? else {
                return Err(SyncError::Answer);
            };
            let Credentials { authorities, signatures } = &changes.credentials;
            let is_own = |authority| self.0.credentials.authorities.contains(authority);
            self.0.known.lock().peers.entry(peer).or_default().is_stranger =
                self.can_author() && !signatures.is_empty() && !authorities.iter().any(is_own);
            self.0.known.lock().peers.entry(peer).or_default().lacks_secret = signatures.is_empty();
            self.0.known.lock().peers.entry(peer).or_default().has_newest_secret =
                self.0.signers.first().is_some_and(|newest| authorities.contains(&newest.authority));
            if !self.can_author() && self.learn_authorities(cluster, peer, changes.credentials).await? {
                continue;
            }
            changes.hashes.retain(|hash| self.0.known.lock().ledger.get(hash).is_none());
            let (mut wanted, mut all) = (changes.hashes.as_slice(), Vec::new());
            let mut is_overtaken = false;
            while !wanted.is_empty() {
                let Response::Facts { answered, facts } =
                    ask(cluster, peer, &Request::Get(wanted.to_vec())).await?
                else {
                    return Err(SyncError::Answer);
                };
                wanted = wanted
                    .get(answered..)
                    .filter(|_| answered >= facts.len().max(1))
                    .ok_or(SyncError::Answer)?;
                is_overtaken |= facts.len() < answered;
                all.extend(facts);
            }
            self.accept(peer, all).await?;
            self.0.known.lock().peers.entry(peer).or_default().cursor = changes.cursor;
            if !changes.has_more && !is_overtaken {
                self.fetch_record_keys(cluster, peer).await?;
                return Ok(changes.digest);
            }
        }
        Err(SyncError::Answer)
    }

    /// Stores those facts that a trusted authority has signed.
    async fn accept(&self, from: NodeId, facts: Vec<Fact>) -> Result<(), DefinitionError> {
        if facts.is_empty() {
            return Ok(());
        }
        self.blocking(move |shared| {
            let (trusted, count) = (shared.known.lock().trusted.clone(), facts.len());
            let facts = facts.into_iter().filter(|fact| trusted.contains(&fact.authority));
            let valid: Vec<_> = facts.filter_map(check).map(Arc::new).collect();
            if valid.len() < count {
                let (peer, count) = (from.short(), count - valid.len());
                tracing::info!(%peer, count, "ignored definitions that no known cluster secret has signed");
            }
            let _writing = shared.writing.lock();
            shared.commit(valid)
        })
        .await
    }

    /// Returns whether this node trusts more than before. It then reads everything from all peers again.
    async fn learn_authorities(
        &self,
        cluster: &Cluster,
        from: NodeId,
        credentials: Credentials,
    ) -> Result<bool, DefinitionError> {
        let peers: BTreeSet<NodeId> = cluster.peers().iter().map(|status| status.peer.id).collect();
        let inviter = cluster.inviter();
        self.blocking(move |shared| {
            let _writing = shared.writing.lock();
            let mut trusted = shared.known.lock().trusted.clone();
            let new = shared.known.lock().vouchers.hear(&trusted, (from, &credentials), &peers, inviter);
            if new.is_empty() {
                return Ok(false);
            }
            trusted.extend(new);
            shared.files.write_authorities(&trusted)?;
            let mut known = shared.known.lock();
            known.trusted = trusted;
            known.peers.values_mut().for_each(|peer| peer.cursor = Cursor::default());
            known.due.extend(peers);
            shared.wake.notify_one();
            Ok(true)
        })
        .await
    }

    /// Asks a peer what it holds of a name.
    pub(super) async fn report_of(
        &self,
        cluster: &Cluster,
        peer: NodeId,
        name: &ServiceName,
    ) -> Result<Report, SyncError> {
        let Response::Report(report) = ask(cluster, peer, &Request::Report(name.clone())).await? else {
            return Err(SyncError::Answer);
        };
        let mut known = self.0.known.lock();
        if known.views.get(name).is_some_and(|view| !view.purged.is_empty()) {
            known.peers.entry(peer).or_default().freed.insert(name.clone(), report.freed);
        }
        Ok(report)
    }

    /// What this node holds of a name.
    pub(super) async fn report(&self, name: &ServiceName) -> Result<Report, DefinitionError> {
        let mut keys_used = self.cluster()?.keys_listed(name).await.ok_or(DefinitionError::Stopped)?;
        let name = name.clone();
        self.blocking(move |shared| {
            keys_used.extend(
                shared.store.keys(&name).keys.iter().filter(|key| key.snapshots > 0).map(|key| key.id),
            );
            let (known, none) = (shared.known.lock(), View::default());
            let view = known.views.get(&name).unwrap_or(&none);
            // A deletion has not taken effect on a node that still runs the service.
            let fingerprint = if known.runs_deleted(view) { none.fingerprint } else { view.fingerprint };
            Ok(Report {
                fingerprint,
                freed: hash_of_ids(known.freed_of(view)),
                has_secret: !shared.signers.is_empty(),
                wall_ms: crate::clock::wall_ms(),
                keys_used: keys_used.into_iter().take(limits::KEYS_MAX).collect(),
            })
        })
        .await
    }

    /// Answers a peer. `None` refuses the request.
    pub(crate) async fn answer(self, from: NodeId, request: Vec<u8>) -> Option<Vec<u8>> {
        let response = match sustain_proto::decode(FORMAT, &request).ok()? {
            Request::Changes { cursor, digest } => {
                let mut known = self.0.known.lock();
                // A peer can be upgraded or get another secret without ever seeming unreachable.
                if cursor == Cursor::default() && known.peers.get(&from).is_some_and(|peer| peer.is_stranger)
                {
                    known.due.insert(from);
                    self.0.wake.notify_one();
                }
                let authorities = known.trusted.iter().copied().collect();
                let credentials = match self.can_author() {
                    true => self.0.credentials.clone(),
                    false => Credentials { authorities, signatures: Vec::new() },
                };
                Response::Changes(message::changes(
                    &known.ledger,
                    self.0.epoch,
                    (cursor, digest),
                    credentials,
                ))
            }
            Request::Get(hashes) => message::facts(&self.0.known.lock().ledger, &hashes),
            Request::Pull => self.pull(&self.cluster().ok()?, from).await.ok().map(|_| Response::Pulled)?,
            Request::Report(name) => Response::Report(self.report(&name).await.ok()?),
            Request::RecordKeys => Response::RecordKeys(self.record_keys_for(from)),
        };
        sustain_proto::encode(FORMAT, &response).ok()
    }
}

fn reachable(cluster: &Cluster) -> impl Iterator<Item = NodeId> {
    cluster.peers().into_iter().filter(|status| status.reachable).map(|status| status.peer.id)
}

pub(super) async fn ask(cluster: &Cluster, peer: NodeId, request: &Request) -> Result<Response, SyncError> {
    let request = sustain_proto::encode(FORMAT, request).map_err(DefinitionError::from)?;
    let response = cluster.ask_definitions(peer, request, limits::REQUEST_TIMEOUT).await?;
    sustain_proto::decode(FORMAT, &response.ok_or(SyncError::Answer)?).map_err(|_| SyncError::Answer)
}
