//! Manifests that were missing or unreadable when the store was opened. An operator may restore them, or another node
//! may send them. Until then, no pack that they may list is removed and their sequence numbers are not reused.

use sustain_proto::{Manifest, ServiceName, SnapshotId};

use super::view::State;
use crate::error::{BadFile, Fault, ReadError};
use crate::sys::layout::Layout;

/// The files that were missing or damaged when the store was opened.
#[derive(Debug)]
pub(crate) struct Lost {
    layout: Layout,
    pub(crate) bad_files: Vec<BadFile>,
    /// The manifests among them. The packs may be far more.
    manifests: Vec<(SnapshotId, BadFile)>,
}

impl Lost {
    pub(crate) fn new(layout: Layout, bad_files: Vec<BadFile>) -> Self {
        let dir = layout.manifests();
        let in_dir = bad_files.iter().filter(|bad| bad.path.parent() == Some(&dir));
        let manifests =
            in_dir.filter_map(|bad| Some((Layout::manifest_of(&bad.path)?, bad.clone()))).collect();
        Self { layout, bad_files, manifests }
    }

    /// Whether any manifest is still lost.
    pub(crate) fn has_manifest(&self, state: &State) -> bool {
        self.manifests.iter().any(|(id, _)| !state.snapshots.contains_key(id))
    }

    /// Explains why a snapshot is absent: its manifest is missing or damaged, or it never existed.
    pub(crate) fn absence(&self, state: &State, id: SnapshotId) -> ReadError {
        let path = self.layout.manifest(&id);
        let is_needed = || state.snapshots.values().any(|snapshot| snapshot.manifest.base() == Some(id));
        match self.bad_files.iter().find(|bad| bad.path == path) {
            Some(bad) => Fault::damaged(&path, &bad.reason).into(),
            None if is_needed() => Fault::damaged(&path, "the file is missing").into(),
            None => ReadError::NotFound { selector: id.to_string() },
        }
    }

    /// Explains the absence of a lost snapshot whose id has this prefix, if there is one.
    pub(crate) fn absence_of(&self, state: &State, prefix: &str) -> Option<ReadError> {
        let bad = self.bad_files.iter().filter_map(|bad| Layout::manifest_of(&bad.path));
        let bases = state.snapshots.values().filter_map(|snapshot| snapshot.manifest.base());
        let mut lost = bad.chain(bases).filter(|id| !state.snapshots.contains_key(id));
        lost.find(|id| id.to_string().starts_with(prefix)).map(|id| self.absence(state, id))
    }

    /// The manifests that are still lost and may belong to this service. A base's deltas reveal its service.
    pub(crate) fn of_service(&self, state: &State, service: &ServiceName) -> Vec<&BadFile> {
        let may_be = |id: SnapshotId| {
            let mut deltas = state.snapshots.values().filter(|s| s.manifest.base() == Some(id)).peekable();
            deltas.peek().is_none() || deltas.any(|delta| delta.manifest.service == *service)
        };
        let lost = self.manifests.iter().filter(|(id, _)| !state.snapshots.contains_key(id) && may_be(*id));
        lost.map(|(_, bad)| bad).collect()
    }

    /// The sequence number that follows a service's newest snapshot. It skips one number per lost manifest, so that a
    /// recovered snapshot cannot be confused with a new one.
    pub(crate) fn next_number(&self, state: &State, newest: &Manifest) -> u64 {
        newest.seq.saturating_add(1).saturating_add(self.of_service(state, &newest.service).len() as u64)
    }

    /// Whether packs that no readable manifest lists may still be needed.
    pub(crate) fn is_uncertain(&self, state: &State) -> bool {
        let (manifests, packs) = (self.layout.manifests(), self.layout.packs());
        state.has_unknown_page()
            || self.bad_files.iter().any(|bad| {
                let has_come =
                    || Layout::manifest_of(&bad.path).is_some_and(|id| state.snapshots.contains_key(&id));
                bad.path.starts_with(&packs) || (bad.path.starts_with(&manifests) && !has_come())
            })
    }
}
