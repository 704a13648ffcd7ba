//! Starts disk jobs and handles their results.

use sustain_base::error_chain;
use sustain_proto::{PackId, SnapshotId};

use super::disk_errors::Written;
use super::disk_queue::Start;
use super::event_loop::EventLoop;
use super::{Input, JobResult};
use crate::limits;
use crate::replication::logic::{Event, Part};
use crate::replication::storage::{ReadList, ReplicaStoreError, SyncReport};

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
                self.read_lists();
                self.synced(report);
            }
            JobResult::Released(report) => self.synced(report),
            JobResult::Lists(lists) => self.lists_read(lists),
            JobResult::Checked { lost, report } => {
                self.is_checking_parts = false;
                self.read_lists();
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
            JobResult::NotRecorded(records) => self.not_recorded(records),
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
        self.follow_imports();
        let mut synced = Vec::new();
        for (part, outcome) in report.parts {
            self.receivers.remove(&part);
            match outcome {
                Ok(()) => {
                    self.replication.disk_errors.end(Written::Parts);
                    synced.push(part);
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
        // One report then covers them all.
        if !synced.is_empty() {
            self.replicator.add_synced(&synced);
            self.handle(Event::Wake);
        }
    }

    /// Fetches from the replica store the lists that the replicator lacks, after a job that may have stored some.
    pub(super) fn read_lists(&mut self) {
        let unread: Vec<PackId> = self.replicator.unread_lists().collect();
        self.are_lists_due = self.is_reading_lists && !unread.is_empty();
        if !unread.is_empty() && !std::mem::replace(&mut self.is_reading_lists, true) {
            let replicas = self.replicas.clone();
            self.spawn_job(move || JobResult::Lists(replicas.read_lists(unread)));
        }
    }

    fn lists_read(&mut self, lists: Vec<ReadList>) {
        self.is_reading_lists = false;
        for ReadList { id, packs, stored } in lists {
            self.replicator.add_list(id, packs, stored.into_iter().map(|(part, _)| part).collect());
        }
        self.handle(Event::Wake);
        if self.are_lists_due {
            self.read_lists();
        }
    }

    /// Reports the packs that were waiting for snapshots that have been imported since.
    pub(super) fn release_waiting(&self) {
        let replicas = self.replicas.clone();
        self.spawn_job(move || JobResult::Released(replicas.release_waiting()));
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
