//! Frees space that no threshold of the generation notices: what the guest has discarded, and what retention or a pin
//! has released. A rebase does that, periodically and for `snapctl gc`.

use sustain_store::RebaseReport;
use tokio::sync::oneshot;

use super::{Phase, Running, known_snapshots};
use crate::limits::AGED_GENERATION_MS;
use crate::service::types::requests::Freed;
use crate::service::vm::messages::VmReport;
use crate::service::vm::rebase::{BackgroundRebase, Occasion};

/// The time between two looks for the durable snapshot that a collection needs.
const LOOK_INTERVAL_MS: u64 = 250;

/// How long a collection waits for that snapshot while no peer can store it.
const LONELY_MS_MAX: u64 = 10_000;

/// The free space that a periodic rebase must leave.
const SPARE_BYTES: u64 = 256 << 20;

/// The most that such a rebase is expected to write. The store's estimate also counts discarded chunks.
const BASE_BYTES_MAX: u64 = 1 << 30;

type CollectionAnswer = oneshot::Sender<Result<Freed, String>>;

/// An operator's request.
struct Request {
    /// The first snapshot that has all discards from before the request. None while some are still queued.
    seq: Option<u64>,
    since_ms: u64,
    answer: CollectionAnswer,
}

pub(super) struct Collecting {
    request: Option<Request>,
    due_ms: u64,
    /// The disk server has yet to zero some of what the guest has discarded.
    pub(super) has_trims: bool,
}

impl Collecting {
    pub(super) const fn new() -> Self {
        Self { request: None, due_ms: AGED_GENERATION_MS, has_trims: false }
    }

    pub(super) const fn is_requested(&self) -> bool {
        self.request.is_some()
    }

    /// Records the start of a rebase, which makes the next periodic attempt unnecessary.
    pub(super) const fn rebase_begun(&mut self, now_ms: u64) {
        if self.request.is_none() {
            self.due_ms = now_ms + AGED_GENERATION_MS;
        }
    }

    /// Answers the operator, if there is one.
    pub(super) fn conclude(&mut self, now_ms: u64, outcome: Result<&RebaseReport, String>) {
        let Some(request) = self.request.take() else { return };
        self.due_ms = now_ms + AGED_GENERATION_MS;
        // The caller may have gone.
        let _ = request.answer.send(outcome.map(|report| Freed {
            snapshots_dropped: report.dropped.len() as u64,
            bytes_freed: report.bytes_freed + report.bytes_held + report.bytes_later,
            bytes_rewritten: report.bytes_rewritten,
        }));
    }
}

impl Running {
    /// Takes a snapshot, and frees all that is unused once that snapshot is durable, or no peer can store it.
    pub(in crate::service::vm) fn collect(&mut self, answer: CollectionAnswer) {
        let since_ms = self.clock.now_ms();
        self.collecting.request = Some(Request { seq: None, since_ms, answer });
        self.collecting.due_ms = since_ms;
        self.save_for_collection(since_ms);
    }

    /// Requests the snapshot that an operator's collection needs, unless discards are still queued.
    fn save_for_collection(&mut self, now_ms: u64) {
        let seq = self.next_seq();
        let Some(request) = &mut self.collecting.request else { return };
        if request.seq.is_none() && !self.collecting.has_trims {
            request.seq = Some(seq);
            request.since_ms = now_ms;
            self.pacer.force(now_ms);
            self.refresh();
        }
    }

    /// Begins the rebase for an operator's request or for an aged generation, if one is due.
    pub(in crate::service::vm) fn collect_if_due(&mut self, reports: &mut Vec<VmReport>) {
        let now_ms = self.clock.now_ms();
        // A peer that has filled up meanwhile may need the rebase's commit to get its room back.
        if self.collecting.is_requested() && !self.settings.signals.has_peers() {
            self.rebase.iter().for_each(BackgroundRebase::hurry);
        }
        if now_ms < self.collecting.due_ms || self.rebase.is_some() {
            return;
        }
        if self.phase != Phase::Serving {
            self.collecting.conclude(now_ms, Err("its guest is paused, or is being updated".to_owned()));
            return;
        }
        self.save_for_collection(now_ms);
        let own = known_snapshots(&self.settings).into_iter().filter(|info| info.term == self.term);
        let durable = own.filter(|info| info.durable).max_by_key(|info| info.seq);
        let Some(Request { seq, since_ms, .. }) = self.collecting.request else {
            self.collecting.due_ms = now_ms + AGED_GENERATION_MS;
            if durable.is_some() && self.has_room_for_base() {
                self.start_rebase(durable.map(|info| info.id), Occasion::Age, reports);
            }
            return;
        };
        self.collecting.due_ms = now_ms + LOOK_INTERVAL_MS;
        let is_stuck = self.is_failing || self.settings.awaits_probe || !self.settings.signals.has_peers();
        let is_overdue = is_stuck && now_ms >= since_ms + LONELY_MS_MAX;
        let is_saved = !self.is_failing && seq.is_some_and(|seq| self.seq >= seq);
        if let Some(durable) = durable.filter(|info| seq.is_some_and(|seq| info.seq >= seq)) {
            self.start_rebase(Some(durable.id), Occasion::Collection, reports);
        } else if is_saved && (is_overdue || self.settings.signals.is_only_store()) && !self.is_saving() {
            // A full standby may lack the room for anything but the result. The newest durable snapshot stays.
            self.start_rebase(self.parent, Occasion::Collection, reports);
        } else if is_overdue && !self.is_saving() {
            let why = "no new snapshot can be taken, so the older ones are kept";
            self.collecting.conclude(now_ms, Err(why.to_owned()));
        }
    }

    /// Whether a new base that may be in vain leaves room for the snapshots and the log.
    fn has_room_for_base(&self) -> bool {
        let store = &self.settings.store;
        let write_bytes = store.rebase_estimate(&self.settings.service).unwrap_or_default().write_bytes;
        let free_bytes =
            rustix::fs::statvfs(store.path()).map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize));
        free_bytes.saturating_sub(SPARE_BYTES) > write_bytes.min(BASE_BYTES_MAX)
    }

    #[cfg(test)]
    pub(in crate::service::vm) const fn age_generation(&mut self) {
        self.collecting.due_ms = 0;
    }
}
