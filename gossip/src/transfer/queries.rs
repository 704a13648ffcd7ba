//! Answers the bulk requests that only read metadata from the store.

use std::collections::{BTreeMap, BTreeSet};

use sustain_base::error_chain;
use sustain_proto::wire::{HeldFragments, Request, Response, SnapshotSummary};
use sustain_proto::{Manifest, PackId, ServiceName, SnapshotId};
use sustain_store::{FragmentError, ReadError, SnapshotInfo, Store};

/// Answers a metadata request. Blocks on the disk.
pub(crate) fn answer(store: &Store, request: Request) -> Response {
    match request {
        Request::Snapshots { service } => match summaries(store, &service) {
            Ok(list) => Response::Snapshots { list },
            Err(error) => Response::refused(error_chain(&error)),
        },
        Request::GetManifest { id } => match known_manifest(store, id) {
            Some(bytes) => Response::Manifest { bytes },
            None => Response::refused(format!("snapshot {} is not stored on this node", id.short())),
        },
        Request::Renamed { id } => match store.resolve(&id.to_string()).and_then(|id| store.manifest(id)) {
            Ok((manifest, bytes)) => Response::Renamed(manifest.service, SnapshotId::of_manifest(&bytes)),
            Err(_) => Response::refused(format!("snapshot {} was never stored on this node", id.short())),
        },
        Request::HavePacks { ids } => {
            // The store lists a file that has vanished until something reads it.
            let packs = ids.into_iter().filter(|id| store.read_pack(*id).is_ok()).collect();
            Response::Having { packs }
        }
        Request::HaveFragments { ids } => match held(store, &ids) {
            Ok(held) => Response::Fragments { held },
            Err(error) => Response::refused(error_chain(&error)),
        },
        Request::GetSheets { packs } => match sheets(store, &packs) {
            Ok(sheets) => Response::Sheets { sheets },
            Err(error) => Response::refused(error_chain(&error)),
        },
        other => Response::refused(format!(
            "{} is not served on this lane",
            sustain_mesh::net::exchange::name(&other)
        )),
    }
}

/// The locally stored fragments of these packs.
fn held(store: &Store, ids: &[PackId]) -> Result<Vec<HeldFragments>, FragmentError> {
    let Some(fragments) = store.look_at_fragments()? else { return Ok(Vec::new()) };
    let mut held: BTreeMap<(PackId, [u8; 16]), Vec<u8>> = BTreeMap::new();
    for service in fragments.services() {
        for found in ids.iter().flat_map(|id| fragments.of_pack(&service, id)) {
            let indices = held.entry((found.pack.id, found.sheet_check)).or_default();
            indices.extend(found.index);
        }
    }
    let mut held: Vec<HeldFragments> =
        held.into_iter().map(|((pack, sheet), indices)| HeldFragments { pack, sheet, indices }).collect();
    held.retain(|held| !held.indices.is_empty());
    held.truncate(sustain_proto::limits::MESSAGE_PACKS_MAX);
    Ok(held)
}

/// The fragment manifests of these packs, with an empty entry for each that is missing.
fn sheets(store: &Store, packs: &[PackId]) -> Result<Vec<Vec<u8>>, FragmentError> {
    let Some(fragments) = store.look_at_fragments()? else { return Ok(vec![Vec::new(); packs.len()]) };
    let services = fragments.services();
    let sheet = |pack: &PackId| {
        // Treat a damaged manifest as missing. Another node has a copy.
        let found = services.iter().find_map(|service| fragments.sheet(service, pack).ok().flatten());
        found.filter(|sheet| sheet.len() <= sustain_proto::limits::SHEET_BYTES_MAX).unwrap_or_default()
    };
    Ok(packs.iter().map(sheet).collect())
}

/// The newest snapshots of a service that this node stores completely or as fragments, newest last.
pub(crate) fn summaries(store: &Store, service: &ServiceName) -> Result<Vec<SnapshotSummary>, ReadError> {
    let here = store.snapshots(Some(service))?;
    let mut list: Vec<SnapshotSummary> = here.iter().map(SnapshotInfo::summary).collect();
    if let Some(fragments) = store.look_at_fragments().ok().flatten() {
        let known: BTreeSet<_> = list.iter().map(|summary| summary.id).collect();
        let mut kept = fragments.manifests(service);
        kept.retain(|kept| !known.contains(&kept.id));
        list.extend(kept.iter().map(|kept| {
            let Manifest { term, origin, seq, .. } = kept.manifest;
            SnapshotSummary { id: kept.id, term, origin, seq, durable: false, whole: false }
        }));
        list.sort_by_key(|summary| (summary.term, summary.seq));
    }
    let surplus = list.len().saturating_sub(sustain_proto::limits::MESSAGE_SNAPSHOTS_MAX);
    list.drain(..surplus);
    Ok(list)
}

/// The manifest of a snapshot that this node stores completely or as fragments.
pub(crate) fn known_manifest(store: &Store, id: SnapshotId) -> Option<Vec<u8>> {
    if let Ok((_, bytes)) = store.manifest(id) {
        return Some(bytes);
    }
    let fragments = store.look_at_fragments().ok().flatten()?;
    let kept = |service: &ServiceName| fragments.manifests(service).into_iter().find(|kept| kept.id == id);
    fragments.services().iter().find_map(kept).map(|kept| kept.encoded.clone())
}
