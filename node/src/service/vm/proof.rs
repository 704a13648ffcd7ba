//! Asks the VM driver whether this host could restore a stored snapshot.

use std::io;

use sustain_proto::Held;
use sustain_proto::wire::SnapshotSummary;
use sustain_vmdriver::Proof;

use super::lazy::Backing;
use crate::replica::repair::Repairer;
use crate::service::types::{PROOF_DIRECTORY, VmSettings};

/// The driver's judgement of one snapshot.
#[derive(Debug, Clone)]
pub(crate) struct Examination {
    pub(crate) snapshot: Held,
    /// None if the driver has no such test.
    pub(crate) proof: Option<Proof>,
}

/// Examines a complete snapshot, unless `earlier` stands for it too. Returns none if it is no longer stored. Blocks.
pub(crate) fn examine(
    settings: &VmSettings,
    snapshot: SnapshotSummary,
    earlier: Option<&Proof>,
) -> Option<Examination> {
    let VmSettings { store, cluster, runtime, driver, .. } = settings;
    let _in_use = store.use_snapshot(snapshot.id);
    let (manifest, _) = store.manifest(snapshot.id).ok()?;
    let repairer = Repairer { store: store.clone(), cluster: cluster.clone(), runtime: runtime.clone() };
    let backing = Backing::new(repairer, snapshot.id, manifest.base(), None);
    let open = |name: &str| {
        if manifest.regions.iter().all(|region| region.name.as_str() != name) {
            return Ok(None);
        }
        backing.open_stored(name).map_err(io::Error::other)
    };
    let proof = driver.prove(&settings.machine(), &settings.run.join(PROOF_DIRECTORY), &open, earlier);
    let has_failed = proof.as_ref().is_some_and(|proof| proof.outcome.is_err());
    if has_failed && store.manifest(snapshot.id).is_err() {
        return None;
    }
    Some(Examination { snapshot: Held { term: snapshot.term, seq: snapshot.seq }, proof })
}
