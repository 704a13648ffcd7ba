//! The draft of a generation: its base, and the snapshots rewritten against it.

use std::collections::BTreeMap;
use std::sync::Arc;

use sustain_proto::limits::CAME_FROM_MAX;
use sustain_proto::{
    Held, Manifest, PackRef, SnapshotId, SnapshotKind, StoreFormat, VersionedManifest, former_keys,
    set_former_keys,
};

use super::adoption::adopt_packs;
use super::key_steps::Reencryption;
use super::policy::RebasePolicy;
use super::rebase::error::RebaseError;
use crate::error::Fault;
use crate::format::service_key::ServiceKey;
use crate::read::chunk_reader::Chunks;
use crate::read::diff::differing;
use crate::read::loaded::{Absent, LoadedSnapshot};
use crate::read::view::View;
use crate::state::catalog::commit::Commit;
use crate::state::catalog::publish::Unpublished;
use crate::state::catalog::view::{Snapshot, State};
use crate::state::packs::block_cache::BlockCache;
use crate::sys::parallel::Pace;
use crate::sys::progress::Progress;
use crate::v1::Capabilities;
use crate::write::builder::{Builder, Built};
use crate::write::delta::{Caches, Parent};
use crate::write::fold::Fold;
use crate::write::ingest::{Spans, Tools};
use crate::write::page_marks::MarkCache;
use crate::write::source::Stored;
use crate::write::tree::compact::Compaction;

/// A rewritten snapshot that is ready to be published, with its former id.
pub(crate) struct Planned {
    pub(crate) old: SnapshotId,
    pub(crate) new: Arc<Snapshot>,
}

/// The settings for writing a new base.
pub(crate) struct BaseOptions<'a> {
    pub(crate) key: ServiceKey,
    pub(crate) reencryption: Reencryption,
    pub(crate) format: StoreFormat,
    /// The older snapshots that the rebase keeps.
    pub(crate) held: Vec<Held>,
    pub(crate) policy: &'a RebasePolicy,
    /// Whether only `copied_bytes_max` limits compaction.
    pub(crate) is_thorough: bool,
    pub(crate) copied_bytes_max: u64,
    pub(crate) pace: Pace,
    pub(crate) progress: &'a dyn Progress,
}

/// The snapshot that was rewritten last. The next one usually differs less from it than from the base.
#[derive(Debug)]
struct Previous {
    old: View,
    new: Parent,
    /// Whether it descends from the base. Those that do must not need the packs of those that do not.
    follows: bool,
}

/// A generation under construction: its base and the snapshots rewritten so far. None of it is visible yet.
#[derive(Debug)]
pub(crate) struct Draft {
    base: Arc<Snapshot>,
    absent: Absent,
    /// A snapshot with the base's contents: the promoted one, or the base itself if it already exists.
    twin: View,
    /// The rewritten snapshots by former id, including the base if it is new.
    pub(crate) described: BTreeMap<SnapshotId, Arc<Snapshot>>,
    previous: Option<Previous>,
    marks: Arc<MarkCache>,
    tools: Tools,
}

impl Draft {
    /// Writes a new base with the contents of the promoted snapshot.
    pub(crate) fn begin(promoted: View, options: BaseOptions<'_>) -> Result<Self, RebaseError> {
        let BaseOptions {
            key,
            reencryption,
            format,
            held,
            policy,
            is_thorough,
            copied_bytes_max,
            pace,
            progress,
        } = options;
        let mut tools = Tools::new(&promoted.catalog, key, pace);
        tools.keeps_former_keys = matches!(reencryption, Reencryption::Step(_) | Reencryption::Paused);
        // What is on disk must be verified rather than an earlier read. Format 2 verifies only self-contained chunks
        // in place, which are never read from the cache, so it can use the references that pushes have cached.
        let private = promoted.tree().is_none().then(BlockCache::sequential);
        let cache = private.as_ref().unwrap_or(promoted.chunks().cache);
        let from = Chunks { cache, fetches: true, ..promoted.chunks() };
        let keeps = &|live, bytes| policy.keeps(live, bytes);
        let fold = Fold { view: &promoted, from, keeps, progress };
        let built = match promoted.tree() {
            _ if !format.has_trees() => fold.into_flat(&mut tools)?,
            // A change of format keeps every pack, and leaves compaction to later rebases.
            None => Fold { keeps: &|live, _| live > 0, ..fold }
                .into_tree(&mut tools)?
                .finish(&mut tools, &promoted.regions)?,
            Some(old) => {
                let mut writer = fold.into_tree(&mut tools)?;
                let compaction = Compaction { keeps, is_thorough, from, progress, salvage: None };
                if let Reencryption::Step(bytes) = reencryption {
                    writer.reencrypt(&mut tools, &promoted.regions, bytes, compaction)?;
                } else if old.remote.is_none() && old.key == tools.key {
                    writer.compact(&mut tools, &promoted.regions, copied_bytes_max, compaction)?;
                }
                writer.finish(&mut tools, &promoted.regions)?
            }
        };
        let old = &promoted.snapshot;
        let came_from =
            std::iter::once(old.id).chain(old.came_from().iter().copied()).take(CAME_FROM_MAX).collect();
        let base = describe(
            &promoted,
            &tools,
            built,
            SnapshotKind::Base { came_from, held },
            old.manifest.parents.clone(),
        )?;
        tools.files.stage()?;
        let described = BTreeMap::from([(old.id, base.clone())]);
        Ok(Self { described, ..Self::against(promoted, base, tools) })
    }

    /// Starts a draft that adds to the generation of an existing base.
    pub(crate) fn onto(base: View, pace: Pace) -> Result<Self, RebaseError> {
        let tools = Tools::new(&base.catalog, base.catalog.keys.find(base.snapshot.manifest.key)?, pace);
        let snapshot = base.snapshot.clone();
        Ok(Self::against(base, snapshot, tools))
    }

    fn against(twin: View, base: Arc<Snapshot>, tools: Tools) -> Self {
        let is_remote = twin.tree().is_some_and(|tree| tree.remote.is_some());
        let absent = if is_remote { Absent::Fetched } else { Absent::Damage };
        let marks = Arc::new(MarkCache::new());
        Self { base, absent, twin, described: BTreeMap::new(), previous: None, marks, tools }
    }

    /// The new files that these snapshots list. All are synced.
    pub(crate) fn files(&self, planned: &[Planned]) -> Result<Vec<PackRef>, Fault> {
        self.tools.files.listed_by(planned.iter().map(|planned| &planned.new.manifest))
    }

    /// Lets peers read the new files.
    pub(crate) fn show(&mut self) -> Result<(), Fault> {
        self.tools.files.show()
    }

    /// Hands the new files that these snapshots list over to a commit, and returns them.
    pub(crate) fn publish(
        &mut self,
        commit: &Commit<'_>,
        planned: &[Planned],
        undo: &mut Unpublished,
    ) -> Result<Vec<PackRef>, Fault> {
        let files = self.files(planned)?;
        self.tools.files.publish(commit, &files, undo)?;
        Ok(files)
    }

    pub(crate) fn set_pace(&mut self, pace: Pace) {
        self.tools.pace = pace;
    }

    /// Rewrites a snapshot against the base, unless that has been done. Returns whether it did.
    ///
    /// Snapshots are best given oldest first. `follows` tells whether this one descends from the base.
    pub(crate) fn rewrite(
        &mut self,
        state: &State,
        snapshot: &Arc<Snapshot>,
        follows: bool,
        progress: &dyn Progress,
    ) -> Result<bool, RebaseError> {
        if self.described.contains_key(&snapshot.id) {
            return Ok(false);
        }
        if progress.cancelled() {
            return Err(RebaseError::Cancelled);
        }
        let catalog = self.tools.catalog.clone();
        let old = LoadedSnapshot::of(&catalog, state, snapshot, Absent::Fetched)?.view;
        let (twin, parent) = match self.previous.take().filter(|previous| previous.follows == follows) {
            Some(Previous { old, new, .. }) => (Some(old), new),
            None => (None, LoadedSnapshot::load(&catalog, &self.base, &self.base, self.absent)?.into()),
        };
        let mut builder =
            Builder::delta(&self.tools, parent, Caches { marks: self.marks.clone(), blocks: None });
        for region in &old.regions {
            let mut ranges = differing([&old, twin.as_ref().unwrap_or(&self.twin)], &region.name, u64::MAX)?;
            let count = old.count(&region.name);
            ranges.iter_mut().for_each(|range| *range = range.start.min(count)..range.end.min(count));
            let from = Chunks { fetches: true, ..old.chunks() };
            let source = Stored { view: &old, from, region: &region.name, progress };
            builder.begin_region(&mut self.tools, region)?;
            let mut spans = Spans(ranges);
            // Each step of a key change rewrites the older snapshots too.
            if (follows || self.tools.keeps_former_keys)
                && self.may_adopt_from(&old)
                && let Some(delta) = builder.as_delta()
            {
                spans = adopt_packs(delta, (&old, &self.twin), &region.name, &spans)?;
            }
            builder.store(&mut self.tools, region, &source, &spans)?;
        }
        let mut built = builder.finish(&mut self.tools)?;
        let (next, kind) = match built.base {
            Some(base) => (built.next.take(), SnapshotKind::Delta { base }),
            None => (None, SnapshotKind::Base { came_from: Vec::new(), held: Vec::new() }),
        };
        let renamed = |id: &SnapshotId| self.described.get(id).map_or(*id, |new| new.id);
        let new = describe(
            &old,
            &self.tools,
            built,
            kind,
            snapshot.manifest.parents.iter().map(renamed).collect(),
        )?;
        self.tools.files.stage()?;
        self.described.insert(snapshot.id, new.clone());
        self.previous = next.map(|mut next| {
            next.view.snapshot = new;
            Previous { old, new: next, follows }
        });
        Ok(true)
    }

    /// Whether a snapshot's packs suit the new generation, and only the promoted snapshot shares any with the base.
    fn may_adopt_from(&self, old: &View) -> bool {
        old.tree().is_some_and(|tree| tree.key == self.tools.key)
            && old.base.id == self.twin.base.id
            && self.base.id != self.twin.snapshot.id
    }

    /// The base, if it is new, and those of these snapshots that have been rewritten.
    pub(crate) fn planned(&self, snapshots: &[Arc<Snapshot>]) -> Vec<Planned> {
        let kept = std::iter::once(self.twin.snapshot.id).chain(snapshots.iter().map(|snapshot| snapshot.id));
        let new = |old| self.described.get(&old).map(|new| Planned { old, new: new.clone() });
        kept.filter_map(new).collect()
    }
}

/// Describes the new form of a snapshot.
fn describe(
    old: &View,
    tools: &Tools,
    Built { indexes, content, packs, v2, .. }: Built,
    kind: SnapshotKind,
    parents: Vec<SnapshotId>,
) -> Result<Arc<Snapshot>, RebaseError> {
    let (former, key) = (&old.snapshot.manifest, tools.key.id());
    // Back under its original key and format, the content hash is the identity again.
    let first_content = Some(former.identity()).filter(|identity| *identity != content);
    let common =
        Manifest { key, kind, parents, indexes, content, first_content, packs, ..former.common.clone() };
    let mut manifest = VersionedManifest::new(common, v2);
    let keys = former_keys(&manifest);
    let has_same_ids = former.key == key && keys.is_empty() && former_keys(former).is_empty();
    if has_same_ids && former.format() == manifest.format() && former.content != content {
        return Err(old.inconsistent("its contents do not match its content hash".to_owned()).into());
    }
    if let Some((new, former)) = manifest.v2.as_mut().zip(former.v2.as_ref()) {
        new.extensions.clone_from(&former.extensions);
        set_former_keys(new, &keys);
    }
    let (id, encoded) = manifest.encode()?;
    Ok(Arc::new(Snapshot { id, manifest, encoded, level: old.snapshot.level }))
}
