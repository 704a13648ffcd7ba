//! Archives that every later version must read: a frozen sample, and one from each release. testdata/README.md
//! describes them.

use std::fs;
use std::path::{Path, PathBuf};

use sustain_testkit::releases::{Release, unpack};

use super::{archive, attempt, burn_down};
use crate::cluster::Cluster;
use crate::recovery::recover_with;
use crate::support::{Bench, files_below, flip};

struct Sample {
    bench: Bench,
    cluster: Cluster,
}

impl Sample {
    fn unpack() -> Self {
        Self::of(concat!(env!("CARGO_MANIFEST_DIR"), "/../testdata/frozen/archive.tar.gz").as_ref())
    }

    fn of(file: &Path) -> Self {
        let bench = Bench::new();
        unpack(file, &bench.path(""));
        Self { bench, cluster: Cluster::planned(1, &[]) }
    }

    fn path(&self, name: &str) -> String {
        self.bench.path(name).to_str().unwrap().to_owned()
    }

    /// Recovers one snapshot into a new node, compares its state with a file, and returns the output of `recover`.
    fn assert_recovers(&mut self, snapshot: &str, expected: &str) -> String {
        burn_down(&mut self.cluster);
        let file = self.bench.path("recovery");
        let folder = self.bench.path("archive");
        let (code, printed) = recover_with(&self.cluster, 0, &file, &folder, &["--snapshot", snapshot]);
        assert_eq!(code, Some(0), "{printed}");
        let (service, _) = snapshot.split_once('@').unwrap();
        let _ = fs::remove_dir_all(self.bench.path(snapshot));
        self.cluster.spawn(0);
        self.cluster.wait("the node", || self.cluster.status(0));
        self.cluster
            .try_at(0, &["gather", &format!("{service}@latest"), "--to", &self.path(snapshot)])
            .unwrap();
        let restored = files_below(&self.bench.path(snapshot));
        assert_eq!(restored.len(), 1);
        let expected = fs::read(self.bench.path("expected").join(expected)).unwrap();
        assert!(fs::read(&restored[0]).unwrap() == expected, "{snapshot}");
        printed
    }
}

#[test]
fn the_archives_layout_is_frozen() {
    let mut sample = Sample::unpack();
    assert_is_readable(&mut sample);
    assert_is_never_pruned(&sample);
}

#[test]
fn released_archives_recover_their_exact_bytes() {
    for release in Release::matching(|it| it.archive >= 1) {
        let mut sample = Sample::of(&release.record("archive.tar.gz"));
        assert_is_readable(&mut sample);
        // An archive has recorded its retention since the release that added histories.
        if release.histories >= 1 {
            assert_inherits_its_retention(&sample);
        } else {
            assert_is_never_pruned(&sample);
        }
    }
}

fn assert_is_readable(sample: &mut Sample) {
    archive(&sample.cluster, 0, &["verify", &sample.path("archive")]);
    sample.assert_recovers("files@latest", "third");
    assert_eq!(sample.cluster.try_at(0, &["pins"]).unwrap()[0]["name"], "kept");
    sample.assert_recovers("files@kept", "second");
    sample.assert_recovers("counter@latest", "counter");
    let (_, listing) = attempt(&sample.cluster, 0, &["archive", "ls", &sample.path("archive")]);
    assert!(listing.contains("counter (deleted)"), "the summary was not read: {listing}");
    assert!(!listing.contains("warning"), "{listing}");
    sample.assert_recovers("files@-1", "second");
}

fn assert_inherits_its_retention(sample: &Sample) {
    let settings = archive(&sample.cluster, 0, &["set", &sample.path("archive")]);
    assert_eq!(settings["prunes"], true, "{settings}");
    assert_eq!(settings["keep_last"], 3, "{settings}");
}

fn assert_is_never_pruned(sample: &Sample) {
    let list = || archive(&sample.cluster, 0, &["ls", &sample.path("archive")]).as_array().unwrap().len();
    let count = list();
    assert_eq!(archive(&sample.cluster, 0, &["set", &sample.path("archive")])["prunes"], false);
    for round in 0..5 {
        let region = format!("state={}", sample.bench.write("state", &[round]).display());
        sample.cluster.try_at(0, &["push", "files", "--region", &region]).unwrap();
        assert_eq!(archive(&sample.cluster, 0, &["run"])["uploaded"][0]["unpruned"], "unknown-retention");
    }
    assert_eq!(list(), count + 5);
}

#[test]
fn a_damaged_manifest_is_not_skipped_without_a_warning() {
    let mut sample = Sample::unpack();
    let listed = archive(&sample.cluster, 0, &["ls", &sample.path("archive")]);
    let newest = listed.as_array().unwrap().iter().rfind(|it| it["service"] == "files").unwrap();
    let id = newest["snapshot"].as_str().unwrap();
    let directory = newest["directory"].as_str().unwrap();
    flip(&sample.bench.path(&format!("archive/{directory}/manifests/{id}.manifest")));

    let warning = format!("warning: snapshot {}", &id[..8]);
    let printed = sample.assert_recovers("files@-0", "second");
    assert!(printed.contains(&warning), "{printed}");
    let (_, listing) = attempt(&sample.cluster, 0, &["archive", "ls", &sample.path("archive")]);
    assert!(listing.contains(&warning), "{listing}");
}

#[test]
fn a_damaged_summary_does_not_bring_a_deleted_service_back() {
    let mut sample = Sample::unpack();
    let folder = sample.bench.path("archive");
    let is_wanted =
        |file: &PathBuf| file.ends_with("summary.json") && file.to_string_lossy().contains("/counter");
    fs::write(files_below(&folder).into_iter().find(is_wanted).unwrap(), "a bad sector").unwrap();

    burn_down(&mut sample.cluster);
    let (code, printed) = recover_with(&sample.cluster, 0, &sample.bench.path("recovery"), &folder, &[]);
    assert!(code == Some(3) && printed.contains("--snapshot counter@"), "{printed}");
    assert!(!sample.cluster.config(0).with_file_name("store/definitions").exists());
    let printed = sample.assert_recovers("counter@latest", "counter");
    assert!(printed.contains("unknown whether counter was deleted"), "{printed}");
}
