//! A model for the fragment crash tests: remote snapshots, a script that stores, receives and drops their fragments,
//! and the invariants after each step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use sustain_proto::{Cut, FragmentId, SnapshotId};
use sustain_store::{Appended, FragmentError, Fragments, Store};

use crate::common::*;
use crate::fragments::{EncodedPack, cut, groups, list, read};
use crate::simulated_disk::Simulated;
use crate::world::open;

/// The remote data: two bases with one delta each, and the fragments of all their packs.
pub(crate) struct Offer {
    /// Each snapshot's id, its manifest, and the packs that it lists.
    snapshots: Vec<(SnapshotId, Vec<u8>, Vec<usize>)>,
    pub(crate) packs: Vec<EncodedPack>,
    expected: BTreeMap<FragmentId, Vec<u8>>,
}

pub(crate) static OFFER: LazyLock<Offer> = LazyLock::new(|| {
    let mut offer = Offer { snapshots: Vec::new(), packs: Vec::new(), expected: BTreeMap::new() };
    for seed in 0..2 {
        let dir = tempfile::tempdir().unwrap();
        let store = create(dir.path());
        let mut content = regions(&[("ram", noise(seed, 160_000))]);
        for step in 0..2 {
            content.get_mut("ram").unwrap()[step] ^= 7;
            let id = push(&store, "mail", &content).snapshot;
            let (manifest, encoded) = store.manifest(id).unwrap();
            let mut listed = Vec::new();
            for pack in manifest.packs {
                listed.push(offer.packs.len());
                offer.packs.push(cut(
                    &store,
                    "mail",
                    pack.id,
                    Cut { needed: 2, total: 4, extent_bytes: 8 << 10 },
                ));
            }
            offer.snapshots.push((id, encoded, listed));
        }
    }
    for coded in &offer.packs {
        offer
            .expected
            .extend(coded.sheet.sheet.fragments.iter().copied().zip(coded.fragments.iter().cloned()));
    }
    offer
});

#[derive(Debug, Clone, Copy)]
pub(crate) enum Step {
    /// Keep the manifest of a snapshot.
    Keep(usize),
    /// Put fragments of its packs with a single sync.
    Put(usize, &'static [u8]),
    /// Receive one fragment of each of its packs, with the groups in reverse order.
    Receive(usize, u8),
    /// Receive part of a fragment and stop.
    Begin(usize, u8),
    /// Build a fragment of each of its packs from the held fragments.
    Build(usize, u8),
    /// Build its packs from the held fragments.
    Rebuild(usize),
    /// Release snapshots.
    Release(&'static [usize]),
    Reopen,
}

pub(crate) const SCRIPT: [Step; 17] = [
    Step::Keep(0),
    Step::Put(0, &[0]),
    Step::Keep(1),
    Step::Receive(0, 3),
    Step::Begin(1, 1),
    Step::Put(1, &[0, 2]),
    Step::Reopen,
    Step::Receive(1, 1),
    Step::Build(0, 2),
    Step::Rebuild(0),
    Step::Keep(2),
    Step::Put(2, &[1, 3]),
    Step::Release(&[1]),
    Step::Keep(3),
    Step::Receive(3, 2),
    Step::Release(&[0]),
    Step::Build(2, 0),
];

fn packs(snapshot: usize) -> impl Iterator<Item = &'static EncodedPack> {
    OFFER.snapshots[snapshot].2.iter().map(|pack| &OFFER.packs[*pack])
}

fn receive(fragments: &Fragments, snapshot: usize, index: u8) -> Result<Vec<Appended>, FragmentError> {
    let mut appended = Vec::new();
    for coded in packs(snapshot) {
        let bytes = &coded.fragments[usize::from(index)];
        let receiver = fragments.receive(coded.sheet.clone(), index, list(bytes))?;
        for (group, bytes) in groups(bytes).rev() {
            receiver.write(group, bytes)?;
        }
        appended.push(receiver.finish()?);
    }
    Ok(appended)
}

fn build(fragments: &Fragments, snapshot: usize, index: u8) -> Result<Vec<Appended>, FragmentError> {
    let mut appended = Vec::new();
    for coded in packs(snapshot) {
        match fragments.build_fragment(coded.sheet.clone(), index)?.finish() {
            // Earlier steps have failed.
            Err(FragmentError::Incomplete { .. }) => {}
            other => appended.push(other?),
        }
    }
    Ok(appended)
}

/// The store and the model of what it must keep.
pub(crate) struct World {
    pub(crate) disk: Simulated,
    pub(crate) open: Option<(Store, Fragments)>,
    kept: BTreeSet<usize>,
    /// Snapshots that were kept or released without acknowledgement.
    doubtful: BTreeSet<usize>,
    held: BTreeSet<FragmentId>,
    /// Packs that were dropped.
    dropped: BTreeSet<usize>,
}

impl World {
    pub(crate) fn new(disk: Simulated) -> Self {
        let (kept, doubtful, held, dropped) = Default::default();
        Self { disk, open: None, kept, doubtful, held, dropped }
    }

    pub(crate) fn open(&mut self) -> Result<Fragments, FragmentError> {
        if self.open.is_none() {
            let opened = open(&self.disk).map_err(|error| match error {
                sustain_store::OpenError::Fault(fault) => FragmentError::Fault(fault),
                other => panic!("{other}"),
            })?;
            let fragments = opened.fragments()?;
            assert_eq!(fragments.bad(), []);
            self.open = Some((opened, fragments));
        }
        Ok(self.open.as_ref().unwrap().1.clone())
    }

    pub(crate) fn step(&mut self, step: Step) -> Result<(), FragmentError> {
        let fragments = self.open()?;
        let appended = match step {
            Step::Keep(snapshot) => {
                self.doubtful.insert(snapshot);
                fragments.keep_manifests(std::slice::from_ref(&OFFER.snapshots[snapshot].1))?;
                self.doubtful.remove(&snapshot);
                self.kept.insert(snapshot);
                Vec::new()
            }
            Step::Put(snapshot, indices) => {
                let put = |(coded, index): (&EncodedPack, &u8)| {
                    fragments.put(&coded.sheet, *index, &coded.fragments[usize::from(*index)])
                };
                let all = packs(snapshot).flat_map(|coded| indices.iter().map(move |index| (coded, index)));
                all.map(put).collect::<Result<_, _>>()?
            }
            Step::Receive(snapshot, index) => receive(&fragments, snapshot, index)?,
            Step::Begin(snapshot, index) => {
                for coded in packs(snapshot) {
                    let bytes = &coded.fragments[usize::from(index)];
                    let receiver = fragments.receive(coded.sheet.clone(), index, list(bytes))?;
                    for (group, bytes) in groups(bytes).skip(1) {
                        receiver.write(group, bytes)?;
                    }
                }
                Vec::new()
            }
            Step::Build(snapshot, index) => build(&fragments, snapshot, index)?,
            Step::Rebuild(snapshot) => {
                for coded in packs(snapshot) {
                    match fragments.build_pack(&coded.sheet.sheet)?.finish() {
                        Err(FragmentError::Incomplete { .. }) => {}
                        other => assert_eq!(other?, coded.pack),
                    }
                }
                Vec::new()
            }
            Step::Release(snapshots) => return self.release(&fragments, snapshots),
            Step::Reopen => {
                self.open = None;
                Vec::new()
            }
        };
        if appended.is_empty() {
            return Ok(());
        }
        fragments.sync(&appended)?;
        self.held.extend(appended.iter().map(Appended::fragment));
        let given = |pack: &usize| {
            let names = &OFFER.packs[*pack].sheet.sheet.fragments;
            appended.iter().any(|appended| names.contains(&appended.fragment()))
        };
        self.dropped.retain(|pack| !given(pack));
        Ok(())
    }

    fn release(&mut self, fragments: &Fragments, snapshots: &[usize]) -> Result<(), FragmentError> {
        self.doubtful.extend(snapshots);
        for snapshot in snapshots {
            self.kept.remove(snapshot);
        }
        self.forget_unlisted();
        let ids = snapshots.iter().map(|snapshot| OFFER.snapshots[*snapshot].0).collect();
        let freed = match fragments.release(&ids) {
            // An earlier release has failed.
            Err(FragmentError::BaseNeeded { .. }) => return Ok(()),
            other => other?,
        };
        if freed.uncertain.is_empty() {
            self.dropped.extend(snapshots.iter().flat_map(|snapshot| &OFFER.snapshots[*snapshot].2));
        }
        snapshots.iter().for_each(|snapshot| _ = self.doubtful.remove(snapshot));
        Ok(())
    }

    /// Models a sweep, which drops what no kept manifest lists, including a manifest that could not be stored.
    pub(crate) fn forget_unlisted(&mut self) {
        let kept = &self.kept;
        let is_listed = |id: &FragmentId| {
            let mut packs = kept.iter().flat_map(|snapshot| packs(*snapshot));
            packs.any(|coded| coded.sheet.sheet.fragments.contains(id))
        };
        self.held.retain(is_listed);
    }

    /// Checks the invariants of an open store.
    pub(crate) fn check(&mut self, context: &str) {
        let fragments = self.open().unwrap_or_else(|error| panic!("{context}: {error}"));
        let name = service("mail");
        let held: BTreeSet<FragmentId> = fragments.held(&name).iter().map(|held| held.fragment).collect();
        let lost: Vec<String> = self.held.difference(&held).map(FragmentId::short).collect();
        assert!(lost.is_empty(), "{context}: {lost:?} are lost");
        for id in &held {
            let bytes = read(&fragments, id).unwrap_or_else(|error| panic!("{context}: {error}"));
            assert!(bytes == OFFER.expected[id], "{context}: {} has wrong contents", id.short());
        }
        for pack in &self.dropped {
            let names = &OFFER.packs[*pack].sheet.sheet.fragments;
            assert!(!names.iter().any(|id| held.contains(id)), "{context}: pack {pack} was dropped");
        }
        let kept = fragments.manifests(&name);
        for (number, (id, encoded, _)) in OFFER.snapshots.iter().enumerate() {
            let found = kept.iter().find(|kept| kept.id == *id);
            assert!(found.is_none_or(|kept| kept.encoded == *encoded), "{context}");
            if !self.doubtful.contains(&number) {
                assert_eq!(found.is_some(), self.kept.contains(&number), "{context}: manifest {number}");
            }
        }
        for held in fragments.held(&name) {
            let sheet = fragments.sheet(&name, &held.pack.id).unwrap();
            let coded = OFFER.packs.iter().find(|coded| coded.pack == held.pack).unwrap();
            assert_eq!(sheet.as_ref(), Some(&coded.sheet.bytes), "{context}");
        }
        assert_eq!(fragments.usage().get(&name).map_or(0, |usage| usage.aside), 0, "{context}");
    }
}
