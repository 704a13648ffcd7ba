//! Publishes the retained snapshots of the branches whose primary is this node.

use std::collections::{BTreeMap, BTreeSet};

use sustain_proto::{Cut, Held, NodeId, ServiceName, Term, TermOrigin};
use sustain_store::error_chain;

use super::event_loop::Owner;
use super::{Inlet, Listed};
use crate::limits;
use crate::replication::logic::{Branch, Event};
use crate::replication::storage::ReplicaStoreError;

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

impl Owner {
    /// Reads the retained snapshots of each branch with a pending request.
    pub(super) fn look_at_store(&mut self) {
        let retains = std::mem::take(&mut *self.replication.retains.lock());
        for (line, retain) in retains {
            if self.looking.contains(&line) {
                // Read it again when the running read has finished.
                self.replication.retains.lock().entry(line).or_insert(retain);
                continue;
            }
            self.looking.insert(line);
            let (replication, depot) = (self.replication.clone(), self.depot.clone());
            let (service, term, cut) = (retain.service.clone(), retain.term, self.cut(retain.tolerance));
            let known = self.keeper.catalog(&service).cloned();
            let read = self.replication.net.tasks.blocking(move || {
                let entries = depot.entries(&service, term, cut, known.as_deref())?;
                let lacking = depot.lacking(&entries);
                Ok::<_, ReplicaStoreError>((entries, lacking))
            });
            self.replication.net.tasks.spawn(async move {
                let Ok(read) = read.await else { return };
                let listed = read.map_err(|error| {
                    let (service, error) = (&retain.service, error_chain(&error));
                    tracing::warn!(%service, error, "cannot list the snapshots to replicate");
                });
                replication.tell(Inlet::Listed { retain, listed: listed.ok() }).await;
            });
        }
    }

    /// The erasure code for new packs, or `None` in a small cluster.
    fn cut(&self, tolerance: u32) -> Option<Cut> {
        let code = self.keeper.code(usize::try_from(tolerance).unwrap_or(usize::MAX));
        let (needed, total) = (u8::try_from(code.needed).ok()?, u8::try_from(code.total).ok()?);
        Cut::in_groups(needed, total)
    }

    pub(super) fn listed(&mut self, retain: Retain, listed: Option<Listed>) {
        self.looking.remove(&(retain.service.clone(), retain.term));
        match listed {
            Some((entries, lacking)) => {
                let line = Branch { service: retain.service.clone(), term: retain.term };
                self.lines.insert(line, retain.tolerance);
                let Retain { service, term, origin, tolerance, warm, merged } = retain;
                let tolerance = u8::try_from(tolerance).unwrap_or(u8::MAX);
                let terms = BTreeMap::from([(term, origin)]);
                let lacking = lacking.iter().map(|part| part.pack).collect();
                let event =
                    Event::Retained { service, term, tolerance, warm, terms, merged, entries, lacking };
                self.handle(event);
            }
            None => {
                let replication = self.replication.clone();
                self.replication.net.tasks.spawn(async move {
                    tokio::time::sleep(limits::KEEP_AGAIN).await;
                    let line = (retain.service.clone(), retain.term);
                    replication.retains.lock().entry(line).or_insert(retain);
                    replication.retain_news.notify_one();
                });
            }
        }
        self.look_at_store();
    }
}
