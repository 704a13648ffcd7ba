//! Logic: rebuilds a part that no peer supplies, from the complete pack if it is stored, otherwise from k fragments
//! that are downloaded for the purpose and dropped afterwards.

use std::collections::BTreeSet;

use sustain_mesh::placement::holdings::Fragment;

use super::Replicator;
use super::event::Action;
use super::part::{Pack, Part, Which};
use crate::limits;

/// The time without progress after which a part is rebuilt from fragments. By then every source has been asked.
const REBUILD_MS: u64 = 7_000;
/// The highest penalty that lengthens the backoff after a failed rebuild, to about three minutes.
const BACKOFF_PENALTY_MAX: u32 = 24;
/// The time without progress after which an input fragment is replaced by another.
const REPLACE_MS: u64 = 8_000;

impl Replicator {
    /// Starts downloading input fragments if no peer supplies `part`, and replaces inputs that stall.
    pub(super) fn consider_rebuild(&mut self, part: Part) {
        let Some(job) = self.jobs.get(&part) else { return };
        let (pack, priority, now_ms) = (job.pack, job.priority, self.now_ms);
        if pack.cut.is_none() || job.input_of.is_some() {
            return;
        }
        let is_usable = |node| {
            self.membership.is_alive(node) && !job.peers.get(node).is_some_and(|peer| peer.sent_wrong_bytes)
        };
        let has_no_source = !job.sources.iter().any(|source| is_usable(&source.node));
        let chosen = match &job.rebuild {
            Some(chosen) => chosen.clone(),
            None => {
                let due_ms = if has_no_source { job.progress_ms } else { job.idle_since_ms() + REBUILD_MS };
                let due_ms = due_ms.max(job.rebuild_ms);
                if now_ms < due_ms {
                    self.downloads.retry_by(due_ms);
                    return;
                }
                if self.jobs.rebuilds() >= limits::REBUILDS_MAX {
                    return;
                }
                BTreeSet::new()
            }
        };
        let is_progressing = |index: &Fragment| {
            let fragment = pack.share(*index);
            let job = self.jobs.get(&fragment);
            self.inventory.is_whole(&fragment) || job.is_some_and(|job| now_ms < job.progress_ms + REPLACE_MS)
        };
        let mut kept: BTreeSet<Fragment> =
            chosen.iter().filter(|index| is_progressing(index)).copied().collect();
        // Replace slow inputs if alternatives exist.
        let slow: Vec<Fragment> = chosen.difference(&kept).copied().collect();
        let is_short = kept.len() < pack.needed();
        let others = if is_short { self.fragments_by_availability(&pack, &part) } else { Vec::new() };
        for index in others.iter().filter(|index| !slow.contains(index)).chain(&slow) {
            if kept.len() < pack.needed() {
                kept.insert(*index);
            }
        }
        if kept.len() < pack.needed() {
            // Too few fragments exist, so downloading them is pointless.
            return self.pause_rebuild(&part);
        }
        let dropped: Vec<Fragment> = chosen.difference(&kept).copied().collect();
        if let Some(job) = self.jobs.get_mut(&part) {
            job.rebuild = (!kept.is_empty()).then(|| kept.clone());
        }
        self.jobs.begin_rebuild(part);
        for index in &dropped {
            self.release_input(&pack.share(*index), &part);
        }
        for index in &kept {
            let fragment = pack.share(*index);
            if !self.inventory.is_whole(&fragment) {
                self.jobs.begin(now_ms, pack, fragment, (priority, Some(part)));
            }
        }
        self.downloads.retry_by(now_ms + REPLACE_MS);
        self.make_if_ready(part);
    }

    /// Stops a rebuild that is not progressing, and schedules a retry with increasing backoff.
    pub(super) fn pause_rebuild(&mut self, part: &Part) {
        let now_ms = self.now_ms;
        self.end_rebuild(part);
        if let Some(job) = self.jobs.get_mut(part).filter(|job| !job.is_building) {
            job.rebuild_ms = now_ms + REBUILD_MS * u64::from(1 + job.penalty.min(BACKOFF_PENALTY_MAX));
            self.downloads.retry_by(job.rebuild_ms);
        }
    }

    /// The obtainable fragments of a pack: stored ones first, then those with the most holders.
    fn fragments_by_availability(&self, pack: &Pack, except: &Part) -> Vec<Fragment> {
        let stored = self.inventory.of(pack.id).filter(|part| self.inventory.is_whole(part));
        let stored: BTreeSet<Fragment> = stored
            .filter_map(|part| match part.which {
                Which::Fragment(index) => Some(index),
                Which::Whole => None,
            })
            .collect();
        let near = |index: &Fragment| {
            let near = self.overlay.near(&self.me);
            self.claims.holders(*index).filter(|node| near.contains(node)).count()
        };
        let alive = |index: &Fragment| {
            self.claims
                .holders(*index)
                .filter(|node| *node != self.me && self.membership.is_alive(node))
                .count()
        };
        let ranked = self.claims.held().filter(|index| pack.share(*index) != *except).map(|index| {
            let is_stored = stored.contains(&index);
            ((is_stored, near(&index), alive(&index)), index)
        });
        let mut ranked: Vec<_> = ranked.filter(|((stored, _, alive), _)| *stored || *alive > 0).collect();
        ranked.sort_unstable_by(|one, other| other.cmp(one));
        ranked.into_iter().map(|(_, index)| index).collect()
    }

    /// Builds a part if all its inputs are complete.
    pub(super) fn make_if_ready(&mut self, part: Part) {
        let Some(job) = self.jobs.get(&part).filter(|job| !job.is_building) else { return };
        let (Some(chosen), pack) = (&job.rebuild, job.pack) else { return };
        let from: Vec<Part> = chosen.iter().map(|index| pack.share(*index)).collect();
        let is_ready = from.len() >= pack.needed() && from.iter().all(|part| self.inventory.is_whole(part));
        if let Some(job) = self.jobs.get_mut(&part).filter(|_| is_ready) {
            job.is_building = true;
            self.out.push(Action::Make { part, from });
        }
    }

    pub(super) fn on_made(&mut self, part: Part) {
        self.downloads.wake();
        self.end_rebuild(&part);
        let Some(pack) = self.pack(&part.pack) else { return };
        if self.is_wanted(&part) {
            self.inventory.put_written(part, pack.part_bytes(part.which));
            self.on_complete(part);
            self.notify_waiters(part);
        }
    }

    pub(super) fn on_not_made(&mut self, part: Part) {
        self.downloads.wake();
        let now_ms = self.now_ms;
        self.end_rebuild(&part);
        if let Some(job) = self.jobs.get_mut(&part) {
            (job.is_building, job.rebuild, job.progress_ms) = (false, None, now_ms);
        } else {
            self.stale.packs.insert(part.pack);
        }
    }

    /// Ends a rebuild and drops the fragments that were downloaded only for it.
    pub(super) fn end_rebuild(&mut self, part: &Part) {
        let Some(pack) = self.pack(&part.pack) else { return };
        let chosen = self.jobs.get_mut(part).and_then(|job| job.rebuild.take()).unwrap_or_default();
        for index in chosen {
            self.release_input(&pack.share(index), part);
        }
    }

    fn release_input(&mut self, fragment: &Part, input_of: &Part) {
        let is_for = self.jobs.get(fragment).is_some_and(|job| job.input_of == Some(*input_of));
        if is_for {
            self.jobs.end(fragment);
        }
        // A fragment that awaits release after a move stays until then.
        let is_used = self.jobs.get(fragment).is_some() || self.is_rebuild_input(fragment);
        if !self.is_wanted(fragment) && !self.pending_drops.contains_key(fragment) && !is_used {
            self.drop_part(fragment);
        }
    }
}
