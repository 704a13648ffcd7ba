//! Persists records (the claim and the catalogs) before the actions that follow them.
//!
//! Actions that make no node rely on this one bypass the queue, so that transfers overlap with the disk write.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::error_chain;
use tokio::sync::oneshot;

use super::disk_errors::Written;
use super::disk_queue::Job;
use super::event_loop::EventLoop;
use super::{Input, JobResult, Opened};
use crate::limits;
use crate::replication::logic::{Action, Branch, Event, Message, Part};
use crate::replication::storage::{PartList, ReplicaStore, ReplicaStoreError};

/// A step that runs once the records before it are persisted.
pub(super) enum Step {
    Act(Action),
    /// Open a part for receiving.
    Open(Part, PartList, oneshot::Sender<Opened>),
}

/// Whether the step is a record.
fn is_record(next: &Step) -> bool {
    matches!(next, Step::Act(Action::Keep { .. } | Action::Remember { .. } | Action::Forget { .. }))
}

impl EventLoop {
    /// Executes the replicator's actions in order, queueing those that must wait for records.
    pub(super) fn act(&mut self, actions: Vec<Action>, events: &mut VecDeque<Event>) {
        for action in actions {
            if let Action::Drop { part } = &action {
                self.receivers.remove(part);
            }
            if self.may_bypass_records(&action) {
                self.act_now(action, events);
            } else {
                self.next.push_back(Step::Act(action));
            }
        }
        self.advance(events);
    }

    /// Whether the action is safe even if a crash loses the records before it.
    fn may_bypass_records(&self, action: &Action) -> bool {
        match action {
            Action::Serve { .. } | Action::Level { .. } => true,
            Action::Send { message, .. } => match message {
                Message::Ask { .. } | Message::Grant { .. } | Message::Refuse { .. } => true,
                Message::Get { .. } | Message::Have { .. } => true,
                // Catalogs of other primaries are forwarded immediately.
                Message::Digest { catalogs, .. } => {
                    catalogs.iter().all(|(_, version)| version.term.node != self.replication.net.id)
                }
                Message::Catalog(page) => page.catalog.server != self.replication.net.id,
                Message::Claims { .. } | Message::SignedClaims { .. } => false,
                Message::Report(_) | Message::Counted { .. } => false,
            },
            _ => false,
        }
    }

    /// Opens a part for receiving, after all earlier actions on it.
    pub(super) fn open(&mut self, part: Part, list: PartList, answer: oneshot::Sender<Opened>) {
        self.next.push_back(Step::Open(part, list, answer));
        let mut events = VecDeque::new();
        self.advance(&mut events);
        debug_assert!(events.is_empty(), "opening a part produces no events");
    }

    /// Runs queued steps up to the next records, and starts to write those.
    fn advance(&mut self, events: &mut VecDeque<Event>) {
        while !self.is_recording {
            let count = self.next.iter().take_while(|next| is_record(next)).count();
            if count > 0 {
                let records = self.next.drain(..count).filter_map(|next| match next {
                    Step::Act(record) => Some(record),
                    Step::Open(..) => None,
                });
                let records = records.collect();
                return self.record(records);
            }
            match self.next.pop_front() {
                Some(Step::Act(action)) => self.act_now(action, events),
                Some(Step::Open(part, list, answer)) => self.disk_queue.push(part, Job::Open((list, answer))),
                None => return,
            }
        }
    }

    /// Writes records, and retries until that succeeds. Nothing that follows them runs before then, because other
    /// nodes must not rely on state that a restart would lose.
    fn record(&mut self, records: Vec<Action>) {
        self.is_recording = true;
        for record in &records {
            if let Action::Forget { service, term } = record {
                self.branches.remove(&Branch { service: service.clone(), term: *term });
            }
        }
        let (replication, replicas) = (self.replication.clone(), self.replicas.clone());
        let records = Arc::new(records);
        self.replication.net.tasks.spawn(async move {
            loop {
                let (replicas, now) = (replicas.clone(), records.clone());
                match replication.net.tasks.blocking(move || record(&replicas, &now)).await {
                    Ok(Ok(kept)) => {
                        replication.disk_errors.end(Written::Records);
                        return replication.submit(Input::JobFinished(JobResult::Recorded(kept))).await;
                    }
                    Err(_) => return,
                    Ok(Err(error)) => {
                        let error = error_chain(&error);
                        tracing::error!(error, "cannot persist the replication state");
                        replication.disk_errors.begin(Written::Records, error);
                        tokio::time::sleep(limits::KEEP_AGAIN).await;
                    }
                }
            }
        });
    }

    /// Resumes after records were written.
    pub(super) fn recorded(&mut self, Recorded { imported, unlisted }: Recorded) {
        self.is_recording = false;
        if !unlisted.is_empty() {
            self.replication.observer.unlisted(unlisted);
        }
        if !imported.is_empty() {
            self.report_imported(imported);
            // Packs that were waiting for this import are now synced.
            self.check_stored_parts();
        }
        let mut events = VecDeque::new();
        self.advance(&mut events);
        self.handle_all(events);
    }
}

/// The effects of writing records.
#[derive(Debug, Default)]
pub(crate) struct Recorded {
    /// The snapshots that were imported as a result.
    imported: Vec<SnapshotId>,
    /// The services whose catalogs no longer list some data.
    unlisted: BTreeSet<ServiceName>,
}

fn record(replicas: &ReplicaStore, records: &[Action]) -> Result<Recorded, ReplicaStoreError> {
    let mut all = Recorded::default();
    for record in records {
        match record {
            Action::Keep { claim } => replicas.save_claim(claim)?,
            Action::Remember { catalog } => {
                let remembered = replicas.save_catalog(catalog)?;
                all.imported.extend(remembered.imported);
                if remembered.unlisted > 0 {
                    all.unlisted.insert(catalog.service.clone());
                }
            }
            Action::Forget { service, term } => {
                replicas.remove_catalog(service, *term)?;
                all.unlisted.insert(service.clone());
            }
            _ => {}
        }
    }
    Ok(all)
}
