//! Starts disk jobs and handles their results.

use sustain_proto::SnapshotId;
use sustain_store::error_chain;

use super::disk_errors::Written;
use super::disk_queue::Start;
use super::event_loop::EventLoop;
use super::{Input, JobResult};
use crate::limits;
use crate::replication::logic::{Event, Part};
use crate::replication::storage::{ReplicaStoreError, SyncReport};

impl EventLoop {
    /// Starts every disk job that is ready.
    pub(super) fn start_jobs(&mut self) {
        for start in self.disk_queue.begin() {
            let replicas = self.replicas.clone();
            let pack = |part: &Part| self.replicator.pack(&part.pack);
            let work: Box<dyn FnOnce() -> JobResult + Send> = match start {
                Start::Sync(asked) => Box::new(move || {
                    let report = replicas.sync(&asked);
                    JobResult::Synced { asked, report }
                }),
                Start::Make(part, from) => Box::new(move || {
                    let made = replicas.build_part(&part, &from);
                    JobResult::Made(part, made)
                }),
                Start::Open(part, (list, answer)) => {
                    let pack = pack(&part);
                    Box::new(move || {
                        let opened = match pack {
                            Some(pack) => replicas.receive(&pack, &part, list),
                            None => Err(ReplicaStoreError::Unlisted { part }),
                        };
                        JobResult::Opened(part, opened, answer)
                    })
                }
                Start::Drop(parts) => Box::new(move || {
                    if let Err(error) = replicas.drop_parts(&parts) {
                        tracing::warn!(error = error_chain(&error), "cannot remove unneeded parts yet");
                    }
                    JobResult::Dropped(parts)
                }),
            };
            self.spawn_job(work);
        }
    }

    /// Runs `work` on a blocking thread and submits its result to the event loop.
    fn spawn_job(&self, work: impl FnOnce() -> JobResult + Send + 'static) {
        let replication = self.replication.clone();
        let done = self.replication.net.tasks.blocking(work);
        self.replication.net.tasks.spawn(async move {
            if let Ok(result) = done.await {
                replication.submit(Input::JobFinished(result)).await;
            }
        });
    }

    pub(super) fn job_finished(&mut self, result: JobResult) {
        match result {
            JobResult::Synced { asked, report } => {
                self.disk_queue.synced(&asked);
                self.synced(report);
            }
            JobResult::Checked { lost, report } => {
                self.is_checking_parts = false;
                self.synced(report);
                for part in lost {
                    self.handle(Event::Lost { part });
                }
            }
            JobResult::Made(part, made) => {
                self.disk_queue.done(&part);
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
            JobResult::Recorded(remembered) => self.recorded(remembered),
            JobResult::Dropped(parts) => parts.iter().for_each(|part| self.disk_queue.done(part)),
            JobResult::Opened(part, opened, answer) => {
                self.disk_queue.done(&part);
                if let Ok(receiver) = &opened {
                    self.receivers.insert(part, receiver.clone());
                }
                // Fails if the download was cancelled.
                let _ = answer.send(opened);
            }
        }
        self.start_jobs();
    }

    fn synced(&mut self, report: SyncReport) {
        self.report_imported(report.imported);
        for (part, outcome) in report.parts {
            self.receivers.remove(&part);
            match outcome {
                Ok(()) => {
                    self.replication.disk_errors.end(Written::Parts);
                    self.handle(Event::Synced { part });
                }
                Err(error) => {
                    let (is_permanent, pack) = (error.is_permanent(), part.pack.short());
                    // The part was released while it was being written. If its catalog is merely late, the part is
                    // fetched again.
                    let is_unlisted = matches!(*error, ReplicaStoreError::Unlisted { .. });
                    let error = error_chain(&error);
                    if is_unlisted {
                        tracing::debug!(%pack, error, "discarded a part that is no longer listed");
                    } else {
                        tracing::warn!(%pack, error, "cannot store a part");
                    }
                    if is_permanent {
                        continue;
                    }
                    if !is_unlisted {
                        self.replication.disk_errors.begin(Written::Parts, error);
                    }
                    // Delay the retry. On a full disk, the part would otherwise be downloaded in a loop.
                    let replication = self.replication.clone();
                    self.replication.net.tasks.spawn(async move {
                        tokio::time::sleep(limits::KEEP_AGAIN).await;
                        replication.submit(Input::Event(Event::Lost { part })).await;
                    });
                }
            }
        }
    }

    /// Checks for parts that have disappeared, and retries imports that failed.
    pub(super) fn check_stored_parts(&mut self) {
        if std::mem::replace(&mut self.is_checking_parts, true) {
            return;
        }
        let replicas = self.replicas.clone();
        self.spawn_job(move || {
            let lost = replicas.lost();
            JobResult::Checked { lost, report: replicas.sync(&[]) }
        });
    }

    pub(super) fn report_imported(&self, snapshots: Vec<SnapshotId>) {
        if !snapshots.is_empty() {
            self.replication.observer.imported(snapshots);
        }
    }
}
