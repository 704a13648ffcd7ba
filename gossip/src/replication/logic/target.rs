//! Logic: chooses the snapshot that a replica fetches first.
//!
//! A replica that cannot keep up skips snapshots: it completes one *target*, and then chooses the next among the
//! snapshots that have arrived meanwhile. It fetches the skipped ones when it has time.
//!
//! A snapshot is durable only if several replicas choose it, at whatever times they do so. Each therefore takes the
//! candidate whose number is divisible by the highest power of two. Replicas that choose among at most 2ⁿ snapshots at
//! a time then all take every multiple of 2ⁿ, without a message.
//!
//! A primary with wire version 4 counts only a prefix of its catalog, and would wait for a skipped snapshot that was
//! lost with its predecessor. While a node with that version could take over, entries are therefore fetched in order.

use std::collections::BTreeSet;

use sustain_proto::{Held, PackId};

use super::Replicator;
use super::catalog::{Catalog, Entry};
use super::holding::Gaps;
use super::jobs::Class;
use super::listing::Listed;
use crate::limits;

/// If a target takes longer than this, the link has no time for other snapshots.
const BEHIND_MS: u64 = 2_000;
/// While more than this is missing of a base, its deltas would be obsolete before they could be used.
const FAR_BYTES: u64 = 64 << 20;

/// The entry that a replica fetches first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) added: u64,
    since_ms: u64,
    /// The newest snapshot when it was chosen.
    horizon: Option<Held>,
    /// The packs and lists of the entry and its base.
    packs: BTreeSet<PackId>,
    is_behind: bool,
}

impl Replicator {
    /// Keeps or replaces a branch's target, given its gaps and complete entries, and reorders the downloads.
    pub(super) fn update_target(&mut self, catalog: &Catalog, gaps: &Gaps, complete: &BTreeSet<u64>) {
        let branch = catalog.line();
        let before = self.targets.remove(&branch);
        let entry = self.choose_target(catalog, before.as_ref(), gaps, complete);
        let target = entry.map(|entry| {
            let kept = before.as_ref().filter(|before| before.added == entry.added);
            let since_ms = kept.map_or(self.now_ms, |kept| kept.since_ms);
            Target {
                added: entry.added,
                since_ms,
                horizon: kept.map_or(catalog.newest().map(Entry::held), |kept| kept.horizon),
                packs: catalog.needed_by(entry).into_keys().collect(),
                is_behind: !complete.contains(&entry.added) && self.now_ms >= since_ms + BEHIND_MS,
            }
        });
        let has_changed = target != before;
        self.targets.extend(target.map(|target| (branch.clone(), target)));
        if has_changed {
            let named =
                self.listing.named_by(&branch).filter(|pack| self.jobs.of_pack(pack.id).next().is_some());
            let classes: Vec<(PackId, Class)> = named
                .filter_map(|pack| Some((pack.id, self.class_of(&self.listing.get(&pack.id)?))))
                .collect();
            classes.into_iter().for_each(|(pack, class)| self.jobs.classify(pack, class));
            self.downloads.wake();
        }
    }

    fn choose_target<'a>(
        &self,
        catalog: &'a Catalog,
        before: Option<&Target>,
        gaps: &Gaps,
        complete: &BTreeSet<u64>,
    ) -> Option<&'a Entry> {
        let newest = catalog.newest()?;
        let base = catalog.entries.iter().find(|base| Some(base.id) == newest.base).unwrap_or(newest);
        let missing = base.packs.iter().filter(|pack| gaps.contains_key(&pack.id));
        let is_far =
            missing.map(|pack| pack.bytes).sum::<u64>() > FAR_BYTES || self.backlog.is_long(&catalog.service);
        if is_far && !complete.contains(&base.added) {
            return Some(base);
        }
        let has_stalled = |pack: &PackId| self.jobs.of_pack(*pack).any(|job| job.penalty > 0);
        let pending = before
            .filter(|before| !complete.contains(&before.added) && !before.packs.iter().any(has_stalled));
        let pending = pending
            .and_then(|pending| catalog.entries.iter().find(|entry| entry.added == pending.added))
            .filter(|pending| !self.unimported.contains(&pending.id));
        let next = || {
            let horizon = before?.horizon;
            let candidates = catalog.snapshots().filter(|entry| Some(entry.held()) > horizon);
            let candidates = candidates.filter(|entry| !complete.contains(&entry.added));
            candidates.max_by_key(|entry| (entry.seq.trailing_zeros(), entry.held(), entry.added))
        };
        let is_done = complete.contains(&newest.added);
        pending.or_else(next).filter(|_| !is_done).or(Some(newest))
    }

    /// The urgency of a pack's download.
    pub(super) fn class_of(&self, listed: &Listed) -> Class {
        let pack = &listed.pack;
        if listed.role.is_staged {
            return Class::Staged;
        }
        if listed.is_in_list {
            return Class::Bulk;
        }
        let classes =
            self.listing.mentions(&pack.id).map(|(mention, _)| match self.targets.get(&mention.branch) {
                Some(target) if target.packs.contains(&pack.id) && pack.bytes <= limits::ASK_BYTES_MAX => {
                    Class::Urgent
                }
                Some(target) if target.packs.contains(&pack.id) => Class::Bulk,
                Some(target) if target.is_behind => Class::Postponed,
                Some(_) => Class::Skipped,
                None => Class::Bulk,
            });
        classes.min().unwrap_or(Class::Bulk)
    }
}
