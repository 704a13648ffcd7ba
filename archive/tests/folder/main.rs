//! Uploads, prunes and downloads between real stores and an archive in a folder.

#![cfg(test)]

mod damage;
mod model;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use sustain_archive::{
    ArchiveError, Bucket, Credentials, Fetch, Keep, LEASE, Lead, Location, Members, Options, Policies,
    Precedent, Prune, Series, SeriesName, Standing, Survey, Unpruned, Upload, Uploaded, Verified, all_series,
    verify,
};
use sustain_proto::{NodeId, SnapshotId, VersionedManifest};
use sustain_store::{
    ClusterKeys, DirectoryTarget, ErrorKind, FileSource, Generated, KeySource, NoProgress, Push, PushLineage,
    PushRequest, Retention, Secret, Secrets, Store, StoreOptions,
};
use sustain_testkit::random::noise;

const HOUR_MS: u64 = 3_600_000;

struct Rig {
    directory: tempfile::TempDir,
    store: Store,
    name: SeriesName,
    now_ms: u64,
    /// The retention that each upload finds recorded; none for an archive of version 0.2.0.
    retention: Option<Retention>,
    state: Vec<u8>,
    /// The contents of the snapshot that was pushed at each time.
    pushed: BTreeMap<u64, Vec<u8>>,
}

fn new_store(path: &Path) -> Store {
    let keys =
        ClusterKeys { secrets: Some(Secrets::one(Secret::from_bytes([7; 32]))), services: BTreeMap::new() };
    Store::open(path, StoreOptions { key: KeySource::Cluster(keys), create: true, ..StoreOptions::default() })
        .unwrap()
}

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn members() -> Members {
    [1, 2, 3].map(node).into()
}

fn open_folder(folder: &Path, options: Options) -> Bucket {
    let url = folder.to_str().unwrap().to_owned();
    Bucket::create(&Location { url, endpoint: None, region: None, credentials: None }, options).unwrap()
}

fn definitions(name: &SeriesName) -> [(String, Vec<u8>); 1] {
    [(name.to_string(), [&b"facts"[..], blake3::hash(b"facts").as_bytes()].concat())]
}

fn fetch(series: &Series<'_>, id: SnapshotId, store: &Store) -> Result<(), ArchiveError> {
    Fetch { store, kept: None, progress: &|_, _| Ok(()) }.snapshot(series, id)
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

impl Rig {
    fn new(retention: Retention) -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            store: new_store(&directory.path().join("store")),
            directory,
            name: SeriesName::created("mail".parse().unwrap(), "0123".to_owned()),
            now_ms: 2_400 * HOUR_MS,
            retention: Some(retention),
            state: noise(0, 256 << 10),
            pushed: BTreeMap::new(),
        }
    }

    fn bucket(&self, options: Options) -> Bucket {
        open_folder(&self.directory.path().join("archive"), options)
    }

    fn files(&self, kind: &str) -> Vec<PathBuf> {
        files_below(&self.directory.path().join(format!("archive/{}/{kind}", self.name)))
    }

    fn begin_push(&self) -> Push {
        let lineage = PushLineage::ContinueNewest { node: node(1), nonce: 1 };
        self.store
            .begin_push(PushRequest { service: self.name.service.clone(), lineage, time_ms: self.now_ms })
            .unwrap()
    }

    fn push_after(&mut self, minutes: u64) -> SnapshotId {
        self.now_ms += minutes * 60_000;
        let offset = self.pushed.len() % 4 * (64 << 10);
        self.state[offset..][..64 << 10].copy_from_slice(&noise(self.now_ms, 64 << 10));
        self.pushed.insert(self.now_ms, self.state.clone());
        let file = self.directory.path().join("state");
        fs::write(&file, &self.state).unwrap();
        let mut push = self.begin_push();
        push.ingest(&"state".parse().unwrap(), &FileSource::open(&file).unwrap()).unwrap();
        push.commit().unwrap().snapshot
    }

    /// Pushes a base whose pack list has pages.
    fn push_paged(&self) {
        let mut push = self.begin_push();
        push.ingest_generated(&"state".parse().unwrap(), Generated { bytes: 160 << 20 }, Some(1)).unwrap();
        let (_, encoded) = self.store.manifest(push.commit().unwrap().snapshot).unwrap();
        assert!(!VersionedManifest::decode(&encoded).unwrap().1.pages().is_empty());
    }

    /// Uploads as a node, and calls `before_pack` with the means to cancel.
    fn upload_as(
        &self,
        own: u8,
        damaged: &[String],
        before_pack: &dyn Fn(&Options, u64),
    ) -> Result<Uploaded, ArchiveError> {
        let options = Options::default();
        let bucket = self.bucket(options.clone());
        if let Some(Retention { keep_last, keep_hourly, keep_daily, .. }) = self.retention {
            let keep = Keep { keep_last, keep_hourly, keep_daily, ..Keep::NOTHING };
            Policies::read(&bucket)?.record(
                &bucket,
                node(own),
                &members(),
                keep,
                &sustain_store::Calendar::UTC,
            )?;
        }
        let branch = self.store.snapshots(None).unwrap();
        let standing =
            Standing { node: node(own), members: members(), lead: Lead::Files, branch, is_current: true };
        let upload = Upload {
            store: &self.store,
            series: &self.name,
            standing: &standing,
            recheck: &|| standing.clone(),
            began_ms: self.now_ms,
            is_claim: false,
            definitions: &definitions(&self.name),
            unrecorded: None,
            backfill_max: Duration::MAX,
            damaged,
            has_failed_verification: false,
            has_recovery_file: true,
            progress: &|done, _| before_pack(&options, done),
        };
        upload.run(&bucket)
    }

    fn upload(&self) -> Uploaded {
        self.upload_as(1, &[], &|_, _| ()).unwrap()
    }

    fn verify(&self) -> Verified {
        let mut report = Verified::default();
        verify(
            &Series::read(&self.bucket(Options::default()), &self.name).unwrap(),
            &NoProgress,
            &mut report,
        )
        .unwrap();
        report
    }

    /// Downloads each snapshot into a store of its own, and checks it. Returns the snapshots' ages in minutes.
    fn recover_all(&self) -> Result<Vec<u64>, ArchiveError> {
        let bucket = self.bucket(Options::default());
        let series = Series::read(&bucket, &self.name)?;
        let mut ages = Vec::new();
        for archived in series.snapshots() {
            let scratch = tempfile::tempdir().unwrap();
            let store = new_store(&scratch.path().join("store"));
            fetch(&series, archived.snapshot, &store)?;
            assert_eq!(store.verify(&NoProgress).unwrap().bad, []);
            if let Some(expected) = self.pushed.get(&archived.time_ms) {
                store
                    .restore(
                        archived.snapshot,
                        &DirectoryTarget::new(scratch.path().join("out")),
                        &NoProgress,
                    )
                    .unwrap();
                assert!(fs::read(scratch.path().join("out/state")).unwrap() == *expected);
            }
            ages.push((self.now_ms - archived.time_ms) / 60_000);
        }
        Ok(ages)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_listed_snapshot_is_complete_after_any_history(
        steps in prop::collection::vec((0..6_u8, 1..900_u64), 4..14),
        (keep_last, keep_hourly, keep_daily) in (0..3_u32, 0..3_u32, 0..3_u32),
    ) {
        let mut rig = Rig::new(Retention { keep_last, keep_hourly, keep_daily, ..Retention::NOTHING });
        rig.push_after(1);
        let mut pins = 0;
        for (action, minutes) in steps {
            let id = rig.push_after(minutes);
            match action {
                0 => drop(rig.store.rebase(&rig.name.service, None).unwrap()),
                1 => {
                    pins += 1;
                    rig.store.pin(id, &format!("pin-{pins}").parse().unwrap()).unwrap();
                }
                2 => drop(rig.upload_as(2, &[], &|options, done| if done > 0 { options.cancel.cancel() })),
                _ => drop(rig.upload()),
            }
            prop_assert_eq!(rig.verify().damaged_objects, BTreeMap::new());
        }
        let uploaded = rig.upload();
        let ages = rig.recover_all().unwrap();
        prop_assert_eq!(ages.last(), Some(&0));
        prop_assert!((pins..=pins + 1 + keep_last + keep_hourly + keep_daily).contains(&(ages.len() as u32)));
        prop_assert!(uploaded.stored_bytes < rig.verify().bytes + 20_000, "unused packs remain");
        prop_assert_eq!(rig.upload().pack_bytes, 0);
    }
}

#[test]
fn retained_snapshots_fill_the_hours_that_the_archive_lacks_and_outlive_the_local_ones() {
    let mut rig = Rig::new(Retention { keep_hourly: 3, ..Retention::NOTHING });
    rig.push_after(10);
    rig.upload();
    for minutes in [40, 20, 30, 30] {
        rig.push_after(minutes);
    }
    rig.upload();
    assert_eq!(rig.recover_all().unwrap(), [120, 30, 0]);
    rig.push_after(60);
    rig.store.rebase(&rig.name.service, None).unwrap();
    assert_eq!(rig.upload().pruned, 1);
    assert_eq!(rig.recover_all().unwrap(), [90, 60, 0]);
    rig.now_ms = 0;
    assert_eq!(rig.upload().pruned, 0, "a clock that was reset must not cost the history");
}

#[test]
fn a_pin_stays_until_a_node_that_had_it_has_removed_it() {
    let mut rig = Rig::new(Retention::NOTHING);
    let name = "before".parse().unwrap();
    let pinned = rig.push_after(1);
    rig.store.pin(pinned, &name).unwrap();
    rig.push_after(1);
    assert_eq!(rig.upload().snapshots, 2);
    rig.store.rebase(&rig.name.service, None).unwrap();
    assert_eq!(rig.upload_as(2, &[], &|_, _| ()).unwrap().snapshots, 2);
    rig.store.unpin(&name).unwrap();
    assert_eq!(rig.upload_as(3, &[], &|_, _| ()).unwrap().snapshots, 2, "a recovered node knows no pins");
    assert_eq!(rig.upload_as(2, &[], &|_, _| ()).unwrap().snapshots, 1);
}

#[test]
fn a_node_that_has_lost_its_disk_keeps_its_archived_pins() {
    let mut rig = Rig::new(Retention::NOTHING);
    let name = "before".parse().unwrap();
    let pinned = rig.push_after(1);
    rig.store.pin(pinned, &name).unwrap();
    rig.upload();
    rig.store = new_store(&rig.directory.path().join("new disk"));
    let other = rig.push_after(1);
    assert_eq!(rig.upload().pruned, 0);

    // The removal of a pin says nothing about another snapshot with the same name and number.
    rig.store.pin(other, &name).unwrap();
    rig.upload();
    rig.store.unpin(&name).unwrap();
    rig.push_after(1);
    rig.upload();
    assert_eq!(rig.recover_all().unwrap(), [2, 0]);
}

#[test]
fn wrongly_dated_snapshots_displace_no_recent_ones() {
    let by_count = Retention { keep_last: 3, ..Retention::NOTHING };
    let by_hour = Retention { keep_hourly: 3, ..Retention::NOTHING };
    for retention in [by_count, by_hour] {
        let mut rig = Rig::new(retention);
        let mut pushed = Vec::new();
        for hour in [90_000, 90_001, 90_002, 503, 504, 505, 1, 2, 508] {
            rig.now_ms = hour * HOUR_MS;
            pushed.push(rig.push_after(0));
            assert!(rig.upload().snapshots <= 6);
            let bucket = rig.bucket(Options::default());
            let archived = Series::read(&bucket, &rig.name).unwrap().snapshots();
            for id in pushed.iter().rev().take(3) {
                assert!(archived.iter().any(|it| it.snapshot == *id), "{retention:?} in hour {hour}");
            }
            assert_eq!(rig.upload().pack_bytes, 0);
        }
    }
}

/// The storage's clock is far behind the node's, and the storage refuses the node's lease as a full one does.
#[test]
fn a_node_with_a_wrong_clock_prunes_nothing_while_another_renews_its_lease() {
    let mut rig = Rig::new(Retention::EVERYTHING);
    for _ in 0..2 {
        rig.push_after(1);
        rig.upload();
    }
    rig.retention = Some(Retention::NOTHING);
    let leases = rig.directory.path().join(format!("archive/{}/leases", rig.name));
    fs::create_dir_all(leases.join(format!("{}/obstacle", node(1)))).unwrap();
    let other = File::create(leases.join(node(2).to_string())).unwrap();
    let renew = || other.set_modified(SystemTime::now() - 100 * LEASE).unwrap();
    let upload = || rig.upload_as(1, &[], &|_, _| ()).unwrap_err();
    renew();
    std::thread::scope(|scope| {
        let uploading = scope.spawn(upload);
        while !uploading.is_finished() {
            renew();
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    assert_eq!(rig.recover_all().unwrap(), [1, 0]);
    fs::remove_file(leases.join(node(2).to_string())).unwrap();
    upload();
    assert_eq!(rig.recover_all().unwrap(), [0]);
}

#[test]
fn a_large_base_survives_a_rebase_during_its_upload_and_later_prunes() {
    let mut rig = Rig::new(Retention { keep_last: 2, ..Retention::NOTHING });
    rig.push_paged();
    let replace_everything = |_: &Options, done| {
        if done == 0 {
            let mut push = rig.begin_push();
            push.ingest_generated(&"state".parse().unwrap(), Generated { bytes: 1 }, None).unwrap();
            push.commit().unwrap();
            rig.store.rebase(&rig.name.service, None).unwrap();
        }
    };
    rig.upload_as(1, &[], &replace_everything).unwrap();
    rig.push_after(1);
    rig.upload();
    assert_eq!(rig.recover_all().unwrap(), [1, 0]);
    rig.push_after(1);
    rig.upload();
    assert!(rig.files("packs").len() < 10);
}

#[test]
fn damage_to_any_object_is_found_frees_nothing_and_is_repaired() {
    let mut rig = Rig::new(Retention { keep_last: 2, ..Retention::NOTHING });
    for _ in 0..3 {
        rig.push_after(1);
        rig.upload();
    }
    let mut files = ["packs", "bases", "manifests", "definitions"].map(|kind| rig.files(kind)).concat();
    files.extend(
        ["summary.json", "histories", "condition"]
            .map(|it| rig.directory.path().join(format!("archive/{}/{it}", rig.name))),
    );
    for file in files {
        let mut contents = fs::read(&file).unwrap();
        contents[4] ^= 1;
        fs::write(&file, contents).unwrap();
        let damaged: Vec<String> = rig.verify().damaged_objects.into_keys().collect();
        assert!(damaged.len() == 1 && file.ends_with(&damaged[0]), "{file:?}: {damaged:?}");
        rig.upload_as(1, &damaged, &|_, _| ()).unwrap();
        assert_eq!(rig.verify().damaged_objects, BTreeMap::new());
    }
    let packs = rig.files("packs");
    for file in rig.files("manifests") {
        fs::write(file, "a bad sector").unwrap();
    }
    for _ in 0..4 {
        rig.push_after(1);
    }
    rig.store.rebase(&rig.name.service, None).unwrap();
    let uploaded = rig.upload();
    assert_eq!((uploaded.unpruned, uploaded.pruned), (Some(Unpruned::Damaged), 0));
    assert!(packs.iter().all(|pack| pack.exists()));
    assert_eq!(rig.recover_all().unwrap(), [0], "new snapshots are still archived");
}

#[test]
fn a_pack_that_has_rotted_on_the_node_is_not_archived() {
    let mut rig = Rig::new(Retention::NOTHING);
    rig.push_after(1);
    let packs = files_below(&rig.store.path().join("packs"));
    let largest = packs.iter().max_by_key(|pack| pack.metadata().unwrap().len()).unwrap();
    let mut contents = fs::read(largest).unwrap();
    contents[100_000] ^= 1;
    fs::write(largest, contents).unwrap();
    assert_eq!(rig.upload_as(1, &[], &|_, _| ()).unwrap_err().kind(), ErrorKind::Corrupt);
    assert_eq!(rig.verify().snapshots, 0);
    assert_eq!(rig.store.bad_packs().len(), 1);
}

#[test]
fn a_second_node_waits_until_the_lease_is_released_or_has_lapsed() {
    let mut rig = Rig::new(Retention::NOTHING);
    rig.push_after(1);
    let second = || rig.upload_as(2, &[], &|_, _| ());
    rig.upload_as(1, &[], &|_, _| assert!(matches!(second(), Err(ArchiveError::Busy)))).unwrap();
    second().unwrap();
    let dead =
        File::create(rig.directory.path().join(format!("archive/{}/leases/{}", rig.name, node(3)))).unwrap();
    assert!(matches!(second(), Err(ArchiveError::Busy)));
    dead.set_modified(SystemTime::now() - LEASE - Duration::from_secs(1)).unwrap();
    second().unwrap();
}

/// Makes an archive look as version 0.2.0 has left it: no records but a summary without a branch.
fn forget_records(rig: &mut Rig) {
    let top = rig.directory.path().join("archive");
    fs::remove_dir_all(top.join("retention")).unwrap();
    fs::remove_file(top.join(format!("{}/histories", rig.name))).unwrap();
    let file = top.join(format!("{}/summary.json", rig.name));
    let mut summary: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    summary.as_object_mut().unwrap().remove("branch").unwrap();
    fs::write(file, summary.to_string()).unwrap();
    rig.retention = None;
}

#[test]
fn only_the_node_that_wrote_an_old_archive_knows_its_retention() {
    let mut rig = Rig::new(Retention::EVERYTHING);
    for _ in 0..5 {
        rig.push_after(1);
        rig.upload();
    }
    forget_records(&mut rig);
    let bucket = rig.bucket(Options::default());
    let own = Keep { keep_last: 2, ..Keep::NOTHING };
    let series = [rig.name.clone()];
    let survey = |number, members: &Members| Survey::of(&bucket, node(number), members, &series).unwrap();
    assert_eq!(survey(1, &members()).retention(own, true), Some(own));
    assert_eq!(survey(1, &members()).retention(own, false), None, "the node has lost its settings");
    assert_eq!(survey(2, &members()).retention(own, true), None, "a replacement has never written");
    assert_eq!(survey(9, &[node(9)].into()).retention(own, true), None, "a recovered cluster");

    rig.push_after(1);
    let uploaded = rig.upload_as(2, &[], &|_, _| ()).unwrap();
    assert_eq!((uploaded.snapshots, uploaded.unpruned), (6, Some(Unpruned::UnknownRetention)));
    let expiring = survey(2, &members()).expiring(own).unwrap();
    survey(2, &members()).record(own).unwrap();
    assert_eq!((expiring.len(), rig.upload().pruned), (4, 4));
}

#[test]
fn a_damaged_record_of_the_retention_prunes_nothing() {
    let mut rig = Rig::new(Retention { keep_last: 9, ..Retention::NOTHING });
    for _ in 0..3 {
        rig.push_after(1);
        rig.upload();
    }
    rig.retention = None;
    let file = rig.directory.path().join(format!("archive/retention/{}", node(1)));
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("last\":9", "last\":1")).unwrap();
    assert_eq!(rig.upload().unpruned, Some(Unpruned::UnknownRetention));
    let bucket = rig.bucket(Options::default());
    let series = Series::read(&bucket, &rig.name).unwrap();
    assert!(Prune::Expired.select(&series, &Policies::read(&bucket).unwrap()).is_empty());
    assert_eq!(rig.recover_all().unwrap(), [2, 1, 0]);
    let survey = Survey::of(&bucket, node(2), &members(), &[]).unwrap();
    assert_eq!(survey.precedent, Precedent::Unknown { is_uploader: false });
}

/// A rename has the same effect on a path as an unmount.
#[test]
fn a_folder_that_goes_away_during_an_upload_leaves_nothing_in_its_place() {
    let mut rig = Rig::new(Retention::NOTHING);
    rig.push_after(1);
    let folder = rig.directory.path().join("archive");
    let unmount = |_: &Options, done| {
        if done == 0 {
            fs::rename(&folder, folder.with_extension("unplugged")).unwrap();
            fs::create_dir(&folder).unwrap();
        }
    };
    let error = rig.upload_as(1, &[], &unmount).unwrap_err();
    assert!(error.to_string().contains("unmounted"), "{error}");
    assert_eq!(fs::read_dir(folder).unwrap().count(), 0);
}

#[test]
fn the_files_of_other_programs_are_ignored_and_kept_in_every_directory() {
    let mut rig = Rig::new(Retention::NOTHING);
    let pinned = rig.push_after(1);
    rig.store.pin(pinned, &"before".parse().unwrap()).unwrap();
    rig.upload();
    let top = rig.directory.path().join("archive");
    let mut directories: Vec<PathBuf> =
        files_below(&top).iter().map(|it| it.parent().unwrap().to_owned()).collect();
    directories.push(top.join(format!("{}/leases", rig.name)));
    let mut foreign = Vec::new();
    for directory in directories {
        for name in [&b"Icon\r"[..], b"B\xfccher", b".DS_Store", b"Thumbs.db"] {
            foreign.push(directory.join(OsStr::from_bytes(name)));
            File::create(foreign.last().unwrap()).unwrap();
        }
        let _ = std::os::unix::fs::symlink("@eaDir", directory.join("@eaDir"));
    }
    rig.push_after(1);
    rig.upload();
    assert_eq!(all_series(&rig.bucket(Options::default())).unwrap(), [rig.name.clone()].into());
    assert_eq!(rig.recover_all().unwrap(), [1, 0]);
    assert!(foreign.iter().all(|file| file.exists()));
}

#[test]
fn credentials_are_read_as_people_save_them_and_never_quoted() {
    for text in [
        "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=hush/+=",
        "[default]\r\naws_access_key_id = id \r\n# AWS_ACCESS_KEY_ID=old\r\naws_secret_access_key = hush/+=\r\n",
        "export AWS_SECRET_ACCESS_KEY='hush/+=' # backups\n\nexport AWS_ACCESS_KEY_ID=\"id\"\n",
    ] {
        let credentials = Credentials::parse(text).unwrap();
        assert_eq!([&credentials.id, &credentials.secret], ["id", "hush/+="]);
        assert!(!format!("{credentials:?}").contains("hush"));
        for bad in [format!("{text}\n{text}"), text.replace("/+", " é"), "hush".to_owned()] {
            assert!(!Credentials::parse(&bad).unwrap_err().to_string().contains("hush"));
        }
    }
}
