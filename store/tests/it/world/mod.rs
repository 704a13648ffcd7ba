//! A store on a simulated disk, paired with a model of what it must keep. Each step is applied to both, and the
//! invariants are checked after steps, failures and crashes.

mod checks;
mod model;
mod offer;
mod received;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sustain_proto::{PackId, SnapshotId};
use sustain_store::{KeySource, NoProgress, OpenError, Push, SnapshotInfo, Store, StoreFormat, StoreOptions};

use self::model::{ServiceModel, Unacknowledged};
use crate::common::*;
use crate::simulated_disk::Simulated;

const CHUNK: usize = 65_536;
const RAM_BYTES: usize = 5 * CHUNK + 77;
pub(crate) const ROOT: &str = "/store";

/// An operation of a user or a node.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// Change the service's memory at an offset in percent, using a seed, and push all regions.
    Push(usize, usize, u64),
    /// Push only the changes since the last push, in two parts.
    PushChanges(usize, usize, u64),
    /// Start a push and abandon it.
    Abandon(usize),
    /// Mark the snapshot that is this far before the newest as durable at this level.
    Mark(usize, usize, u32),
    /// Rebase, promoting the snapshot that is this far before the newest.
    Rebase(usize, usize),
    /// Rebase with a push between the preparation and the commit.
    RebaseAround(usize, usize, u64),
    /// Restore the snapshot that is this far before the newest.
    Restore(usize, usize),
    /// Receive the absent packs of the remote state with this number, except for the last few.
    Receive(usize, usize),
    /// Open the first remote state from some of its packs, as an early restore does.
    OpenPartial,
    /// Receive and import the remote state with this number.
    Import(usize),
    /// Drop what the newest imported base supersedes.
    Retire,
    /// Damage a pack of the newest snapshot, quarantine it, and receive it again.
    Repair(usize),
    /// Switch the store to format 2.
    Upgrade,
    /// Close and reopen the store.
    Reopen,
}

/// The two services that are pushed locally, and the one that is imported.
pub(crate) const SERVICES: [&str; 3] = ["mail", "news", "web"];
const IMPORTED: &str = "web";

pub(crate) fn open(disk: &Simulated) -> Result<Store, OpenError> {
    open_as(disk, StoreFormat::V2)
}

/// Opens the store, which gets this format if it is new.
pub(crate) fn open_as(disk: &Simulated, format: StoreFormat) -> Result<Store, OpenError> {
    let options = StoreOptions {
        key: KeySource::Given([3; 32]),
        create: true,
        disk: Arc::new(disk.clone()),
        ..StoreOptions::default()
    };
    Store::open_as(Path::new(ROOT), options, format)
}

/// The store, its disk, and the model.
pub(crate) struct World {
    pub(crate) disk: Simulated,
    /// The format in which the store is created, and in which it is offered snapshots.
    format: StoreFormat,
    store: Option<Store>,
    /// The same store in a second process, which performs every other step.
    beside: Option<Store>,
    /// Whether to use a second process.
    pub(crate) two: bool,
    models: BTreeMap<&'static str, ServiceModel>,
    /// The remote packs that were or may have been received.
    received: BTreeSet<PackId>,
    /// The damaged packs whose replacements were or may have been received.
    repaired: BTreeSet<PackId>,
    /// The received packs that are known to be present although no manifest lists them.
    waiting: BTreeSet<PackId>,
    /// A deliberately damaged pack and its original bytes.
    damaged: Option<(PackId, Vec<u8>)>,
    attempts: u64,
    /// Whether the journal may be found damaged and rebuilt without its durable marks.
    pub(crate) may_lose_marks: bool,
}

/// The error message of a failed step.
pub(crate) type Failed = String;

fn failed(error: impl std::error::Error) -> Failed {
    sustain_base::error_chain(&error)
}

impl World {
    pub(crate) fn new(disk: Simulated, format: StoreFormat) -> Self {
        let mut models = BTreeMap::new();
        for (number, name) in SERVICES.into_iter().enumerate() {
            let ram = noise(number as u64 + 50, RAM_BYTES);
            let current = regions(&[("ram", ram), ("device", noise(7, 100 + number)), ("empty", vec![0; 9])]);
            models.insert(name, ServiceModel { current, ..ServiceModel::default() });
        }
        Self {
            disk,
            format,
            store: None,
            beside: None,
            two: false,
            models,
            received: BTreeSet::new(),
            repaired: BTreeSet::new(),
            waiting: BTreeSet::new(),
            damaged: None,
            attempts: 0,
            may_lose_marks: false,
        }
    }

    fn model(&mut self, name: &str) -> &mut ServiceModel {
        self.models.get_mut(name).unwrap()
    }

    fn list(&self, name: &str) -> Vec<SnapshotInfo> {
        self.store.as_ref().map_or_else(Vec::new, |store| store.snapshots(Some(&service(name))).unwrap())
    }

    fn id(&self, name: &str, seq: u64) -> Option<SnapshotId> {
        self.list(name).iter().rev().find(|info| info.seq == seq).map(|info| info.id)
    }

    /// Opens the store if it is closed.
    pub(crate) fn open(&mut self) -> Result<(), Failed> {
        if self.store.is_none() {
            let store = open_as(&self.disk, self.format).map_err(failed)?;
            if let Some(reason) = &store.opened().rebuilt {
                // A journal whose creation was interrupted has no contents to lose.
                let empty = self.models.values().all(|model| model.kept.is_empty());
                assert!(empty || self.may_lose_marks, "the journal was rebuilt: {reason}");
                self.models.values_mut().for_each(|model| model.marks.clear());
            }
            self.store = Some(store);
        }
        if self.two && self.beside.is_none() {
            self.beside = Some(open_as(&self.disk, self.format).map_err(failed)?);
        }
        Ok(())
    }

    pub(crate) fn close(&mut self) {
        (self.store, self.beside) = (None, None);
    }

    /// Performs a step. A step with nothing to work on does nothing.
    pub(crate) fn step(&mut self, step: &Step) -> Result<(), Failed> {
        self.open()?;
        if self.two {
            std::mem::swap(&mut self.store, &mut self.beside);
        }
        let store = self.store.clone().unwrap();
        self.heal(&store)?;
        match *step {
            Step::Push(service, at, seed) => self.push(&store, SERVICES[service], at, seed, false),
            Step::PushChanges(service, at, seed) => self.push(&store, SERVICES[service], at, seed, true),
            Step::Abandon(service) => {
                let mut push = begin(&store, SERVICES[service]).map_err(failed)?;
                let content = self.models[SERVICES[service]].current["ram"].clone();
                push.ingest(&region("ram"), &Bytes(&content)).map_err(failed)
            }
            Step::Mark(service, back, level) => self.mark(&store, SERVICES[service], back, level),
            Step::Rebase(service, back) => self.rebase(&store, SERVICES[service], back, None),
            Step::RebaseAround(service, back, seed) => {
                self.rebase(&store, SERVICES[service], back, Some(seed))
            }
            Step::Restore(service, back) => {
                let name = SERVICES[service];
                let Some(seq) = self.models[name].back(back) else { return Ok(()) };
                let id = self.id(name, seq).ok_or("an acknowledged snapshot is gone")?;
                let restored = try_restore(&store, id).map_err(failed)?;
                assert!(restored == self.models[name].kept[&seq].1, "wrong bytes");
                Ok(())
            }
            Step::Receive(state, without) => self.receive(&store, state, without),
            Step::OpenPartial => self.open_partial(&store),
            Step::Import(state) => self.import(&store, state),
            Step::Retire => self.retire(&store),
            Step::Repair(service) => self.damage_and_repair(&store, SERVICES[service]),
            Step::Upgrade => store.upgrade().map_err(failed),
            Step::Reopen => {
                drop(store);
                self.store = None;
                self.open()
            }
        }
    }

    fn push(
        &mut self,
        store: &Store,
        name: &'static str,
        at: usize,
        seed: u64,
        sparse: bool,
    ) -> Result<(), Failed> {
        let before = self.models[name].newest().map(|seq| self.models[name].kept[&seq].1.clone());
        let mut content = before.clone().unwrap_or_else(|| self.models[name].current.clone());
        let ram = content.get_mut("ram").unwrap();
        let start = at * (ram.len() - 1) / 100;
        let end = ram.len().min(start + 30_000);
        let new = if seed == 0 { vec![0; end - start] } else { noise(seed, end - start) };
        ram[start..end].copy_from_slice(&new);
        let push = begin(store, name).map_err(failed)?;
        self.attempts += 1;
        let attempt = self.attempts;
        let seq = self.models[name].newest().map_or(1, |newest| newest + 1);
        self.model(name).current = content.clone();
        self.model(name).unacknowledged.push(Unacknowledged { attempt, seq, content: content.clone() });
        let sparse = sparse && before.is_some();
        let pushed = if sparse { push_changes(push, &content, start..end) } else { push_all(push, &content) };
        assert_eq!(pushed?, seq, "{name}");
        let model = self.model(name);
        model.unacknowledged.retain(|doubt| doubt.attempt != attempt);
        model.kept.insert(seq, (attempt, content));
        Ok(())
    }

    fn mark(&mut self, store: &Store, name: &'static str, back: usize, level: u32) -> Result<(), Failed> {
        let Some(seq) = self.models[name].back(back) else { return Ok(()) };
        let id = self.id(name, seq).ok_or("an acknowledged snapshot is gone")?;
        self.model(name).unacknowledged_marks.push((seq, level));
        store.mark_durable(id, level).map_err(failed)?;
        self.model(name).marks.insert(seq, level);
        Ok(())
    }

    fn rebase(
        &mut self,
        store: &Store,
        name: &'static str,
        back: usize,
        between: Option<u64>,
    ) -> Result<(), Failed> {
        let Some(seq) = self.models[name].back(back) else { return Ok(()) };
        let id = self.id(name, seq).ok_or("an acknowledged snapshot is gone")?;
        let prepared = store.prepare_rebase(&service(name), Some(id), &NoProgress).map_err(failed)?;
        if let Some(seed) = between {
            self.push(store, name, 40, seed, true)?;
        }
        let disk = self.disk.clone();
        let model = self.model(name);
        let kept = model.kept.split_off(&seq);
        let mut going = std::mem::replace(&mut model.kept, kept);
        match prepared.commit(Duration::from_secs(5)) {
            Ok(report) => {
                let all = going.len();
                // A format 2 rebase leaves a retained snapshot in its generation, and so keeps the former base, if that
                // has format 1 or cannot be read. Any other is rewritten, because these states are small.
                let listed = store.snapshots(Some(&service(name))).unwrap();
                let is_needed = |base: &&SnapshotInfo| listed.iter().any(|delta| delta.base == Some(base.id));
                let may_stay = |base: &&SnapshotInfo| {
                    let is_older = manifest(store, base.id).format() < store.format();
                    is_older || (store.format() == StoreFormat::V2 && disk.struck())
                };
                let bases = listed.iter().filter(is_needed).filter(may_stay);
                let bases: Vec<_> =
                    bases.filter_map(|base| Some((base.seq, going.get(&base.seq)?.clone()))).collect();
                let stay = bases.len() + model.keep_durable(seq, going);
                model.dropped.extend(bases.into_iter().filter(|(seq, _)| !model.kept.contains_key(seq)));
                assert!(report.dropped.len() + stay >= all, "{report:?}");
                Ok(())
            }
            Err(error) => {
                // The store is unchanged until it is reopened. After that, the rebase may or may not have taken
                // effect.
                model.dropped.extend(going.clone());
                model.kept.append(&mut going);
                Err(failed(error))
            }
        }
    }
}

fn pack_path(id: PackId) -> PathBuf {
    let name = id.to_string();
    format!("{ROOT}/packs/{}/{name}.pack", &name[..2]).into()
}

fn push_all(mut push: Push, content: &Regions) -> Result<u64, Failed> {
    for (name, bytes) in content {
        push.ingest(&region(name), &Bytes(bytes)).map_err(failed)?;
    }
    Ok(push.commit().map_err(failed)?.seq)
}

fn push_changes(mut push: Push, content: &Regions, range: std::ops::Range<usize>) -> Result<u64, Failed> {
    let (start, end) = (range.start as u64, range.end as u64);
    let middle = (start + end) / 2;
    for (name, bytes) in content {
        let parts =
            if name == "ram" { vec![start..middle, middle..end] } else { std::iter::once(0..0).collect() };
        for part in parts {
            push.ingest_changes(&region(name), &Bytes(bytes), &[part]).map_err(failed)?;
        }
    }
    Ok(push.commit().map_err(failed)?.seq)
}
