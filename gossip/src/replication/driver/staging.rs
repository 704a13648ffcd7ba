//! Replicates the packs of a prepared rebase before it is committed, so that the commit does not delay durability.

use std::sync::Arc;

use sustain_proto::{PackRef, ServiceName, SnapshotId};
use tokio::sync::oneshot;

use super::event_loop::EventLoop;
use crate::replication::logic::{Branch, Entry};

/// The staged packs of a branch.
#[derive(Debug)]
pub(super) struct Stage {
    pub(super) packs: Arc<[PackRef]>,
    /// Their entry, once it is published.
    entry: Option<SnapshotId>,
    /// Is told when they are durable. Dropping it means that they will not be.
    waiter: Option<oneshot::Sender<()>>,
}

impl EventLoop {
    /// Replaces or removes the staged packs of one of this node's branches.
    pub(super) fn stage(&mut self, branch: &Branch, staged: Option<(Vec<PackRef>, oneshot::Sender<()>)>) {
        let Some(retain) = self.branches.get(branch).cloned() else { return };
        let has_changed = self.stages.remove(branch).is_some() || staged.is_some();
        if let Some((packs, waiter)) = staged {
            self.stages
                .insert(branch.clone(), Stage { packs: packs.into(), entry: None, waiter: Some(waiter) });
        }
        if has_changed {
            // A request that is being read is newer than the last one that was published.
            let key = (branch.service.clone(), branch.term);
            let retain = self.reading.get(&key).cloned().unwrap_or(retain);
            self.replication.retains.lock().entry(key).or_insert(retain);
            self.read_retained();
        }
    }

    /// Records the entry that was made for these packs, unless others have been staged since.
    pub(super) fn note_staged(&mut self, branch: &Branch, packs: Option<&Arc<[PackRef]>>, entries: &[Entry]) {
        let is_current = |stage: &&mut Stage| packs.is_some_and(|packs| Arc::ptr_eq(packs, &stage.packs));
        if let Some(stage) = self.stages.get_mut(branch).filter(is_current) {
            stage.entry = entries.iter().find(|entry| entry.is_staged()).map(|entry| entry.id);
        }
    }

    /// Tells the waiters whose packs are durable.
    pub(super) fn release_stages(&mut self) {
        for (branch, stage) in &mut self.stages {
            let entry = stage.entry.filter(|id| self.replicator.site_copies(&branch.service).permits(id));
            let level = entry.and_then(|id| self.levels.get(&id).copied().flatten());
            if self.branches.get(branch).is_some_and(|retain| level >= Some(retain.tolerance)) {
                // Fails if the caller has stopped waiting.
                _ = stage.waiter.take().map(|waiter| waiter.send(()));
            }
        }
    }

    /// Whether an id is that of an entry for staged packs.
    pub(super) fn is_staged_entry(&self, service: &ServiceName, id: SnapshotId) -> bool {
        let mut entries = self.replicator.catalogs(service).flat_map(|catalog| catalog.entries.iter().rev());
        entries.find(|entry| entry.id == id).is_some_and(Entry::is_staged)
    }
}
