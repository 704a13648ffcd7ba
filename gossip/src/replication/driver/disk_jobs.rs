//! Starts disk jobs and handles their results.

use sustain_proto::SnapshotId;
use sustain_store::error_chain;

use super::disk_errors::Written;
use super::disk_queue::Start;
use super::event_loop::Owner;
use super::{Inlet, Worked};
use crate::limits;
use crate::replication::logic::{Event, Part};
use crate::replication::storage::{ReplicaStoreError, SyncReport};

impl Owner {
    /// Starts every disk job that is ready.
    pub(super) fn begin_works(&mut self) {
        for start in self.works.begin() {
            let (replication, depot) = (self.replication.clone(), self.depot.clone());
            let pack = |part: &Part| self.keeper.pack(&part.pack);
            let work: Box<dyn FnOnce() -> Worked + Send> = match start {
                Start::Sync(asked) => Box::new(move || {
                    let report = depot.sync(&asked);
                    Worked::Synced { asked, report }
                }),
                Start::Make(part, from) => Box::new(move || {
                    let made = depot.make(&part, &from);
                    Worked::Made(part, made)
                }),
                Start::Open(part, (list, answer)) => {
                    let pack = pack(&part);
                    Box::new(move || {
                        let opened = match pack {
                            Some(pack) => depot.receive(&pack, &part, list),
                            None => Err(ReplicaStoreError::Unlisted { part }),
                        };
                        Worked::Opened(part, opened, answer)
                    })
                }
                Start::Drop(parts) => Box::new(move || {
                    if let Err(error) = depot.drop_parts(&parts) {
                        tracing::warn!(error = error_chain(&error), "cannot remove unneeded parts yet");
                    }
                    Worked::Dropped(parts)
                }),
            };
            let done = self.replication.net.tasks.blocking(work);
            self.replication.net.tasks.spawn(async move {
                if let Ok(worked) = done.await {
                    replication.tell(Inlet::Worked(worked)).await;
                }
            });
        }
    }

    pub(super) fn worked(&mut self, worked: Worked) {
        match worked {
            Worked::Synced { asked, report } => {
                self.works.synced(&asked);
                self.synced(report);
            }
            Worked::Looked { lost, report } => {
                self.is_looking_at_kept = false;
                self.synced(report);
                for part in lost {
                    self.handle(Event::Lost { part });
                }
            }
            Worked::Made(part, made) => {
                self.works.done(&part);
                let event = match made {
                    Ok(()) => Event::Made { part },
                    Err(error) => {
                        let (pack, error) = (part.pack.short(), error_chain(&error));
                        tracing::warn!(%pack, error, "cannot build a part");
                        Event::NotMade { part }
                    }
                };
                self.handle(event);
            }
            Worked::Recorded(remembered) => self.recorded(remembered),
            Worked::Dropped(parts) => parts.iter().for_each(|part| self.works.done(part)),
            Worked::Opened(part, opened, answer) => {
                self.works.done(&part);
                if let Ok(receiver) = &opened {
                    self.receivers.insert(part, receiver.clone());
                }
                // Fails if the download was cancelled.
                let _ = answer.send(opened);
            }
        }
        self.begin_works();
    }

    fn synced(&mut self, report: SyncReport) {
        self.tell_imported(report.imported);
        for (part, outcome) in report.parts {
            self.receivers.remove(&part);
            match outcome {
                Ok(()) => {
                    self.replication.troubles.end(Written::Parts);
                    self.handle(Event::Synced { part });
                }
                Err(error) => {
                    let (is_lasting, pack) = (error.is_lasting(), part.pack.short());
                    // The part was released while it was being written. If its catalog is merely late, the part is
                    // fetched again.
                    let is_unlisted = matches!(*error, ReplicaStoreError::Unlisted { .. });
                    let error = error_chain(&error);
                    if is_unlisted {
                        tracing::debug!(%pack, error, "discarded a part that is no longer listed");
                    } else {
                        tracing::warn!(%pack, error, "cannot store a part");
                    }
                    if is_lasting {
                        continue;
                    }
                    if !is_unlisted {
                        self.replication.troubles.begin(Written::Parts, error);
                    }
                    // Delay the retry. On a full disk, the part would otherwise be downloaded in a loop.
                    let replication = self.replication.clone();
                    self.replication.net.tasks.spawn(async move {
                        tokio::time::sleep(limits::KEEP_AGAIN).await;
                        replication.tell(Inlet::Event(Event::Lost { part })).await;
                    });
                }
            }
        }
    }

    /// Checks for parts that have disappeared, and retries imports that failed.
    pub(super) fn look_at_kept(&mut self) {
        if std::mem::replace(&mut self.is_looking_at_kept, true) {
            return;
        }
        let (replication, depot) = (self.replication.clone(), self.depot.clone());
        let looked = self.replication.net.tasks.blocking(move || {
            let lost = depot.lost();
            Worked::Looked { lost, report: depot.sync(&[]) }
        });
        self.replication.net.tasks.spawn(async move {
            if let Ok(worked) = looked.await {
                replication.tell(Inlet::Worked(worked)).await;
            }
        });
    }

    pub(super) fn tell_imported(&self, snapshots: Vec<SnapshotId>) {
        if !snapshots.is_empty() {
            self.replication.observer.imported(snapshots);
        }
    }
}
