//! The invariants after steps, failures and crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use sustain_proto::PackId;
use sustain_store::{NoProgress, Store};

use super::{ROOT, SERVICES, Step, World, pack_path};
use crate::common::*;

impl World {
    /// Checks that an open store shows exactly what was acknowledged, whatever has failed.
    pub(crate) fn check_open(&self, context: &str) {
        let Some(store) = &self.store else { return };
        for (name, model) in &self.models {
            let listed: Vec<u64> = self.list(name).iter().map(|info| info.seq).collect();
            if self.damaged.is_some() {
                continue;
            }
            let may_be = |seq: &u64| model.kept.contains_key(seq) || model.dropped.contains_key(seq);
            let all = model.kept.keys().all(|seq| listed.contains(seq));
            assert!(
                all && listed.iter().all(may_be),
                "{context}: {name} lists {listed:?}, not {:?}",
                model.kept.keys()
            );
            if let Some(seq) = model.newest() {
                let id = self.list(name).last().unwrap().id;
                match try_restore(store, id) {
                    Ok(restored) => {
                        assert!(restored == model.kept[&seq].1, "{context}: {name} {seq}: wrong bytes")
                    }
                    Err(error) => panic!("{context}: {name} {seq}: {error:?}"),
                }
            }
        }
    }

    /// Reopens the store and compares it with the model, which then records how unacknowledged operations turned out.
    pub(crate) fn check_reopened(&mut self, context: &str) {
        self.close();
        self.open().unwrap_or_else(|error| panic!("{context}: cannot open: {error}"));
        let mut store = self.store.clone().unwrap();
        if self.damaged.is_some() {
            self.heal(&store).unwrap_or_else(|error| panic!("{context}: cannot repair: {error}"));
            drop(store);
            self.close();
            self.open().unwrap_or_else(|error| panic!("{context}: cannot open after the repair: {error}"));
            store = self.store.clone().unwrap();
        }
        let opened = store.opened();
        assert_eq!(opened.bad, [], "{context}");
        for name in SERVICES {
            self.settle(&store, name, context);
        }
        for id in &self.waiting {
            assert!(store.has_pack(id), "{context}: a received pack is gone");
        }
        let report = store.verify(&NoProgress).unwrap();
        assert_eq!(report.bad, [], "{context}");
        self.no_leftovers(&store, context);
    }

    fn settle(&mut self, store: &Store, name: &'static str, context: &str) {
        let list = self.list(name);
        let (attempts, marks_hold) = (self.attempts, !self.may_lose_marks);
        let model = self.model(name);
        let context = format!("{context}: {name}: {:?}", store.opened());
        let mut found: BTreeMap<u64, (u64, Regions)> = BTreeMap::new();
        let (mut right, mut twice) = (BTreeSet::new(), BTreeMap::new());
        for info in &list {
            let content = restore(store, info.id);
            let known = [model.kept.get(&info.seq), model.dropped.get(&info.seq)];
            let known = known.into_iter().flatten().find(|(_, known)| *known == content);
            let doubt = || model.unacknowledged.iter().find(|d| d.seq == info.seq && d.content == content);
            let attempt = known.map(|(attempt, _)| *attempt).or_else(|| doubt().map(|doubt| doubt.attempt));
            let attempt =
                attempt.unwrap_or_else(|| panic!("{context}: snapshot {} is not in the model", info.seq));
            right.insert((info.seq, attempt));
            // A snapshot and the base made from it may both exist. So may two failed pushes, either of which may be
            // dropped later.
            if let Some(other) = found.insert(info.seq, (attempt, content)) {
                twice.insert(info.seq, other);
            }
            let wanted = model.marks.get(&info.seq).filter(|_| model.kept.contains_key(&info.seq));
            let unacknowledged = || {
                model.unacknowledged_marks.iter().any(|mark| Some(mark.1) == info.level && mark.0 == info.seq)
            };
            let is_kept = model.kept.get(&info.seq).is_some_and(|(of, _)| *of == attempt);
            if let (Some(level), true, true) = (wanted, is_kept, marks_hold) {
                assert!(
                    // Either the snapshot or the base made from it may carry the mark.
                    list.iter().any(|other| other.seq == info.seq && other.level == Some(*level))
                        || unacknowledged(),
                    "{context}: mark of {}: {:?}",
                    info.seq,
                    info.level
                );
            }
        }
        for (seq, (attempt, _)) in model.kept.iter().filter(|(seq, _)| !model.dropped.contains_key(seq)) {
            assert!(
                right.contains(&(*seq, *attempt)),
                "{context}: {seq} (attempt {attempt} of {attempts}) is gone: {list:?}"
            );
        }
        if let (Some(seq), Some(newest)) = (model.newest(), list.last()) {
            let found = found[&newest.seq].0;
            assert!(
                found >= model.kept[&seq].0,
                "{context}: the newest is {found}, not {:?}",
                model.kept[&seq].0
            );
        }
        model.marks = list.iter().filter_map(|info| Some((info.seq, info.level?))).collect();
        model.kept = found;
        model.dropped = twice;
        model.unacknowledged.clear();
        model.unacknowledged_marks.clear();
    }

    fn no_leftovers(&self, store: &Store, context: &str) {
        let listed: BTreeSet<PathBuf> = store
            .snapshots(None)
            .unwrap()
            .iter()
            .flat_map(|info| {
                let packs = store.packs_needed(info.id).unwrap().into_iter().map(|pack| pack_path(pack.id));
                packs.chain([format!("{ROOT}/manifests/{}.manifest", info.id).into()])
            })
            .chain(["key", "journal", "reserve"].map(|name| Path::new(ROOT).join(name)))
            .collect();
        for path in self.disk.list_all() {
            // This process's own file is expected.
            if path.starts_with(Path::new(ROOT).join("processes")) {
                continue;
            }
            // Received packs wait for their manifest.
            let waits = self.received.iter().any(|id| pack_path(*id) == path && store.has_pack(id));
            // A partly received pack stays, so that its transfer can resume. A power cut can also bring back that name
            // of a complete pack, which looks the same once the pack has been dropped.
            let partial = |id: &PackId| Path::new(ROOT).join(format!("incoming/{id}.pack"));
            let resumes =
                self.received.union(&self.repaired).any(|id| partial(id) == path && !store.has_pack(id));
            assert!(
                listed.contains(&path) || waits || resumes,
                "{context}: {} was left behind",
                path.display()
            );
        }
    }

    /// Checks that the store can still push and rebase each service without losing anything.
    pub(crate) fn check_still_works(&mut self, context: &str) {
        for service in 0..2 {
            for step in
                [Step::Push(service, 10, 99), Step::Rebase(service, 0), Step::PushChanges(service, 90, 98)]
            {
                self.step(&step).unwrap_or_else(|error| panic!("{context}: then {step:?}: {error}"));
            }
        }
        self.check_open(context);
        self.check_reopened(&format!("{context}: then"));
    }
}
