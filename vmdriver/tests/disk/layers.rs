//! Freezing, reading frozen layers, folding, and chunks fetched on demand.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};
use sustain_proto::{NodeId, RegionName, ServiceName};
use sustain_store::{PushLineage, PushRequest, Store, StoreOptions};
use sustain_vmdriver::disk::{
    BlockSource, Disk, DiskError, DiskOrigin, FrozenDisk, SnapshotBlocks, raw_image,
};

use crate::client::Client;
use crate::support::{Fixture, MIB, MemorySource, kill_server, options, wait_for};

fn all(frozen: &FrozenDisk) -> Vec<u8> {
    let mut bytes = vec![0; frozen.source().bytes() as usize];
    frozen.source().read_at(0, &mut bytes).unwrap();
    bytes
}

#[test]
fn a_frozen_disk_keeps_its_content_as_of_the_freeze() {
    let mut fixture = Fixture::new(MIB);
    let mut model = std::fs::read(&fixture.image).unwrap();
    let mut client = Client::connect(fixture.socket()).unwrap();
    client.write(5_000, &[1; 100]).unwrap();
    model[5_000..5_100].fill(1);
    let first = fixture.disk().freeze().unwrap();
    client.write(5_050, &[2; 100]).unwrap();
    client.zero(0, 4_096).unwrap();

    // No snapshot includes this disk yet.
    let frozen = fixture.disk().frozen(first).unwrap();
    assert!(frozen.changed().is_none() && all(&frozen) == model);
    fixture.disk().taken(first);
    fixture.disk().committed();

    model[5_050..5_150].fill(2);
    model[..4_096].fill(0);
    let second = fixture.disk().freeze().unwrap();
    client.write(900_000, &[3; 5]).unwrap();
    let frozen = fixture.disk().frozen(second).unwrap();
    assert_eq!(frozen.changed(), Some(std::slice::from_ref(&(0..8_192))));
    assert!(all(&frozen) == model);
    fixture.disk().taken(second);
    // Wait for the folds, or a third frozen layer would be refused.
    let disk = fixture.disk();
    wait_for("end of folding", || disk.status().unwrap().frozen.is_empty());

    // That snapshot was not committed and the next is not even read, so the third includes all their changes.
    client.write(700_000, &[4; 5]).unwrap();
    fixture.disk().freeze().unwrap();
    fixture.disk().settle();
    model[700_000..700_005].fill(4);
    let third = fixture.disk().freeze().unwrap();
    let frozen = fixture.disk().frozen(third).unwrap();
    assert_eq!(frozen.changed().unwrap(), [0..8_192, 696_320..700_416, 897_024..901_120]);
    model[900_000..900_005].fill(3);
    assert!(all(&frozen) == model);
    fixture.disk().taken(third);
    let disk = fixture.disk();
    wait_for("end of folding", || disk.status().unwrap().frozen.is_empty());
    assert!(client.read(0, MIB as usize).unwrap().unwrap() == model);
    let status = fixture.disk().status().unwrap();
    assert_eq!((status.active, status.dirty_bytes, status.lower_bytes), (5, 0, 12_288));
}

#[test]
fn a_third_freeze_is_refused_until_one_is_folded() {
    let mut fixture = Fixture::new(MIB);
    let layers = [fixture.disk().freeze().unwrap(), fixture.disk().freeze().unwrap()];
    assert!(matches!(fixture.disk().freeze(), Err(DiskError::Busy)));
    fixture.disk().taken(layers[0]);
    let disk = fixture.disk();
    wait_for("end of folding", || disk.status().unwrap().frozen == [layers[1]]);
    assert_eq!(fixture.disk().freeze().unwrap(), 3);
}

#[test]
fn a_freeze_takes_less_than_a_millisecond() {
    let mut fixture = Fixture::new(64 * MIB);
    let mut client = Client::connect(fixture.socket()).unwrap();
    let mut times = Vec::new();
    for round in 0..50_u64 {
        client.write(round % 16 * MIB, &vec![round as u8; 1 << 20]).unwrap();
        let started = Instant::now();
        let layer = fixture.disk().freeze().unwrap();
        times.push(started.elapsed().as_micros());
        fixture.disk().taken(layer);
        let disk = fixture.disk();
        wait_for("end of folding", || disk.status().unwrap().frozen.is_empty());
    }
    times.sort_unstable();
    println!("freeze: median {} µs, maximum {} µs", times[25], times[49]);
    // The fastest tenth: other work on the machine makes some take longer, and none shorter.
    assert!(times[5] < 1_000, "{times:?}");
}

#[test]
fn chunks_are_fetched_on_demand_and_prefetched_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let mut model: Vec<u8> = (0..40 * 65_536_u32).map(|at| (at / 65_536 + 1) as u8).collect();
    model[65_536..131_072].fill(0);
    let source = Arc::new(MemorySource::new(model.clone()));
    source.fails.store(true, Ordering::SeqCst);
    let origin = DiskOrigin::Blocks(Arc::clone(&source) as Arc<_>);
    let mut disk = Disk::create(&dir.path().join("disk"), origin, &options()).unwrap();
    let mut client = Client::connect(disk.socket()).unwrap();
    // An unavailable chunk causes `ENOSPC` after the timeout, the only read error on which QEMU pauses the VM.
    assert_eq!(client.read(39 * 65_536, 512).unwrap(), Err(28));
    assert!(disk.status().unwrap().trouble.unwrap().contains("injected failure"));
    // A complete block needs no data from below; a partial block does.
    assert_eq!(client.write(8_192, &[9; 4_096]).unwrap(), 0);
    model[8_192..12_288].fill(9);
    assert_eq!(client.write(65_536 * 7, &[9; 10]).unwrap(), 5);

    source.fails.store(false, Ordering::SeqCst);
    let layer = disk.freeze().unwrap();
    assert!(client.read(39 * 65_536, 512).unwrap().unwrap() == model[39 * 65_536..][..512]);
    // The base is already in a snapshot, so only the written block has changed.
    let frozen = disk.frozen(layer).unwrap();
    assert_eq!(frozen.changed(), Some(std::slice::from_ref(&(8_192..12_288))));
    assert!(all(&frozen) == model);
    disk.taken(layer);
    // No prefetch yet: it would compete with filling the guest's memory during a restore.
    let here = disk.status().unwrap().chunks_here;
    assert!(here < 8, "{here} chunks are cached, but only three were read");
    disk.prefetch();
    // The restarted server must prefetch too.
    kill_server(&disk);
    wait_for("everything", || disk.status().unwrap().chunks_here == 40);
    source.fails.store(true, Ordering::SeqCst);
    let mut client = Client::connect(disk.socket()).unwrap();
    assert!(client.read(0, model.len()).unwrap().unwrap() == model);
    let mut requested = source.requested.lock().clone();
    requested.retain(|chunk| *chunk > 20 && *chunk != 39);
    let all = requested.len();
    requested.sort_unstable();
    requested.dedup();
    println!("{all} fetches of {} chunks", requested.len());
}

#[test]
fn unusable_paths_images_and_servers_are_rejected() {
    let fixture = tempfile::tempdir().unwrap();
    let dir = fixture.path().join("x".repeat(100));
    std::fs::write(fixture.path().join("image"), [1; 512]).unwrap();
    let image = || DiskOrigin::Image(fixture.path().join("image"));
    let error = Disk::create(&dir, image(), &options()).unwrap_err();
    assert!(matches!(error, DiskError::SocketPath { max: 107, .. }), "{error}");
    std::fs::write(fixture.path().join("image"), []).unwrap();
    let error = Disk::create(&fixture.path().join("disk"), image(), &options()).unwrap_err();
    assert!(matches!(error, DiskError::Size { found: 0, .. }), "{error}");
    let missing = DiskOrigin::Image(fixture.path().join("missing"));
    let error = Disk::create(&fixture.path().join("disk"), missing, &options()).unwrap_err();
    assert!(error.to_string().contains("missing"), "{error}");
    let mut no_server = options();
    no_server.server = vec!["/nowhere/server".into()];
    std::fs::write(fixture.path().join("image"), [1; 512]).unwrap();
    let error = Disk::create(&fixture.path().join("disk"), image(), &no_server).unwrap_err();
    assert!(matches!(error, DiskError::Start { .. }), "{error}");
}

#[test]
fn a_qcow2_image_is_converted_once() {
    let fixture = Fixture::new(4 * MIB);
    let dir = fixture.dir.path();
    let qcow2 = dir.join("disk image.qcow2");
    let converted = std::process::Command::new("qemu-img")
        .args(["convert", "-f", "raw", "-O", "qcow2"])
        .args([&fixture.image, &qcow2])
        .status();
    assert!(converted.expect("qemu-img is missing: run `make setup`").success());
    let mut last = 0.0;
    let raw = raw_image(&qcow2, &dir.join("images"), &mut |percent| last = percent).unwrap();
    assert!(std::fs::read(&raw).unwrap() == std::fs::read(&fixture.image).unwrap());
    assert!((last - 100.0_f64).abs() < 0.01, "the last progress report was {last}");
    let again = raw_image(&qcow2, &dir.join("images"), &mut |_| panic!("converted again")).unwrap();
    assert_eq!(again, raw);
    assert_eq!(raw_image(&fixture.image, dir, &mut |_| ()).unwrap(), fixture.image);
    std::fs::write(&qcow2, b"QFI\xfb\0\0\0\x03").unwrap();
    let error = raw_image(&qcow2, &dir.join("images"), &mut |_| ()).unwrap_err();
    assert!(sustain_base::error_chain(&error).contains("qemu-img"), "{error:?}");
    assert_eq!(std::fs::read_dir(dir.join("images")).unwrap().count(), 1, "nothing is left behind");
}

fn qemu_img(arguments: &[&std::ffi::OsStr]) {
    let made = std::process::Command::new("qemu-img").args(arguments).output();
    assert!(made.expect("qemu-img is missing: run `make setup`").status.success());
}

/// Regression: only `snapctl service add` inspected images. A node converted a replaced image unchecked, and its
/// guest could read the host file that the image referred to.
#[test]
fn an_image_that_refers_to_a_host_file_is_never_converted() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    std::fs::write(path("secret"), [7; 65_536]).unwrap();
    let (secret, image) = (path("secret"), path("disk.qcow2"));
    let words = ["create", "-q", "-f", "qcow2", "-F", "raw", "-b"].map(std::ffi::OsStr::new);
    qemu_img(&[words.as_slice(), &[secret.as_os_str(), image.as_os_str()]].concat());
    let error = raw_image(&image, &path("images"), &mut |_| ()).unwrap_err();
    assert!(error.to_string().contains("a backing file"), "{error}");
    assert!(!path("images").exists());
    // An image with a raw file name but another format.
    std::fs::write(path("disk.raw"), b"KDMV and more".repeat(512)).unwrap();
    let error = raw_image(&path("disk.raw"), &path("images"), &mut |_| ()).unwrap_err();
    assert!(error.to_string().contains("vmdk"), "{error}");
}

/// Regression: conversions were keyed by name, size and second, so images of one build in two directories collided.
#[test]
fn a_cached_conversion_is_not_reused_for_another_image() {
    let dir = tempfile::tempdir().unwrap();
    let cache = dir.path().join("images");
    let time = std::time::SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1_700_000_000);
    let converted: Vec<Vec<u8>> = [1_u8, 2]
        .into_iter()
        .map(|byte| {
            let own = dir.path().join(byte.to_string());
            std::fs::create_dir(&own).unwrap();
            let (raw, qcow2) = (own.join("raw"), own.join("disk.qcow2"));
            std::fs::write(&raw, vec![byte; 65_536]).unwrap();
            let words = ["convert", "-f", "raw", "-O", "qcow2"].map(std::ffi::OsStr::new);
            qemu_img(&[words.as_slice(), &[raw.as_os_str(), qcow2.as_os_str()]].concat());
            std::fs::File::options().append(true).open(&qcow2).unwrap().set_modified(time).unwrap();
            std::fs::read(raw_image(&qcow2, &cache, &mut |_| ()).unwrap()).unwrap()
        })
        .collect();
    assert!(converted[0].iter().all(|byte| *byte == 1) && converted[1].iter().all(|byte| *byte == 2));
    assert_eq!(std::fs::read_dir(&cache).unwrap().count(), 1, "the older one is removed");
}

/// Regression: a raw image is read in place, and overwriting it while in use silently corrupted the guest's disk and
/// its snapshots.
#[test]
fn a_modified_base_image_is_detected() {
    let fixture = Fixture::new(MIB);
    let disk = fixture.disk.as_ref().unwrap();
    disk.check_image().unwrap();
    let original = std::fs::metadata(&fixture.image).unwrap().modified().unwrap();
    let set_time = |time| std::fs::File::open(&fixture.image).unwrap().set_modified(time).unwrap();
    set_time(original + std::time::Duration::from_nanos(1_000));
    let error = disk.check_image().unwrap_err();
    assert!(matches!(error, DiskError::ImageChanged { .. }), "{error}");
    set_time(original);
    disk.check_image().unwrap();
    // A different file with the same size and time.
    let other = fixture.dir.path().join("other");
    std::fs::copy(&fixture.image, &other).unwrap();
    std::fs::File::open(&other).unwrap().set_modified(original).unwrap();
    std::fs::rename(&other, &fixture.image).unwrap();
    let error = disk.check_image().unwrap_err();
    assert!(error.to_string().contains("was changed while the guest was using it"), "{error}");
    std::fs::remove_file(&fixture.image).unwrap();
    assert!(disk.check_image().is_err());
}

/// End to end: a disk from an image, a first snapshot, a disk restored from it, and an incremental snapshot.
#[test]
fn a_disk_round_trips_through_a_store() {
    let mut fixture = Fixture::new(4 * MIB);
    let mut model = std::fs::read(&fixture.image).unwrap();
    let store_options = StoreOptions { create: true, ..StoreOptions::default() };
    let store = Store::open(&fixture.dir.path().join("store"), store_options).unwrap();
    let region = RegionName::new("disk0").unwrap();
    let begin = || {
        let lineage = PushLineage::ContinueNewest { node: NodeId::from_bytes([7; 32]), nonce: 9 };
        let service = ServiceName::new("mail").unwrap();
        store.begin_push(PushRequest { service, lineage, time_ms: 1 }).unwrap()
    };
    Client::connect(fixture.socket()).unwrap().write(3 * MIB - 7, &[5; 100]).unwrap();
    model[(3 * MIB - 7) as usize..][..100].fill(5);
    let layer = fixture.disk().freeze().unwrap();
    let frozen = fixture.disk().frozen(layer).unwrap();
    assert!(frozen.changed().is_none());
    let mut push = begin();
    push.ingest(&region, frozen.source()).unwrap();
    let first = push.commit().unwrap().snapshot;

    let blocks = || Arc::new(SnapshotBlocks::new(store.open_snapshot(first).unwrap()).unwrap());
    let dir = fixture.dir.path().join("restored");
    let mut disk = Disk::create(&dir, DiskOrigin::Blocks(blocks()), &options()).unwrap();
    let mut client = Client::connect(disk.socket()).unwrap();
    client.write(70_000, &[6; 10]).unwrap();
    model[70_000..70_010].fill(6);
    let layer = disk.freeze().unwrap();
    let frozen = disk.frozen(layer).unwrap();
    let mut push = begin();
    push.ingest_changes(&region, frozen.source(), frozen.changed().unwrap()).unwrap();
    let second = push.commit().unwrap().snapshot;
    disk.taken(layer);
    disk.committed();
    assert!(client.read(0, model.len()).unwrap().unwrap() == model);

    let reader = SnapshotBlocks::new(store.open_snapshot(second).unwrap()).unwrap();
    for (chunk, expected) in (0..).zip(model.chunks(65_536)) {
        let mut buffer = vec![0; expected.len()];
        reader.read_chunk(chunk, &mut buffer).unwrap();
        assert!(buffer == expected, "chunk {chunk}");
    }
}

/// Regression: the server answered the second freeze as a repetition, so that memory was saved with an older disk.
#[test]
fn a_freeze_after_one_that_timed_out_includes_the_writes_in_between() {
    let mut fixture = Fixture::new(MIB);
    let server = Pid::from_raw(fixture.disk().process().0.unwrap() as i32).unwrap();
    kill_process(server, Signal::STOP).unwrap();
    let is_stopped = || std::fs::read_to_string(format!("/proc/{}/stat", server.as_raw_nonzero())).unwrap();
    wait_for("the stop", || is_stopped().contains(") T "));
    fixture.disk().freeze().unwrap_err();
    // The supervisor may have replaced the server already.
    let _ = kill_process(server, Signal::CONT);
    let disk = fixture.disk();
    wait_for("a response", || disk.status().is_ok());

    Client::connect(fixture.socket()).unwrap().write(5_000, &[1; 100]).unwrap();
    let layer = fixture.disk().freeze().unwrap();
    assert_eq!(all(&fixture.disk().frozen(layer).unwrap())[5_000..5_100], [1; 100]);
}
