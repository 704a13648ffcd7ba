//! Persists records (the claim and the catalogs) before the actions that follow them.
//!
//! Actions that make no node rely on this one bypass the queue, so that transfers overlap with the disk write. All
//! queued records are written together, each catalog only in its newest version, so a slow disk builds no backlog.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use sustain_base::error_chain;
use sustain_proto::{NodeId, ServiceName, SnapshotId};
use tokio::sync::oneshot;

use super::disk_errors::Written;
use super::disk_queue::Job;
use super::event_loop::EventLoop;
use super::{Input, JobResult, Opened};
use crate::limits;
use crate::replication::logic::codec::Frame;
use crate::replication::logic::{Action, Branch, Event, Message, Part, Receipt};
use crate::replication::storage::{PartList, ReplicaStore, ReplicaStoreError};

/// A step that runs once the records before it are persisted.
pub(super) enum Step {
    Act(Action),
    /// Send a report to a primary with wire version 5.
    Receipt(NodeId, Receipt),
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
            let receipt = match &action {
                Action::Send { to, message: Message::Report(report) } => {
                    Some(*to).zip(self.replicator.receipt(report))
                }
                _ => None,
            };
            if let Some((to, receipt)) = receipt {
                self.next.push_back(Step::Receipt(to, receipt));
            } else if self.may_bypass_records(&action) {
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
            if self.next.front().is_some_and(is_record) {
                let (records, others) = std::mem::take(&mut self.next).into_iter().partition(is_record);
                self.next = others;
                return self.record(coalesce(records));
            }
            match self.next.pop_front() {
                Some(Step::Act(action)) => self.act_now(action, events),
                Some(Step::Receipt(to, receipt)) => self.replication.post(&to, Frame::Receipt(receipt)),
                Some(Step::Open(part, list, answer)) => self.disk_queue.push(part, Job::Open((list, answer))),
                None => return,
            }
        }
    }

    /// Writes records. Nothing that follows them runs before that has succeeded, because other nodes must not rely on
    /// state that a restart would lose.
    fn record(&mut self, records: Vec<Action>) {
        self.is_recording = true;
        for record in &records {
            if let Action::Forget { service, term } = record {
                let branch = Branch { service: service.clone(), term: *term };
                self.branches.remove(&branch);
                self.stages.remove(&branch);
                self.replication.periodic.lock().remove(&branch);
            }
        }
        let (replication, replicas) = (self.replication.clone(), self.replicas.clone());
        self.replication.net.tasks.spawn(async move {
            let write = move || (record(&replicas, &records), records);
            let result = match replication.net.tasks.blocking(write).await {
                Ok((Ok(kept), _)) => {
                    replication.disk_errors.end(Written::Records);
                    JobResult::Recorded(kept)
                }
                Err(_) => return,
                Ok((Err(error), records)) => {
                    let error = error_chain(&error);
                    tracing::error!(error, "cannot persist the replication state");
                    replication.disk_errors.begin(Written::Records, error);
                    tokio::time::sleep(limits::KEEP_AGAIN).await;
                    JobResult::NotRecorded(records)
                }
            };
            replication.submit(Input::JobFinished(result)).await;
        });
    }

    /// Tries the records again, together with the later ones. The parts that are no longer wanted go first, because
    /// the records may need their space. Messages and downloads are given up like lost ones: a full queue would keep
    /// this node from learning what else it may drop.
    pub(super) fn not_recorded(&mut self, records: Vec<Action>) {
        self.is_recording = false;
        let mut events = VecDeque::new();
        for step in std::mem::replace(&mut self.next, records.into_iter().map(Step::Act).collect()) {
            match step {
                Step::Act(action @ Action::Drop { .. }) => self.act_now(action, &mut events),
                Step::Act(Action::Send { .. }) | Step::Receipt(..) | Step::Open(..) => {}
                Step::Act(_) => self.next.push_back(step),
            }
        }
        self.advance(&mut events);
        self.handle_all(events);
    }

    /// Tells the replicator which imports have failed, and withdraws the reports that it made without knowing. It
    /// repeats them, because they are not confirmed.
    pub(super) fn follow_imports(&mut self) {
        if self.replicator.set_unimported(self.replicas.unimported()) {
            self.next.retain(|step| {
                !matches!(
                    step,
                    Step::Receipt(..) | Step::Act(Action::Send { message: Message::Report(_), .. })
                )
            });
        }
    }

    /// Resumes after records were written.
    pub(super) fn recorded(&mut self, Recorded { imported, unlisted }: Recorded) {
        self.is_recording = false;
        self.follow_imports();
        if !unlisted.is_empty() {
            self.replication.observer.unlisted(unlisted);
        }
        if !imported.is_empty() {
            self.report_imported(imported);
            // Packs that were waiting for this import are now synced.
            self.release_waiting();
        }
        self.read_lists();
        let mut events = VecDeque::new();
        self.advance(&mut events);
        self.handle_all(events);
    }
}

/// The records among these steps. A newer catalog takes the place of an older one of its branch, so that it is still
/// written before the catalogs that the older one replaces are deleted.
fn coalesce(steps: VecDeque<Step>) -> Vec<Action> {
    let mut records: Vec<Action> = Vec::new();
    let mut places: BTreeMap<Branch, usize> = BTreeMap::new();
    for step in steps {
        let Step::Act(record) = step else { continue };
        let place = match &record {
            Action::Remember { catalog } => *places.entry(catalog.line()).or_insert(records.len()),
            Action::Forget { service, term } => {
                places.retain(|branch, _| (&branch.service, branch.term) != (service, *term));
                records.len()
            }
            _ => records.len(),
        };
        match records.get_mut(place) {
            Some(older) => *older = record,
            None => records.push(record),
        }
    }
    records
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
