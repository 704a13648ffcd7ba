//! Publishes the retained snapshots of the branches whose primary is this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::{Cut, Held, NodeId, PackRef, ServiceName, Term, TermOrigin};

use super::event_loop::EventLoop;
use super::{Input, Listed};
use crate::limits;
use crate::replication::logic::{Branch, Event};
use crate::replication::storage::{EntriesRequest, ReplicaStoreError};

/// A branch whose primary is this node. The snapshots of the service that its store retains are replicated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retain {
    /// The service.
    pub service: ServiceName,
    /// The primary's term, which must name this node.
    pub term: Term,
    /// The point at which the term branched off.
    pub origin: Option<TermOrigin>,
    /// The number of node losses that each snapshot must survive (f).
    pub tolerance: u32,
    /// The nodes that must hold all data.
    pub warm: Vec<NodeId>,
    /// Heads of other branches that were merged into this one or released. They are no longer retained for their own
    /// sake.
    pub merged: BTreeSet<Held>,
}

impl EventLoop {
    /// Reads the retained snapshots of each branch with a pending request.
    pub(super) fn read_retained(&mut self) {
        let retains = std::mem::take(&mut *self.replication.retains.lock());
        for (branch, retain) in retains {
            if self.reading.contains_key(&branch) {
                // Read it again when the running read has finished.
                self.replication.retains.lock().entry(branch).or_insert(retain);
                continue;
            }
            self.reading.insert(branch, retain.clone());
            let (replication, replicas) = (self.replication.clone(), self.replicas.clone());
            let branch = Branch { service: retain.service.clone(), term: retain.term };
            let staged = self.stages.get(&branch).map(|stage| stage.packs.clone());
            let request = EntriesRequest {
                cut: self.cut(retain.tolerance),
                known: self.replicator.catalog(&branch.service).cloned(),
                is_periodic: self.replication.periodic.lock().contains(&branch),
                essential: self.replicator.essential(&branch),
                staged: staged.clone(),
                service: branch.service,
                term: branch.term,
            };
            let read = self.replication.net.tasks.blocking(move || {
                let entries = replicas.entries_for(&request)?;
                let lacking = replicas.lacking(&entries);
                Ok::<_, ReplicaStoreError>((entries, lacking))
            });
            self.replication.net.tasks.spawn(async move {
                let Ok(read) = read.await else { return };
                let listed = read.map_err(|error| {
                    let (service, error) = (&retain.service, error_chain(&error));
                    tracing::warn!(%service, error, "cannot list the snapshots to replicate");
                });
                replication.submit(Input::Listed { retain, staged, listed: listed.ok() }).await;
            });
        }
    }

    /// The erasure code for new packs, or `None` in a small cluster.
    fn cut(&self, tolerance: u32) -> Option<Cut> {
        let code = self.replicator.code(usize::try_from(tolerance).unwrap_or(usize::MAX));
        let (needed, total) = (u8::try_from(code.needed).ok()?, u8::try_from(code.total).ok()?);
        Cut::in_groups(needed, total)
    }

    pub(super) fn listed(&mut self, retain: Retain, staged: Option<&Arc<[PackRef]>>, listed: Option<Listed>) {
        self.reading.remove(&(retain.service.clone(), retain.term));
        match listed {
            Some((entries, lacking)) => {
                let branch = Branch { service: retain.service.clone(), term: retain.term };
                self.note_staged(&branch, staged, &entries);
                self.branches.insert(branch, retain.clone());
                let Retain { service, term, origin, tolerance, warm, merged } = retain;
                let is_wanted = self.replication.observer.needs_other_site(&service);
                self.replicator.set_site_durability(&service, is_wanted);
                let tolerance = u8::try_from(tolerance).unwrap_or(u8::MAX);
                let terms = BTreeMap::from([(term, origin)]);
                let lacking = lacking.iter().map(|part| part.pack).collect();
                let event =
                    Event::Retained { service, term, tolerance, warm, terms, merged, entries, lacking };
                self.handle(event);
                self.release_stages();
            }
            None => {
                let replication = self.replication.clone();
                self.replication.net.tasks.spawn(async move {
                    tokio::time::sleep(limits::KEEP_AGAIN).await;
                    let branch = (retain.service.clone(), retain.term);
                    replication.retains.lock().entry(branch).or_insert(retain);
                    replication.retain_changed.notify_one();
                });
            }
        }
        self.read_retained();
    }
}
