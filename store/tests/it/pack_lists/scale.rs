//! The disk work of recurring jobs does not grow with the length of a pack list.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use sustain_proto::PackId;
use sustain_store::{Generated, RegionSource, Store, StoreOptions};

use super::counting::{Counting, Work};
use super::{Base, is_complete, keyless, open_on, pack, pack_bytes, receive};
use crate::common::*;

/// Writes the files of a base. The packs are links to a few files, because only verification would read them.
fn lay_out(dir: &Path, base: &Base) {
    for prefix in 0..=u8::MAX {
        fs::create_dir_all(dir.join(format!("packs/{prefix:02x}"))).unwrap();
    }
    base.pages.iter().for_each(|page| fs::write(pack_file(dir, PackId::of(page)), page).unwrap());
    for numbers in base.packs.chunks(10_000) {
        let first = pack_file(dir, pack(numbers[0]).id);
        fs::write(&first, pack_bytes(numbers[0])).unwrap();
        numbers[1..]
            .iter()
            .for_each(|number| fs::hard_link(&first, pack_file(dir, pack(*number).id)).unwrap());
    }
    fs::create_dir(dir.join("manifests")).unwrap();
    fs::write(dir.join(format!("manifests/{}.manifest", base.id)), &base.encoded).unwrap();
}

/// Measures the jobs on a store with this many pages of this many packs.
fn measure(pages: u64, page_packs: u64) -> Vec<(&'static str, Work)> {
    let (dir, disk, count) = (tempfile::tempdir().unwrap(), Counting::default(), pages * page_packs);
    let mut lists: Vec<Vec<u64>> =
        (0..pages).map(|page| (page * page_packs..).take(page_packs as usize).collect()).collect();
    let old = Base::new(1, &lists, &[count, count + 1]);
    // As in a rebase, an old pack is replaced, a direct one moves into a page, and a new one arrives.
    let dead = std::mem::replace(&mut lists[0][5], count);
    let new = Base::new(2, &lists, &[count + 1, count + 2]);
    lay_out(dir.path(), &old);
    let began = Instant::now();
    let rebuilt = keyless(dir.path());
    eprintln!("{count} packs: rebuilding the journal took {:.3?}", began.elapsed());
    assert!(
        rebuilt.opened().rebuilt.is_some() && rebuilt.opened().bad.is_empty() && is_complete(&rebuilt, &old)
    );
    drop(rebuilt);

    let mut measured = Vec::new();
    let mut job = |name, work: &mut dyn FnMut()| {
        disk.take();
        let began = Instant::now();
        work();
        let work = disk.take();
        eprintln!("{count} packs: {name}: {work:?} in {:.3?}", began.elapsed());
        measured.push((name, work));
    };
    let open = |node| open_on(Arc::new(disk.clone()), dir.path(), node).unwrap();
    job("opening and closing", &mut || assert!(is_complete(&open(false), &old)));
    let node = open(true);
    assert_eq!(node.scrubbed().packs_unchecked, count + pages + 2);
    job("importing a base", &mut || new.send(&node).unwrap());
    job("the status", &mut || {
        assert_eq!((node.scrubbed().packs, node.bad_packs()), (count + pages + 4, Vec::new()));
        assert!(node.packs_bytes() > 0 && node.snapshots(None).unwrap().len() == 2);
    });
    drop(node);
    job("dropping a base in a new process", &mut || old.drop_from(&open(false)).unwrap());
    assert!(!pack_file(dir.path(), pack(dead).id).exists());
    let node = open(true);
    assert_eq!(node.opened(), &sustain_store::OpenReport::default());
    assert!(is_complete(&node, &new));
    measured
}

fn compare((few, many): (u64, u64), page_packs: u64) {
    for ((name, small), (_, large)) in measure(few, page_packs).into_iter().zip(measure(many, page_packs)) {
        // Each page has an entry in the manifests and in the journal, which are read and written a few times.
        let allowed = small.bytes + (many - few) * 500;
        assert!(
            large.calls <= small.calls + 4 && large.bytes <= allowed,
            "{name}: {small:?}, then {large:?}"
        );
    }
}

#[test]
fn recurring_jobs_cost_the_same_with_four_times_the_packs() {
    compare((3, 12), 512);
}

/// As many packs as 128 GiB and 4 TiB of data have.
#[test]
#[ignore = "long; make test-long runs it"]
fn long_recurring_jobs_cost_the_same_with_262_144_packs() {
    compare((4, 128), 2_048);
}

/// Each command is a process of its own. The state is real, with eight chunks per pack.
#[test]
fn a_push_and_a_rebase_in_new_processes_read_only_the_pages_that_change() {
    let (dir, disk) = (tempfile::tempdir().unwrap(), Counting::default());
    let source = Generated { bytes: (8 * 2_300) << 16 };
    let mut push = begin(&create(dir.path()), "mail").unwrap();
    push.ingest_generated(&region("disk0"), source, Some(8)).unwrap();
    let base = push.commit().unwrap().snapshot;
    let open =
        || Store::open(dir.path(), StoreOptions { disk: Arc::new(disk.clone()), ..StoreOptions::default() });
    let encoded = open().unwrap().manifest(base).unwrap().1;
    let pages = sustain_proto::VersionedManifest::decode(&encoded).unwrap().1.pages().to_vec();
    assert!(pages.len() >= 2, "{pages:?}");
    for round in 1..4 {
        let mut push = begin(&open().unwrap(), "mail").unwrap();
        let (changed, at) = (Changed(source, round), (8 * 2_100) << 16);
        push.ingest_changes(&region("disk0"), &changed, std::slice::from_ref(&(at..at + 4_096))).unwrap();
        push.commit().unwrap();
        open().unwrap().rebase(&service("mail"), None).unwrap();
    }
    assert!(!disk.has_opened(&pack_file(dir.path(), pages[0].id)), "a page that nothing concerns was read");
    assert!(disk.has_opened(&pack_file(dir.path(), pages[1].id)), "the change must concern the second page");
}

/// The pack, its directory and the journal; the manifest, its directory and the journal; and the journal for a mark.
#[test]
fn a_standby_syncs_six_times_for_a_snapshot_and_once_for_its_mark() {
    let (dirs, disk) = ([(); 2].map(|()| tempfile::tempdir().unwrap()), Counting::default());
    let primary = create(dirs[0].path());
    let standby = open_on(Arc::new(disk.clone()), dirs[1].path(), true).unwrap();
    let (mut state, mut pack_dirs) = (regions(&[("ram", noise(1, 200_000))]), BTreeSet::new());
    for round in 0..20 {
        state.get_mut("ram").unwrap()[round * 8_192] ^= 1;
        let snapshot = push(&primary, "mail", &state).snapshot;
        let manifests = primary.manifests_for(snapshot).unwrap();
        let [pack] = standby.packs_missing(&manifests).unwrap()[..] else { panic!("expected one new pack") };
        let bytes = fs::read(pack_file(dirs[0].path(), pack.id)).unwrap();
        disk.take();
        receive(&standby, &bytes).unwrap();
        standby.import(&manifests).unwrap();
        let work = disk.take();
        // The first pack of a directory also makes the directory's name durable.
        assert_eq!(work.syncs, 6 + u64::from(pack_dirs.insert(pack.id.as_bytes()[0])), "round {round}");
        // Each listed pack is pinned and unpinned in the process file, which is never synced.
        let expected = pack.bytes + manifests.last().unwrap().len() as u64 + 64 * (round as u64 + 1);
        assert!(work.bytes_written <= expected + 400, "round {round}: {work:?}");
        standby.mark_durable(snapshot, 1).unwrap();
        let work = disk.take();
        assert!(work.syncs == 1 && work.bytes_written <= 100, "round {round}: {work:?}");
        standby.import(&manifests).unwrap();
        standby.mark_durable(snapshot, 1).unwrap();
        assert_eq!(disk.take().syncs, 0, "a repetition must change nothing");
    }
}

/// A region in which one byte of whatever is read is replaced.
struct Changed(Generated, u8);

impl RegionSource for Changed {
    fn bytes(&self) -> u64 {
        self.0.bytes
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        self.0.read_at(offset, buf)?;
        buf[100] = self.1;
        Ok(())
    }
}
