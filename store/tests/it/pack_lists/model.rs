//! Random imports, arrivals, losses and drops of bases that share packs and pages, compared with a model after each
//! step and after a fault at every disk call.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use sustain_base::error_chain;
use sustain_proto::{PackId, SnapshotId};
use sustain_store::{NoProgress, Progress, Store};

use super::{Base, is_complete, open_on, pack, pack_bytes, receive};
use crate::common::*;
use crate::simulated_disk::{Fault, Simulated};

const ROOT: &str = "/store";
/// Packs are drawn from so few that most are listed several times.
const PACKS: u64 = 14;
const EIO: i32 = 5;

fn path_of(id: PackId) -> PathBuf {
    pack_file(Path::new(ROOT), id)
}

fn failed(error: impl std::error::Error) -> String {
    error_chain(&error)
}

/// Runs a function once verification has pinned everything.
pub(super) struct WhilePinned<F>(pub(super) Mutex<Option<F>>);

impl<F: FnOnce() + Send> Progress for WhilePinned<F> {
    fn total(&self, _: u64) {
        self.0.lock().take().into_iter().for_each(|work| work());
    }

    fn advance(&self, _: u64) {}

    fn cancelled(&self) -> bool {
        false
    }
}

struct Model {
    disk: Simulated,
    random: StdRng,
    /// Two processes, or one.
    stores: Vec<Store>,
    /// Every base that was offered.
    known: BTreeMap<SnapshotId, Base>,
    /// The bases whose import was acknowledged, and whose drop has not begun.
    kept: BTreeSet<SnapshotId>,
    /// Those among them that were complete, and of which no pack was damaged since.
    whole: BTreeSet<SnapshotId>,
    pages: Vec<Vec<u64>>,
}

impl Model {
    fn new(disk: &Simulated, seed: u64) -> Self {
        let (known, kept, whole, pages) = Default::default();
        let random = StdRng::seed_from_u64(seed);
        Self { disk: disk.clone(), random, stores: Vec::new(), known, kept, whole, pages }
    }

    fn open(&self, process: u32, node: bool) -> Result<Store, String> {
        open_on(Arc::new(self.disk.process(process)), Path::new(ROOT), node).map_err(failed)
    }

    fn reopen(&mut self) -> Result<(), String> {
        self.stores.clear();
        for process in 0..self.random.random_range(1..=2) {
            self.stores.push(self.open(process, false)?);
        }
        Ok(())
    }

    /// A base that keeps some pages of the last one.
    fn invent(&mut self) -> Base {
        let random = &mut self.random;
        let count = random.random_range(0..=3);
        let mut some =
            |least| (0..random.random_range(least..=4)).map(|_| random.random_range(0..PACKS)).collect();
        let (fresh, direct): (Vec<Vec<u64>>, Vec<u64>) = ((0..count).map(|_| some(1)).collect(), some(0));
        let choose =
            |(place, fresh)| self.pages.get(place).filter(|_| random.random()).cloned().unwrap_or(fresh);
        self.pages = fresh.into_iter().enumerate().map(choose).collect();
        let base = Base::new(self.known.len() as u64 + 1, &self.pages, &direct);
        self.known.insert(base.id, base.clone());
        base
    }

    fn step(&mut self) -> Result<(), String> {
        if self.stores.is_empty() {
            return self.reopen();
        }
        let [store, other] = [(); 2].map(|()| self.stores.choose(&mut self.random).unwrap().clone());
        let chosen = self.kept.iter().choose(&mut self.random).map(|id| self.known[id].clone());
        match (self.random.random_range(0..12), chosen) {
            (0..3, _) | (_, None) => {
                let base = self.invent();
                base.send(&store).map_err(failed)?;
                self.kept.insert(base.id);
                self.whole.insert(base.id);
            }
            (3, _) => {
                let base = self.invent();
                base.pages.iter().try_for_each(|page| receive(&store, page)).map_err(failed)?;
                store.import_remote(base.manifests()).map_err(failed)?;
                self.kept.insert(base.id);
            }
            (4, Some(base)) => {
                let absent = store.packs_absent(base.id, 1).map_err(failed)?;
                let file = base.files().find(|bytes| absent.iter().any(|pack| pack.id == PackId::of(bytes)));
                file.map_or(Ok(()), |bytes| receive(&store, &bytes)).map_err(failed)?;
            }
            (5, Some(base)) => {
                let present = base.packs.iter().filter(|number| self.has_file(pack(**number).id));
                let Some(id) = present.map(|number| pack(*number).id).next_back() else { return Ok(()) };
                self.whole.retain(|base| !self.known[base].ids().contains(&id));
                self.disk.damage(&path_of(id), |bytes| bytes[30] = !pack_bytes(0)[30]);
                assert!(store.set_aside_if_damaged(id).map_err(failed)?);
                assert!(self.disk.struck() || store.bad_packs().iter().any(|bad| bad.id == id));
            }
            (6..9, Some(base)) => self.drop_base(&store, &base)?,
            (9..11, Some(base)) => self.drop_while_pinned((&store, &other), &base)?,
            _ => {
                drop((store, other));
                self.reopen()?;
            }
        }
        Ok(())
    }

    fn drop_base(&mut self, store: &Store, base: &Base) -> Result<(), String> {
        self.kept.remove(&base.id);
        self.whole.remove(&base.id);
        base.drop_from(store).map_err(failed)
    }

    /// Drops a base and then its successor, which shares packs with it, while a reader has the first one pinned.
    fn drop_while_pinned(&mut self, (store, reader): (&Store, &Store), base: &Base) -> Result<(), String> {
        let before: BTreeSet<PackId> = base.ids().into_iter().filter(|id| self.has_file(*id)).collect();
        let mut outcome = Ok(());
        let work = || {
            let next = self.invent();
            outcome = (|| {
                next.send(store).map_err(failed)?;
                self.drop_base(store, base)?;
                next.drop_from(store).map_err(failed)
            })();
            // After a fault the pins may not have been published.
            assert!(
                self.disk.struck() || before.iter().all(|id| self.has_file(*id)),
                "a pinned pack was removed"
            );
        };
        reader.verify(&WhilePinned(Mutex::new(Some(work)))).map_err(failed)?;
        outcome
    }

    fn has_file(&self, id: PackId) -> bool {
        self.disk.list_all().contains(&path_of(id))
    }

    fn files(&self) -> BTreeSet<PackId> {
        let packs = self.disk.list_all().into_iter().filter(|path| path.starts_with("/store/packs"));
        packs.map(|path| path.file_stem().unwrap().to_str().unwrap().parse().unwrap()).collect()
    }

    /// Checks that a store's answers follow from the files and the bases that it shows.
    fn check(&self, store: &Store, context: &str) {
        let shown: BTreeSet<SnapshotId> =
            store.snapshots_known(&service("mail")).into_iter().map(|(info, _)| info.id).collect();
        assert!(shown.is_superset(&self.kept), "{context}: a base is gone");
        let (files, listed) =
            (self.files(), shown.iter().flat_map(|id| self.known[id].ids()).collect::<BTreeSet<_>>());
        assert!(files.is_subset(&listed), "{context}: {:?} were left behind", files.difference(&listed));
        for id in self.known.values().flat_map(Base::ids).collect::<BTreeSet<_>>() {
            let answers = (store.has_pack(&id), store.is_listed(&id));
            assert_eq!(answers, (files.contains(&id), listed.contains(&id)), "{context}: pack {id}");
        }
        for base in shown.iter().map(|id| &self.known[id]) {
            let absent = store.packs_absent(base.id, usize::MAX).unwrap().into_iter().map(|pack| pack.id);
            assert_eq!(absent.collect::<BTreeSet<_>>(), &base.ids() - &files, "{context}");
            assert_eq!(is_complete(store, base), base.ids().is_subset(&files), "{context}");
            assert!(is_complete(store, base) || !self.whole.contains(&base.id), "{context}: a pack is gone");
        }
        assert_eq!(store.scrubbed().packs, files.len() as u64, "{context}");
    }

    /// Checks the store after recovery, completes all bases, and drops them one by one.
    fn finish(mut self, context: &str) {
        self.stores.clear();
        let store = self.open(7, true).unwrap_or_else(|error| panic!("{context}: {error}"));
        // An interrupted import leaves received packs.
        store.discard_received(&self.files()).unwrap();
        self.check(&store, context);
        let shown = store.snapshots_known(&service("mail")).into_iter();
        let shown: Vec<Base> = shown.map(|(info, _)| self.known[&info.id].clone()).collect();
        for id in self.files() {
            store.set_aside_if_damaged(id).unwrap();
        }
        shown.iter().for_each(|base| base.send(&store).unwrap());
        assert_eq!(
            (store.verify(&NoProgress).unwrap().bad, store.bad_packs()),
            (Vec::new(), Vec::new()),
            "{context}"
        );
        for base in shown {
            self.drop_base(&store, &base).unwrap();
            self.check(&store, context);
        }
    }
}

fn walk(seed: u64) {
    let disk = Simulated::default();
    // The fault never strikes.
    disk.arm(u64::MAX / 2, Fault::PowerCut, 0);
    let mut model = Model::new(&disk, seed);
    for step in 0..40 {
        let context = format!("seed {seed}, step {step}");
        model.step().unwrap_or_else(|error| panic!("{context}: {error}"));
        model.stores.iter().for_each(|store| model.check(store, &context));
    }
    if seed.is_multiple_of(2) {
        model.stores.clear();
        sustain_store::disk::Disk::remove(&disk, Path::new("/store/journal")).unwrap();
    }
    model.finish(&format!("seed {seed}"));
}

#[test]
fn the_books_match_the_files_after_every_step() {
    (0..12).for_each(walk);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_the_books_match_the_files_after_every_step() {
    (12..600).for_each(walk);
}

fn sweep(fault: Fault, seed: u64, stride: usize) {
    for nth in (1..).step_by(stride) {
        let disk = Simulated::default();
        disk.arm(nth, fault, nth);
        let mut model = Model::new(&disk, seed);
        for _ in 0..14 {
            let Err(error) = model.step() else { continue };
            assert!(disk.struck(), "{fault:?} at {nth}, seed {seed}: {error}");
            break;
        }
        let struck = disk.struck();
        disk.disarm();
        if fault == Fault::PowerCut || nth % 2 == 0 {
            disk.cut();
            model.stores.clear();
            disk.restart(nth);
        }
        model.finish(&format!("{fault:?} at {nth}, seed {seed}"));
        if !struck {
            return assert!(nth > 100, "the steps made only {nth} calls");
        }
    }
}

#[test]
fn a_fault_at_any_call_keeps_the_books_right() {
    sweep(Fault::PowerCut, 1, 5);
    sweep(Fault::Fail(EIO), 2, 11);
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_a_fault_at_any_call_keeps_the_books_right() {
    for seed in 1..5 {
        [Fault::PowerCut, Fault::Fail(EIO), Fault::Full].into_iter().for_each(|fault| sweep(fault, seed, 1));
    }
}
