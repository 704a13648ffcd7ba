//! What must outlive this process: it is written down before anything that follows from it is done. Only talk by which
//! nobody comes to rely on this node goes on meanwhile, so that bytes are on their way while the disk works.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use sustain_proto::{ServiceName, SnapshotId};
use sustain_store::error_chain;
use tokio::sync::oneshot;

use super::disk_errors::Written;
use super::disk_queue::Work;
use super::event_loop::Owner;
use super::{Inlet, Opened, Worked};
use crate::limits;
use crate::replication::logic::{Action, Branch, Event, Message, Part};
use crate::replication::storage::{PartList, ReplicaStore, ReplicaStoreError};

/// What is done when the records before it are written.
pub(super) enum Next {
    Act(Action),
    /// A part is to be received.
    Open(Part, PartList, oneshot::Sender<Opened>),
}

/// Whether an action is a record.
fn is_record(next: &Next) -> bool {
    matches!(next, Next::Act(Action::Keep { .. } | Action::Remember { .. } | Action::Forget { .. }))
}

impl Owner {
    /// Does what the keeper wants, in its order; what has to wait for records that are being written does.
    pub(super) fn act(&mut self, actions: Vec<Action>, events: &mut VecDeque<Event>) {
        for action in actions {
            if let Action::Drop { part } = &action {
                self.receivers.remove(part);
            }
            if self.may_go_ahead(&action) {
                self.act_now(action, events);
            } else {
                self.next.push_back(Next::Act(action));
            }
        }
        self.go_on(events);
    }

    /// Whether nobody relies on this node by an action, even if it forgets the records before it.
    fn may_go_ahead(&self, action: &Action) -> bool {
        match action {
            Action::Serve { .. } | Action::Level { .. } => true,
            Action::Send { message, .. } => match message {
                Message::Ask { .. } | Message::Grant { .. } | Message::Refuse { .. } => true,
                Message::Get { .. } | Message::Have { .. } => true,
                // What others have published is passed on at once.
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

    /// Has a part received after what was wanted of it before.
    pub(super) fn open(&mut self, part: Part, list: PartList, answer: oneshot::Sender<Opened>) {
        self.next.push_back(Next::Open(part, list, answer));
        let mut events = VecDeque::new();
        self.go_on(&mut events);
        debug_assert!(events.is_empty(), "opening a part produces no events");
    }

    /// Does what waits, up to the next records, and begins to write these.
    fn go_on(&mut self, events: &mut VecDeque<Event>) {
        while !self.is_recording {
            let count = self.next.iter().take_while(|next| is_record(next)).count();
            if count > 0 {
                let records = self.next.drain(..count).filter_map(|next| match next {
                    Next::Act(record) => Some(record),
                    Next::Open(..) => None,
                });
                let records = records.collect();
                return self.record(records);
            }
            match self.next.pop_front() {
                Some(Next::Act(action)) => self.act_now(action, events),
                Some(Next::Open(part, list, answer)) => self.works.push(part, Work::Open((list, answer))),
                None => return,
            }
        }
    }

    /// Writes records. As long as that fails nothing follows: others must not rely on what this node would not know any
    /// more after a restart.
    fn record(&mut self, records: Vec<Action>) {
        self.is_recording = true;
        for record in &records {
            if let Action::Forget { service, term } = record {
                self.lines.remove(&Branch { service: service.clone(), term: *term });
            }
        }
        let (replication, depot) = (self.replication.clone(), self.depot.clone());
        let records = Arc::new(records);
        self.replication.net.tasks.spawn(async move {
            loop {
                let (depot, now) = (depot.clone(), records.clone());
                match replication.net.tasks.blocking(move || record(&depot, &now)).await {
                    Ok(Ok(kept)) => {
                        replication.troubles.end(Written::Records);
                        return replication.tell(Inlet::Worked(Worked::Recorded(kept))).await;
                    }
                    Err(_) => return,
                    Ok(Err(error)) => {
                        let error = error_chain(&error);
                        tracing::error!(error, "cannot persist the replication state");
                        replication.troubles.begin(Written::Records, error);
                        tokio::time::sleep(limits::KEEP_AGAIN).await;
                    }
                }
            }
        });
    }

    /// Records are written.
    pub(super) fn recorded(&mut self, Recorded { imported, unlisted }: Recorded) {
        self.is_recording = false;
        if !unlisted.is_empty() {
            self.replication.observer.unlisted(unlisted);
        }
        if !imported.is_empty() {
            self.tell_imported(imported);
            // Packs that had waited for that are synced now.
            self.look_at_kept();
        }
        let mut events = VecDeque::new();
        self.go_on(&mut events);
        self.handle_all(events);
    }
}

/// What came of writing records.
#[derive(Debug, Default)]
pub(crate) struct Recorded {
    /// Snapshots that were imported by that.
    imported: Vec<SnapshotId>,
    /// Services of which something is kept no more.
    unlisted: BTreeSet<ServiceName>,
}

fn record(depot: &ReplicaStore, records: &[Action]) -> Result<Recorded, ReplicaStoreError> {
    let mut all = Recorded::default();
    for record in records {
        match record {
            Action::Keep { claim } => depot.keep(claim)?,
            Action::Remember { catalog } => {
                let remembered = depot.remember(catalog)?;
                all.imported.extend(remembered.imported);
                if remembered.unlisted > 0 {
                    all.unlisted.insert(catalog.service.clone());
                }
            }
            Action::Forget { service, term } => {
                depot.forget(service, *term)?;
                all.unlisted.insert(service.clone());
            }
            _ => {}
        }
    }
    Ok(all)
}
