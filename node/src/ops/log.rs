//! `snapctl log`: the snapshots of a service, with the reason for each that cannot be read.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use sustain_proto::human::counted;
use sustain_proto::{Forks, Held, Lineage, ServiceName, SnapshotId};
use sustain_store::{BadPack, SnapshotInfo, Store};

use crate::exit;
use crate::ops::operations::{Failure, VERIFY_HINT, contents_hint};

/// A snapshot in a list.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Listed {
    /// The snapshot.
    #[serde(flatten)]
    pub info: SnapshotInfo,
    /// Why it is unreadable here, wholly or in part; none if it is complete.
    pub problem: Option<String>,
}

/// The service's snapshots, oldest first, including unreadable ones.
///
/// # Errors
/// If there are none.
pub fn log(store: &Store, service: &ServiceName) -> Result<Vec<Listed>, Failure> {
    let known = store.snapshots_known(service);
    if known.is_empty() {
        return Err(nothing(store, service));
    }
    let (mut bad_packs, mut usable) = (Vec::new(), BTreeSet::new());
    if known.iter().any(|(_, is_complete)| !is_complete) {
        bad_packs = store.bad_packs();
        usable.extend(store.snapshots_usable(service).into_iter().map(|(info, _)| info.id));
    }
    let listed = |(info, is_complete): (SnapshotInfo, bool)| {
        let problem = (!is_complete).then(|| problem(&info, &bad_packs, usable.contains(&info.id)));
        Listed { info, problem }
    };
    Ok(known.into_iter().map(listed).collect())
}

/// Maps each snapshot that was merged into another branch to the first stored snapshot that includes it. The snapshot
/// that performed the merge may have been pruned.
pub(crate) fn mergers(list: &[Listed], forks: &Forks) -> BTreeMap<SnapshotId, SnapshotId> {
    let mut lineage = forks.lineage(&Lineage::default());
    list.iter().for_each(|one| lineage.learn_term(one.info.term, one.info.origin));
    let merger = |merged: &Listed| {
        let into = forks.merged_into(&lineage, held(&merged.info))?;
        let has = |other: &&Listed| {
            let other = held(&other.info);
            lineage.contains(&other.term, other.seq, &into.term, into.seq)
        };
        let first = list.iter().filter(has).min_by_key(|other| other.info.seq)?;
        Some((merged.info.id, first.info.id))
    };
    list.iter().filter_map(merger).collect()
}

const fn held(info: &SnapshotInfo) -> Held {
    Held { term: info.term, seq: info.seq }
}

/// A short description of why a snapshot is incomplete.
fn problem(info: &SnapshotInfo, bad_packs: &[BadPack], is_remote: bool) -> String {
    let mut lacking = bad_packs.iter().filter(|bad| bad.snapshots.contains(&info.id));
    let Some(first) = lacking.next() else {
        return match info.base {
            _ if is_remote => "part of it is still being fetched from other nodes".to_owned(),
            Some(base) => format!("its base {} is missing or damaged", base.short()),
            None => "a file that it needs is missing or damaged".to_owned(),
        };
    };
    let aside = if first.set_aside { " (quarantined)" } else { "" };
    let mut text = format!("pack {}{aside}: {}", first.id.short(), first.reason);
    let more = lacking.count() as u64;
    if more > 0 {
        text.push_str(&format!("; and {}", counted(more, "more pack", "more packs")));
    }
    text
}

/// The failure for a service without snapshots, which a damaged manifest may explain.
fn nothing(store: &Store, service: &ServiceName) -> Failure {
    let is_manifest = |end: &std::ffi::OsStr| end == "manifest";
    let mut bad = store.opened().bad.iter();
    match bad.find(|bad| bad.path.extension().is_some_and(is_manifest)) {
        Some(bad) => {
            let (path, reason) = (bad.path.display(), &bad.reason);
            Failure::new(
                exit::CORRUPT,
                format!("no snapshot of {service} can be read: {path} is damaged: {reason}"),
            )
            .with_hint(VERIFY_HINT)
        }
        None => Failure::new(exit::NOT_FOUND, format!("there is no snapshot of {service} here"))
            .with_hint(contents_hint(store, None)),
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::NodeId;
    use sustain_store::{NoProgress, StoreOptions};

    use super::*;
    use crate::ops::operations::{PushFiles, RegionFile, from_newest, push};

    /// After a failover, such snapshots were once called damaged.
    #[test]
    fn a_base_that_is_still_on_other_nodes_is_not_called_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| {
            let key = sustain_store::KeySource::Given([1; 32]);
            let options = StoreOptions { key, create: true, ..StoreOptions::default() };
            Store::open(&directory.path().join(name), options).unwrap()
        });
        let (service, path): (ServiceName, _) = ("notes".parse().unwrap(), directory.path().join("ram"));
        std::fs::write(&path, "a text").unwrap();
        let regions = [RegionFile { name: "ram".parse().unwrap(), path, changed: None }];
        let files = PushFiles { service: &service, regions: &regions, since: None };
        push(&old, &files, &from_newest(NodeId::from_bytes([7; 32])), &NoProgress).unwrap();
        new.import_remote(&old.manifests_for(old.resolve("notes@latest").unwrap()).unwrap()).unwrap();
        let problem = log(&new, &service).unwrap().remove(0).problem;
        assert_eq!(problem.as_deref(), Some("part of it is still being fetched from other nodes"));
    }
}
