//! Estimates the cost and the benefit of a rebase from manifests alone.

use std::collections::BTreeMap;

use sustain_proto::limits::{CHUNK_BYTES, DELTA_CHUNKS_MAX};
use sustain_proto::{ServiceName, VersionedManifest};

use super::key_steps::changes_key;
use super::space::is_crowding;
use crate::error::ReadError;
use crate::limits;
use crate::read::loaded::base_of;
use crate::state::catalog::Catalog;

/// What a rebase of a service would cost now, and what postponing it costs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RebaseEstimate {
    /// The deltas in the generation of the newest snapshot.
    pub deltas: u32,
    /// The bytes that a rebase would write, and that peers would have to receive, apart from compaction.
    pub write_bytes: u64,
    /// The bytes by which each further snapshot is larger because of the generation's age.
    pub overhead_bytes: u64,
    /// Whether a rebase is due whatever it costs: the key or the store's format has changed, the newest delta
    /// approaches the size at which a push must write a base itself, or a later rebase might not fit on the disk.
    pub is_required: bool,
    /// Whether it is required for another reason than the size of the newest delta.
    pub is_urgent: bool,
    /// The chunks of the newest delta, in format 2.
    pub chunks: u64,
}

/// Implements [`Store::rebase_estimate`](crate::Store::rebase_estimate).
pub(crate) fn estimate(catalog: &Catalog, service: &ServiceName) -> Result<RebaseEstimate, ReadError> {
    let state = catalog.state();
    let all = state.all_of_service(service);
    let newest = all.last().ok_or_else(|| ReadError::NotFound { selector: format!("{service}@latest") })?;
    let base = base_of(&catalog.lost, &state, newest)?;
    let deltas: Vec<_> = all.iter().filter(|snapshot| snapshot.manifest.base() == Some(base.id)).collect();
    let changes_key = changes_key(catalog, &state, newest);
    let mut estimate = RebaseEstimate {
        deltas: u32::try_from(deltas.len()).unwrap_or(u32::MAX),
        is_urgent: changes_key || newest.manifest.format() < catalog.format(),
        ..RebaseEstimate::default()
    };
    if newest.id != base.id {
        estimate.write_bytes = write_bytes(&base.manifest, &newest.manifest);
        let older = newest.manifest.packs.len().saturating_sub(1) as u64;
        estimate.overhead_bytes = older * limits::LISTED_PACK_BYTES;
        estimate.chunks = newest.manifest.v2.as_ref().map_or(0, |v2| v2.chunks);
        // Retained snapshots are older than the base.
        let later = deltas.iter().filter(|delta| delta.manifest.seq > base.manifest.seq);
        let packs: BTreeMap<_, _> =
            later.flat_map(|it| &it.manifest.packs).map(|it| (it.id, it.bytes)).collect();
        let grown_bytes = estimate.write_bytes.max(packs.values().sum());
        estimate.is_urgent |= newest.manifest.v2.is_some()
            && is_crowding(grown_bytes, base.manifest.packs_bytes(), catalog.free_bytes());
    }
    estimate.is_required = estimate.is_urgent || estimate.chunks > DELTA_CHUNKS_MAX / 2;
    if changes_key {
        estimate.write_bytes = estimate.write_bytes.saturating_add(base.manifest.packs_bytes());
    }
    Ok(estimate)
}

/// A rebase stores each changed chunk whole, and it compresses about as well as the base's chunks do.
fn write_bytes(base: &VersionedManifest, delta: &VersionedManifest) -> u64 {
    match base.v2.as_ref().zip(delta.v2.as_ref()) {
        Some((of_base, of_delta)) => {
            let chunk_bytes = base.packs_bytes().checked_div(of_base.chunks).unwrap_or(u64::MAX);
            of_delta.chunks * chunk_bytes.min(CHUNK_BYTES as u64)
        }
        // Format 1 does not record the number of chunks, and also writes the entire index.
        None => delta.packs_bytes() + base.packs_bytes() / limits::INDEX_SHARE,
    }
}
