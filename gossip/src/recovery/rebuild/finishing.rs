//! Finishes packs that have enough fragments, and cancels their remaining transfers.

use sustain_proto::{PackId, PackRef};
use sustain_store::{FragmentError, PackBuilder, error_chain};

use super::Rebuild;
use super::round::{Outcomes, RebuildEvent};
use crate::error::GatherError;
use crate::limits;

impl Rebuild<'_> {
    pub(super) fn finish_if_ready(&mut self, pack: PackId) {
        let Some(work) = self.schedule.works.get_mut(&pack) else { return };
        if work.is_finishing || !work.is_enough() {
            return;
        }
        work.is_finishing = true;
        self.complete.extend(self.partials.get(&pack).cloned());
        self.finish_next();
    }

    /// Finishes the ready packs in one batch. Packs that become ready in the meantime form the next batch.
    fn finish_next(&mut self) {
        if self.finishing >= limits::KEPT_AT_ONCE || self.complete.is_empty() {
            return;
        }
        self.finishing += 1;
        let (complete, sender) = (std::mem::take(&mut self.complete), self.sender.clone());
        drop(self.transfers.net.tasks.blocking(move || {
            let builders: Vec<&PackBuilder> = complete.iter().map(|partial| &*partial.builder).collect();
            let outcomes = PackBuilder::finish_all(&builders);
            let packs = complete.iter().map(|partial| partial.sheet.pack.id);
            let _ = sender
                .blocking_send(RebuildEvent::Made(outcomes.map(|outcomes| packs.zip(outcomes).collect())));
        }));
    }

    pub(super) fn made(&mut self, outcomes: Outcomes) -> Result<(), GatherError> {
        self.finishing -= 1;
        for (pack, outcome) in outcomes.map_err(|error| self.store_failure(error))? {
            self.made_one(pack, outcome)?;
        }
        self.finish_next();
        for round in self.schedule.abandon_unneeded(self.now_ms()) {
            self.rounds.remove(&round).into_iter().for_each(|task| task.abort());
        }
        Ok(())
    }

    fn made_one(&mut self, pack: PackId, outcome: Result<PackRef, FragmentError>) -> Result<(), GatherError> {
        match outcome {
            Ok(_) => {
                let Some(work) = self.schedule.works.remove(&pack) else { return Ok(()) };
                self.partials.remove(&pack);
                self.report.packs_fetched += 1;
                self.report.packs_rebuilt += 1;
                self.progress.advance(work.pack_bytes);
            }
            // A locally stored fragment could not be read. Fetch one more.
            Err(FragmentError::Incomplete { .. }) => {
                let Some(work) = self.schedule.works.get_mut(&pack) else { return Ok(()) };
                work.is_finishing = false;
                work.needed += 1;
            }
            Err(error) if error.kind() == sustain_store::ErrorKind::Corrupt => {
                let Some(work) = self.schedule.works.remove(&pack) else { return Ok(()) };
                let error = error_chain(&error);
                tracing::warn!(%pack, error, "a fragment manifest produced the wrong pack");
                for peer in work.holders.values().flatten() {
                    self.schedule.lanes.lied(*peer);
                }
                self.false_manifests
                    .extend(self.partials.remove(&pack).map(|partial| (partial.sheet.pack, partial.check)));
            }
            Err(error) => return Err(self.store_failure(error)),
        }
        Ok(())
    }
}
