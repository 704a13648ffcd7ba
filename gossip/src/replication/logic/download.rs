//! Logic: schedules download requests, with bounded concurrency, exponential backoff and resumption.

use rand::{Rng, RngExt};
use sustain_proto::NodeId;
use sustain_proto::limits::GROUP_BYTES;

use super::Replicator;
use super::event::Action;
use super::jobs::{Class, Job, PendingRequest, Source};
use super::message::{Message, Refusal, Request};
use super::part::{Part, Which};
use super::ranges::Ranges;
use crate::limits;

/// The timeout for the answer to a request. A guess: a slow round trip and a busy node.
const ANSWER_MS: u64 = 3_000;
/// The additional timeout for the bytes of one request: 1 MiB at 1 Mbit/s.
const BYTES_MS: u64 = 10_000;
/// The minimum and maximum backoff after a failure.
const BACKOFF_MS_MIN: u64 = 200;
const BACKOFF_MS_MAX: u64 = 10_000;
/// The interval for polling a peer that promised more data, in case its notification is lost.
const POLL_MS: u64 = 3_000;
/// The delay before retrying a peer that redirected the request.
const ELSEWHERE_MS: u64 = 1_500;
/// The delay before retrying a peer that neither has nor expects the part.
const LACKING_MS: u64 = 15_000;
/// The time without progress after which a job is moved behind the others.
const STUCK_MS: u64 = 20_000;
/// The penalty at which a part counts as unavailable, and the highest penalty that lengthens [`LACKING_MS`], to about
/// three minutes.
pub(super) const UNAVAILABLE_PENALTY: u32 = 4;
const LACKING_PENALTY_MAX: u32 = 12;
/// The minimum interval between recomputations of a job's sources.
const SOURCES_MS: u64 = 400;

/// The timers of the download scheduler.
#[derive(Debug, Clone)]
pub(super) struct DownloadTimers {
    /// Whether an event requires a scheduling pass now.
    is_woken: bool,
    /// The earliest time at which a job can make another attempt.
    retry_ms: u64,
    /// With an upload limit, the time until which this node takes no more new data from the primary.
    throttled_until_ms: u64,
}

impl DownloadTimers {
    pub(super) fn new() -> Self {
        Self { is_woken: true, retry_ms: u64::MAX, throttled_until_ms: 0 }
    }

    /// Requests a scheduling pass at the end of the current event.
    pub(super) fn wake(&mut self) {
        self.is_woken = true;
    }

    /// Requests a scheduling pass no later than `at_ms`.
    pub(super) fn retry_by(&mut self, at_ms: u64) {
        self.retry_ms = self.retry_ms.min(at_ms);
    }
}

/// The next request for a part.
struct NextRequest {
    /// The peer to ask.
    source: Source,
    /// The range, unless the peer chooses it.
    range: Option<(u64, u64)>,
    /// The ranges that the peer may choose from.
    missing: Ranges,
}

impl Replicator {
    /// Sends all requests that are allowed now, if a scheduling pass is due.
    pub(super) fn schedule_downloads(&mut self, random: &mut dyn Rng) {
        if !self.downloads.is_woken && self.download_due_ms() > self.now_ms {
            return;
        }
        self.downloads.is_woken = false;
        self.expire_requests(random);
        self.downloads.retry_ms = u64::MAX;
        self.admit_backlog();
        for part in self.jobs.begin_pass() {
            let is_stuck = self.jobs.get(&part).is_some_and(|job| {
                self.now_ms >= job.idle_since_ms() + STUCK_MS * (u64::from(job.penalty) + 1)
            });
            if is_stuck {
                let penalty = self.jobs.get(&part).map_or(0, |job| job.penalty.saturating_add(1));
                self.jobs.penalise(&part, penalty);
                self.pause_rebuild(&part);
            }
            self.advance_job(part);
        }
    }

    fn advance_job(&mut self, part: Part) {
        let epoch = self.epoch;
        let Some(job) = self.jobs.get(&part) else { return };
        if job.is_building {
            return;
        }
        let class = job.priority.class;
        let is_due = job.sources.is_empty() || self.now_ms >= job.sourced_ms + SOURCES_MS;
        if job.epoch != epoch && is_due {
            let pack = job.pack;
            let sources = self.sources(&pack, &part);
            if let Some(job) = self.jobs.get_mut(&part) {
                (job.sources, job.epoch, job.sourced_ms) = (sources, epoch, self.now_ms);
            }
        }
        self.consider_rebuild(part);
        loop {
            if self.jobs.in_flight() >= limits::REQUESTS_MAX {
                return self.wait_for_turn(&part);
            }
            let Some(NextRequest { source, range, missing }) = self.next_request(part) else { break };
            // The timeout for the bytes starts with the grant.
            let deadline_ms = self.now_ms + ANSWER_MS;
            let pending =
                PendingRequest { from: source.node, class, range, deadline_ms, is_overtaken: false };
            let is_stuck = self.is_stuck(&part, &source.node);
            let Some(request) = self.jobs.add_request(&part, pending) else { break };
            let message = Message::Ask { request, part, missing, is_stuck };
            self.out.push(Action::Send { to: source.node, message });
        }
    }

    /// Records that other jobs occupy the requests that this one needs. It has not stalled as long as they progress.
    fn wait_for_turn(&mut self, part: &Part) {
        let progress_ms = self.jobs.progress_ms;
        if let Some(job) = self.jobs.get_mut(part).filter(|job| job.pending.is_empty() && job.penalty == 0) {
            job.queued_ms = progress_ms;
        }
    }

    /// Whether a peer accepts another request of this class.
    fn has_room(&self, node: &NodeId, class: Class) -> bool {
        self.jobs.load(node).filter(|other| *other == class).count() < class.requests_max()
    }

    /// Whether no peer has supplied any of a part for a long time.
    pub(super) fn is_unavailable(&self, part: &Part) -> bool {
        self.jobs.get(part).is_some_and(|job| job.penalty >= UNAVAILABLE_PENALTY)
    }

    /// Whether `asked` should not redirect a request: there has been no progress for a while, or all other sources of
    /// a fragment have said that they lack it.
    fn is_stuck(&self, part: &Part, asked: &NodeId) -> bool {
        let Some(job) = self.jobs.get(part) else { return false };
        let mut others = job.sources.iter().filter(|source| source.node != *asked);
        let is_lacking = |source: &Source| job.peers.get(&source.node).is_some_and(|peer| peer.is_lacking);
        self.now_ms >= job.idle_since_ms() + 3 * ELSEWHERE_MS
            || (part.which != Which::Whole && others.all(is_lacking))
    }

    fn next_request(&mut self, part: Part) -> Option<NextRequest> {
        let job = self.jobs.get(&part)?;
        let bytes = job.pack.part_bytes(part.which);
        let mut missing = Ranges::whole(bytes).without(&self.inventory.have(&part));
        job.pending
            .values()
            .filter_map(|pending| pending.range)
            .for_each(|(from, to)| missing.remove(from, to));
        if missing.is_empty() {
            return None;
        }
        let (mut retry_ms, mut is_queued) = (self.downloads.retry_ms, false);
        // With full copies on all nodes, others would wait for data that only this rate-limited node got from the
        // primary.
        let is_slow = self.config.upload_bytes_per_second.is_some()
            && job.pack.cut.is_none()
            && self.membership.all_alive().nth(2).is_some();
        let usable = |source: &Source| {
            let peer = job.peers.get(&source.node);
            // Stay with a peer that is supplying data; waiting for preferred sources would restart the delay.
            let after_ms = if peer.is_some_and(|peer| peer.is_supplying) { 0 } else { source.after_ms };
            let at_ms = (job.progress_ms + after_ms).max(peer.map_or(0, |peer| peer.not_before_ms));
            let at_ms =
                if source.chooses && is_slow { at_ms.max(self.downloads.throttled_until_ms) } else { at_ms };
            if peer.is_some_and(|peer| peer.sent_wrong_bytes) || !self.membership.is_alive(&source.node) {
                return None;
            }
            if at_ms > self.now_ms {
                retry_ms = retry_ms.min(at_ms);
                return None;
            }
            let is_asked = job.pending.values().any(|pending| pending.from == source.node);
            let has_room = self.has_room(&source.node, job.priority.class);
            is_queued |= !has_room;
            if !has_room || (source.chooses && is_asked) {
                return None;
            }
            let announced = peer.and_then(|peer| peer.has.as_ref());
            let known = announced.map(|(has, _)| missing.common(has)).filter(|wanted| !wanted.is_empty());
            if known.is_some() {
                return known.map(|wanted| (*source, wanted));
            }
            let poll_ms = announced.map_or(0, |(_, announced_ms)| announced_ms + POLL_MS);
            if poll_ms > self.now_ms {
                retry_ms = retry_ms.min(poll_ms);
                return None;
            }
            (!is_asked).then(|| (*source, missing.clone()))
        };
        let hinted = job.hinted.iter().map(|node| Source { node: *node, after_ms: 0, chooses: false });
        let all: Vec<Source> = hinted.chain(job.sources.iter().copied()).collect();
        let found = all.iter().find_map(usable);
        self.downloads.retry_ms = retry_ms;
        if found.is_none() && is_queued {
            self.wait_for_turn(&part);
        }
        let (source, mut wanted) = found?;
        if source.chooses && !is_slow {
            wanted.truncate(limits::ASK_RANGES_MAX);
            return Some(NextRequest { source, range: None, missing: wanted });
        }
        // Each node starts at a different offset, so that nodes downloading the same part can exchange ranges. Data
        // is verified in groups, so the offset is group-aligned.
        let start = super::sources::rank(&self.jobs.get(&part)?.pack, &self.me) % bytes.max(1);
        let start = start - start % GROUP_BYTES;
        let bytes_max = if source.chooses { self.config.transfer_bytes_max() } else { limits::ASK_BYTES_MAX };
        let (from, to) = wanted.take(start, bytes_max)?;
        if source.chooses {
            self.downloads.throttled_until_ms = self.now_ms + self.config.upload_ms(to - from);
        }
        Some(NextRequest { source, range: Some((from, to)), missing: Ranges::one(from, to) })
    }

    /// Fails the requests that have timed out.
    fn expire_requests(&mut self, random: &mut dyn Rng) {
        let expired = self.jobs.pending();
        let expired: Vec<Request> = expired
            .filter(|(_, pending)| pending.deadline_ms <= self.now_ms)
            .map(|(request, _)| request)
            .collect();
        for request in expired {
            self.on_failed(request, random);
        }
    }

    /// The time of the next retry or timeout.
    pub(super) fn download_due_ms(&self) -> u64 {
        let deadlines = self.jobs.pending().map(|(_, pending)| pending.deadline_ms);
        deadlines.min().unwrap_or(u64::MAX).min(self.downloads.retry_ms)
    }

    pub(super) fn on_grant(&mut self, request: Request, from: NodeId, range: (u64, u64)) {
        let deadline_ms = self.now_ms + ANSWER_MS + BYTES_MS;
        let pending = self.jobs.of(request).and_then(|job| job.pending.get_mut(&request));
        if let Some(pending) = pending.filter(|pending| pending.from == from) {
            pending.range = Some(range);
            pending.deadline_ms = deadline_ms;
        }
    }

    pub(super) fn on_fetched(&mut self, request: Request, range: (u64, u64), is_last: bool) {
        let now_ms = self.now_ms;
        let Some(job) = self.jobs.of(request) else { return };
        let part = job.part;
        job.progress_ms = now_ms;
        let input_of = job.input_of;
        if let Some(pending) = job.pending.get(&request) {
            let peer = job.peers.entry(pending.from).or_default();
            (peer.failures, peer.is_supplying, peer.is_lacking) = (0, true, false);
        }
        let bytes = job.pack.part_bytes(part.which);
        if is_last {
            self.jobs.finish_request(request);
        }
        self.jobs.penalise(&part, 0);
        self.jobs.progress_ms = now_ms;
        if let Some((mention, _)) = self.listing.mentions(&part.pack).next() {
            let rate = self.rates.entry(mention.branch.service.clone()).or_default();
            rate.add(now_ms, range.1.saturating_sub(range.0));
        }
        if let Some(into) = input_of.and_then(|into| self.jobs.get_mut(&into)) {
            into.progress_ms = now_ms;
        }
        self.downloads.wake();
        let is_whole = self.inventory.add(part, bytes, range);
        self.notify_waiters(part);
        if is_whole {
            self.on_complete(part);
        }
    }

    pub(super) fn on_failed(&mut self, request: Request, random: &mut dyn Rng) {
        let now_ms = self.now_ms;
        self.downloads.wake();
        let Some((job, pending)) = self.jobs.finish_request(request) else { return };
        let peer = job.peers.entry(pending.from).or_default();
        peer.failures = peer.failures.saturating_add(1);
        // The peer may have lost the ranges that it announced.
        (peer.has, peer.is_supplying) = (None, false);
        let backoff_ms = (BACKOFF_MS_MIN << peer.failures.min(8)).min(BACKOFF_MS_MAX);
        peer.not_before_ms = now_ms + random.random_range(backoff_ms / 2..=backoff_ms);
    }

    /// Excludes a peer that sent wrong bytes from this part's sources.
    pub(super) fn on_wrong_bytes(&mut self, request: Request) {
        self.downloads.wake();
        if let Some((job, pending)) = self.jobs.finish_request(request) {
            job.peers.entry(pending.from).or_default().sent_wrong_bytes = true;
        }
    }

    pub(super) fn on_refusal(&mut self, from: NodeId, request: Request, why: Refusal, random: &mut dyn Rng) {
        let now_ms = self.now_ms;
        self.downloads.wake();
        let is_from_peer = |job: &Job| job.pending.get(&request).is_some_and(|pending| pending.from == from);
        if !self.jobs.of(request).is_some_and(|job| is_from_peer(job)) {
            return;
        }
        let Some((job, pending)) = self.jobs.finish_request(request) else { return };
        if pending.is_overtaken {
            return;
        }
        let mut peer = job.peers.get(&from).cloned().unwrap_or_default();
        peer.is_lacking = matches!(&why, Refusal::Lack { have, is_coming: false } if have.is_empty());
        match why {
            Refusal::Busy => peer.not_before_ms = now_ms + random.random_range(100..300),
            Refusal::Lack { have, is_coming } if is_coming || !have.is_empty() => {
                peer.has = Some((have, now_ms));
            }
            Refusal::Lack { .. } => {
                (peer.has, peer.is_supplying) = (None, false);
                let backoff_ms = LACKING_MS * u64::from(1 + job.penalty.min(LACKING_PENALTY_MAX));
                peer.not_before_ms = now_ms + random.random_range(backoff_ms / 2..backoff_ms);
            }
            Refusal::Elsewhere { nodes } => {
                peer.is_supplying = false;
                peer.not_before_ms = now_ms + random.random_range(ELSEWHERE_MS / 2..ELSEWHERE_MS);
                job.hinted.extend(nodes.into_iter().take(limits::HINTS_MAX));
                while job.hinted.len() > limits::HINTS_MAX {
                    job.hinted.pop_first();
                }
            }
        }
        job.hinted.remove(&self.me);
        job.peers.insert(from, peer);
    }

    /// Handles a peer's announcement that it has more of a part.
    pub(super) fn on_have(&mut self, from: NodeId, part: &Part, ranges: Ranges) {
        let now_ms = self.now_ms;
        if let Some(job) = self.jobs.get_mut(part) {
            let peer = job.peers.entry(from).or_default();
            peer.has = Some((ranges, now_ms));
            (peer.not_before_ms, peer.is_lacking) = (0, false);
            let requests = job.pending.values_mut().filter(|pending| pending.from == from);
            requests.for_each(|pending| pending.is_overtaken = true);
            self.downloads.wake();
        }
    }
}
