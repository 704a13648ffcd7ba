//! On the primary: lists the store's snapshots as catalog entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::{Cut, Lineage, PackId, PackRef, ServiceName, SnapshotId, Term};
use sustain_store::SnapshotInfo;

use super::catalog_index::CatalogIndex;
use super::describe::Describer;
use super::{ReplicaStore, ReplicaStoreError};
use crate::limits;
use crate::replication::logic::thinning::{Need, Room};
use crate::replication::logic::{Catalog, Entry, Generations, Part, Which, mentioned_packs};

/// What a primary publishes.
#[derive(Debug, Clone)]
pub(crate) struct EntriesRequest {
    pub(crate) service: ServiceName,
    pub(crate) term: Term,
    /// The erasure code for new packs.
    pub(crate) cut: Option<Cut>,
    /// The service's newest catalog, which may not be stored yet.
    pub(crate) known: Option<Arc<Catalog>>,
    /// Whether the snapshots are those of a running service, of which only the recent ones need to be listed.
    pub(crate) is_periodic: bool,
    /// Snapshots to list even if there are too many.
    pub(crate) essential: BTreeSet<SnapshotId>,
    /// The files of a prepared rebase.
    pub(crate) staged: Option<Arc<[PackRef]>>,
}

impl ReplicaStore {
    /// [`ReplicaStore::entries_for`] without essential snapshots or staged packs.
    #[cfg(test)]
    pub(super) fn entries(
        &self,
        service: &ServiceName,
        term: Term,
        cut: Option<Cut>,
        known: Option<&Catalog>,
    ) -> Result<Vec<Entry>, ReplicaStoreError> {
        let (service, known) = (service.clone(), known.cloned().map(Arc::new));
        self.entries_for(&EntriesRequest {
            service,
            term,
            cut,
            known,
            is_periodic: false,
            essential: BTreeSet::new(),
            staged: None,
        })
    }

    /// The entries that a primary must publish: the snapshots in its store, oldest first, then those that it lacks
    /// without having pruned them, which other nodes hold (see [`ReplicaStore::lacking`]), then the staged packs.
    pub(crate) fn entries_for(&self, request: &EntriesRequest) -> Result<Vec<Entry>, ReplicaStoreError> {
        let (service, known) = (&request.service, request.known.as_deref());
        let lost = self.restore_lost_manifests(service, known)?;
        let retained: Vec<SnapshotInfo> =
            self.store.snapshots_known(service).into_iter().map(|(info, _)| info).collect();
        let index = self.known();
        let mut describer = Describer::new((self, &index), service, request.cut, known);
        let mut list = match self.all_if_few(&retained, &mut describer)? {
            Some(all) => all,
            None => self.fitting(request, (&retained, &mut Vec::new()), &mut describer)?,
        };
        let mut all_seen = self.seen.lock();
        let seen = all_seen.entry(service.clone()).or_default();
        // Remember snapshots that no catalog lists yet: they may be pruned before one does.
        seen.retain(|id| index.entry(service, id).is_some());
        seen.extend(retained.iter().map(|info| info.id));
        seen.retain(|id| !lost.contains(id));
        let mut absent = absent(&index, (service, request.term), &list, seen);
        drop(all_seen);
        if !absent.is_empty() && !Room::default().fits(list.iter().chain(&absent)) {
            list = self.fitting(request, (&retained, &mut absent), &mut describer)?;
        }
        let newest =
            list.iter().max_by_key(|entry| entry.held()).map(|newest| newest.base.unwrap_or(newest.id));
        let staged = request.staged.as_ref().zip(list.iter().find(|base| Some(base.id) == newest));
        let staged = staged.map(|(files, base)| describer.staged(base, files)).transpose()?;
        list.extend(absent.into_iter().chain(staged));
        describer.finish()?;
        Ok(list)
    }

    /// The entries of all snapshots, unless some may have to be left out.
    fn all_if_few(
        &self,
        retained: &[SnapshotInfo],
        describer: &mut Describer<'_>,
    ) -> Result<Option<Vec<Entry>>, ReplicaStoreError> {
        if retained.len() > limits::ENTRIES_DENSE_MAX {
            return Ok(None);
        }
        let all = retained.iter().filter_map(|info| describer.entry(info).transpose());
        Ok(Some(all.collect::<Result<Vec<_>, _>>()?).filter(|all| Room::is_ample(all)))
    }

    /// The entries of as many snapshots as a catalog has room for, oldest first. Removes from `absent` those for which
    /// there is none.
    fn fitting(
        &self,
        request: &EntriesRequest,
        (retained, absent): (&[SnapshotInfo], &mut Vec<Entry>),
        describer: &mut Describer<'_>,
    ) -> Result<Vec<Entry>, ReplicaStoreError> {
        let order = self.by_need(request, retained)?;
        let (strong, weak) = order.split_at(order.partition_point(|(need, _)| *need <= Need::Held));
        let bases: BTreeMap<SnapshotId, usize> = retained
            .iter()
            .zip(0..)
            .filter(|(info, _)| info.base.is_none())
            .map(|(info, at)| (info.id, at))
            .collect();
        let (mut room, mut chosen) = (Room::default(), BTreeMap::new());
        let mut offer = |room: &mut Room, order: &[(Need, usize)]| {
            for &(need, at) in order {
                let base = retained[at].base.and_then(|base| bases.get(&base).copied());
                for at in base.into_iter().chain([at]) {
                    if room.is_open(need) && !chosen.contains_key(&at) {
                        let entry = describer.entry(&retained[at])?;
                        chosen.extend(entry.filter(|entry| room.take(need, entry)).map(|entry| (at, entry)));
                    }
                }
            }
            Ok::<(), ReplicaStoreError>(())
        };
        offer(&mut room, strong)?;
        absent.sort_by_key(|entry| (entry.base.is_some(), std::cmp::Reverse(entry.held())));
        absent.retain(|entry| room.take(Need::Held, entry));
        offer(&mut room, weak)?;
        if !room.is_open(Need::Pushed) {
            tracing::warn!(service = %request.service, "too many retained snapshots to replicate them all");
        }
        Ok(chosen.into_values().collect())
    }

    /// The positions of the snapshots by their need to be listed, and then newest first.
    fn by_need(
        &self,
        request: &EntriesRequest,
        retained: &[SnapshotInfo],
    ) -> Result<Vec<(Need, usize)>, ReplicaStoreError> {
        let mut held: BTreeSet<SnapshotId> = self.store.held(&request.service)?.into_iter().collect();
        match self.store.pins() {
            Ok(pins) => held.extend(pins.into_iter().filter_map(|pin| pin.snapshot)),
            // A damaged pin must not keep new snapshots from becoming durable.
            Err(error) => tracing::debug!(error = error_chain(&error), "cannot read the pins"),
        }
        // The last snapshot of a term may be the head of a branch.
        let heads: BTreeMap<Term, SnapshotId> = retained.iter().map(|info| (info.term, info.id)).collect();
        held.extend(heads.values());
        // A branch that has lost to another one in this store must still list its own last snapshot.
        let newest = [retained.last().map(|info| &info.id), heads.get(&request.term)];
        let need = |info: &SnapshotInfo| match info {
            _ if newest.contains(&Some(&info.id)) || request.essential.contains(&info.id) => Need::Essential,
            _ if info.base.is_none() || held.contains(&info.id) => Need::Held,
            _ if request.is_periodic => Need::Dense,
            _ => Need::Pushed,
        };
        let mut order: Vec<(Need, usize)> = retained.iter().map(need).zip(0..).collect();
        order.sort_by_key(|(need, at)| (*need, std::cmp::Reverse(*at)));
        Ok(order)
    }

    /// Restores from the catalogs the manifests that the store found missing when it opened, since they were not
    /// pruned. Returns all lost snapshots; those whose packs are also missing are imported when the packs arrive.
    fn restore_lost_manifests(
        &self,
        service: &ServiceName,
        known: Option<&Catalog>,
    ) -> Result<BTreeSet<SnapshotId>, ReplicaStoreError> {
        let lost: BTreeSet<SnapshotId> = self.store.forget_lost(true)?;
        if lost.is_empty() {
            return Ok(lost);
        }
        let index = self.known();
        let entries = index.of_service(service).flat_map(|catalog| &catalog.entries);
        let entries: BTreeMap<SnapshotId, &Entry> =
            entries.chain(known.into_iter().flat_map(|known| &known.entries)).map(|e| (e.id, e)).collect();
        for entry in lost.iter().filter_map(|id| entries.get(id).copied()) {
            let base = entry.base.and_then(|base| entries.get(&base).copied());
            let manifests: Vec<Vec<u8>> =
                base.into_iter().chain([entry]).map(|entry| entry.manifest.to_vec()).collect();
            if let Err(error) = self.store.import(&manifests) {
                let why = error_chain(&error);
                tracing::warn!(snapshot = %entry.id, why, "cannot restore a lost manifest yet");
            }
        }
        Ok(lost)
    }

    /// The packs that `entries` list and the store lacks, because they were lost or quarantined.
    pub(crate) fn lacking(&self, entries: &[Entry]) -> Vec<Part> {
        let packs: BTreeSet<PackId> = mentioned_packs(entries, |_| ()).map(|((), pack)| pack.id).collect();
        packs
            .into_iter()
            .filter(|id| !self.store.has_pack(id))
            .map(|pack| Part { pack, which: Which::Whole })
            .collect()
    }
}

/// The catalog entries that the store neither has nor has pruned: all those of this term's branch, and from other
/// branches the ancestors of the store's snapshots, because the new catalog will replace theirs. A snapshot in `seen`
/// was pruned.
fn absent(
    known: &CatalogIndex,
    (service, term): (&ServiceName, Term),
    retained: &[Entry],
    seen: &BTreeSet<SnapshotId>,
) -> Vec<Entry> {
    let all = || known.of_service(service).flat_map(|catalog| catalog.snapshots());
    if all().all(|entry| seen.contains(&entry.id)) {
        return Vec::new();
    }
    let mut lineage = Lineage::default();
    all().chain(retained).for_each(|entry| lineage.learn_term(entry.term, entry.origin));
    for (term, origin) in known.of_service(service).flat_map(|catalog| &catalog.terms) {
        lineage.learn_term(*term, *origin);
    }
    let is_continued = |old: &Entry| {
        retained.iter().any(|entry| lineage.contains(&entry.term, entry.seq, &old.term, old.seq))
    };
    let (here, generations) = (Generations::of(retained), Generations::of(all()));
    let mut absent: BTreeMap<SnapshotId, &Entry> = BTreeMap::new();
    for catalog in known.of_service(service) {
        let is_own = catalog.version.term == term;
        let entries = catalog.snapshots().filter(|entry| !seen.contains(&entry.id));
        let entries = entries.filter(|entry| is_own || is_continued(entry));
        absent.extend(
            entries.filter(|entry| !here.replaced(entry, &generations)).map(|entry| (entry.id, entry)),
        );
    }
    absent.into_values().cloned().collect()
}
