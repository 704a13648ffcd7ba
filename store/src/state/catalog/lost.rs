//! Manifests that were missing or could not be read when the store was opened, and may come back: put back by somebody,
//! or sent by another node. Until then nothing goes that they may list, and nothing takes their places.

use sustain_proto::{Manifest, ServiceName, SnapshotId};

use super::view::State;
use crate::error::{BadFile, Fault, ReadError};
use crate::sys::layout::Layout;

/// The files that were missing or damaged when the store was opened.
#[derive(Debug)]
pub(crate) struct Lost {
    layout: Layout,
    pub(crate) bad_files: Vec<BadFile>,
}

impl Lost {
    pub(crate) fn new(layout: Layout, bad_files: Vec<BadFile>) -> Self {
        Self { layout, bad_files }
    }

    /// Why a snapshot is not here: its manifest was found to be missing or damaged, or there never was one.
    pub(crate) fn absence(&self, state: &State, id: SnapshotId) -> ReadError {
        let path = self.layout.manifest(&id);
        let is_needed = || state.snapshots.values().any(|snapshot| snapshot.manifest.base() == Some(id));
        match self.bad_files.iter().find(|bad| bad.path == path) {
            Some(bad) => Fault::damaged(&path, &bad.reason).into(),
            None if is_needed() => Fault::damaged(&path, "the file is missing").into(),
            None => ReadError::NotFound { selector: id.to_string() },
        }
    }

    /// The same for the beginning of an id. None if nothing that is lost begins so.
    pub(crate) fn absence_of(&self, state: &State, prefix: &str) -> Option<ReadError> {
        let bad = self.bad_files.iter().filter_map(|bad| Layout::manifest_of(&bad.path));
        let bases = state.snapshots.values().filter_map(|snapshot| snapshot.manifest.base());
        let mut lost = bad.chain(bases).filter(|id| !state.snapshots.contains_key(id));
        lost.find(|id| id.to_string().starts_with(prefix)).map(|id| self.absence(state, id))
    }

    /// Those that have not come back and may be of this service. Whose a base was, its deltas tell.
    pub(crate) fn of_service(&self, state: &State, service: &ServiceName) -> Vec<&BadFile> {
        let may_be = |id: SnapshotId| {
            let mut deltas = state.snapshots.values().filter(|s| s.manifest.base() == Some(id)).peekable();
            deltas.peek().is_none() || deltas.any(|delta| delta.manifest.service == *service)
        };
        let folder = self.layout.manifests();
        let is_lost = |bad: &&BadFile| {
            let id = Layout::manifest_of(&bad.path);
            bad.path.parent() == Some(&folder)
                && id.is_some_and(|id| !state.snapshots.contains_key(&id) && may_be(id))
        };
        self.bad_files.iter().filter(is_lost).collect()
    }

    /// The number of what follows a service's newest snapshot. What is lost may have some of the next ones, and is not
    /// to be taken for what comes now when it is back.
    pub(crate) fn next_number(&self, state: &State, newest: &Manifest) -> u64 {
        newest.seq.saturating_add(1).saturating_add(self.of_service(state, &newest.service).len() as u64)
    }

    /// Whether packs that no manifest lists may be needed all the same.
    pub(crate) fn is_uncertain(&self, state: &State) -> bool {
        let (manifests, packs) = (self.layout.manifests(), self.layout.packs());
        self.bad_files.iter().any(|bad| {
            let has_come =
                || Layout::manifest_of(&bad.path).is_some_and(|id| state.snapshots.contains_key(&id));
            bad.path.starts_with(&packs) || (bad.path.starts_with(&manifests) && !has_come())
        })
    }
}
