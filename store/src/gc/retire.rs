//! Retires old generations on a replica once it has received the base that the primary's rebase created.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use sustain_proto::{Held, SnapshotId};

use super::draft::Draft;
use super::holds::{Ancestry, KeepRules, Reason, holds};
use super::named_pins::{Identity, NamedPins};
use super::rebase::error::RebaseError;
use super::retention::Retention;
use super::sparing::staying;
use crate::calendar::Calendar;
use crate::error::ReadError;
use crate::limits;
use crate::read::loaded::{Absent, LoadedSnapshot, visible};
use crate::state::catalog::Catalog;
use crate::state::catalog::commit::Commit;
use crate::state::catalog::gate::Work;
use crate::state::catalog::publish::{Unpublished, record_intents, replacement_intents, write_manifests};
use crate::state::catalog::replace::replace;
use crate::state::catalog::view::{Snapshot, State};
use crate::sys::parallel::{Pace, behind};
use crate::sys::progress::NoProgress;

/// A summary of what was dropped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RetireReport {
    /// The dropped snapshots.
    pub dropped: Vec<SnapshotId>,
    /// The former and new ids of snapshots that only this node keeps, which were rewritten against the new base.
    pub kept: Vec<(SnapshotId, SnapshotId)>,
    /// The size of the removed files, in bytes.
    pub bytes_freed: u64,
}

/// The decision for the snapshots of older generations.
#[derive(Debug, Default)]
struct Outcome {
    /// Dropped without replacement.
    dropped: Vec<Arc<Snapshot>>,
    /// Dropped because the base's generation has the same snapshot in another form.
    duplicates: Vec<(Arc<Snapshot>, Arc<Snapshot>)>,
    /// To be rewritten against the base, because the primary may not have them.
    own: Vec<Arc<Snapshot>>,
}

impl Outcome {
    fn is_empty(&self) -> bool {
        self.dropped.is_empty() && self.duplicates.is_empty() && self.own.is_empty()
    }

    /// Exempts the snapshots that the caller relies on.
    fn keep(&mut self, expected: &BTreeSet<SnapshotId>) {
        let Self { dropped, duplicates, own } = self;
        dropped.retain(|s| !expected.contains(&s.id));
        duplicates.retain(|(s, _)| !expected.contains(&s.id));
        own.retain(|s| !expected.contains(&s.id));
    }

    /// Exempts old bases that remaining snapshots need. `described` tells which snapshots are rewritten.
    fn keep_bases(&mut self, state: &State, base: &Snapshot, described: impl Fn(&SnapshotId) -> bool) {
        let mut removed: BTreeSet<SnapshotId> = self.dropped.iter().map(|snapshot| snapshot.id).collect();
        removed.extend(self.duplicates.iter().map(|(duplicate, _)| duplicate.id));
        let of_service = state.all_of_service(&base.manifest.service);
        let kept = of_service.iter().filter(|s| !removed.contains(&s.id) && !described(&s.id));
        let needed: BTreeSet<SnapshotId> = kept.map(|s| s.generation()).collect();
        self.dropped.retain(|s| !needed.contains(&s.id));
        self.duplicates.retain(|(s, _)| !needed.contains(&s.id));
        self.own.retain(|s| described(&s.id) && !needed.contains(&s.id));
    }
}

/// Implements [`Store::retire_superseded`](crate::Store::retire_superseded).
pub(crate) fn retire_superseded(
    catalog: &Arc<Catalog>,
    base: SnapshotId,
) -> Result<RetireReport, RebaseError> {
    let (found, outcome) = evaluate(catalog, &catalog.state().clone(), base)?;
    if outcome.is_empty() {
        return Ok(RetireReport::default());
    }
    let service = found.manifest.service.clone();
    let busy = || RebaseError::Busy { service: service.clone() };
    let _rebase = catalog.gates.take(Work::Rebase, &service).ok_or_else(busy)?;
    let choose = |state: &State| {
        let (base, outcome) = evaluate(catalog, state, base)?;
        let packs = base.manifest.packs.iter().chain(outcome.own.iter().flat_map(|s| {
            let base = state.snapshots.get(&s.generation());
            s.manifest.packs.iter().chain(base.into_iter().flat_map(|base| &base.manifest.packs))
        }));
        let pinned = packs.map(|pack| *pack.id.as_bytes()).collect();
        Ok::<_, RebaseError>(((state.clone(), base, outcome), pinned))
    };
    let ((state, base, outcome), pin) = catalog.pinned(choose)?;
    let draft = describe_own(catalog, &state, &base, &outcome.own);
    let _change = catalog.gates.take(Work::Change, &service).ok_or_else(busy)?;
    // Decide again under the commit lock, because snapshots may have arrived or been dropped.
    let mut lock = catalog.begin_commit()?;
    let state = catalog.state().clone();
    let (base, outcome) = evaluate(catalog, &state, base.id)?;
    drop(pin);
    commit(catalog, &mut lock, &state, &base, (outcome, draft))
}

/// Rewrites snapshots against a base. Those that are damaged, lack their key or cost too much keep their old base.
fn describe_own(
    catalog: &Arc<Catalog>,
    state: &State,
    base: &Arc<Snapshot>,
    own: &[Arc<Snapshot>],
) -> Option<Draft> {
    if own.is_empty() {
        return None;
    }
    let outcome = behind(|| {
        let view = LoadedSnapshot::of(catalog, state, base, Absent::Damage)?.view;
        let stays = match view.tree() {
            Some(_) => {
                staying(state, (&view, Some(base.manifest.key)), own, limits::REWRITTEN_CHUNKS_MAX, None)
            }
            None => BTreeSet::new(),
        };
        let mut draft = Draft::onto(view, Pace::Full)?;
        // A format 2 snapshot is never written in format 1.
        let moves = |s: &&Arc<Snapshot>| {
            !stays.contains(&s.generation()) && s.manifest.format() <= base.manifest.format()
        };
        for snapshot in own.iter().filter(moves) {
            if let Err(error) = draft.rewrite(state, snapshot, false, &NoProgress) {
                tracing::warn!(
                    snapshot = %snapshot.id, %error,
                    "cannot rewrite a snapshot of an older generation; keeping it unchanged"
                );
            }
        }
        Ok::<_, RebaseError>(draft)
    });
    outcome
        .inspect_err(|error| tracing::warn!(base = %base.id, %error, "cannot retire an older generation yet"))
        .ok()
}

fn evaluate(
    catalog: &Catalog,
    state: &State,
    base: SnapshotId,
) -> Result<(Arc<Snapshot>, Outcome), RebaseError> {
    let base = visible(state, base)?;
    if base.manifest.base().is_some() {
        return Err(RebaseError::NoBase { id: base.id });
    }
    if !state.is_complete(&base) {
        return Err(ReadError::NotFound { selector: base.id.to_string() }.into());
    }
    let pins = NamedPins::read(catalog.disk.as_ref(), &catalog.layout)?;
    let mut outcome = decide(state, &base, &pins);
    outcome.keep(&catalog.expected.snapshots());
    let own: BTreeSet<SnapshotId> = outcome.own.iter().map(|snapshot| snapshot.id).collect();
    outcome.keep_bases(state, &base, |id| own.contains(id));
    Ok((base, outcome))
}

fn decide(state: &State, base: &Arc<Snapshot>, pins: &NamedPins) -> Outcome {
    let mut outcome = Outcome::default();
    if base.came_from().is_empty() {
        return outcome;
    }
    let all = state.of_service(&base.manifest.service);
    let branches = state.branches(&base.manifest.service);
    let ancestry = Ancestry::of(&all, branches);
    let calendar = Calendar::UTC;
    let rules = KeepRules { retention: Retention::NOTHING, calendar: &calendar, pins, branches };
    let reasons = holds(&all, base, rules);
    let expected: BTreeSet<Held> = base.held().iter().copied().collect();
    // Two nodes may have rewritten a snapshot against this base differently. Every node keeps the lowest id.
    let mut of_base: Vec<_> = all.iter().filter(|s| s.generation() == base.id).collect();
    of_base.sort_by_key(|s| (s.id != base.id, s.id));
    let mut here: BTreeMap<Identity, &Arc<Snapshot>> = BTreeMap::new();
    for snapshot in of_base {
        let first = *here.entry(Identity::of(snapshot)).or_insert(snapshot);
        if first.id != snapshot.id {
            outcome.duplicates.push((snapshot.clone(), first.clone()));
        }
    }
    for snapshot in all.iter().filter(|s| state.is_older(s, base)) {
        if let Some(same) = here.get(&Identity::of(snapshot)) {
            outcome.duplicates.push((snapshot.clone(), Arc::clone(same)));
            continue;
        }
        let (term, seq) = (snapshot.manifest.term, snapshot.manifest.seq);
        let why = reasons.get(&snapshot.id);
        let is = |reason| why.is_some_and(|why| why.contains(&reason));
        let has_pin = !pins.of(snapshot).is_empty();
        if expected.contains(&Held { term, seq }) || (is(Reason::Newer) && is(Reason::Head)) {
            // The primary will send this snapshot or its successor.
        } else if has_pin || (is(Reason::Head) && !is(Reason::Newer)) {
            outcome.own.push(snapshot.clone());
        } else if !is(Reason::NewestDurable) {
            outcome.dropped.push(snapshot.clone());
        }
    }
    // A snapshot with missing packs cannot be rewritten. If it is an ancestor of the base, it is dropped unless it is
    // wanted, in which case it waits for its packs.
    let waits = |s: &Snapshot| {
        let is_held = expected.contains(&Held { term: s.manifest.term, seq: s.manifest.seq });
        !here.contains_key(&Identity::of(s))
            && (!pins.of(s).is_empty() || (is_held && s.manifest.v2.is_some()))
    };
    let all_known = state.all_of_service(&base.manifest.service);
    let broken = all_known.iter().filter(|s| !state.is_complete(s) && state.is_older(s, base));
    outcome.dropped.extend(broken.filter(|s| ancestry.precedes(s, base) && !waits(s)).cloned());
    outcome
}

/// Commits the outcome. The caller holds the service's gates.
fn commit(
    catalog: &Catalog,
    lock: &mut Commit<'_>,
    state: &State,
    base: &Arc<Snapshot>,
    (outcome, mut draft): (Outcome, Option<Draft>),
) -> Result<RetireReport, RebaseError> {
    let mut outcome = outcome;
    let described = |id: &SnapshotId| draft.as_ref().is_some_and(|draft| draft.described.contains_key(id));
    outcome.keep_bases(state, base, described);
    if outcome.is_empty() {
        return Ok(RetireReport::default());
    }
    let Outcome { dropped, duplicates, own } = outcome;
    let snapshots = draft.as_ref().map(|draft| draft.planned(&own)).unwrap_or_default();
    let kept: Vec<_> = snapshots.iter().map(|planned| (planned.old, planned.new.id)).collect();
    let old: Vec<Arc<Snapshot>> = dropped
        .into_iter()
        .chain(duplicates.iter().map(|(duplicate, _)| duplicate.clone()))
        .chain(own)
        .collect();
    let replaced: BTreeSet<SnapshotId> = kept.iter().map(|(old, _)| *old).collect();
    let mut undo = Unpublished::new(catalog);
    record_intents(lock, replacement_intents(&kept))?;
    let refs = draft
        .as_mut()
        .map(|draft| draft.publish(lock, &snapshots, &mut undo))
        .transpose()?
        .unwrap_or_default();
    write_manifests(catalog, snapshots.iter().map(|p| (p.new.id, p.new.encoded.as_slice())), &mut undo)?;
    undo.keep();
    let mut renamed = kept.clone();
    renamed.extend(duplicates.iter().map(|(old, same)| (old.id, same.id)));
    let mut new: Vec<_> = snapshots.into_iter().map(|planned| planned.new).collect();
    new.extend(marked(&catalog.state(), &duplicates));
    let freed = replace(lock, new, &refs, &old, &renamed)?;
    let dropped = old.iter().map(|s| s.id).filter(|id| !replaced.contains(id)).collect();
    Ok(RetireReport { dropped, kept, bytes_freed: freed.bytes })
}

/// Carries durable marks over from dropped duplicates to the copies that remain.
fn marked(state: &State, duplicates: &[(Arc<Snapshot>, Arc<Snapshot>)]) -> Vec<Arc<Snapshot>> {
    let mut marked: Vec<Arc<Snapshot>> = Vec::new();
    for (old, same) in duplicates {
        let level = |s: &Snapshot| state.snapshots.get(&s.id).and_then(|now| now.level);
        if level(old) > level(same) {
            marked.push(Arc::new(Snapshot { level: level(old), ..Snapshot::clone(same) }));
        }
    }
    marked
}
