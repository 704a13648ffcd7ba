//! Measures a generation's growth from its manifests alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sustain_proto::{Held, PackId, ServiceName};

use super::holds::{Ancestry, KeepRules, holds};
use super::key_steps::changes_key;
use super::named_pins::NamedPins;
use super::policy::Growth;
use super::rebase::RebaseOptions;
use crate::error::{Fault, ReadError};
use crate::read::loaded::usable;
use crate::state::catalog::Catalog;
use crate::state::catalog::view::{Snapshot, State};

/// Implements [`Store::growth`](crate::Store::growth).
pub(crate) fn growth(
    catalog: &Catalog,
    service: &ServiceName,
    options: &RebaseOptions,
) -> Result<Growth, ReadError> {
    let pins = NamedPins::read(catalog.disk.as_ref(), &catalog.layout)?;
    let state = catalog.state();
    let promoted = match options.promote.and_then(|id| state.snapshots.get(&id)) {
        Some(promoted) => promoted.clone(),
        None => to_promote(&state, service)
            .ok_or_else(|| ReadError::NotFound { selector: format!("{service}@latest") })?,
    };
    let branches = state.branches(service);
    let calendar = catalog.calendar.lock().clone();
    let rules = KeepRules { retention: options.retention, calendar: &calendar, pins: &pins, branches };
    let changes_key = changes_key(catalog, &state, &promoted);
    Ok(Growth { changes_key, ..measure(&state, &promoted, rules) })
}

/// Implements [`Store::held`](crate::Store::held).
pub(crate) fn held(
    catalog: &Catalog,
    service: &ServiceName,
) -> Result<Vec<sustain_proto::SnapshotId>, Fault> {
    let state = catalog.state();
    let all = usable(&state, service);
    let Some(newest) = all.last() else { return Ok(Vec::new()) };
    let Some(base) = state.snapshots.get(&newest.generation()) else { return Ok(Vec::new()) };
    let ancestry = Ancestry::of(&all, state.branches(service));
    // In format 2, a kept snapshot may stay in an older generation.
    let has_stayed = |s: &Snapshot| {
        base.manifest.v2.is_some()
            && base.held().contains(&Held { term: s.manifest.term, seq: s.manifest.seq })
    };
    let held = all.iter().rev().filter(|s| s.manifest.base() == Some(base.id) || has_stayed(s));
    Ok(held.filter(|s| !ancestry.precedes(base, s)).map(|s| s.id).collect())
}

/// The newest durable snapshot on the newest snapshot's branch, or the newest snapshot if none is durable.
pub(crate) fn to_promote(state: &State, service: &ServiceName) -> Option<Arc<Snapshot>> {
    let all = usable(state, service);
    let newest = all.last()?;
    let ancestry = Ancestry::of(&all, state.branches(service));
    let on_branch = |s: &&Arc<Snapshot>| s.id == newest.id || ancestry.precedes(s, newest);
    let durable = all.iter().rev().filter(|s| s.level.is_some()).filter(on_branch);
    durable.max_by_key(|s| s.manifest.seq).or(Some(newest)).cloned()
}

/// Measures the generation of a snapshot that may become the base.
pub(crate) fn measure(state: &State, promoted: &Snapshot, rules: KeepRules<'_>) -> Growth {
    let all = usable(state, &promoted.manifest.service);
    let reasons = holds(&all, promoted, rules);
    let ancestry = Ancestry::of(&all, rules.branches);
    let of_generation: Vec<_> =
        all.iter().filter(|s| s.generation() == promoted.generation()).cloned().collect();
    let Some(base) = state.snapshots.get(&promoted.generation()) else { return Growth::default() };
    let is_delta = |s: &&Arc<Snapshot>| s.id != base.id;
    let (following, held): (Vec<_>, Vec<_>) =
        of_generation.iter().filter(is_delta).partition(|s| ancestry.precedes(base, s));
    let packs = |snapshots: &mut dyn Iterator<Item = &Arc<Snapshot>>| -> BTreeMap<PackId, u64> {
        snapshots.flat_map(|s| &s.manifest.packs).map(|pack| (pack.id, pack.bytes)).collect()
    };
    let base_packs = packs(&mut std::iter::once(base));
    let mut beside: BTreeSet<PackId> = base_packs.keys().copied().collect();
    // Older snapshots that were kept do not count as growth.
    beside.extend(packs(&mut held.into_iter()).into_keys());
    let deltas = packs(&mut following.iter().copied());
    let live = packs(&mut of_generation.iter().filter(|s| s.id == base.id || reasons.contains_key(&s.id)));
    let listed = packs(&mut of_generation.iter());
    let sum = |packs: &BTreeMap<PackId, u64>, without: &dyn Fn(&PackId) -> bool| -> u64 {
        packs.iter().filter(|(id, _)| !without(id)).map(|(_, bytes)| bytes).sum()
    };
    Growth {
        deltas: u32::try_from(following.len()).unwrap_or(u32::MAX),
        base_bytes: sum(&base_packs, &|_| false).saturating_add(base.manifest.paged_bytes()),
        delta_bytes: sum(&deltas, &|id| beside.contains(id)),
        live_bytes: sum(&live, &|_| false).saturating_add(base.manifest.paged_bytes()),
        dead_bytes: sum(&listed, &|id| live.contains_key(id)),
        changes_key: false,
    }
}
