//! Logic: the report of wire version 5, and the lag and progress that follow from reports.

use serde::{Deserialize, Serialize};
use sustain_proto::{Held, NodeId, ServiceName};

use super::Replicator;
use super::catalog::{Catalog, Entry, Requirement};
use super::holding::{Tally, complete_entries};
use super::message::Report;
use super::part::Pack;
use super::ranges::Ranges;

/// A rate is averaged over one to two such periods.
const RATE_MS: u64 = 10_000;

/// A [`Report`], extended by entries that were completed out of order and by the state of the transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Receipt {
    pub(crate) report: Report,
    /// The numbers of further entries that are synced, together with their bases.
    pub(crate) also: Ranges,
    /// `None` in a receipt that was made from a plain report.
    pub(crate) transfer: Option<Transfer>,
}

/// The state of a replica's downloads for one branch. Durability does not depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transfer {
    /// The number of the newest catalog that the replica knows.
    pub(crate) known: u64,
    /// The entry that it fetches first; 0 if it fetches them in order.
    pub(crate) target: u64,
    /// Its share of that catalog's newest snapshot, and how much of that is missing.
    pub(crate) bytes: u64,
    pub(crate) missing_bytes: u64,
    pub(crate) bytes_per_second: u64,
}

impl From<Report> for Receipt {
    fn from(report: Report) -> Self {
        Self { report, also: Ranges::default(), transfer: None }
    }
}

impl Receipt {
    /// Whether the entry with this number is synced.
    pub(crate) fn has(&self, added: u64) -> bool {
        added <= self.report.to || self.also.contains(added)
    }

    /// Whether an entry and its base are synced.
    pub(super) fn meets(&self, requirement: Requirement) -> bool {
        requirement.entries.iter().all(|added| self.has(*added))
    }
}

/// Measures a download rate.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Rate {
    /// The start and the bytes of the previous period and of the current one.
    periods: [(u64, u64); 2],
}

impl Rate {
    pub(super) fn add(&mut self, now_ms: u64, bytes: u64) {
        let [_, (since_ms, current)] = self.periods;
        if current == 0 || now_ms >= since_ms + 2 * RATE_MS {
            self.periods = [(now_ms, 0); 2];
        } else if now_ms >= since_ms + RATE_MS {
            self.periods = [(since_ms, current), (now_ms, 0)];
        }
        self.periods[1].1 += bytes;
    }

    pub(super) fn bytes_per_second(&self, now_ms: u64) -> u64 {
        let [(from_ms, previous), (since_ms, current)] = self.periods;
        if now_ms >= since_ms + 2 * RATE_MS {
            return 0;
        }
        (previous + current).saturating_mul(1_000) / now_ms.saturating_sub(from_ms).max(1_000)
    }
}

/// How far the replication of a service is behind its newest snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationProgress {
    /// On the primary: the snapshots after the newest durable one.
    pub pending_snapshots: u64,
    /// On the primary: the bytes that the slowest of the required replicas still lacks of the newest snapshot.
    pub pending_bytes: u64,
    /// On the primary: the time since the first of those snapshots was published.
    pub lag_ms: u64,
    /// This node, followed on the primary by every live node that has reported.
    pub replicas: Vec<ReplicaProgress>,
}

/// How much a node has of its share of a service's newest snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaProgress {
    /// The node.
    pub node: NodeId,
    /// The bytes that have arrived.
    pub bytes_done: u64,
    /// The size of its share.
    pub bytes_total: u64,
    /// Its download rate over the last 10 to 20 seconds. Always 0 for a peer with wire version 4.
    pub bytes_per_second: u64,
    /// The newest snapshot of which it has synced its whole share.
    pub newest: Option<Held>,
}

impl ReplicaProgress {
    fn new(node: NodeId, tally: Tally, bytes_per_second: u64, newest: Option<Held>) -> Self {
        let bytes_done = tally.bytes.saturating_sub(tally.missing_bytes);
        Self { node, bytes_done, bytes_total: tally.bytes, bytes_per_second, newest }
    }

    /// A peer's progress according to its receipt. It lacks whatever was published since.
    fn of_peer(catalog: &Catalog, needed: &[Pack], receipt: &Receipt) -> Self {
        let (node, is_whole) = (receipt.report.node, catalog.is_whole_holder(&receipt.report.node));
        let size = |pack: &Pack| {
            let which = pack.held(is_whole, Some(0)).unwrap_or(pack.whole()).which;
            pack.part_bytes(which)
        };
        let after = |number: u64| needed.iter().filter(move |pack| pack.added > number);
        let (tally, rate) = match receipt.transfer {
            Some(transfer) => {
                let new: u64 = after(transfer.known).map(size).sum();
                let bytes = transfer.bytes.saturating_add(new);
                (
                    Tally { bytes, missing_bytes: transfer.missing_bytes.saturating_add(new) },
                    transfer.bytes_per_second,
                )
            }
            None => {
                let sum = |number| after(number).map(|pack| size(pack) + pack.content_bytes(is_whole)).sum();
                (Tally { bytes: sum(0), missing_bytes: sum(receipt.report.to) }, 0)
            }
        };
        let synced = catalog.requirements().filter(|(entry, it)| !entry.is_staged() && receipt.meets(*it));
        let newest = synced.map(|(entry, _)| entry.held()).max();
        Self::new(node, tally, rate, newest)
    }
}

impl Replicator {
    /// The progress of the branch with the greatest term. `None` if it has no snapshot.
    pub(crate) fn progress(&mut self, now_ms: u64, service: &ServiceName) -> Option<ReplicationProgress> {
        self.now_ms = now_ms.max(self.now_ms);
        let catalog = self.catalog(service)?.clone();
        let (branch, newest) = (catalog.line(), catalog.newest()?);
        let gaps = self.gaps(&branch, catalog.is_whole_holder(&self.me));
        let complete = complete_entries(&catalog, &gaps, &self.unimported);
        let held = catalog.snapshots().filter(|entry| complete.contains(&entry.added)).map(Entry::held).max();
        let own = ReplicaProgress::new(self.me, self.tally(&catalog, newest), self.rate(service), held);
        let mut progress = ReplicationProgress { replicas: vec![own], ..ReplicationProgress::default() };
        let Some(tracker) = self.trackers.get(&branch) else { return Some(progress) };
        let needed: Vec<Pack> = catalog.needed_by(newest).into_values().collect();
        let peers = tracker.receipts().map(|receipt| ReplicaProgress::of_peer(&catalog, &needed, receipt));
        progress.replicas.extend(peers);
        if let Some((durable, since_ms)) = tracker.lag() {
            let mut missing: Vec<u64> =
                progress.replicas.iter().skip(1).map(|peer| peer.bytes_total - peer.bytes_done).collect();
            missing.sort_unstable();
            let required = catalog.needed_max(newest) + usize::from(catalog.tolerance);
            let slowest = missing.get(required - 1).or(missing.last());
            progress.pending_bytes = slowest.copied().unwrap_or(progress.replicas[0].bytes_total);
            progress.pending_snapshots = match durable {
                Some(durable) => newest.seq.saturating_sub(durable.seq).max(1),
                None => catalog.snapshots().count() as u64,
            };
            progress.lag_ms = self.now_ms.saturating_sub(since_ms);
        }
        Some(progress)
    }

    /// The rate at which this node downloads a service's parts.
    pub(super) fn rate(&self, service: &ServiceName) -> u64 {
        self.rates.get(service).map_or(0, |rate| rate.bytes_per_second(self.now_ms))
    }
}
