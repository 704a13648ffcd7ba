//! Logic: answers download requests, with a bounded number of concurrent uploads.
//!
//! The primary uploads each byte of a new pack once, to a node that must hold the complete pack, and redirects other
//! requests to that node. Its uplink therefore carries the pack about once. A range that does not propagate is
//! uploaded again.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::limits::GROUP_BYTES;
use sustain_proto::{NodeId, PackId};

use super::Replicator;
use super::event::Action;
use super::message::{Message, Refusal, Request};
use super::part::{Pack, Part, Which, parts_of};
use super::ranges::Ranges;
use crate::limits;

/// The time that an uploaded range has to propagate before it is uploaded again; it grows with each repeat.
const RESEND_MS: u64 = 4_000;
/// Once this percentage of a pack has been uploaded, [`RESEND_MS`] is multiplied by [`RESEND_FACTOR`].
const SENT_PERCENT_MAX: u64 = 120;
const RESEND_FACTOR: u64 = 4;
/// The primary's minimum upload size: splitting a small pack takes longer than relaying it.
pub(super) const SHARE_BYTES_MIN: u64 = 4 * GROUP_BYTES;
/// How long a peer may wait for a pack that this node has not heard of yet.
const UNKNOWN_MS: u64 = 30_000;

/// A range of a pack that the primary has uploaded.
#[derive(Debug, Clone, Copy)]
struct SentRange {
    range: (u64, u64),
    to: NodeId,
    at_ms: u64,
    times: u64,
}

/// The uploads in progress and the peers that wait for data.
#[derive(Debug, Clone, Default)]
pub(super) struct Uploads {
    active: BTreeSet<(NodeId, Request)>,
    /// The last upload of a staged pack by its primary.
    staged: Option<(NodeId, Request)>,
    /// For each part, the time of the first request and the waiting peers.
    waiters: BTreeMap<Part, (u64, BTreeSet<NodeId>)>,
    sent: BTreeMap<PackId, Vec<SentRange>>,
    /// Requests that were refused as busy.
    deferred: BTreeSet<(NodeId, Part)>,
}

impl Uploads {
    pub(super) fn len(&self) -> usize {
        self.active.len()
    }

    /// The total number of waiting peers.
    pub(super) fn waiting(&self) -> usize {
        self.waiters.values().map(|(_, nodes)| nodes.len()).sum()
    }

    fn of(&self, node: &NodeId) -> usize {
        self.active.range((*node, 0)..=(*node, Request::MAX)).count()
    }

    /// Forgets a dead node.
    pub(super) fn forget_node(&mut self, node: &NodeId) {
        self.active.retain(|(to, _)| to != node);
        self.waiters.retain(|_, (_, waiters)| {
            waiters.remove(node);
            !waiters.is_empty()
        });
        self.deferred.retain(|(to, _)| to != node);
    }

    /// Forgets the upload history of packs that are spread or no longer retained.
    pub(super) fn forget_sent(&mut self, keeps: impl Fn(&PackId) -> bool) {
        self.sent.retain(|pack, _| keeps(pack));
    }

    /// Forgets the upload history of a pack that is no longer retained.
    pub(super) fn forget_sent_pack(&mut self, pack: &PackId) {
        self.sent.remove(pack);
    }

    /// The upload history of a pack. If too many packs have one, the oldest half are forgotten.
    fn sent_mut(&mut self, pack: PackId) -> &mut Vec<SentRange> {
        if self.sent.len() >= limits::PACKS_SENT_MAX && !self.sent.contains_key(&pack) {
            let last_ms = |sent: &[SentRange]| sent.iter().map(|upload| upload.at_ms).max();
            let mut ages: Vec<_> = self.sent.iter().map(|(pack, sent)| (last_ms(sent), *pack)).collect();
            ages.sort_unstable();
            ages.iter().take(ages.len() / 2).for_each(|(_, pack)| _ = self.sent.remove(pack));
        }
        self.sent.entry(pack).or_default()
    }

    /// Forgets the waiters for packs that have stayed unknown too long.
    pub(super) fn forget_unknown(&mut self, now_ms: u64, is_known: impl Fn(&PackId) -> bool) {
        self.waiters.retain(|part, (since_ms, _)| *since_ms + UNKNOWN_MS > now_ms || is_known(&part.pack));
    }

    /// The deferred requests to invite after an upload to `served`: preferably that node's, or all if no upload
    /// remains.
    fn next_deferred(&mut self, served: &NodeId) -> Vec<(NodeId, Part)> {
        if self.active.is_empty() {
            return std::mem::take(&mut self.deferred).into_iter().collect();
        }
        let own = self.deferred.iter().find(|(node, _)| node == served);
        let next = own.or(self.deferred.first()).copied();
        next.into_iter().filter(|next| self.deferred.remove(next)).collect()
    }

    fn wait(&mut self, now_ms: u64, part: Part, node: NodeId) {
        let is_known = self.waiters.contains_key(&part);
        if is_known || self.waiters.len() < limits::WAITED_PARTS_MAX {
            let (_, waiters) = self.waiters.entry(part).or_insert_with(|| (now_ms, BTreeSet::new()));
            if waiters.len() < limits::WAITERS_MAX {
                waiters.insert(node);
            }
        }
    }
}

impl Replicator {
    pub(super) fn on_ask(
        &mut self,
        from: NodeId,
        request: Request,
        part: Part,
        missing: &Ranges,
        is_stuck: bool,
    ) {
        match self.answer(from, request, part, missing, is_stuck) {
            Ok(range) => {
                self.uploads.active.insert((from, request));
                self.send(from, Message::Grant { request, range });
                self.out.push(Action::Serve { to: from, request, part, range });
            }
            Err(why) => self.send(from, Message::Refuse { request, why }),
        }
    }

    /// The range to upload, or the reason for refusing.
    fn answer(
        &mut self,
        from: NodeId,
        request: Request,
        part: Part,
        missing: &Ranges,
        is_stuck: bool,
    ) -> Result<(u64, u64), Refusal> {
        let nothing = || Refusal::Lack { have: Ranges::default(), is_coming: false };
        if missing.len() > limits::ASK_RANGES_MAX || self.uploads.active.contains(&(from, request)) {
            return Err(nothing());
        }
        let Some(pack) = self.pack(&part.pack) else {
            // The requester may have received the catalog before this node.
            self.uploads.wait(self.now_ms, part, from);
            return Err(Refusal::Lack { have: Ranges::default(), is_coming: true });
        };
        let have = self.inventory.available(&part, pack.part_bytes(part.which));
        let is_fetched = |part: &Part| {
            self.jobs.get(part).map_or(self.backlog.contains(part), |job| job.input_of.is_none())
        };
        let is_coming = is_fetched(&part) || is_fetched(&pack.whole());
        if is_coming {
            self.uploads.wait(self.now_ms, part, from);
        }
        let available = missing.common(&have);
        if available.is_empty() {
            return Err(Refusal::Lack { have, is_coming });
        }
        let is_primary = self.config.gives_once && self.own_catalog_of(&pack).is_some();
        let uploads_max = if is_primary { limits::SERVED_MAX } else { self.config.uploads_max() };
        let uploads = &self.uploads;
        // Staged packs take one upload at a time, which leaves most of the primary's uplink to new snapshots.
        let is_staged = self.is_staged(&pack.id);
        let is_staging =
            is_staged && is_primary && uploads.staged.is_some_and(|upload| uploads.active.contains(&upload));
        if uploads.len() >= uploads_max || uploads.of(&from) >= limits::SERVED_PER_PEER || is_staging {
            if self.uploads.deferred.len() < limits::WAITED_PARTS_MAX {
                self.uploads.deferred.insert((from, part));
            }
            return Err(Refusal::Busy);
        }
        // Small ranges of them keep the queues on a slow link short.
        let bytes_max = if is_staged { SHARE_BYTES_MIN } else { limits::ASK_BYTES_MAX };
        if is_staged && is_primary {
            self.uploads.staged = Some((from, request));
        }
        if is_primary {
            return self.answer_as_primary(from, &pack, part, (&available, bytes_max), is_stuck);
        }
        available.take(0, self.config.transfer_bytes_max().min(bytes_max)).ok_or_else(nothing)
    }

    /// Chooses the range that the primary uploads, avoiding repeats.
    fn answer_as_primary(
        &mut self,
        to: NodeId,
        pack: &Pack,
        part: Part,
        (available, bytes_max): (&Ranges, u64),
        is_stuck: bool,
    ) -> Result<(u64, u64), Refusal> {
        let nothing = Refusal::Lack { have: Ranges::default(), is_coming: false };
        let Some(catalog) = self.own_catalog_of(pack) else { return Err(nothing) };
        let is_alive = |node: &&NodeId| **node != to && self.membership.is_alive(node);
        let encoders: Vec<NodeId> =
            catalog.warm.iter().chain(&catalog.encoders).filter(is_alive).copied().collect();
        if part.which != Which::Whole {
            return match available.take(0, bytes_max) {
                Some(range) if is_stuck || encoders.is_empty() => Ok(range),
                _ => Err(Refusal::Elsewhere { nodes: encoders }),
            };
        }
        let receivers =
            if pack.cut.is_some() { encoders.len() + 1 } else { self.membership.all_alive().count() - 1 };
        let share = pack.bytes / receivers.max(1) as u64;
        let share = share.next_multiple_of(GROUP_BYTES).clamp(SHARE_BYTES_MIN, bytes_max);
        let now_ms = self.now_ms;
        let sent = self.uploads.sent_mut(pack.id);
        let mut fresh = available.clone();
        sent.iter().for_each(|upload| fresh.remove(upload.range.0, upload.range.1));
        if let Some(range) = fresh.take(0, share) {
            sent.push(SentRange { range, to, at_ms: now_ms, times: 1 });
            return Ok(range);
        }
        let total: u64 = sent.iter().map(|upload| (upload.range.1 - upload.range.0) * upload.times).sum();
        let is_over_budget = total * 100 > pack.bytes * SENT_PERCENT_MAX && !is_stuck;
        let factor = if is_over_budget { RESEND_FACTOR } else { 1 };
        let is_due = |upload: &&mut SentRange| {
            let is_lost = upload.to == to || !self.membership.is_alive(&upload.to);
            let wait_ms = if is_lost { RESEND_MS / 4 } else { RESEND_MS * factor } * upload.times;
            now_ms >= upload.at_ms + wait_ms
                && !available.common(&Ranges::one(upload.range.0, upload.range.1)).is_empty()
        };
        if let Some(repeat) = sent.iter_mut().find(is_due) {
            *repeat = SentRange { to, at_ms: now_ms, times: repeat.times + 1, ..*repeat };
            let range = available.common(&Ranges::one(repeat.range.0, repeat.range.1)).take(0, u64::MAX);
            return range.ok_or(nothing);
        }
        let wanted = |upload: &&SentRange| {
            !available.common(&Ranges::one(upload.range.0, upload.range.1)).is_empty() && upload.to != to
        };
        let nodes: BTreeSet<NodeId> = sent.iter().filter(wanted).map(|upload| upload.to).collect();
        Err(Refusal::Elsewhere { nodes: nodes.into_iter().take(limits::HINTS_MAX).collect() })
    }

    /// Ends an upload and invites deferred peers to ask again.
    pub(super) fn on_served(&mut self, to: NodeId, request: Request) {
        self.uploads.active.remove(&(to, request));
        for (node, part) in self.uploads.next_deferred(&to) {
            if let Some(pack) = self.pack(&part.pack) {
                let ranges = self.inventory.available(&part, pack.part_bytes(part.which));
                self.send(node, Message::Have { part, ranges });
            }
        }
    }

    /// Announces the available ranges of a part to the peers that wait for it.
    pub(super) fn notify_waiters(&mut self, part: Part) {
        let Some(pack) = self.pack(&part.pack) else { return };
        let mut parts = vec![part];
        if part.which == Which::Whole && self.inventory.is_whole(&part) {
            let waited = self.uploads.waiters.range(parts_of(part.pack)).map(|(waited, _)| waited);
            parts = waited.copied().chain([part]).collect();
        }
        for part in parts {
            let bytes = pack.part_bytes(part.which);
            let ranges = self.inventory.available(&part, bytes);
            let Some((_, waiters)) = self.uploads.waiters.get(&part).cloned() else { continue };
            if ranges.is_whole(bytes) {
                self.uploads.waiters.remove(&part);
            }
            for node in waiters {
                self.send(node, Message::Have { part, ranges: ranges.clone() });
            }
        }
    }

    /// Forgets the waiters for a part that will not arrive.
    pub(super) fn forget_waiters(&mut self, part: &Part) {
        self.uploads.waiters.remove(part);
    }
}
